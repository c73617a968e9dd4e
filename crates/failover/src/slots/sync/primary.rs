//! The primary's part in slot sync: it accounts for its predecessor's slots, retains catalog rows for the copies, and
//! registers and offers its own slots.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use pg_ha_model::group::{Command, GroupState};
use pg_ha_model::{Lsn, Millis, NodeId};

use super::peers::Peers;
use crate::slots::protocol::{KnownSlot, OfferedSlot, SlotCopies, SlotOffer};
use crate::slots::registry::{Registration, Registry};
use crate::slots::server::{SlotCommand, SlotObservation};
use crate::slots::shortfall::Cause;
use crate::slots::{LogicalSlot, MAX_SLOTS, guard, needed_snapshot, older, precedes};
use crate::state_table::Condition;
use crate::view::MemberView;

/// Between two running-transactions records for a standby that lacks old WAL.
const RUNNING_XACTS_INTERVAL: Millis = Millis(5_000);
/// Between two advances of the horizon. Each is a write on every member.
const HORIZON_INTERVAL: Millis = Millis(10_000);
/// Between two proposals of the same change.
const PROPOSAL_INTERVAL: Millis = Millis(400);
/// For how long a tombstone stays. No proposal is that long on its way.
const TOMBSTONE_TIME: Millis = Millis(30_000);

/// What is left to do for the former primary's slots. It is decided once: any slot that is missing later has been dropped.
#[derive(Debug, Default)]
struct Succession {
    /// The slots that this server cannot continue, and has not marked yet.
    lost: Vec<KnownSlot>,
    /// The names that this server had at the last step.
    present: BTreeSet<String>,
    /// The copies of slots that were dropped.
    dropped: BTreeSet<String>,
    /// Why the last attempt to mark one has failed.
    failure: Option<Cause>,
}

impl Succession {
    fn of(registry: &Registry, seen: &SlotObservation<'_>) -> Succession {
        // Only a server that has been a standby has stored them.
        let Some(stored) = seen.known else {
            return Succession::default();
        };
        let is_complete = |copy: &LogicalSlot| {
            // A user may have taken the name.
            (seen.managed.is_none() || seen.is_copy(copy))
                && registry.covers_copy(copy)
                && seen
                    .wal
                    .is_none_or(|wal| wal.missing_bytes(copy.position.restart) == 0)
        };
        let mut lost = registry.known_slots().unwrap_or_else(|| stored.to_vec());
        lost.retain(|known| {
            seen.slot(&known.name)
                .is_none_or(|copy| copy.valid && !is_complete(copy))
        });
        let copies = seen
            .slots
            .iter()
            .filter(|slot| registry.is_kept() && seen.is_copy(slot));
        let dropped = copies.filter(|copy| !registry.slots.contains_key(&copy.name));
        Succession {
            lost,
            dropped: dropped.map(|copy| copy.name.clone()).collect(),
            ..Succession::default()
        }
    }

    fn step(&mut self, seen: &SlotObservation<'_>) -> Vec<SlotCommand> {
        let present = BTreeSet::from_iter(seen.slots.iter().map(|slot| slot.name.clone()));
        // A slot that a user has dropped meanwhile must not come back as lost.
        self.lost
            .retain(|slot| present.contains(&slot.name) || !self.present.contains(&slot.name));
        self.present = present;
        self.dropped.retain(|name| seen.slot(name).is_some());
        let dropped = self.dropped.iter().filter_map(|name| seen.slot(name));
        let mut commands = Vec::from_iter(dropped.cloned().map(SlotCommand::Discard));
        commands.extend(self.lost.iter().cloned().map(SlotCommand::MarkLost));
        let left = (!commands.is_empty()).then(|| self.lost.clone());
        if seen.known != left.as_deref() {
            commands.push(SlotCommand::StoreKnown(left));
        }
        commands
    }

    fn concerns(&self, name: &str) -> bool {
        self.dropped.contains(name) || self.lost.iter().any(|slot| slot.name == name)
    }
}

#[derive(Debug, Default)]
pub(super) struct Primary {
    /// None until the log names this server on its timeline.
    succession: Option<Succession>,
    /// None in a group of one. Standbys drop the copies of slots that are not offered.
    offer: Option<SlotOffer>,
    /// The catalog xmin that was retained for each member when the offer was read.
    guarded: BTreeMap<NodeId, u32>,
    /// The slots of the last step, with their first restart LSN if they are younger than the first step.
    births: Option<BTreeMap<String, Option<Lsn>>>,
    /// The time in each tombstone, and since when it has been wanted.
    tombstones: BTreeMap<String, (i64, Millis)>,
    /// The changes of the registry that are under way, and when they were proposed.
    proposed: Vec<(Command, Millis)>,
    /// The horizon, and since when it has been so.
    horizon: (Option<u32>, Millis),
    running_xacts_at: Option<Millis>,
    is_recorded: bool,
}

