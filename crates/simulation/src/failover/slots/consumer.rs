//! The client of one slot name, what it has been told, and the checks of that on a primary.

use std::collections::{BTreeMap, BTreeSet};

use pg_ha_failover::slots::{LogicalSlot, SlotPosition};
use pg_ha_model::{Lsn, NodeId};

use super::super::server::Server;
use super::server::{SEGMENT, SlotServer, new_slot};

/// What a client knows of its slot.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Belief {
    /// It has no answer to its last call.
    Unsure,
    Absent,
    /// With its id.
    Exists(u64),
    Lost,
}

/// A call that has changed the slot, and waits for the registry.
#[derive(Debug, Clone, Copy)]
pub(super) struct Call {
    pub(super) node: NodeId,
    /// The run of that server, and its request for the registry.
    pub(super) run: u32,
    pub(super) request: u64,
    pub(super) since: u64,
    pub(super) outcome: Belief,
    /// The server crashes this long after its answer.
    pub(super) crash_after: Option<u64>,
}

#[derive(Debug)]
pub(super) struct Consumer {
    pub(super) name: &'static str,
    pub(super) belief: Belief,
    pub(super) call: Option<Call>,
    /// The members of which a primary has reported that they could continue a slot, with its id.
    pub(super) promises: BTreeSet<(NodeId, u64)>,
    /// Where each slot was created, by id. It needs no older catalog rows, whatever its catalog xmin.
    births: BTreeMap<u64, u32>,
    /// Each position that was confirmed: the slot's id, the LSN, and the id of the record that ends there.
    confirmations: BTreeSet<(u64, Lsn, u64)>,
}

fn record_before(server: &Server, lsn: Lsn) -> u64 {
    server.wal.get(lsn.0 as usize - 1).map_or(0, |record| record.id)
}

impl Consumer {
    pub(super) fn new(name: &'static str) -> Consumer {
        Consumer {
            name,
            belief: Belief::Absent,
            call: None,
            promises: BTreeSet::new(),
            births: BTreeMap::new(),
            confirmations: BTreeSet::new(),
        }
    }

    /// Drops the slot if it exists, and otherwise creates it. Returns what an answer would mean.
    pub(super) fn create_or_drop(&mut self, server: &Server, slots: &mut SlotServer) -> Belief {
        self.belief = Belief::Unsure;
        self.promises.clear();
        if slots.slots.remove(self.name).is_some() {
            return Belief::Absent;
        }
        let id = self.births.len() as u64 + 1;
        let start = server.end().lsn;
        let position = SlotPosition {
            restart: start,
            confirmed: start,
            catalog_xmin: slots.oldest_catalog_xmin(server),
        };
        self.births.insert(id, start.0 as u32);
        self.confirmations
            .insert((id, start, record_before(server, start)));
        slots.snapshots.insert(start);
        slots
            .slots
            .insert(self.name.to_owned(), new_slot(self.name, id, position));
        Belief::Exists(id)
    }

    /// Reads up to `end`. The slot then restarts where its reader was the time before.
    pub(super) fn read(&mut self, server: &Server, slots: &mut SlotServer, end: Lsn) {
        let is_behind = |slot: &&mut LogicalSlot| slot.valid && slot.position.confirmed < end;
        let Some(slot) = slots.slots.get_mut(self.name).filter(is_behind) else {
            return;
        };
        let before = slot.position.confirmed;
        slot.position = SlotPosition {
            restart: before,
            confirmed: end,
            catalog_xmin: before.0 as u32,
        };
        slots.snapshots.insert(before);
        self.confirmations
            .insert((slot.two_phase_at, end, record_before(server, end)));
    }

    /// Checks the slot on the primary `node`, which has removed the catalog rows before `removed`, and returns its state.
    pub(super) fn check(
        &mut self,
        node: NodeId,
        server: &Server,
        slots: &SlotServer,
        removed: u32,
    ) -> Result<Belief, String> {
        let slot = slots.slots.get(self.name);
        let found = slot.map_or(Belief::Absent, |slot| {
            if slot.valid {
                Belief::Exists(slot.two_phase_at)
            } else {
                Belief::Lost
            }
        });
        let wrong = match (self.belief, found) {
            (Belief::Exists(_) | Belief::Lost, Belief::Absent) => Some("has vanished"),
            (Belief::Absent, Belief::Exists(_)) => Some("was dropped, and is back"),
            (Belief::Absent, Belief::Lost) => Some("was dropped, and is back as lost"),
            (Belief::Exists(id), Belief::Exists(other)) if id != other => {
                Some("is an earlier one of that name")
            }
            (Belief::Exists(id), Belief::Lost) if self.promises.contains(&(node, id)) => {
                Some("was reported as copied, and is lost")
            }
            _ => slot
                .filter(|slot| slot.valid)
                .and_then(|slot| self.defect(slot, server, slots, removed)),
        };
        if let Some(wrong) = wrong {
            return Err(format!(
                "slot {} {wrong}\n{node} has {slot:?}, its client knows {:?}",
                self.name, self.belief
            ));
        }
        if found == Belief::Lost {
            self.promises.clear();
        }
        Ok(found)
    }

    /// Whether a slot or a copy needs catalog rows before `removed`.
    pub(super) fn lacks_rows(&self, slot: &LogicalSlot, removed: u32) -> bool {
        let birth = self.births.get(&slot.two_phase_at);
        birth.is_some_and(|birth| slot.position.catalog_xmin.max(*birth) < removed)
    }

    /// Why decoding from a valid slot would fail or skip changes.
    fn defect(
        &self,
        slot: &LogicalSlot,
        server: &Server,
        slots: &SlotServer,
        removed: u32,
    ) -> Option<&'static str> {
        let SlotPosition {
            restart, confirmed, ..
        } = slot.position;
        let id = slot.two_phase_at;
        if self.lacks_rows(slot, removed) {
            Some("is valid, and lacks catalog rows")
        } else if restart.0 / SEGMENT < slots.oldest_segment {
            Some("is valid, and lacks WAL")
        } else if !slots.snapshots.contains(&restart) {
            Some("is valid, and lacks its snapshot")
        } else if !self
            .confirmations
            .contains(&(id, confirmed, record_before(server, confirmed)))
        {
            Some("is at a position that its consumer has not confirmed")
        } else {
            None
        }
    }
}
