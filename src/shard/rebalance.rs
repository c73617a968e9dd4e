//! Rebalancing. Citus's background job moves the shards, and goes on after a failover, since it is stored in tables.

use std::time::{Duration, Instant};

use pg_ha_sharding::directory::TransferMode;

use super::catalog;
use super::citus::{self, Job, Table};
use super::prerequisites::{require_open_coordinator, unprepared};
use crate::pg::error::{Report, SqlResult, quoted_list};
use crate::pg::{datum, latch};
use crate::router::session;

const POLL_INTERVAL: Duration = Duration::from_millis(200);

pub(crate) fn transfer_mode(block_writes: bool) -> TransferMode {
    if block_writes {
        TransferMode::BlockWrites
    } else {
        TransferMode::Auto
    }
}

/// Fails if the shards of this group, or of any, cannot be moved in this mode. Citus would retry such a move for hours.
pub(super) fn check_movable(group_id: Option<i32>, mode: TransferMode) -> SqlResult<()> {
    let tables = citus::tables_with_shards(group_id)?;
    let require = |holds: fn(&Table) -> bool, what: &str, why: &str, hint: &str| {
        if tables.iter().all(holds) {
            return Ok(());
        }
        let names = quoted_list(
            tables
                .iter()
                .filter(|table| !holds(table))
                .map(|table| &*table.name),
        );
        Err(unprepared(format!("cannot move shards of {what}"))
            .detail(format!("{why} The tables are {names}."))
            .hint(hint))
    };
    require(
        |table| table.owner_can_create,
        "tables whose owner cannot create them",
        "Citus logs in to the other group as the owner, and creates the shards there.",
        "The owner needs LOGIN, CREATE on the schema, and a password that ha.shard_set_password() has stored.",
    )?;
    if mode == TransferMode::BlockWrites {
        return Ok(());
    }
    let or_block = |advice: &str| {
        format!(
            "{advice} Or let writes to a shard wait while it moves, with block_writes => true or --block-writes."
        )
    };
    require(
        |table| table.is_logged,
        "unlogged tables",
        "Changes during the move would not be replicated.",
        &or_block("Run ALTER TABLE ... SET LOGGED."),
    )?;
    require(
        |table| {
            table
                .compared_types
                .iter()
                .all(|oid| datum::has_equality((*oid).into()))
        },
        "tables whose rows cannot be compared",
        "They have no key, and a column without an equality operator, such as one of type json.",
        &or_block("Give them a primary key."),
    )?;
    require(
        |table| table.has_identity,
        "tables without a replica identity",
        "Updates and deletes would fail during the move.",
        &or_block("Give them a primary key or REPLICA IDENTITY FULL."),
    )
}

/// The id of the job that runs. Warns that a request to block writes does not change it.
pub(super) fn running(mode: TransferMode) -> SqlResult<Option<i64>> {
    let id = citus::last_rebalance()?
        .filter(|job| !job.has_ended())
        .map(|job| job.job_id);
    if let Some(id) = id.filter(|_| mode == TransferMode::BlockWrites) {
        report!(
            ERRCODE_WARNING,
            "rebalance {id} is running already, and keeps its transfer mode"
        )
        .hint("To change that, run SELECT citus_rebalance_stop(), and try again.")
        .warn();
    }
    Ok(id)
}

/// `ha.shard_rebalance`. Returns the job that runs, which may be an earlier one.
pub(crate) fn start(mode: TransferMode) -> SqlResult<Option<i64>> {
    require_open_coordinator("ha.shard_rebalance()")?;
    if let Some(id) = running(mode)? {
        return Ok(Some(id));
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
    report!(
        ERRCODE_EXTERNAL_ROUTINE_EXCEPTION,
        "rebalance {job_id} has ended as \"{state}\""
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
