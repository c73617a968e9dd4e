//! The move of a token to another group, on request or at a shutdown.

use std::sync::atomic::Ordering::{AcqRel, Acquire, Release, SeqCst};
use std::time::{Duration, Instant};

use pg_ha_replication::consistency::followers::Followers;
use pg_ha_replication::consistency::handover::{Handover, Next};
use pg_ha_replication::consistency::token::GroupId;

use super::leases;
use super::observe::{Catalog, Row};
use crate::logical::catalog::tokens::{self as catalog, Move};
use crate::logical::catalog::write_sets;
use crate::pg::error::SqlResult;
use crate::pg::{self, bgworker, boottime, latch, origin, server, session, spi, xact};
use crate::shmem;
use crate::shmem::fence::{self, ClosedReason};
use crate::shmem::tokens::Tokens;

/// How long a shutdown waits for the writers, which are ending too.
const SHUTDOWN_WAIT: Duration = Duration::from_secs(1);

fn ask_for_confirmation() -> u64 {
    let end = origin::log_message(catalog::CONFIRM_MESSAGE, "", false);
    server::flush_wal(end);
    end
}

/// Asks the other groups to confirm the present end of the stream, which it returns. In a transaction.
pub(super) fn probe(shared: &Tokens, followers: &mut Followers) -> u64 {
    let end = origin::log_message(catalog::CONFIRM_MESSAGE, "", false);
    shared.last_probe.store(end, Release);
    followers.probed(end, boottime::now_ms());
    server::flush_wal(end);
    end
}

/// With the write set's lock.
pub(super) fn last_write(row: &Row) -> u64 {
    if !row.shared.knows_last_write.load(Acquire) {
        row.shared.last_write.fetch_max(ask_for_confirmation(), AcqRel);
        row.shared.knows_last_write.store(true, Release);
    }
    row.shared.last_write.load(Acquire)
}

/// Takes the present for the last write, unless a writer is running. In a transaction.
pub(super) fn forget_last_write(row: &Row) {
    row.shared.knows_last_write.store(false, Release);
    if write_sets::lock_of(row.slot).try_lock() {
        last_write(row);
    }
}

/// Whether the move need not wait any longer for other groups. With the write set's lock.
pub(super) fn is_confirmed(
    handover: &mut Handover,
    catalog: &Catalog,
    followers: &Followers,
    row: &Row,
    next: GroupId,
) -> bool {
    let now = boottime::now_ms();
    let is_third = |group| {
        group != next
            && !followers.is_overdue(group, now)
            && catalog.running_streams().any(|(running, _)| running == group)
    };
    let third = Vec::from_iter(
        catalog
            .reports()
            .filter(|(group, _)| is_third(*group))
            .map(|(_, applied)| applied),
    );
    let recipient = catalog
        .reports()
        .find(|(group, _)| *group == next)
        .map_or(0, |(_, applied)| applied);
    let step = handover.step(last_write(row), recipient, &third, now);
    if step == Next::Ask {
        ask_for_confirmation();
    }
    step == Next::Move
}

/// With the write set's lock, so that every write precedes the message in the stream.
pub(super) fn give(
    row: &Row,
    next: GroupId,
    unheard: Vec<(GroupId, u64)>,
    is_leaving: bool,
) -> SqlResult<()> {
    let slot = row.shared;
    // A part reads the row after it has retired its group, so the second look is in time.
    spi::execute(
        "SELECT FROM ha.write_sets WHERE write_set_id = $1 FOR UPDATE",
        &[row.id.into()],
    )?;
    if spi::execute("SELECT FROM ha.parted_nodes WHERE node_id = $1", &[next.into()])? > 0 {
        slot.set_requester(next, false);
        return Ok(());
    }
    let token = row.token.handed_to(next);
    if catalog::store(row.id, token, None)? {
        let moved = Move {
            write_set: row.id,
            token,
            last_write: Some(last_write(row)),
            leases: leases::give_up(row, is_leaving),
            unheard,
        };
        catalog::emit(catalog::HANDOVER_MESSAGE, &moved, true);
        pg::injection::point!("token_move_written");
        session::flush_at_commit();
        slot.departure.store(xact::id(), Release);
        slot.handed_at.store(boottime::now_ms(), Release);
        slot.is_asked_for_ddl.store(false, Release);
    }
    Ok(())
}

/// The worker's exit callback. At a clean shutdown it gives the tokens away; the walsenders outlast it, and send the moves.
pub(super) fn before_shutdown(_: usize) {
    let closed = shmem::area().and_then(|area| fence::closed(&area.fence));
    // Otherwise another member of this group takes over.
    if !server::is_stopping() || closed.is_some_and(|reason| reason != ClosedReason::LeaseLapsed) {
        return;
    }
    xact::abort();
    // An exiting process could not be stopped in a wait. Other groups get the move only once the standbys have it.
    bgworker::set(c"synchronous_commit", c"local");
    if let Err(error) = give_all() {
        error.log_as("pg_ha could not hand over a token at shutdown");
    }
}

fn give_all() -> SqlResult<()> {
    let Some(here) = shmem::local_node().map(|local| local.origin_id.cast_signed()) else {
        return Ok(());
    };
    let (catalog, heir) = bgworker::read(|| SqlResult::Ok((Catalog::read(here)?, heir()?)))?;
    let Some(heir) = heir.filter(|_| !catalog.can_lose_commits) else {
        return Ok(());
    };
    let started = Instant::now();
    for row in catalog.rows.iter().filter(|row| row.token.holder == here) {
        row.shared.open_for.store(0, SeqCst);
        let attempt = || {
            write_sets::lock_of(row.slot)
                .try_lock()
                .then(|| give(row, heir, Vec::new(), true))
                .transpose()
        };
        while bgworker::read(attempt)?.is_none() && started.elapsed() < SHUTDOWN_WAIT {
            latch::wait(Duration::from_millis(5));
        }
    }
    Ok(())
}

/// Of the groups that answer this server's walsenders, the one that is least behind.
fn heir() -> SqlResult<Option<GroupId>> {
    Ok(spi::read_one(
        "SELECT n.node_id FROM pg_replication_slots s JOIN pg_stat_replication r ON r.pid = s.active_pid \
           JOIN ha.node_catalog n ON n.node_id::text = substring(s.slot_name FROM '^pg_ha_([0-9]+)_') \
          WHERE s.plugin = 'pg_ha' AND s.database = current_database() AND n.kind IN ('data', 'former') \
            AND r.state = 'streaming' AND r.reply_time > now() - interval '5 s' \
            AND n.node_id IN (SELECT provider_node_id FROM ha.subscription_catalog) \
          ORDER BY r.replay_lsn DESC NULLS LAST, 1 LIMIT 1",
        &[],
        |row| row.get(1),
    )?)
}
