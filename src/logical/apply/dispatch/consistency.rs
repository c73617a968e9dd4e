//! Consistency in the dispatcher: the moves of tokens, read leases, notifications, and the confirmation of commits.

use std::sync::atomic::Ordering::{AcqRel, Acquire, Release};
use std::time::{Duration, Instant};

use pg_ha_model::{NodeId, PgTimestamp};
use pg_ha_replication::consistency::confirmation::{Confirmation, MAX_UNAPPLIED};
use pg_ha_replication::consistency::policy::REQUEST_INTERVAL;
use pg_ha_replication::consistency::token::{GroupId, Order};
use pg_ha_replication::protocol::codec::Logical;
use serde::de::DeserializeOwned;

use super::{ApplierError, Dispatcher, Progress};
use crate::group::fence::notifications;
use crate::logical::catalog::tokens::{
    self as catalog, Confirmed, Grants, LeaseRequest, Move, Position, TokenRequest,
};
use crate::logical::catalog::{join_state, write_sets};
use crate::pg::error::{Report, SqlResult};
use crate::pg::{self, bgworker, boottime, latch, notify, server, spi};
use crate::shmem::peer_group::{self, HeardRequest};
use crate::shmem::{self, leases, tokens};

/// The longest time between two looks at a token whose move has not arrived.
const MAX_POLL_INTERVAL: Duration = Duration::from_millis(50);

/// A longer wait for it shows in the status.
const LONG_WAIT: Duration = Duration::from_secs(2);

/// Beyond this use of the server's queue, notifications are dropped. A full queue would stop the stream.
const MAX_QUEUE_USAGE: f64 = 0.95;

/// The confirmations that a stream owes its provider.
#[derive(Default)]
pub(super) struct Confirmations {
    pub(super) is_asked: bool,
    /// The subscription's `exceptions_generation` at the last one. There is none yet when an applier starts, whose
    /// predecessor may have ended between a commit and its confirmation.
    generation: Option<u64>,
    unapplied: [u64; MAX_UNAPPLIED],
}

fn parse<T: DeserializeOwned>(logical: &Logical<'_>) -> Result<T, ApplierError> {
    serde_json::from_slice(logical.content).map_err(ApplierError::Message)
}

/// Raises a notification of the open transaction.
pub(super) fn raise_notification(logical: &Logical<'_>) -> Result<(), ApplierError> {
    let (channel, payload): (String, String) = parse(logical)?;
    notifications::note();
    if notify::queue_usage() < MAX_QUEUE_USAGE {
        notify::raise(&channel, &payload)
    } else {
        pgrx::warning!("pg_ha drops a notification on channel \"{channel}\" because the NOTIFY queue is full")
    }
    Ok(())
}

impl Dispatcher {
    fn ids(&self) -> (GroupId, GroupId) {
        (
            self.stream.origins.here().get().into(),
            self.stream.provider.get().into(),
        )
    }

    /// Handles a message for which [`catalog::is_message`] holds.
    pub(super) fn consistency(
        &mut self,
        logical: &Logical<'_>,
        progress: &mut dyn Progress,
    ) -> Result<(), ApplierError> {
        let (here, provider) = self.ids();
        match (logical.prefix, &self.transaction.open) {
            (catalog::CONFIRM_MESSAGE, _) => self.stream.confirmations.is_asked = true,
            (catalog::HANDOVER_MESSAGE, Some(open)) if !open.skip => self.apply_move(parse(logical)?)?,
            (catalog::POSITION_MESSAGE, None) => {
                let Position { moved, applied } = parse(logical)?;
                self.await_token(&moved).map_err(ApplierError::Bookkeeping)?;
                // Saved at once: after a restart of the stream, the holder's writes would be reported as conflicts.
                for (node, time) in applied {
                    if let Ok(node) = NodeId::new(u32::from(node)) {
                        self.stream.seen.advance(node, PgTimestamp(time));
                    }
                }
                self.save_seen();
            }
            (catalog::REQUEST_MESSAGE, None) => {
                let request: TokenRequest = parse(logical)?;
                if let Some(slot) = slot_of(request.write_set).map_err(ApplierError::Bookkeeping)? {
                    slot.is_asked_for_ddl
                        .store(request.is_wanted && request.for_ddl, Release);
                    if request.is_wanted && !request.is_without_locks {
                        let until = boottime::now_ms() + 3 * REQUEST_INTERVAL.0;
                        slot.asked_with_locks_until.store(until, Release);
                    }
                    slot.set_requester(provider, request.is_wanted);
                    tokens::wake_worker();
                }
            }
            (catalog::LEASE_REQUEST_MESSAGE, None) => {
                let request: LeaseRequest = parse(logical)?;
                self.note_lease_request(&request);
                for moved in request
                    .relayed
                    .into_iter()
                    .filter(|moved| moved.token.holder == here)
                {
                    bgworker::read(|| take_relayed(moved, here)).map_err(ApplierError::Bookkeeping)?;
                }
            }
            (catalog::LEASE_MESSAGE, None) => self
                .take_leases(&parse(logical)?)
                .map_err(ApplierError::Bookkeeping)?,
            (catalog::CONFIRMED_MESSAGE, None) => self.note_confirmation(&parse(logical)?),
            _ => {}
        }
        if self.transaction.open.is_none() {
            progress.received(logical.lsn.0);
        }
        Ok(())
    }