impl Primary {
    pub(super) fn step(
        &mut self,
        view: &MemberView,
        state: &GroupState,
        registry: &Registry,
        peers: &Peers,
        seen: &SlotObservation<'_>,
    ) -> (Vec<SlotCommand>, Vec<Command>) {
        self.is_recorded = false;
        if self.succession.is_none() && view.condition() == Condition::Primary {
            self.succession = Some(Succession::of(registry, seen));
        }
        let mut commands = self
            .succession
            .as_mut()
            .map_or_else(Vec::new, |succession| succession.step(seen));
        let has_others = state.members.len() > 1;
        let mut wanted = Registry::default();
        self.offer = None;
        if has_others {
            let slots = self.own_slots(registry, seen);
            let gone = self.note_births(&slots);
            let horizon =
                self.guard_copies(registry, peers.needs(state, view.me), &slots, seen, &mut commands);
            let offer = self.build_offer(&slots, seen);
            wanted.horizon = Some(self.paced(view.now, registry, horizon));
            wanted.slots = self.registrations(registry, &offer, seen);
            wanted.dropped = self.tombstones(view, registry, &wanted, gone);
            self.offer = Some(offer);
            // If this server becomes a standby, these slots follow the next primary's.
            let names = BTreeSet::from_iter(seen.slots.iter().map(|slot| slot.name.clone()));
            if seen.managed != Some(&names) {
                commands.push(SlotCommand::StoreManaged(names));
            }
            let is_due = self
                .running_xacts_at
                .is_none_or(|at| view.now.since(at) >= RUNNING_XACTS_INTERVAL);
            if is_due && peers.any_lacks_wal() {
                self.running_xacts_at = Some(view.now);
                commands.push(SlotCommand::LogRunningTransactions);
            }
        }
        if self.succession.is_none() || state.confirmed() != Some(view.me) || view.removed {
            return (commands, Vec::new());
        }
        let changes = registry.changes(&wanted);
        self.is_recorded = changes.is_empty();
        (commands, self.unproposed(view.now, changes))
    }

    /// This server's slots without those of the succession, the registered ones first.
    fn own_slots<'a>(&self, registry: &Registry, seen: &'a SlotObservation<'_>) -> Vec<&'a LogicalSlot> {
        let is_settled = |name: &str| {
            self.succession
                .as_ref()
                .is_none_or(|succession| !succession.concerns(name))
        };
        let mut slots = Vec::from_iter(seen.slots.iter().filter(|slot| is_settled(&slot.name)));
        slots.sort_by_key(|slot| (!registry.slots.contains_key(&slot.name), !slot.valid, &slot.name));
        slots.truncate(MAX_SLOTS);
        slots
    }

    /// Returns the names that have gone since the last step.
    fn note_births(&mut self, slots: &[&LogicalSlot]) -> Vec<String> {
        let before = self.births.take();
        let births = slots.iter().map(|slot| {
            let birth = before.as_ref().and_then(|before| {
                before
                    .get(&slot.name)
                    .copied()
                    .unwrap_or(slot.valid.then_some(slot.position.restart))
            });
            (slot.name.clone(), birth)
        });
        let births = self.births.insert(births.collect());
        let names = before.unwrap_or_default().into_keys();
        names.filter(|name| !births.contains_key(name)).collect()
    }

    /// The tombstones for the `wanted` registry. A slot that has `gone` needs one even if it is not registered yet.
    fn tombstones(
        &mut self,
        view: &MemberView,
        registry: &Registry,
        wanted: &Registry,
        gone: Vec<String>,
    ) -> BTreeMap<String, i64> {
        let new = (view.wall.0, view.now);
        self.tombstones.extend(gone.into_iter().map(|name| (name, new)));
        for name in registry.names() {
            let found = registry.dropped.get(name).map_or(new, |at| (*at, view.now));
            self.tombstones.entry(name.clone()).or_insert(found);
        }
        let is_fresh = |since: Millis| view.now.since(since) < TOMBSTONE_TIME;
        self.tombstones.retain(|name, (_, since)| {
            !wanted.slots.contains_key(name)
                && (is_fresh(*since) || registry.names().any(|other| other == name))
        });
        let mut fresh = Vec::from_iter(self.tombstones.iter().filter(|(_, (_, since))| is_fresh(*since)));
        fresh.sort_by_key(|(_, (_, since))| Reverse(*since));
        fresh
            .into_iter()
            .take(MAX_SLOTS)
            .map(|(name, (at, _))| (name.clone(), *at))
            .collect()
    }

