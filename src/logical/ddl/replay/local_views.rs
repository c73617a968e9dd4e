//! The job that refreshes a local materialized view whose query was too slow for the applier.

use super::entry::refresh_local_view;
use crate::logical::catalog::ddl_log::Entry;
use crate::logical::catalog::{ddl_jobs, residency};
use crate::logical::ddl::{context, privileged};
use crate::pg::error::SqlResult;
use crate::pg::{bgworker, relation};

/// Does the oldest one, in the worker of the jobs. After an error it is tried again.
pub(crate) fn refresh_next() -> SqlResult<()> {
    bgworker::read(|| {
        let Some(job) = ddl_jobs::next_refresh()? else {
            return Ok(());
        };
        // The view may have been dropped, or declared shared.
        if relation::kind(job.view) == 'm'
            && residency::is_private(job.view)
            && let Ok(entry) = serde_json::from_str::<Entry>(&job.entry)
            && let Some(run) = entry.run()
        {
            privileged(|| context::replaying(|| refresh_local_view(&entry, run, job.view)))?;
        }
        privileged(|| Ok(ddl_jobs::end_refresh(&job)?))
    })
}
