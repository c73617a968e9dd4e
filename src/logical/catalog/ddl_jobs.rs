//! `ha.ddl_job_catalog`: the indexes that are built or dropped beside the stream, and the local materialized views that
//! are refreshed there. Also `ha.ddl_trials`.
//!
//! A row whose index is gone is outdated and counts for nothing. So is that of a build whose index has become valid by other
//! means.
//!
//! A row without an entry is no work for the worker. It records that a session of this group has made the index invalid.

pub(crate) use pg_ha_replication::ddl::protocol::Failure;
use pgrx::pg_sys::Oid;

use crate::pg::error::{Report, code_of_sqlstate, sqlstate_text};
use crate::pg::spi::{Error, execute, read, read_one, write};
use crate::pg::xact;
use crate::shmem;

const CURRENT: &str = "EXISTS (SELECT FROM pg_catalog.pg_index JOIN pg_catalog.pg_class c ON c.oid = indexrelid \
    WHERE indexrelid = index_oid AND (NOT indisvalid OR action = 'drop' AND relname = 'ha_dropped_' || index_oid))";

/// The name that an index has while it is being dropped.
pub(crate) fn dropped_name(index: Oid) -> String {
    format!("ha_dropped_{}", index.to_u32())
}

/// An index that is invalid until its job has ended.
pub(crate) struct Job {
    pub(crate) index: Oid,
    pub(crate) is_drop: bool,
    /// The worker has yet to do it. Otherwise it has failed, or is a unique index that awaits its validation.
    pub(crate) is_pending: bool,
    /// A rebuild of its table would have made it valid on one server.
    pub(crate) is_rebuilt: bool,
    /// The entry that has asked for it, as JSON. None if no other group has a job for it.
    pub(crate) entry: Option<String>,
    pub(crate) failure: Option<Failure>,
}

pub(crate) fn failure_of(error: &Report) -> Failure {
    Failure {
        sqlstate: sqlstate_text(error.code()),
        message: error.message().to_owned(),
        detail: error.detail_text().map(str::to_owned),
    }
}

/// The error for the session on the origin.
pub(crate) fn error_in_group(failure: Failure, group: &str) -> Report {
    let message = format!("{} in group \"{group}\"", failure.message);
    let detail = failure
        .detail
        .unwrap_or_else(|| "The statement has run without that error on its origin.".to_owned());
    Report::new(code_of_sqlstate(&failure.sqlstate), message).detail(detail)
}

fn select(condition: &str, argument: i64) -> Result<Vec<Job>, Error> {
    let sql = format!(
        "SELECT index_oid, action = 'drop', state = 'pending', entry, sqlstate, error, detail, state = 'rebuilt' \
           FROM ha.ddl_job_catalog WHERE {condition} AND {CURRENT} ORDER BY ddl_id"
    );
    read(&sql, &[argument.into()], |row| {
        let detail = row.maybe(7)?;
        let failure = row.maybe(5)?.zip(row.maybe(6)?);
        Ok(Job {
            index: row.get(1)?,
            is_drop: row.get(2)?,
            is_pending: row.get(3)?,
            is_rebuilt: row.get(8)?,
            entry: row.maybe(4)?,
            failure: failure.map(|(sqlstate, message)| Failure {
                sqlstate,
                message,
                detail,
            }),
        })
    })
}

/// In the order of their entries.
pub(crate) fn pending() -> Result<Vec<Job>, Error> {
    select("state = 'pending' AND ddl_id >= $1", 0)
}

/// The pending jobs and the failed drops: their indexes are not yet here as they are in the other groups.
pub(crate) fn unfinished() -> Result<Vec<Job>, Error> {
    select("(state = 'pending' OR action = 'drop') AND ddl_id >= $1", 0)
}

pub(crate) fn of_entry(id: i64) -> Result<Option<Job>, Error> {
    Ok(select("ddl_id = $1", id)?.pop())
}

pub(crate) fn of_index(index: Oid) -> Result<Option<Job>, Error> {
    Ok(select("index_oid = $1::oid", index.to_u32().into())?.pop())
}

fn replace(
    index: Oid,
    is_drop: bool,
    state: &str,
    id: Option<i64>,
    entry: Option<&str>,
) -> Result<(), Error> {
    execute(
        &format!(
            "DELETE FROM ha.ddl_job_catalog WHERE index_oid = $1 OR action <> 'refresh' AND NOT {CURRENT}"
        ),
        &[index.into()],
    )?;
    let action = if is_drop { "drop" } else { "build" };
    execute(
        "INSERT INTO ha.ddl_job_catalog (index_oid, action, state, ddl_id, entry) VALUES ($1, $2, $3, $4, $5)",
        &[index.into(), action.into(), state.into(), id.into(), entry.into()],
    )
    .map(drop)
}

/// Gives the worker a job, which replaces an earlier one for that index. One that no entry has asked for has the id 0.
pub(crate) fn add(index: Oid, is_drop: bool, id: i64, entry: Option<&str>) -> Result<(), Error> {
    xact::after_commit(shmem::catalog_changed);
    replace(index, is_drop, "pending", Some(id), entry)
}