    /// Retains the catalog rows that the slots and their copies need. Returns the horizon that would cover them.
    fn guard_copies(
        &mut self,
        registry: &Registry,
        mut needs: BTreeMap<NodeId, Option<u32>>,
        slots: &[&LogicalSlot],
        seen: &SlotObservation<'_>,
        commands: &mut Vec<SlotCommand>,
    ) -> u32 {
        let horizon = registry.horizon.unwrap_or(0);
        let retained = seen.retained.unwrap_or(0);
        for needed in needs.values_mut().flatten() {
            // Older rows may be gone.
            if *needed != 0 && horizon != 0 && precedes(*needed, horizon) {
                *needed = horizon;
            }
        }
        let is_retained = |needed: &u32| *needed != 0 && older(retained, *needed) == retained;
        let guarded = needs
            .iter()
            .filter_map(|(node, needed)| Some((*node, needed.filter(is_retained)?)));
        self.guarded = guarded.collect();
        let valid = slots.iter().filter(|slot| slot.valid);
        let own = valid.map(|slot| slot.position.catalog_xmin).fold(0, older);
        let for_copies = guard(older(retained, horizon), needs.into_values());
        let wanted = if own == 0 { 0 } else { older(own, for_copies) };
        let kept = if registry.is_kept() {
            older(wanted, horizon)
        } else {
            for_copies
        };
        if seen.retained.is_some() && kept != retained {
            commands.push(SlotCommand::Retain(kept));
        }
        wanted
    }

    /// The horizon to propose: it goes back at once, and forward only now and then.
    fn paced(&mut self, now: Millis, registry: &Registry, wanted: u32) -> u32 {
        if self.horizon.0 != registry.horizon {
            self.horizon = (registry.horizon, now);
        }
        match self.horizon {
            (Some(horizon), since) if wanted != 0 && now.since(since) < HORIZON_INTERVAL => {
                older(horizon, wanted)
            }
            _ => wanted,
        }
    }

    fn build_offer(&self, slots: &[&LogicalSlot], seen: &SlotObservation<'_>) -> SlotOffer {
        let offered = slots.iter().filter(|slot| slot.valid).map(|slot| {
            let position = slot.position;
            let snapshot = needed_snapshot(&seen.snapshots, position.restart, position.confirmed);
            let rewrite = seen.mappings.iter().find(|lsn| **lsn >= position.restart);
            OfferedSlot::of(slot, snapshot, rewrite.copied())
        });
        let invalid = slots
            .iter()
            .filter(|slot| !slot.valid)
            .map(|slot| KnownSlot::of(slot));
        let unmarked = self.succession.iter().flat_map(|succession| &succession.lost);
        let unmarked = unmarked.map(|slot| KnownSlot {
            is_lost: true,
            ..slot.clone()
        });
        SlotOffer {
            guarded: 0,
            slots: offered.collect(),
            lost: invalid.chain(unmarked).collect(),
        }
    }

    fn registrations(
        &self,
        registry: &Registry,
        offer: &SlotOffer,
        seen: &SlotObservation<'_>,
    ) -> BTreeMap<String, Registration> {
        let registrations = offer.known_slots().into_iter().map(|slot| {
            let birth = self.births.as_ref().and_then(|births| *births.get(&slot.name)?);
            let registered = registry.slots.get(&slot.name);
            let inherited = match seen
                .slot(&slot.name)
                .filter(|_| !slot.is_lost && registry.is_kept())
            {
                Some(own) if !registered.is_some_and(|known| known.is_of(own)) => own.position.restart,
                // A slot from before the registry may have copies at any position.
                _ => registered.map_or(Lsn(0), |known| known.since),
            };
            let since = birth.unwrap_or(inherited);
            (slot.name.clone(), Registration { slot, since })
        });
        registrations.collect()
    }

    /// The `changes` that have not just been proposed.
    fn unproposed(&mut self, now: Millis, mut changes: Vec<Command>) -> Vec<Command> {
        self.proposed
            .retain(|(command, at)| changes.contains(command) && now.since(*at) < PROPOSAL_INTERVAL);
        changes.retain(|command| self.proposed.iter().all(|(proposed, _)| proposed != command));
        self.proposed
            .extend(changes.iter().map(|command| (command.clone(), now)));
        changes
    }

    pub(super) fn performed(&mut self, command: &SlotCommand, outcome: Result<(), Cause>) {
        let (Some(succession), SlotCommand::MarkLost(slot)) = (&mut self.succession, command) else {
            return;
        };
        match outcome {
            Ok(()) => succession.lost.retain(|other| other != slot),
            Err(cause) => {
                let reason = cause.describe("").reason;
                let failure = Cause::Failed(format!("lost in a failover, and not yet marked so: {reason}"));
                succession.failure = Some(failure);
            }
        }
    }

    pub(super) fn is_recorded(&self) -> bool {
        self.is_recorded
    }

    pub(super) fn offered(&self) -> impl Iterator<Item = &str> {
        self.offer.iter().flat_map(SlotOffer::names)
    }

    pub(super) fn offer(&self, to: NodeId) -> Option<SlotOffer> {
        self.succession.as_ref()?;
        Some(SlotOffer {
            guarded: self.guarded.get(&to).copied().unwrap_or(0),
            ..self.offer.clone()?
        })
    }

    pub(super) fn report(&self) -> SlotCopies {
        let unmarked = self
            .succession
            .as_ref()
            .filter(|succession| !succession.lost.is_empty());
        SlotCopies {
            names: self.offered().map(str::to_owned).collect(),
            shortfall: unmarked.and_then(|succession| Some(succession.failure.as_ref()?.describe(""))),
            ..SlotCopies::default()
        }
    }
}
