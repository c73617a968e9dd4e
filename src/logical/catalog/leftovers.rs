//! Leftovers: invalid indexes that no group is about to make valid, as failed concurrent statements leave them.
//!
//! A leftover is no part of the replicated schema. No rebuild makes it valid, and it keeps out no row of another group.

use pgrx::pg_sys::{CommandId, Oid};

use super::ddl_jobs::{self, Failure};
use super::{dormancy, schema_mode};
use crate::node::release::has_catalog;
use crate::pg::error::{Report, SqlResult};
use crate::pg::index_build::{self, Rebuilt};
use crate::pg::relation::{self, with_partitions};
use crate::pg::spi::{Error, execute, read, read_one};
use crate::pg::{bgworker, server, session, utility};

/// A partition of an index belongs to that index, and the index of a constraint to the constraint.
const STANDS_ALONE: &str = "FROM pg_catalog.pg_index i JOIN pg_catalog.pg_class c ON c.oid = indexrelid \
    WHERE relkind = 'i' AND NOT relispartition AND relnamespace <> 'pg_toast'::pg_catalog.regnamespace \
      AND NOT EXISTS (SELECT FROM pg_catalog.pg_constraint WHERE (conrelid, conindid) = (indrelid, indexrelid) AND contype <> 'f')";

/// Whether DDL is replicated, so that the groups must have the same valid indexes.
pub(crate) fn matter() -> bool {
    has_catalog() && schema_mode::is_automatic() && dormancy::state() != dormancy::State::Dormant
}

fn privileged<R>(work: impl FnOnce() -> R) -> R {
    utility::as_extension_owner(|| bgworker::with_latest_snapshot(work))
}

fn exists(sql: &str, index: Oid) -> Result<bool, Error> {
    bgworker::with_latest_snapshot(|| Ok(read_one(sql, &[index.into()], |_| Ok(()))?.is_some()))
}

fn stands_alone(index: Oid) -> Result<bool, Error> {
    Ok(relation::is_users(index) && exists(&format!("SELECT {STANDS_ALONE} AND indexrelid = $1"), index)?)
}

pub(crate) fn is_unique(index: Oid) -> Result<bool, Error> {
    exists(
        "SELECT FROM pg_catalog.pg_index WHERE indexrelid = $1 AND indisunique",
        index,
    )
}

/// Whether an index is a leftover, or will be one if its statement fails now. A unique index is one until the entry that
/// validates it. For any current user.
pub(crate) fn includes(index: Oid) -> Result<bool, Error> {
    if relation::kind(index) != 'i' || !index_build::is_invalid(index) {
        return Ok(false);
    }
    privileged(|| {
        let is_built = ddl_jobs::of_index(index)?.is_some_and(|job| !job.is_drop && job.entry.is_some());
        Ok(stands_alone(index)? && (!is_built || is_unique(index)?))
    })
}

/// The indexes that [`includes`] accepts. For any current user.
pub(crate) fn all() -> Result<Vec<Oid>, Error> {
    let sql = "SELECT indexrelid FROM pg_catalog.pg_index WHERE NOT indisvalid ORDER BY 1";
    let mut found = Vec::new();
    for index in privileged(|| read(sql, &[], |row| row.get(1)))? {
        found.extend(includes(index)?.then_some(index));
    }
    Ok(found)
}

/// Where the groups may have an index of a leftover's name.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Extent {
    /// Here only. An index of that name in another group is another index.
    Local,
    /// It is a unique index that the other groups have built too, unless they have joined since.
    Shared,
    /// It may be valid in the other groups: a release before 0.6.0 did not log a drop that failed.
    Unknown,
}

/// For any current user.
pub(crate) fn extent(index: Oid) -> Result<Extent, Error> {
    // The valid one is the retry. Under such a release it may have got the leftover's name in other groups.
    let has_twin = "SELECT FROM pg_index i JOIN pg_index twin USING (indrelid, indisunique) \
                     WHERE i.indexrelid = $1 AND twin.indisvalid AND i.indkey::text = twin.indkey::text \
                       AND pg_get_expr(i.indexprs, indrelid) IS NOT DISTINCT FROM pg_get_expr(twin.indexprs, indrelid) \
                       AND pg_get_expr(i.indpred, indrelid) IS NOT DISTINCT FROM pg_get_expr(twin.indpred, indrelid)";
    privileged(|| {
        Ok(match ddl_jobs::of_index(index)?.filter(|job| !job.is_rebuilt) {
            Some(job) if job.entry.is_some() && !job.is_drop => Extent::Shared,
            None if !exists(has_twin, index)? => Extent::Unknown,
            _ => Extent::Local,
        })
    })
}

