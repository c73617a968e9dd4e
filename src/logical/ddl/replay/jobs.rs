//! Jobs: another group's index is built or dropped by a worker, so that the stream goes on.
//!
//! The applier changes only the catalog, in stream order. The worker does the rest by OID, one job at a time. A unique
//! index stays invalid until a second entry validates it, under a freeze.

use std::time::Duration;

use pg_ha_replication::ddl::text;
use pgrx::PgSqlErrorCode as Code;
use pgrx::pg_sys::Oid;
use pgrx::spi::quote_qualified_identifier;

use super::environment;
use crate::logical::catalog::ddl_jobs::{self, Job};
use crate::logical::catalog::ddl_locks::JOB;
use crate::logical::catalog::ddl_log::{self, ConcurrentIndex, Entry};
use crate::logical::catalog::leftovers::{self, is_unique};
use crate::logical::catalog::residency::family;
use crate::logical::ddl::observed::Object;
use crate::logical::ddl::private;
use crate::logical::ddl::protocol::Reply;
use crate::logical::ddl::statement::Facts;
use crate::logical::ddl::waits::{self, Wait};
use crate::logical::ddl::{context, copied_indexes};
use crate::node::events::{self, Severity};
use crate::pg::error::{Report, SqlResult, or_raise};
use crate::pg::lock::TableLock;
use crate::pg::{bgworker, index_build, latch, relation, server, session, spi};
use crate::shmem;

/// The pause after a job was canceled, or lost a deadlock.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

pub(crate) fn find(index: &ConcurrentIndex) -> Option<Oid> {
    session::find_relation(&index.table.0, &index.name)
        .filter(|found| index_build::table_of(*found).is_some())
}

fn quoted_name(index: Oid) -> String {
    let (schema, name) = server::relation_name(index).unwrap_or_default();
    quote_qualified_identifier(schema, name)
}

/// Runs `work` under the settings of the session that has asked for the job.
fn in_session_of<R>(job: &Job, work: impl FnOnce() -> R) -> R {
    let entry = job
        .entry
        .as_deref()
        .and_then(|entry| serde_json::from_str::<Entry>(entry).ok());
    match entry.as_ref().and_then(|entry| Some((entry, entry.run()?))) {
        Some((entry, run)) => environment::in_session_of(entry, run, work),
        None => work(),
    }
}

/// Stops queries from using an index, frees its name, and leaves the rest to the worker.
pub(crate) fn drop_later(index: Oid, id: i64, entry: &Entry) -> SqlResult<()> {
    index_build::set_valid(index, false);
    relation::rename(index, &ddl_jobs::dropped_name(index));
    Ok(ddl_jobs::add(index, true, id, Some(&entry.to_json()?))?)
}

/// Frees the name of a leftover, and has the worker drop it. If a session is still building it, that statement fails.
pub(crate) fn discard(index: Oid) -> SqlResult<()> {
    relation::rename(index, &ddl_jobs::dropped_name(index));
    Ok(ddl_jobs::add(index, true, 0, None)?)
}

/// Drops the leftovers that the server could make partitions of an index. It does not ask whether they are valid.
fn drop_adoptable(facts: &Facts) -> SqlResult<()> {
    let mut parents = Vec::from_iter(facts.indexed_parent.clone());
    if let Some(attached) = facts.attached.filter(|table| relation::kind(*table) == 'p') {
        let sql = "SELECT indexrelid FROM pg_index WHERE indrelid = $1";
        for index in spi::read(sql, &[facts.table.into()], |row| row.get(1))? {
            parents.push((attached, first_column(index)?));
        }
    }
    if parents.is_empty() || !leftovers::matter() {
        return Ok(());
    }
    for index in leftovers::all()? {
        let (table, column) = (
            index_build::table_of(index).unwrap_or_default(),
            first_column(index)?,
        );
        if parents
            .iter()
            .any(|(parent, first)| *first == column && family(*parent).contains(&table))
        {
            // Its build may still be running.
            index_build::exclude_builds(table);
            if leftovers::includes(index)? {
                copied_indexes::drop_index(index)?;
            }
        }
    }
    Ok(())
}