    fn apply_move(&self, moved: Move) -> Result<(), ApplierError> {
        let (here, provider) = self.ids();
        let Some(set) = write_sets::by_id(moved.write_set) else {
            return Ok(());
        };
        if let Some(slot) = tokens::slot(set.slot) {
            // Its earlier requests have been served.
            slot.set_requester(provider, false);
            if let Some(last_write) = moved.last_write.filter(|_| moved.token.holder != here) {
                let now = boottime::now_ms();
                slot.relay
                    .write(|relay| relay.note_move(moved.token.number, last_write, now));
            }
        }
        let peer = &self.stream.shared.peer;
        peer.unheard.write(|unheard| unheard.add(&moved.unheard));
        Ok(bgworker::with_latest_snapshot(|| catalog::receive(moved, here))?)
    }

    fn note_confirmation(&self, confirmed: &Confirmed) {
        // One from beyond the end of the WAL concerns commits that a failover has lost.
        if confirmed.origin != self.ids().0 || confirmed.confirmation.lsn > pg::flushed_wal() {
            return;
        }
        let shared = self.stream.shared;
        shared
            .peer
            .confirms_under_lease
            .store(confirmed.under_lease, Release);
        let before = shared
            .confirmation
            .write(|known| std::mem::replace(known, confirmed.confirmation).lsn);
        if let Some(database) = shmem::database() {
            database.confirmed.wake_all();
            if before < database.tokens.last_probe.load(Acquire) {
                tokens::wake_worker();
            }
        }
    }

    /// The token worker answers. A group that does not receive this one's stream would not get the answer.
    fn note_lease_request(&self, request: &LeaseRequest) {
        let peer = &self.stream.shared.peer;
        peer.unheard.write(|unheard| unheard.advance(&request.applied));
        if let Some((_, applied)) = request.applied.iter().find(|(group, _)| *group == self.ids().0) {
            let heard = HeardRequest {
                ticket: request.ticket,
                applied: *applied,
                heard_at: boottime::now_ms(),
            };
            peer.lease_request.write(|last| *last = heard);
            tokens::wake_worker();
        }
    }

    /// The token worker puts them in force, unless this group lacks writes that it has received.
    fn take_leases(&self, grants: &Grants) -> SqlResult<()> {
        let ticket = grants.readers.iter().find(|(reader, _)| *reader == self.ids().0);
        let until = ticket
            .zip(leases::get())
            .and_then(|((_, ticket), own)| ticket.end_for(own.incarnation()));
        let Some(until) = until.filter(|until| *until > boottime::now_ms() && !grants.write_sets.is_empty())
        else {
            return Ok(());
        };
        if !self.quarantine.is_empty() {
            // Makes it read the catalog first.
            tokens::note_move();
        }
        let sets = bgworker::in_transaction(write_sets::latest)?;
        let granted = sets.iter().filter(|set| grants.write_sets.contains(&set.id));
        for slot in granted.filter_map(|set| tokens::slot(set.slot)) {
            slot.granted_until.fetch_max(until, AcqRel);
        }
        tokens::wake_worker();
        Ok(())
    }

    /// Waits for the writes of earlier holders, which other streams bring. The provider's own follow.
    fn await_token(&self, moved: &Move) -> SqlResult<()> {
        let (shared, mut pause) = (self.stream.shared, Duration::from_millis(1));
        if let Some(slot) = slot_of(moved.write_set)? {
            slot.relay
                .write(|relay| relay.note_announcement(moved.token.number));
            if moved.token.giver == self.ids().0 {
                let round_trip = boottime::now_ms().saturating_sub(slot.handed_at.load(Acquire));
                slot.round_trip.store(round_trip, Release);
            }
        }
        let (mut has_waited, started) = (false, Instant::now());
        while !bgworker::read(|| follow(moved))? {
            if pause == MAX_POLL_INTERVAL && !std::mem::replace(&mut has_waited, true) {
                shared.set_waiting(&format!("waiting for a token from node {}", moved.token.giver));
            }
            if started.elapsed() >= LONG_WAIT && !shared.peer.awaits_move.swap(true, AcqRel) {
                shared.set_error(&bgworker::read(|| lacks_writes_of(moved.token.giver))?);
            }
            latch::wait(pause);
            pause = (pause * 5 / 4).min(MAX_POLL_INTERVAL);
            bgworker::handle_interrupts(0);
            if shared.receiver_pid.load(Acquire) == 0 {
                bgworker::exit(0);
            }
        }
        if shared.peer.awaits_move.swap(false, AcqRel) {
            shared.clear_error();
        }
        if has_waited {
            shared.set_action("streaming");
        }
        Ok(())
    }