/// Stops writers from maintaining an invalid index.
fn set_not_ready(index: Oid) -> Result<(), Error> {
    let sql = "UPDATE pg_catalog.pg_index SET indisready = false WHERE indexrelid = $1";
    execute(sql, &[index.into()])?;
    index_build::table_of(index)
        .into_iter()
        .for_each(server::invalidate_relation);
    session::next_command();
    Ok(())
}

/// Makes the leftovers invalid again that this transaction has rebuilt, from this command on. For any current user.
pub(crate) fn keep_invalid(since: CommandId) -> SqlResult<()> {
    let rebuilt = index_build::rebuilt_since(since);
    if rebuilt.is_empty() {
        return Ok(());
    }
    privileged(|| {
        let mut without_job = Vec::new();
        for Rebuilt {
            before,
            now,
            is_unique,
        } in rebuilt
        {
            let is_drop = ddl_jobs::follow(before, now)?;
            // The other groups have it, or it has become a part of something that they have.
            if is_drop == Some(false) && !is_unique || !stands_alone(now)? {
                ddl_jobs::delete(now)?;
                continue;
            }
            // A job goes on from here.
            index_build::set_valid(now, false);
            without_job.extend(is_drop.is_none().then_some(now));
        }
        // Last, since a new row removes the jobs of valid indexes.
        for index in without_job {
            set_not_ready(index)?;
            ddl_jobs::set_rebuilt(index)?;
            if !bgworker::is_own() {
                stays_invalid(index).warn();
            }
        }
        Ok(())
    })
}

fn stays_invalid(index: Oid) -> Report {
    report!(
        ERRCODE_OBJECT_NOT_IN_PREREQUISITE_STATE,
        "index \"{}\" stays invalid",
        relation::label(index)
    )
    .detail("A concurrent statement that failed has left it, and the other groups do not have it.")
    .hint("Build it in all groups with REINDEX INDEX, or drop it.")
}

/// Runs `work`, which rebuilds indexes without a statement, and keeps the leftovers among them invalid.
pub(crate) fn while_rebuilding<R>(work: impl FnOnce() -> R) -> SqlResult<R> {
    let since = index_build::current_command();
    let result = work();
    if matter() {
        keep_invalid(since)?;
    }
    Ok(result)
}

/// Whether an index is invalid, and no process is building or dropping it.
fn is_idle(index: Oid) -> Result<bool, Error> {
    let is_locked = "SELECT FROM pg_index, pg_locks l JOIN pg_stat_activity a USING (pid) \
                      WHERE indexrelid = $1 AND relation = indrelid AND mode = 'ShareUpdateExclusiveLock' AND granted \
                        AND datname = current_database() AND backend_type <> 'autovacuum worker' AND pid <> pg_backend_pid()";
    let is_changing = "SELECT FROM pg_index i JOIN pg_locks ON transactionid = i.xmax WHERE indexrelid = $1";
    // In this order: a build makes its index valid, releases the table, and commits.
    Ok(!exists(is_locked, index)?
        && !exists(is_changing, index)?
        && exists(
            "SELECT FROM pg_index WHERE indexrelid = $1 AND NOT indisvalid",
            index,
        )?)
}

/// Whether an invalid index may lack rows, because only a complete rebuild could make it valid. For any current user.
pub(crate) fn may_lack_rows(index: Oid) -> Result<bool, Error> {
    privileged(|| match ddl_jobs::of_index(index)? {
        Some(job) if job.is_drop || job.failure.is_some() => Ok(true),
        Some(job) if job.entry.is_some() => Ok(false),
        _ => is_idle(index),
    })
}

/// For an applier whose row violates an invalid unique index: whether the row wins, and is left out of the index. A build
/// that is under way fails then. For any current user.
pub(crate) fn give_way_to_row(index: Oid) -> Result<bool, Error> {
    privileged(|| {
        if ddl_jobs::of_index(index)?.is_none() {
            return is_idle(index);
        }
        let failure = Failure {
            sqlstate: "23505".to_owned(),
            message: format!("could not create unique index \"{}\"", relation::label(index)),
            detail: Some("Another group wrote a duplicate key during the build.".to_owned()),
        };
        ddl_jobs::set_failed(index, false, failure).map(|()| true)
    })
}

/// Keeps the leftovers of a table and its partitions from rejecting the rows that ordinary statements write. Needs a superuser.
pub(crate) fn stop_checking(table: Oid) -> Result<(), Error> {
    let sql = format!(
        "SELECT indexrelid FROM pg_catalog.pg_index WHERE indrelid = ANY ({}) AND indisready AND NOT indisvalid",
        with_partitions("$1")
    );
    for index in read(&sql, &[table.into()], |row| row.get(1))? {
        if includes(index)? && may_lack_rows(index)? && is_idle(index)? {
            set_not_ready(index)?;
        }
    }
    Ok(())
}