/// Records an index that a session builds or drops, before appliers can meet it.
pub(crate) fn add_own(index: Oid, is_drop: bool) -> Result<(), Error> {
    replace(index, is_drop, "built", None, None)
}

/// See [`Job::is_rebuilt`].
pub(crate) fn set_rebuilt(index: Oid) -> Result<(), Error> {
    replace(index, false, "rebuilt", None, None)
}

/// For an index that this transaction has made valid: passes its job on to the OID that it has now. Returns whether that is a
/// drop; None if neither the worker nor another group has a part in it.
pub(crate) fn follow(before: Oid, now: Oid) -> Result<Option<bool>, Error> {
    let sql = "UPDATE ha.ddl_job_catalog SET index_oid = $2 WHERE index_oid = $1 AND ddl_id IS NOT NULL \
               RETURNING action = 'drop'";
    Ok(write(sql, &[before.into(), now.into()], |row| row.get(1))?.pop())
}

/// Records that the index of [`add_own`] is logged.
pub(crate) fn set_entry(index: Oid, id: i64, entry: &str) -> Result<(), Error> {
    let sql = "UPDATE ha.ddl_job_catalog SET ddl_id = $2, entry = $3 WHERE index_oid = $1";
    execute(sql, &[index.into(), id.into(), entry.into()]).map(drop)
}

/// Records that a build is complete. False if the job has failed or been replaced meanwhile.
pub(crate) fn set_built(index: Oid) -> Result<bool, Error> {
    let sql = "UPDATE ha.ddl_job_catalog SET state = 'built' \
                WHERE index_oid = $1 AND action = 'build' AND state = 'pending' RETURNING true";
    Ok(!write(sql, &[index.into()], |_| Ok(()))?.is_empty())
}

pub(crate) fn set_failed(index: Oid, is_drop: bool, failure: Failure) -> Result<(), Error> {
    execute(
        "UPDATE ha.ddl_job_catalog SET state = 'failed', sqlstate = $3, error = $4, detail = $5 \
          WHERE index_oid = $1 AND (action = 'drop') = $2 AND state <> 'failed'",
        &[
            index.into(),
            is_drop.into(),
            failure.sqlstate.into(),
            failure.message.into(),
            failure.detail.into(),
        ],
    )
    .map(drop)
}

pub(crate) fn delete(index: Oid) -> Result<(), Error> {
    execute(
        "DELETE FROM ha.ddl_job_catalog WHERE index_oid = $1",
        &[index.into()],
    )
    .map(drop)
}

/// The refresh of a local materialized view.
pub(crate) struct Refresh {
    pub(crate) view: Oid,
    pub(crate) id: i64,
    /// The entry that has asked for it, as JSON.
    pub(crate) entry: String,
}

/// Gives the worker a view to refresh. That replaces an earlier request for it.
pub(crate) fn add_refresh(view: Oid, id: i64, entry: &str) -> Result<(), Error> {
    delete(view)?;
    execute(
        "INSERT INTO ha.ddl_job_catalog (index_oid, action, state, ddl_id, entry) VALUES ($1, 'refresh', 'pending', $2, $3)",
        &[view.into(), id.into(), entry.into()],
    )?;
    xact::after_commit(shmem::catalog_changed);
    Ok(())
}

/// The oldest refresh that the worker has yet to do.
pub(crate) fn next_refresh() -> Result<Option<Refresh>, Error> {
    let sql = "SELECT index_oid, ddl_id, entry FROM ha.ddl_job_catalog WHERE action = 'refresh' ORDER BY ddl_id LIMIT 1";
    read_one(sql, &[], columns!(Refresh: view, id, entry))
}

/// Ends a refresh, unless a later one has replaced it.
pub(crate) fn end_refresh(refresh: &Refresh) -> Result<(), Error> {
    let sql = "DELETE FROM ha.ddl_job_catalog WHERE index_oid = $1 AND ddl_id = $2";
    execute(sql, &[refresh.view.into(), refresh.id.into()]).map(drop)
}

/// Stores the result of the trial of an attempt, in the place of the last one.
pub(crate) fn store_trial(attempt: &str, failure: Option<&Failure>) -> Result<(), Error> {
    let failure = failure.and_then(|failure| serde_json::to_string(failure).ok());
    let sql = "WITH earlier AS (DELETE FROM ha.ddl_trials) INSERT INTO ha.ddl_trials VALUES ($1, $2)";
    execute(sql, &[attempt.into(), failure.into()]).map(drop)
}

/// None until the trial of this attempt has ended.
pub(crate) fn trial_result(attempt: &str) -> Result<Option<Result<(), Failure>>, Error> {
    let sql = "SELECT failure FROM ha.ddl_trials WHERE attempt = $1";
    read_one(sql, &[attempt.into()], |row| {
        let failure = row
            .maybe::<String>(1)?
            .and_then(|json| serde_json::from_str(&json).ok());
        Ok(failure.map_or(Ok(()), Err))
    })
}
