//! A standby's part in slot sync: it drops, creates and moves its copies, and finds out which ones it could continue.

use std::collections::{BTreeMap, BTreeSet};

use pg_ha_model::group::GroupState;
use pg_ha_model::{Epoch, Lsn, Millis};

use super::download::Downloads;
use super::peers::Peers;
use crate::message::ServerRole;
use crate::slots::bridge::Demand;
use crate::slots::protocol::{KnownSlot, OfferedSlot, SlotCopies, SlotOffer};
use crate::slots::registry::Registry;
use crate::slots::server::{SlotCommand, SlotCopy, SlotObservation};
use crate::slots::shortfall::Cause;
use crate::slots::wal::{SegmentRun, WalLimit};
use crate::slots::{LogicalSlot, MAX_SLOTS, SlotSyncInput, SlotSyncStep, follow, guard, is_guarded, older};
use crate::view::MemberView;

/// After an attempt that failed.
const RETRY: Millis = Millis(2_000);

/// A position of a slot that its copy has not reached yet.
#[derive(Debug)]
struct Pending {
    slot: OfferedSlot,
    /// The catalog xmin that the primary retained for this standby when it offered the position.
    guarded: Option<u32>,
}

/// Why the last attempt at a copy has failed.
#[derive(Debug)]
struct Failure {
    cause: Cause,
    at: Millis,
    is_logged: bool,
}

#[derive(Debug, Default)]
pub(super) struct Standby {
    /// The epoch of the offer. Its positions may lie after the fork, where the next primary writes different WAL.
    epoch: Option<Epoch>,
    offer: Option<SlotOffer>,
    /// The primary's slots as last offered, also before a restart.
    known: Option<Vec<KnownSlot>>,
    pending: BTreeMap<String, Pending>,
    failures: BTreeMap<String, Failure>,
    downloads: Downloads,
    demand: Demand,
    wanted_wal: Option<SegmentRun>,
    /// The copies that it could continue, and why it lacks others.
    report: SlotCopies,
}

impl Standby {
    fn enter_epoch(&mut self, epoch: Epoch) {
        if self.epoch.replace(epoch) != Some(epoch) {
            self.offer = None;
            self.pending.clear();
            self.downloads = Downloads::default();
        }
    }

    /// Returns whether the offer has other slots than the last one.
    pub(super) fn receive_offer(&mut self, epoch: Epoch, offer: SlotOffer) -> bool {
        self.enter_epoch(epoch);
        let known = Some(offer.known_slots());
        let has_news = self.offer.replace(offer).is_none() || self.known != known;
        self.known = known;
        has_news
    }

    pub(super) fn receive_snapshot(&mut self, lsn: Lsn, offset: u64, length: u64, bytes: &[u8]) {
        if !self.downloads.receive(lsn, offset, length, bytes) {
            // The slots have moved on, and will be offered again.
            self.pending
                .retain(|_, pending| pending.slot.snapshot != Some(lsn.0));
        }
    }

    pub(super) fn step(
        &mut self,
        view: &MemberView,
        state: &GroupState,
        registry: &Registry,
        peers: &Peers,
        seen: &SlotObservation<'_>,
    ) -> Vec<SlotCommand> {
        self.enter_epoch(state.epoch);
        let mut commands = Vec::new();
        if self.known.is_none() {
            self.known = seen
                .known
                .map(<[KnownSlot]>::to_vec)
                .or_else(|| registry.known_slots());
        }
        if seen.known != self.known.as_deref() {
            commands.push(SlotCommand::StoreKnown(self.known.clone()));
        }
        self.note_demand(seen);
        if view.server.role != ServerRole::Standby {
            return commands;
        }
        // The rows must be retained from the first moment after a promotion.
        if let Some(retained) = seen.retained {
            let needs = || peers.needs(state, view.me).into_values();
            let wanted = registry.horizon.unwrap_or_else(|| guard(retained, needs()));
            commands.extend((wanted != retained).then_some(SlotCommand::Retain(wanted)));
        }
        if let Some(offer) = self.offer.take() {
            self.note_positions(view.now, &offer, registry, seen);
            self.follow_offer(view.now, &offer, registry, seen, &mut commands);
            self.offer = Some(offer);
        }
        let snapshots = self
            .pending
            .values()
            .filter_map(|pending| pending.slot.snapshot.map(Lsn));
        self.downloads.want(&Vec::from_iter(
            snapshots.filter(|lsn| !seen.snapshots.contains(lsn)),
        ));
        let name = state.members.get(&view.me).map_or("", |member| &member.name);
        self.assess_copies(name, registry, seen, &commands);
        for (slot, failure) in &mut self.failures {
            if let Cause::Failed(why) = &failure.cause
                && !std::mem::replace(&mut failure.is_logged, true)
            {
                commands.push(SlotCommand::Warn {
                    slot: slot.clone(),
                    why: why.clone(),
                });
            }
        }
        commands
    }