/// Ends the job of an index that is needed now. If the worker is not done, this builds it and blocks the table's writers.
pub(super) fn complete(job: &Job) -> SqlResult<()> {
    if job.is_pending || job.failure.is_some() {
        in_session_of(job, || {
            spi::execute_for_user(&format!("REINDEX INDEX {}", quoted_name(job.index)), &[])
        })?;
    } else {
        index_build::set_valid(job.index, true);
    }
    Ok(ddl_jobs::delete(job.index)?)
}

/// Completes the jobs whose indexes a statement would meet, before it runs, on its origin or in a replay. The origin of a
/// job waits for it, so this is left to do only in a group that has fallen behind. `facts` has its whole scope. Needs a
/// superuser.
pub(crate) fn complete_for(tag: &str, command: &str, facts: &Facts) -> SqlResult<()> {
    drop_adoptable(facts)?;
    let jobs = ddl_jobs::unfinished()?;
    if jobs.is_empty() {
        return Ok(());
    }
    // It may build their indexes again. It locks their readers out anyway, unless it is an extension's script.
    let is_rebuilt = |lock: &&TableLock| facts.scope.needs_freeze && (lock.exclusive || facts.runs_script);
    let locked = facts.scope.tables.iter().filter(is_rebuilt);
    let rebuilt: Vec<Oid> = locked.flat_map(|lock| family(lock.table)).collect();
    // Attaching and clustering take only valid indexes.
    let clustered = facts.table.filter(|_| text::has_word(command, "cluster"));
    let mut needing_valid: Vec<Oid> = facts
        .attached
        .into_iter()
        .chain(clustered)
        .flat_map(family)
        .collect();
    needing_valid.extend(rebuilt.iter().filter(|_| facts.runs_script));
    for job in jobs {
        let (index, table) = (job.index, index_build::table_of(job.index).unwrap_or_default());
        let may_be_adopted = match &facts.indexed_parent {
            Some((parent, column)) => family(*parent).contains(&table) && first_column(index)? == *column,
            None => false,
        };
        if job.is_drop {
            if may_be_adopted
                || rebuilt.contains(&table)
                || tag.starts_with("DROP ") && depends_on(index, &facts.subjects)?
            {
                copied_indexes::drop_index(index)?;
            }
        } else if (may_be_adopted || needing_valid.contains(&table) || needing_valid.contains(&index))
            && !is_unique(index)?
        {
            context::replaying(|| complete(&job))?;
        }
    }
    Ok(())
}

/// Empty for an expression.
fn first_column(index: Oid) -> SqlResult<String> {
    let sql = "SELECT attname::text FROM pg_index JOIN pg_attribute ON (attrelid, attnum) = (indrelid, indkey[0]) \
                WHERE indexrelid = $1";
    Ok(spi::read_one(sql, &[index.into()], |row| row.get(1))?.unwrap_or_default())
}

/// Whether an index would keep one of these objects from being dropped without CASCADE.
fn depends_on(index: Oid, objects: &[Object]) -> SqlResult<bool> {
    let sql = "SELECT refclassid, refobjid FROM pg_depend \
                WHERE classid = 'pg_class'::regclass AND objid = $1 AND deptype = 'n'";
    let used: Vec<Object> = spi::read(sql, &[index.into()], columns!(_, _))?;
    Ok(used.iter().any(|object| objects.contains(object)))
}

