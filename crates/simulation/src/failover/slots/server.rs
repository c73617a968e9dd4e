//! The logical slots of a simulated server, the files that they need, and the driver of its slot sync.
//!
//! A transaction's id is its position in the WAL. As in PostgreSQL 15, nothing invalidates a slot whose catalog rows are
//! removed, and no standby's feedback protects them.

use std::collections::{BTreeMap, BTreeSet};

use pg_ha_failover::ServerRole;
use pg_ha_failover::member::MemberLoop;
use pg_ha_failover::slots::bridge::{Bridge, BridgeChange, BridgeObservation};
use pg_ha_failover::slots::protocol::KnownSlot;
use pg_ha_failover::slots::server::{SlotCommand, SlotCopy, SlotObservation};
use pg_ha_failover::slots::shortfall::Cause;
use pg_ha_failover::slots::sync::MAX_STEPS;
use pg_ha_failover::slots::wal::{LocalWal, WalRoom};
use pg_ha_failover::slots::{LogicalSlot, SlotPosition, older};
use pg_ha_failover::wal_space::Space;
use pg_ha_model::wal::SegmentName;
use pg_ha_model::{Lsn, Millis, NodeId};

use super::super::server::Server;
use crate::random::Random;

/// The records in a segment.
pub(super) const SEGMENT: u64 = 16;

const ROOM: WalRoom = WalRoom {
    space: Space {
        free: 1 << 30,
        total: 1 << 31,
    },
    reserve: 0,
    keep_size: None,
};

/// A valid slot. The field `two_phase_at`, which copies get too, says which of a name's slots it is.
pub(super) fn new_slot(name: &str, id: u64, position: SlotPosition) -> LogicalSlot {
    LogicalSlot {
        name: name.to_owned(),
        plugin: "pgoutput".to_owned(),
        database: 5,
        position,
        two_phase: false,
        two_phase_at: id,
        failover: false,
        synced: false,
        valid: true,
    }
}

#[derive(Debug)]
pub(in crate::failover) struct SlotServer {
    pub(super) slots: BTreeMap<String, LogicalSlot>,
    retained: u32,
    pub(super) snapshots: BTreeSet<Lsn>,
    /// The first segment that it has, and the last one that a checkpoint has removed since its start.
    pub(super) oldest_segment: u64,
    pub(super) last_removed: u64,
    bridge_slot: Option<Lsn>,
    /// In the state directory.
    pub(super) managed: Option<BTreeSet<String>>,
    pub(super) known: Option<Vec<KnownSlot>>,
    /// In the controller.
    pub(super) bridge: Bridge,
    /// In shared memory: how often sessions have changed a slot, and how many changes the group has recorded.
    pub(super) requests: u64,
    pub(super) recorded: u64,
    seen_requests: u64,
    /// `copied_to` in `ha.status_slots`.
    pub(super) copied_to: Vec<(String, Vec<NodeId>)>,
    /// Its last step was that of a primary, and has left nothing to do.
    pub(super) is_settled: bool,
    /// Parts of 100 of the changes to a copy that fail.
    pub(super) failures: usize,
    /// The slot that cannot be marked as lost, and for how many more attempts.
    busy: Option<(String, usize)>,
}

impl SlotServer {
    pub(super) fn new() -> SlotServer {
        SlotServer {
            slots: BTreeMap::new(),
            retained: 0,
            snapshots: BTreeSet::new(),
            oldest_segment: 0,
            last_removed: 0,
            bridge_slot: None,
            managed: None,
            known: None,
            bridge: Bridge::default(),
            requests: 0,
            recorded: 0,
            seen_requests: 0,
            copied_to: Vec::new(),
            is_settled: false,
            failures: 0,
            busy: None,
        }
    }

    fn positions(&self) -> impl Iterator<Item = SlotPosition> {
        self.slots
            .values()
            .filter(|slot| slot.valid)
            .map(|slot| slot.position)
    }

    /// VACUUM may remove the catalog rows of earlier transactions.
    pub(super) fn oldest_catalog_xmin(&self, server: &Server) -> u32 {
        let all = self.positions().map(|position| position.catalog_xmin);
        all.chain([self.retained]).fold(server.flushed as u32, older)
    }

    /// Removes the snapshots and the WAL that no slot retains.
    pub(super) fn checkpoint(&mut self, server: &Server) {
        let restarts = self.positions().map(|position| position.restart);
        let needed = restarts.fold(server.end().lsn, Lsn::min);
        self.snapshots.retain(|lsn| *lsn >= needed);
        let first = self.bridge_slot.map_or(needed, |bridge| bridge.min(needed)).0 / SEGMENT;
        if first > self.oldest_segment {
            self.last_removed = self.last_removed.max(first - 1);
            self.oldest_segment = first;
        }
    }

    /// A rewind or a base backup leaves no slot but the bridge.
    pub(super) fn rejoin(&mut self) {
        self.bridge_slot = self
            .positions()
            .map(|position| position.restart)
            .chain(self.bridge_slot)
            .min();
        self.slots.clear();
        self.snapshots.clear();
        self.retained = 0;
    }

    fn local_wal(&self, server: &Server) -> LocalWal {
        let end = server.end();
        let past = server.timelines();
        let files = (self.oldest_segment..=end.lsn.0 / SEGMENT).map(|number| {
            let owner = past
                .iter()
                .find(|fork| number < fork.lsn.0 / SEGMENT)
                .unwrap_or(&end);
            SegmentName::new(owner.timeline, number, SEGMENT)
        });
        LocalWal::new(&Vec::from_iter(files), end, past.clone(), SEGMENT)
    }