    fn note_demand(&mut self, seen: &SlotObservation<'_>) {
        let Some(offer) = &self.offer else { return };
        let awaited = offer.slots.iter().filter(|slot| {
            let is_settled = self.report.names.contains(&slot.name) || self.failures.contains_key(&slot.name);
            !is_native(slot, seen) && !is_settled && Lsn(slot.restart) >= seen.sendable_from
        });
        // A pending slot may be copied at a position from an earlier offer.
        let restarts = awaited.map(|slot| {
            self.pending
                .get(&slot.name)
                .map_or(slot, |pending| &pending.slot)
                .restart
        });
        self.demand = restarts
            .min()
            .map_or(Demand::Nothing, |oldest| Demand::From(Lsn(oldest)));
    }

    /// Chooses the position that each copy is to reach next.
    fn note_positions(
        &mut self,
        now: Millis,
        offer: &SlotOffer,
        registry: &Registry,
        seen: &SlotObservation<'_>,
    ) {
        let is_wanted = |slot: &OfferedSlot| {
            let is_registered = !registry.is_kept() || registry.slots.contains_key(&slot.name);
            is_registered && !registry.is_superseded(&slot.to_local()) && !is_native(slot, seen)
        };
        let mut before = std::mem::take(&mut self.pending);
        self.failures
            .retain(|name, _| offer.names().any(|offered| offered == name));
        for slot in offer.slots.iter().filter(|slot| is_wanted(slot)) {
            let is_here = seen.slot(&slot.name).is_some_and(|copy| copy.valid);
            // Keep the pending position, or the target would always stay a little ahead of this standby's replay.
            let kept = before.remove(&slot.name).filter(|pending| {
                (is_here || is_guarded(pending.slot.catalog_xmin, pending.guarded))
                    && is_wanted(&pending.slot)
                    && !self.is_backing_off(now, &slot.name)
            });
            let pending = kept.unwrap_or_else(|| Pending {
                slot: slot.clone(),
                guarded: Some(offer.guarded).filter(|guarded| *guarded != 0),
            });
            self.pending.insert(slot.name.clone(), pending);
        }
    }

    fn is_backing_off(&self, now: Millis, name: &str) -> bool {
        self.failures
            .get(name)
            .is_some_and(|failure| now.since(failure.at) < RETRY)
    }

    fn follow_offer(
        &mut self,
        now: Millis,
        offer: &SlotOffer,
        registry: &Registry,
        seen: &SlotObservation<'_>,
        commands: &mut Vec<SlotCommand>,
    ) {
        let is_offered = |name: &str| offer.names().any(|offered| offered == name);
        // If the list is lost, the slots named like the primary's count as managed.
        let is_managed = |name: &str| {
            seen.managed
                .map_or_else(|| is_offered(name), |managed| managed.contains(name))
        };
        let (ours, foreign): (Vec<&LogicalSlot>, Vec<_>) = seen
            .slots
            .iter()
            .partition(|slot| !seen.allows_standby_slots || is_managed(&slot.name));
        for slot in foreign {
            if self.pending.remove(&slot.name).is_some() {
                self.fail(
                    now,
                    &slot.name,
                    Cause::Failed("another slot with that name already exists".to_owned()),
                );
            }
        }
        let names = ours.iter().map(|slot| &slot.name).chain(self.pending.keys());
        let names = BTreeSet::from_iter(names.cloned());
        if seen.managed != Some(&names) {
            commands.push(SlotCommand::StoreManaged(names));
        }
        let mut discarded = Vec::new();
        for copy in ours {
            // An offer can overtake a later one, but the registry does not forget a slot that it has.
            let is_registered = registry.is_kept()
                && registry
                    .slots
                    .get(&copy.name)
                    .is_some_and(|known| !known.slot.is_lost);
            if !is_offered(&copy.name) && !is_registered || self.is_useless(copy, registry, seen) {
                commands.push(SlotCommand::Discard(copy.clone()));
                discarded.push(&copy.name);
            }
        }
        for name in Vec::from_iter(self.pending.keys().cloned()) {
            let is_stored = seen.managed.is_some_and(|managed| managed.contains(&name));
            if is_stored && !discarded.contains(&&name) && !self.is_backing_off(now, &name) {
                commands.extend(self.follow_slot(now, &name, seen));
            }
        }
    }

