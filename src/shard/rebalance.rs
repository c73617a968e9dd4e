//! Rebalancing. Citus's background job moves the shards, and goes on after a failover, since it is stored in tables.

use std::time::{Duration, Instant};

use pg_ha_sharding::directory::TransferMode;
use pgrx::pg_sys::errcodes::PgSqlErrorCode as Code;

use super::catalog;
use super::citus::{self, Job};
use super::prerequisites::{require_open_coordinator, unprepared};
use crate::pg::error::{Report, SqlResult, quoted_list};
use crate::pg::latch;
use crate::router::session;

const POLL_INTERVAL: Duration = Duration::from_millis(200);

pub(crate) fn transfer_mode(block_writes: bool) -> TransferMode {
    match block_writes {
        true => TransferMode::BlockWrites,
        false => TransferMode::Auto,
    }
}

/// Fails if the shards of this group, or of any, cannot be moved in this mode.
pub(super) fn check_movable(group_id: Option<i32>, mode: TransferMode) -> SqlResult<()> {
    let mut tables = citus::tables_with_shards(group_id)?;
    tables.retain(|(_, has_identity)| !has_identity);
    if mode == TransferMode::BlockWrites || tables.is_empty() {
        return Ok(());
    }
    let tables = quoted_list(tables.iter().map(|(table, _)| &**table));
    Err(unprepared("cannot move shards of tables without a replica identity")
        .detail(format!("Updates and deletes would fail during the move, in these tables: {tables}."))
        .hint(
            "Give them a primary key or REPLICA IDENTITY FULL. Or let writes to a shard wait while it moves, with \
             block_writes => true or --block-writes.",
        ))
}

/// `ha.shard_rebalance`. Returns the job that runs, which may be an earlier one.
pub(crate) fn start(mode: TransferMode) -> SqlResult<Option<i64>> {
    require_open_coordinator("ha.shard_rebalance()")?;
    if let Some(running) = citus::last_rebalance()?.filter(|job| !job.has_ended()) {
        return Ok(Some(running.job_id));
    }
    check_movable(None, mode)?;
    citus::start_rebalance(mode, false)
}

/// `ha.wait_for_rebalance`.
pub(crate) fn wait(timeout: Option<Duration>) -> SqlResult<bool> {
    require_open_coordinator("ha.wait_for_rebalance()")?;
    session::exempt_from_drain();
    let deadline = timeout.and_then(|timeout| Instant::now().checked_add(timeout));
    loop {
        match citus::last_rebalance()? {
            Some(job) if !job.has_ended() => {}
            Some(job) if job.state != "finished" => return Err(failure(&job)),
            _ => return Ok(true),
        }
        if deadline.is_some_and(|deadline| Instant::now() >= deadline) {
            return Ok(false);
        }
        latch::pause(POLL_INTERVAL);
    }
}

fn failure(job: &Job) -> Report {
    let Job {
        job_id,
        state,
        moves,
        moves_done,
        ..
    } = job;
    Report::new(
        Code::ERRCODE_EXTERNAL_ROUTINE_EXCEPTION,
        format!("rebalance {job_id} has ended as \"{state}\""),
    )
    .detail(format!("{moves_done} of {moves} moves are done."))
    .more_detail(job.last_error.as_deref().unwrap_or_default())
    .hint("Remove the cause, and start another with ha.shard_rebalance().")
}

/// The row of `ha.status_rebalance`.
pub(crate) fn last() -> SqlResult<Option<Job>> {
    match catalog::load()? {
        Some(cluster) if cluster.is_coordinator() && citus::is_created() => citus::last_rebalance(),
        _ => Ok(None),
    }
}
