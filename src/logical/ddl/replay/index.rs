//! The first step of another group's concurrent index build: the applier creates the catalog entry, between transactions.

use pg_ha_replication::ddl::text;
use pgrx::PgSqlErrorCode as Code;
use pgrx::spi::quote_qualified_identifier;

use super::environment::{path_of, require_role, settings_of, with_session_user};
use super::jobs;
use crate::logical::catalog::ddl_jobs;
use crate::logical::catalog::ddl_locks::REPLAY;
use crate::logical::catalog::ddl_log::{self, Entry};
use crate::logical::ddl::{privileged, waits};
use crate::pg::error::SqlResult;
use crate::pg::scope::{self, Scope};
use crate::pg::{bgworker, encoding, index_build, session, spi};

/// How long an applier waits for the table of a new index. Autovacuum gives way after `deadlock_timeout`.
const INDEX_LOCK_TIMEOUT: &str = "1500ms";

/// An interrupted build leaves an invalid index behind.
pub(super) fn drop_unfinished(entry: &Entry) -> Result<(), spi::Error> {
    let Some(index) = entry.run().and_then(|run| run.concurrent_index.as_ref()) else {
        return Ok(());
    };
    if !jobs::find(index).is_some_and(index_build::is_invalid) {
        return Ok(());
    }
    spi::run_script(&format!(
        "DROP INDEX {}",
        quote_qualified_identifier(&index.table.0, &index.name)
    ))
}

/// Runs `work`, which commits, under settings. A nest level would end with the first commit.
fn with_lasting_settings<R>(settings: &[(&str, &str)], work: &dyn Fn() -> R) -> R {
    let Some(((name, value), others)) = settings.split_first() else {
        return work();
    };
    let [name, value] = [name, value].map(|text| encoding::c_string(text).unwrap_or_default());
    bgworker::with_setting(&name, &value, || with_lasting_settings(others, work))
}

/// Creates the index of an entry in state [`State::Building`], and leaves its build to a job. Returns false if the table is
/// locked. Between transactions.
pub(crate) fn begin_index() -> SqlResult<bool> {
    let pending = || bgworker::read(ddl_log::building);
    if pending()?.is_none() {
        return Ok(true);
    }
    // Without a snapshot, for which another applier's build would wait.
    while !bgworker::in_transaction(|| {
        REPLAY.try_lock() && {
            REPLAY.lock(true);
            true
        }
    })? {
        crate::pg::latch::wait(waits::BLOCKER_CHECK_INTERVAL);
    }
    let outcome = pending()?.map_or(Ok(()), |(id, entry)| {
        // The statement's later transactions begin as its role, and an abort returns to that role.
        scope::as_superuser(|| create_index(id, &entry))
            .map_err(|error| error.prefixed(&format!("could not build the index of DDL {id}")))
    });
    // An abort has released it.
    if REPLAY.is_locked_here() {
        REPLAY.unlock(true);
    }
    match outcome {
        Err(error) if error.code() == Code::ERRCODE_LOCK_NOT_AVAILABLE => Ok(false),
        outcome => outcome.map(|()| true),
    }
}

fn create_index(id: i64, entry: &Entry) -> SqlResult<()> {
    let role = bgworker::read(|| require_role(entry))?;
    let statement = encoding::c_string(&text::with_concurrently(&entry.command)).unwrap_or_default();
    let path = path_of(entry);
    let mut settings = settings_of(entry, &path);
    // As the role, since even parsing a constant can run its code.
    let scope = || with_session_user(Scope::of_replay(role, !entry.superuser), entry);
    let run = |at_start: &dyn Fn()| Scope::run_at_top_level(&statement, &scope, at_start);
    let (index, stored) = (
        entry.run().and_then(|run| run.concurrent_index.clone()),
        entry.to_json()?,
    );
    let add_job = move || {
        privileged(|| {
            session::next_command();
            if let Some(index) = index
                .as_ref()
                .and_then(jobs::find)
                .filter(|index| index_build::is_invalid(*index))
            {
                ddl_jobs::add(index, false, id, Some(&stored))?;
            }
            Ok(ddl_log::set_applied(id)?)
        })
    };
    settings.push(("lock_timeout", INDEX_LOCK_TIMEOUT));
    with_lasting_settings(&settings, &|| {
        bgworker::read(|| drop_unfinished(entry))?;
        index_build::create_entry(run, add_job.clone())
    })
}