    /// Whether a copy must go although the primary has a slot of that name.
    fn is_useless(&self, copy: &LogicalSlot, registry: &Registry, seen: &SlotObservation<'_>) -> bool {
        let theirs = self
            .pending
            .get(&copy.name)
            .map(|pending| pending.slot.to_local());
        let is_replaced = theirs.is_some_and(|theirs| {
            !copy.valid || theirs.plugin != copy.plugin || theirs.database != copy.database
        });
        // PostgreSQL's own synchronization rejects a name that is in use.
        let conflicts = seen.has_native_sync && copy.failover && !copy.synced;
        let has_no_room = copy.valid && wal_limit(seen, copy.position.restart, Lsn(0)).is_some();
        is_replaced || conflicts || has_no_room || copy.valid && registry.is_superseded(copy)
    }

    fn follow_slot(&mut self, now: Millis, name: &str, seen: &SlotObservation<'_>) -> Option<SlotCommand> {
        let pending = self.pending.get(name)?;
        let theirs = pending.slot.to_local();
        let ours = seen.slot(name).map(|copy| &copy.position);
        let has_same_start = ours.is_some_and(|ours| ours.restart == theirs.position.restart);
        let snapshot = pending.slot.snapshot.map(Lsn).filter(|_| !has_same_start);
        let downloaded = snapshot.and_then(|lsn| self.downloads.get(lsn));
        let input = SlotSyncInput {
            replayed: seen.replayed,
            guarded: pending.guarded,
            has_snapshot: downloaded.is_some() || snapshot.is_none_or(|lsn| seen.snapshots.contains(&lsn)),
        };
        let step = follow(&theirs.position, ours, &input);
        let limit = wal_limit(seen, theirs.position.restart, seen.released);
        let copy = || SlotCopy {
            slot: LogicalSlot {
                synced: !seen.has_native_sync,
                ..theirs
            },
            snapshot,
            snapshot_bytes: downloaded.cloned(),
        };
        match (step, limit) {
            (SlotSyncStep::Wait(_), _) => {}
            (SlotSyncStep::Advance, _) => return Some(SlotCommand::Advance(copy())),
            // The copy comes before its WAL, which no restartpoint may remove once it has been fetched.
            (SlotSyncStep::Create, None) => {
                // Replay writes the files of a later rewrite.
                let mapping = pending.slot.mapping.map(Lsn).filter(|lsn| *lsn < seen.replayed);
                return Some(SlotCommand::Create(copy(), mapping));
            }
            (SlotSyncStep::Create, Some(limit)) => self.fail(now, name, Cause::NoRoom(limit)),
            (SlotSyncStep::Keep, _) => self.succeed(name),
        }
        None
    }

    fn succeed(&mut self, name: &str) {
        self.pending.remove(name);
        self.failures.remove(name);
    }

    fn fail(&mut self, at: Millis, name: &str, cause: Cause) {
        let is_logged = self
            .failures
            .get(name)
            .is_some_and(|last| last.is_logged && last.cause == cause);
        self.failures
            .insert(name.to_owned(), Failure { cause, at, is_logged });
    }

    pub(super) fn performed(&mut self, now: Millis, command: &SlotCommand, outcome: Result<(), Cause>) {
        match (command, outcome) {
            (SlotCommand::Create(copy, _) | SlotCommand::Advance(copy), Ok(())) => {
                self.succeed(&copy.slot.name)
            }
            (SlotCommand::Create(copy, _) | SlotCommand::Advance(copy), Err(cause)) => {
                self.fail(now, &copy.slot.name, cause)
            }
            (SlotCommand::Discard(slot), Err(cause)) => self.fail(now, &slot.name, cause),
            _ => {}
        }
    }

