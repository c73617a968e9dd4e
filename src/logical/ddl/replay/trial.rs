//! The trial of another group's DDL: the applier replays it for a moment, rolls back, and stores the error.
//!
//! DDL that meets [`private`] rows is tried to its end, and any error counts.

use std::time::Duration;

use pg_ha_replication::apply::quarantine::{self, ErrorClass};
use pgrx::PgSqlErrorCode as Code;
use serde::{Deserialize, Serialize};

use super::entry::replay;
use crate::logical::catalog::ddl_jobs::{self, Failure};
use crate::logical::catalog::ddl_log::Entry;
use crate::logical::ddl::{context, local_identity, private, privileged, versions};
use crate::pg::error::{Report, SqlResult, sqlstate_text};
use crate::pg::{bgworker, server, session, spi, subxact};

/// How long a trial may hold up the stream. A statement checks the catalog before it reads rows.
const TIME_LIMIT: Duration = Duration::from_secs(1);

/// How long a trial on private rows waits for a relation that is not frozen.
const LOCK_TIMEOUT: &str = "5s";

/// The message that asks these groups for a trial.
#[derive(Serialize, Deserialize)]
pub(crate) struct Trial {
    pub(crate) attempt: String,
    pub(crate) groups: Vec<String>,
    pub(crate) entries: Vec<Entry>,
}

/// Handles the message of a trial, between an applier's transactions. `sets`: those of its subscription.
pub(crate) fn run(message: &[u8], sets: &[String]) -> SqlResult<()> {
    let Ok(trial) = serde_json::from_slice::<Trial>(message) else {
        return Ok(());
    };
    bgworker::read(|| {
        if !trial.groups.contains(&local_identity()?.group_name) || !ddl_jobs::are_supported() {
            return SqlResult::Ok(());
        }
        let failure =
            first_failure(&trial.entries, sets).and_then(|failure| serde_json::to_string(&failure).ok());
        let sql = "WITH earlier AS (DELETE FROM ha.ddl_trials) INSERT INTO ha.ddl_trials VALUES ($1, $2)";
        spi::execute(sql, &[trial.attempt.as_str().into(), failure.into()])?;
        Ok(())
    })
}

fn first_failure(entries: &[Entry], sets: &[String]) -> Option<Failure> {
    let try_all = |try_one: fn(&Entry, &[String]) -> SqlResult<()>| -> Option<Report> {
        // Each result is an `Err`, so that it is rolled back.
        let outcome = context::trying(|| {
            subxact::run(|| Err::<(), _>(entries.iter().try_for_each(|entry| try_one(entry, sets))))
        });
        outcome.map_or_else(|caught| Some(caught.into()), |returned| returned.err()?.err())
    };
    if !entries.iter().filter_map(Entry::run).any(private::meets_own_rows) {
        let limit = versions::time_limit(entries).unwrap_or(TIME_LIMIT);
        let error = server::with_time_limit(limit, || try_all(try_entry))?;
        return (is_certain(&error) || versions::may_explain(&error, entries))
            .then(|| ddl_jobs::failure_of(&error));
    }
    let error = session::with_any_settings(&[("lock_timeout", LOCK_TIMEOUT)], || try_all(try_on_rows))?;
    error.log_as("pg_ha refuses DDL of another group");
    Some(private::without_values(ddl_jobs::failure_of(&error)))
}

/// Tries an entry on this node's rows. An error may be due to shared rows that the transaction has changed, so the
/// entry gets a second try without them.
fn try_on_rows(entry: &Entry, sets: &[String]) -> SqlResult<()> {
    let Some(run) = entry.run() else {
        return try_entry(entry, sets);
    };
    private::require_no_partner(run)?;
    match subxact::run(|| try_entry(entry, sets))
        .map_err(Report::from)
        .flatten()
    {
        Err(_) if privileged(|| private::remove_outdated_rows(run))? => try_entry(entry, sets),
        outcome => outcome,
    }
}

fn try_entry(entry: &Entry, sets: &[String]) -> SqlResult<()> {
    let Some(run) = entry.run().filter(|_| entry.runs_in(sets)) else {
        return replay(entry, false).map(drop);
    };
    if let Some(index) = &run.concurrent_index
        && session::find_relation(&index.table.0, &index.name).is_some()
        && !pg_ha_replication::ddl::text::has_word(&entry.command, "exists")
    {
        let message = format!("relation \"{}\" already exists", index.name);
        return Err(Report::new(Code::ERRCODE_DUPLICATE_TABLE, message));
    }
    versions::require_same_meaning(entry)?;
    if let Some(plain) = versions::as_plain_index(entry) {
        return replay(&plain, true).map(drop);
    }
    // A job reports its own failure.
    let is_job =
        run.concurrent_index.is_some() || run.validated_index.is_some() || run.dropped_index.is_some();
    replay(entry, !is_job).map(drop)
}

/// Whether the real replay would fail too. It will have the rows that the transaction has written, and time.
fn is_certain(error: &Report) -> bool {
    let sqlstate = sqlstate_text(error.code());
    quarantine::classify(&sqlstate) != ErrorClass::Transient
        && !["22", "23", "57"].iter().any(|class| sqlstate.starts_with(class))
}