    /// What the controller does for slots in each round.
    pub(in crate::failover) fn drive(
        &mut self,
        now: Millis,
        core: &mut MemberLoop,
        server: &Server,
        random: &mut Random,
    ) {
        let role = core.view().server_role();
        if !matches!(
            role,
            ServerRole::Primary | ServerRole::Standby | ServerRole::Recovering
        ) {
            return;
        }
        let is_awaited = std::mem::replace(&mut self.seen_requests, self.requests) != self.requests;
        if !is_awaited && !core.slots().is_due(core.view()) {
            return;
        }
        let wal = self.local_wal(server);
        for _ in 0..MAX_STEPS {
            let commands = core.step_slots(&self.observe(server, &wal));
            self.step_bridge(now, core, server);
            self.is_settled = role == ServerRole::Primary && commands.is_empty();
            let mut has_failed = false;
            for command in &commands {
                let outcome = self.perform(command, random);
                has_failed |= outcome.is_err();
                core.slots_mut().performed(now, command, outcome);
            }
            if commands.is_empty() || has_failed {
                break;
            }
        }
        let copies = core.slots().copies(core.view()).into_iter();
        self.copied_to = copies.map(|(name, nodes)| (name.to_owned(), nodes)).collect();
        if core.slots().is_recorded() {
            self.recorded = self.requests;
        }
    }

    fn sendable_from(&self) -> Lsn {
        Lsn((self.last_removed + 1) * SEGMENT)
    }

    fn observe<'a>(&'a self, server: &Server, wal: &'a LocalWal) -> SlotObservation<'a> {
        SlotObservation {
            retained: Some(self.retained),
            slots: self.slots.values().cloned().collect(),
            managed: self.managed.as_ref(),
            known: self.known.as_deref(),
            replayed: server.end().lsn,
            wal: Some(wal),
            sendable_from: self.sendable_from(),
            room: Some(ROOM),
            released: Lsn(0),
            fetch_has_failed: false,
            snapshots: self.snapshots.iter().copied().collect(),
            mappings: Vec::new(),
            has_native_sync: false,
            allows_standby_slots: false,
        }
    }

    fn step_bridge(&mut self, now: Millis, core: &MemberLoop, server: &Server) {
        let seen = BridgeObservation {
            role: core.view().server_role(),
            position: self.bridge_slot,
            replayed: server.end().lsn,
            segment_size: SEGMENT,
            sendable_from: self.sendable_from(),
            room: Some(ROOM),
        };
        match self.bridge.step(now, core.slots().demand(), &seen) {
            Some(BridgeChange::Set(position)) => self.bridge_slot = Some(position),
            Some(BridgeChange::Drop) => self.bridge_slot = None,
            None => {}
        }
    }

    fn perform(&mut self, command: &SlotCommand, random: &mut Random) -> Result<(), Cause> {
        match command {
            SlotCommand::Retain(from) => self.retained = *from,
            SlotCommand::StoreManaged(names) => self.managed = Some(names.clone()),
            SlotCommand::StoreKnown(slots) => self.known.clone_from(slots),
            SlotCommand::LogRunningTransactions | SlotCommand::Warn { .. } => {}
            SlotCommand::MarkLost(slot) if self.is_busy(&slot.name, random) => {
                return Err(Cause::Failed("it is in use".to_owned()));
            }
            _ if random.percent(self.failures) => return Err(Cause::Failed("it is in use".to_owned())),
            SlotCommand::Create(copy, _) | SlotCommand::Advance(copy) => return self.set_copy(copy),
            SlotCommand::Discard(slot) => drop(self.slots.remove(&slot.name)),
            SlotCommand::MarkLost(KnownSlot { name, .. }) => {
                let nowhere = SlotPosition {
                    restart: Lsn(0),
                    confirmed: Lsn(0),
                    catalog_xmin: 0,
                };
                self.slots.insert(
                    name.clone(),
                    LogicalSlot {
                        valid: false,
                        ..new_slot(name, 0, nowhere)
                    },
                );
            }
        }
        Ok(())
    }

    fn is_busy(&mut self, name: &str, random: &mut Random) -> bool {
        if self.busy.is_none() && random.percent(self.failures * 10) {
            self.busy = Some((name.to_owned(), random.below(40)));
        }
        self.busy.take_if(|(_, attempts)| *attempts == 0);
        let busy = self.busy.as_mut().filter(|(busy, _)| busy == name);
        busy.map(|(_, attempts)| *attempts -= 1).is_some()
    }

    fn set_copy(&mut self, copy: &SlotCopy) -> Result<(), Cause> {
        self.snapshots
            .extend(copy.snapshot.filter(|_| copy.snapshot_bytes.is_some()));
        if copy.snapshot.is_some_and(|lsn| !self.snapshots.contains(&lsn)) {
            return Err(Cause::Failed("its initial snapshot was removed".to_owned()));
        }
        // Only PostgreSQL 17 and later mark a copy.
        self.slots.insert(
            copy.slot.name.clone(),
            LogicalSlot {
                synced: false,
                ..copy.slot.clone()
            },
        );
        Ok(())
    }
}