    /// Finds out which copies this server could continue after the `commands`, and which WAL the others lack.
    fn assess_copies(
        &mut self,
        member: &str,
        registry: &Registry,
        seen: &SlotObservation<'_>,
        commands: &[SlotCommand],
    ) {
        let mut report = SlotCopies::default();
        let mut causes = Vec::new();
        let mut incomplete = Vec::new();
        let stays = |copy: &LogicalSlot| {
            !commands
                .iter()
                .any(|command| matches!(command, SlotCommand::Discard(slot) if slot == copy))
        };
        let copies = seen
            .slots
            .iter()
            .filter(|slot| slot.valid && seen.is_copy(slot) && stays(slot));
        for copy in copies.filter(|copy| registry.covers_copy(copy)).take(MAX_SLOTS) {
            let restart = copy.position.restart;
            match seen.wal.map(|wal| wal.missing_bytes(restart)) {
                None => {}
                Some(0) if restart >= seen.sendable_from => {
                    report.names.push(copy.name.clone());
                    report.starts.push((restart.0, copy.position.catalog_xmin));
                }
                Some(0) => causes.push(Cause::NeedsRestart),
                Some(bytes) => {
                    incomplete.push(restart);
                    causes.push(if seen.fetch_has_failed {
                        Cause::FetchFails(bytes)
                    } else {
                        Cause::Fetching(bytes)
                    });
                }
            }
        }
        let failures = self
            .failures
            .iter()
            .filter(|(name, _)| !report.names.contains(name));
        causes.extend(failures.map(|(_, failure)| failure.cause.clone()));
        report.lacks_wal = causes.iter().any(Cause::ends_with_advance);
        report.shortfall = causes.iter().max().map(|cause| cause.describe(member));
        self.report = report;
        self.wanted_wal = incomplete
            .into_iter()
            .min()
            .and_then(|restart| seen.wal?.next_run(restart));
    }

    pub(super) fn report(&self) -> SlotCopies {
        SlotCopies {
            wants: self.downloads.request(),
            ..self.report.clone()
        }
    }

    /// The primary's slots that this server could not continue. None if it does not know which there are.
    pub(super) fn missing<'a>(&'a self, registry: &'a Registry) -> Option<Vec<&'a str>> {
        let slots = if registry.is_kept() {
            Vec::from_iter(registry.slots.values().map(|registered| &registered.slot))
        } else {
            Vec::from_iter(self.known.as_ref()?)
        };
        let missing = slots
            .into_iter()
            .filter(|slot| !slot.is_lost && !self.report.names.contains(&slot.name));
        Some(missing.map(|slot| slot.name.as_str()).collect())
    }

    pub(super) fn has_offered_slots(&self) -> bool {
        self.offer.as_ref().is_some_and(|offer| !offer.slots.is_empty())
    }

    pub(super) fn demand(&self) -> Demand {
        self.demand
    }

    pub(super) fn wanted_wal(&self) -> Option<SegmentRun> {
        self.wanted_wal.clone()
    }

    pub(super) fn pending_restart(&self) -> Option<Lsn> {
        self.pending
            .values()
            .map(|pending| Lsn(pending.slot.restart))
            .min()
    }

    pub(super) fn pending_catalog_xmin(&self) -> u32 {
        self.pending
            .values()
            .map(|pending| pending.slot.catalog_xmin)
            .fold(0, older)
    }
}

/// Whether PostgreSQL's own synchronization handles this slot.
fn is_native(slot: &OfferedSlot, seen: &SlotObservation<'_>) -> bool {
    slot.failover && seen.has_native_sync
}

/// Why a copy at `restart` may not retain its WAL. One that has it all stays until the disk guard gives it up.
fn wal_limit(seen: &SlotObservation<'_>, restart: Lsn, released: Lsn) -> Option<WalLimit> {
    let wal = seen.wal?;
    let missing = wal.missing_bytes(restart);
    if missing == 0 && restart >= released {
        return None;
    }
    seen.room.map_or(Some(WalLimit::Disk), |room| {
        room.limit(wal.needed_bytes(restart), missing)
    })
}