/// The state of the job of an entry in this group.
pub(crate) fn status(id: i64) -> SqlResult<Reply> {
    let working = |reason| Ok(Reply::pending(Wait::Progress, reason));
    crate::pg::injection::point!("ddl_job_asked");
    if ddl_log::position() < id {
        return Ok(Reply::pending(
            waits::for_all_streams()?,
            format!("DDL {id} to be applied"),
        ));
    }
    // The position can be newer than the caller's snapshot, in which a job that has not begun would look done.
    if bgworker::with_latest_snapshot(ddl_log::building)?.is_some_and(|(building, _)| building == id) {
        return working("the lock of the table, which a VACUUM may hold".to_owned());
    }
    match bgworker::with_latest_snapshot(|| ddl_jobs::of_entry(id))? {
        Some(Job {
            failure: Some(failure),
            index,
            ..
        }) => Ok(Reply::Failed(
            if index_build::table_of(index).is_some_and(private::is_private) {
                private::without_values(failure)
            } else {
                failure
            },
        )),
        Some(job) if job.is_pending => {
            let verb = if job.is_drop { "drop" } else { "build" };
            working(format!(
                "its worker to {verb} the index, which waits for older transactions"
            ))
        }
        _ => Ok(Reply::Done),
    }
}

/// Fails while a dump would leave out an index that the cluster has, or have one that is dropped.
pub(crate) fn require_built() -> SqlResult<()> {
    let is_left_out = |job: &Job| job.is_drop && index_build::is_invalid(job.index);
    if ddl_log::building()?.is_none() && ddl_jobs::pending()?.iter().all(is_left_out) {
        return Ok(());
    }
    Err(report!(
        ERRCODE_LOCK_NOT_AVAILABLE,
        "an index of another group is still being built here"
    )
    .detail("A node can join when the build has ended.")
    .hint("See ha.ddl_jobs."))
}

/// The worker. It does the oldest job of an index, or else `other_job`, and exits.
pub(crate) fn run(other_job: fn() -> SqlResult<()>) {
    let Some(local) = shmem::local_node() else {
        bgworker::exit(0)
    };
    bgworker::connect(local.database_oid);
    bgworker::at_exit(|_| crate::pg::lock::release_session_locks(), 0);
    crate::pg::injection::point!("ddl_job_started");
    let next = bgworker::read(|| {
        // The worker of an earlier supervisor may still be running.
        JOB.lock(true);
        bgworker::with_latest_snapshot(ddl_jobs::pending)
    });
    let outcome = next.and_then(|jobs| match jobs.first() {
        Some(job) => perform(job).or_else(|error| record_failure(job, error)),
        None => other_job(),
    });
    if let Err(error) = outcome {
        error.log_as("pg_ha will retry a job of replicated DDL");
        latch::wait(RETRY_INTERVAL);
    }
}

fn perform(job: &Job) -> SqlResult<()> {
    let index = job.index;
    if job.is_drop {
        bgworker::catch(|| index_build::drop(index))?;
        return bgworker::read(|| ddl_jobs::delete(index));
    }
    let finish = || -> SqlResult<()> {
        if ddl_jobs::set_built(index)? && !is_unique(index)? {
            index_build::set_valid(index, true);
            ddl_jobs::delete(index)?;
        }
        Ok(())
    };
    Ok(bgworker::catch(|| {
        index_build::build(index, |phase| in_session_of(job, phase), || or_raise(finish()))
    })?)
}

/// Returns the error if the job is to be tried again.
fn record_failure(job: &Job, error: Report) -> SqlResult<()> {
    use Code::{ERRCODE_LOCK_NOT_AVAILABLE, ERRCODE_QUERY_CANCELED, ERRCODE_T_R_DEADLOCK_DETECTED};
    if matches!(
        error.code(),
        ERRCODE_QUERY_CANCELED | ERRCODE_T_R_DEADLOCK_DETECTED | ERRCODE_LOCK_NOT_AVAILABLE
    ) {
        return Err(error);
    }
    let name = bgworker::read(|| {
        ddl_jobs::set_failed(job.index, job.is_drop, ddl_jobs::failure_of(&error))
            .map(|()| relation::label(job.index))
    })?;
    let verb = if job.is_drop { "drop" } else { "build" };
    let message = format!("could not {verb} index \"{name}\" of another group: {error}");
    pgrx::log!("pg_ha {message}");
    events::record(
        "ddl",
        Severity::Warning,
        &message,
        serde_json::json!({ "index": name }),
    );
    Ok(())
}