    /// Confirms everything up to `applied` if that is due, and returns whether it was.
    ///
    /// The message follows those commits in the WAL, so the walsender sends it once they are as durable as this group's own.
    pub(in crate::logical::apply) fn confirm(&mut self, applied: u64) -> Result<bool, Report> {
        let (generation, origin) = (
            Some(self.stream.shared.exceptions_generation.load(Acquire)),
            self.ids().1,
        );
        let owed = &self.stream.confirmations;
        if self.in_transaction() || !owed.is_asked && owed.generation == generation {
            return Ok(false);
        }
        let (id, is_clear, owed) = (
            self.stream.subscription_id,
            self.quarantine.is_empty(),
            &mut self.stream.confirmations,
        );
        bgworker::read(|| {
            if owed.generation != generation || !is_clear {
                owed.unapplied = unapplied(id)?;
            }
            if owed.is_asked || crate::logical::catalog::schema_mode::is_automatic() {
                let confirmation = Confirmation {
                    lsn: applied,
                    unapplied: owed.unapplied,
                };
                let under_lease = leases::get().is_some_and(leases::Leases::has_succeeded);
                server::flush_wal(catalog::emit(
                    catalog::CONFIRMED_MESSAGE,
                    &Confirmed {
                        origin,
                        confirmation,
                        under_lease,
                    },
                    false,
                ));
            }
            (owed.is_asked, owed.generation) = (false, generation);
            SqlResult::Ok(true)
        })
    }
}

fn slot_of(write_set: i64) -> SqlResult<Option<&'static tokens::TokenSlot>> {
    Ok(bgworker::in_transaction(|| write_sets::by_id(write_set))?.and_then(|set| tokens::slot(set.slot)))
}

fn lacks_writes_of(giver: GroupId) -> SqlResult<String> {
    let sql = "SELECT group_name::text FROM ha.node_catalog WHERE node_id = $1";
    let name: String = spi::read_one(sql, &[giver.into()], |row| row.get(1))?.unwrap_or_default();
    Ok(format!(
        "the next changes follow writes of group \"{name}\" that have not arrived HINT: Bring that group or its subscription back. {}",
        write_sets::part_hint(&name)
    ))
}

fn has_last_write(moved: &Move) -> bool {
    let giver = moved.last_write.zip(peer_group::stream_of(moved.token.giver));
    giver.is_some_and(|(end, stream)| stream.applied_lsn.load(Acquire) >= end)
}

/// Takes a move to this group that a third has relayed, unless an earlier write is missing.
fn take_relayed(moved: Move, here: GroupId) -> SqlResult<()> {
    let order = catalog::current(moved.write_set)
        .map(|known| known.order(moved.token, has_last_write(&moved), false));
    if order == Some(Order::Take) {
        catalog::receive(moved, here)?;
    }
    Ok(())
}

/// Whether the writes that follow an announced move can be applied.
fn follow(moved: &Move) -> SqlResult<bool> {
    let Some(known) = catalog::current(moved.write_set)
        .filter(|known| known.order(moved.token, false, false) != Order::Proceed)
    else {
        return Ok(true);
    };
    let giver = moved.token.giver;
    let is_member = "SELECT FROM ha.node_catalog WHERE node_id = $1 AND node_uid NOT IN (SELECT node_uid FROM ha.parted_nodes)";
    let has_parted = spi::read_one(is_member, &[giver.into()], |_| Ok(()))?.is_none();
    let lacks = match known.order(moved.token, has_last_write(moved), has_parted) {
        Order::Skip => Some(giver),
        // A join starts its streams one after the other, and catches up with all before it ends.
        Order::Wait if !join_state::read()?.is_some_and(|join| join.step.starts_streams()) => {
            return Ok(false);
        }
        _ => None,
    };
    catalog::store(moved.write_set, moved.token, lacks)?;
    Ok(true)
}

fn unapplied(subscription_id: i32) -> SqlResult<[u64; MAX_UNAPPLIED]> {
    let found = spi::read(
        "SELECT (remote_lsn - '0/0')::bigint FROM ha.exception_transactions WHERE subscription_id = $1 AND state <> 'applied' \
          ORDER BY remote_lsn DESC LIMIT $2",
        &[subscription_id.into(), (MAX_UNAPPLIED as i64).into()],
        |row| row.get::<i64>(1),
    )?;
    Ok(std::array::from_fn(|index| {
        found.get(index).map_or(0, |lsn| lsn.cast_unsigned())
    }))
}
