//! The answers to another group's requests. The backend that holds a freeze runs here.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use pg_ha_replication::ddl::ballot::VoteRequest;
use pgrx::PgSqlErrorCode as Code;

use super::links::{self, REQUEST_WAIT};
use super::protocol::{FrozenTable, Reply, Request};
use super::waits::{self, BLOCKER_CHECK_INTERVAL, Deadline};
use crate::logical::catalog::ddl_locks::{self, ATTEMPT};
use crate::logical::catalog::ddl_log;
use crate::pg::error::{Report, SqlResult};
use crate::pg::lock::TableLock;
use crate::pg::{bgworker, latch, relation, session, spi};

/// How long a request polls before the sender may give up.
const POLL_WAIT: Duration = Duration::from_millis(500);

pub(crate) fn serve(request: Request) -> SqlResult<Reply> {
    match request {
        Request::Status => links::with_current(|links| {
            let providers = links.iter().map(|link| link.group.clone()).collect();
            Ok(Reply::Status { providers })
        }),
        Request::Vote(request) => vote(&request),
        Request::Release { attempt } => Ok(ddl_log::release_vote(&attempt).map(|()| Reply::Done)?),
        Request::Await { position } => await_position(position),
        Request::Freeze { attempt, tables } => freeze(&attempt, &tables),
        Request::Drain { markers, cancel } => drain(&markers, cancel),
        Request::Hold {
            attempt,
            position,
            timeout_ms,
        } => hold(&attempt, position, Duration::from_millis(timeout_ms)),
        Request::Check(requirements) => super::requirements::serve(requirements),
        Request::Entries { after } => Ok(Reply::Entries(ddl_log::after(after)?)),
    }
}

fn vote(request: &VoteRequest) -> SqlResult<Reply> {
    if !ATTEMPT.try_lock() {
        return Ok(Reply::Busy);
    }
    let before = ddl_log::vote();
    let vote = before.clone().after(request);
    if let Some(holder) = vote.holder.as_ref().filter(|_| vote != before) {
        ddl_log::store_vote(holder, vote.position)?;
        session::flush_at_commit();
    }
    Ok(Reply::Vote(vote))
}

fn await_position(position: i64) -> SqlResult<Reply> {
    if waits::poll(POLL_WAIT, || ddl_log::position() >= position)
        && bgworker::with_latest_snapshot(ddl_log::building)?.is_none()
    {
        return Ok(Reply::Done);
    }
    let progress = ddl_locks::replay_is_running()? == Some(true);
    if ddl_log::position() >= position {
        latch::pause(BLOCKER_CHECK_INTERVAL);
    }
    Ok(Reply::Pending {
        reason: format!("DDL {position} to be applied"),
        progress,
    })
}

fn freeze(attempt: &str, tables: &[FrozenTable]) -> SqlResult<Reply> {
    // First, so that appliers do not queue behind the table locks.
    ddl_locks::freezer(attempt).lock(false);
    session::accept_catalog_changes();
    let mut locks = Vec::new();
    for FrozenTable {
        name: (schema, name),
        exclusive,
    } in tables
    {
        let table = session::find_relation(schema, name).ok_or_else(|| {
            Report::new(
                Code::ERRCODE_UNDEFINED_TABLE,
                format!("table \"{schema}.{name}\" does not exist"),
            )
            .hint("To change a table that only some nodes have, first run SET ha.replicate_ddl = off.")
        })?;
        locks.push(TableLock {
            table,
            exclusive: *exclusive,
        });
    }
    Ok(match waits::lock_tables(&mut locks, REQUEST_WAIT)? {
        None => Reply::Frozen {
            marker: waits::write_marker(),
        },
        Some(busy) => Reply::Pending {
            reason: format!(
                "transactions or copies that use table \"{}\"",
                relation::label(busy.table)
            ),
            progress: false,
        },
    })
}

fn drain(markers: &BTreeMap<String, u64>, cancel: bool) -> SqlResult<Reply> {
    let wanted: Vec<(i32, String, u64)> = links::with_current(|links| {
        let of = |link: &links::Link| {
            Some((
                link.subscription_id,
                link.group.clone(),
                *markers.get(&link.group)?,
            ))
        };
        Ok(links.iter().filter_map(of).collect())
    })?;
    let start = Instant::now();
    for (subscription, group, marker) in wanted {
        while !waits::poll(BLOCKER_CHECK_INTERVAL, || waits::is_applied(subscription, marker)) {
            let blocked = waits::blocked_ahead_of_appliers(None)?;
            if cancel {
                cancel_statements(blocked)?;
            } else if !blocked.is_empty() {
                return written_tables(blocked).map(|tables| Reply::Blocked { tables });
            }
            if start.elapsed() >= POLL_WAIT {
                return Ok(Reply::Pending {
                    reason: format!("the changes of group \"{group}\""),
                    progress: false,
                });
            }
        }
    }
    Ok(Reply::Done)
}

/// The replicated tables that these processes have locked for writing.
fn written_tables(processes: Vec<i32>) -> SqlResult<Vec<ddl_log::TableName>> {
    Ok(spi::read(
        "SELECT DISTINCT n.nspname::text, c.relname::text \
           FROM pg_locks l JOIN pg_class c ON c.oid = coalesce(pg_partition_root(l.relation)::oid, l.relation) \
           JOIN pg_namespace n ON n.oid = c.relnamespace \
          WHERE l.pid = ANY ($1) AND l.granted AND l.mode IN ('RowExclusiveLock', 'RowShareLock') \
            AND c.oid IN (SELECT relation FROM ha.replication_set_tables)",
        &[processes.into()],
        |row| Ok((row.get(1)?, row.get(2)?)),
    )?)
}

/// Breaks the cycle of a session that waits for the freeze, which waits for an applier, which waits for the session.
fn cancel_statements(processes: Vec<i32>) -> SqlResult<()> {
    for process in processes {
        pgrx::log!(
            "pg_ha cancels the statement of process {process}: it waits for DDL of another node, and blocks it"
        );
        spi::read("SELECT pg_cancel_backend($1)", &[process.into()], |_| Ok(()))?;
    }
    Ok(())
}

fn hold(attempt: &str, position: i64, timeout: Duration) -> SqlResult<Reply> {
    let has_vote = || ddl_log::vote().holder.is_some_and(|holder| holder.id == attempt);
    let had_vote = has_vote();
    let is_over = || ddl_log::position() >= position || had_vote && ddl_log::vote().holder.is_none();
    // A replay that takes longer has the locks itself by then.
    let deadline = Deadline::after(timeout);
    while !waits::poll(BLOCKER_CHECK_INTERVAL, is_over) {
        cancel_statements(waits::blocked_ahead_of_appliers(None)?)?;
        if deadline.left().is_zero() {
            pgrx::log!(
                "pg_ha ends the freeze for DDL {position}, which was not applied within ha.ddl_lock_timeout"
            );
            break;
        }
    }
    Ok(Reply::Done)
}
