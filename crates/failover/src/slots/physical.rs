//! Physical slots of other tools, such as `pg_receivewal` or Barman, which follow the primary.
//!
//! Every standby keeps a copy of each such slot at the primary's position, so that the tool can continue on whichever
//! member is promoted. A former primary's slots become copies. Slots that exist only on a standby are left alone.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;

use pg_ha_model::Lsn;

/// A persistent physical slot.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PhysicalSlot {
    /// Its name.
    pub name: String,
    /// From where it retains WAL; 0: it retains none.
    pub restart: Lsn,
    /// Whether a client is connected.
    pub active: bool,
    /// Whether it holds back vacuum, after `hot_standby_feedback` from its client.
    pub holds_rows: bool,
}

/// Why a local slot belongs to the group.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SlotOrigin {
    /// It was created or used on this server as primary.
    Used,
    /// It is a copy, and no client has used it since this server was promoted.
    Copied,
}

/// The group's slots on this server.
pub type SharedSlots = BTreeMap<String, SlotOrigin>;

/// A change to a slot without a client.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum SlotChange {
    /// Creates the slot if necessary, moves it, and stops it from holding back vacuum.
    Set(String, Lsn),
    /// Drops the slot.
    Drop(String),
}

fn find<'a>(slots: &'a [PhysicalSlot], name: &str) -> Option<&'a PhysicalSlot> {
    slots.iter().find(|slot| slot.name == name)
}

/// On a standby that has `wal`: follows the primary's slots. `shared` must be stored before the changes are made.
pub fn follow_primary(
    local: &[PhysicalSlot],
    primary: &[PhysicalSlot],
    wal: &RangeInclusive<Lsn>,
    shared: &mut SharedSlots,
) -> Vec<SlotChange> {
    shared.retain(|name, _| find(local, name).is_some());
    let dropped = local.iter().filter(|slot| {
        !slot.active && shared.contains_key(&slot.name) && find(primary, &slot.name).is_none()
    });
    let mut changes: Vec<SlotChange> = dropped.map(|slot| SlotChange::Drop(slot.name.clone())).collect();
    for slot in primary {
        shared.insert(slot.name.clone(), SlotOrigin::Copied);
        let wanted = match slot.restart {
            Lsn(0) => Lsn(0),
            restart => restart.max(*wal.start()).min(*wal.end()),
        };
        let copy = find(local, &slot.name);
        if copy.is_none_or(|copy| !copy.active && (copy.restart != wanted || copy.holds_rows)) {
            changes.push(SlotChange::Set(slot.name.clone(), wanted));
        }
    }
    changes
}

/// On a primary whose WAL ends at `end`. A tool that knows one host only continues to stream from the former primary.
/// The copy here then follows that slot, or it would retain WAL on all members for ever.
pub fn follow_standbys(
    local: &[PhysicalSlot],
    standbys: &[PhysicalSlot],
    end: Lsn,
    shared: &mut SharedSlots,
) -> Vec<SlotChange> {
    let before = core::mem::take(shared);
    let mut changes = Vec::new();
    for slot in local {
        let unused = !slot.active && before.get(&slot.name) == Some(&SlotOrigin::Copied);
        shared.insert(
            slot.name.clone(),
            if unused {
                SlotOrigin::Copied
            } else {
                SlotOrigin::Used
            },
        );
        let clients = standbys
            .iter()
            .filter(|other| other.active && other.name == slot.name);
        let slowest = clients.map(|other| other.restart.min(end)).min();
        if let Some(position) = slowest.filter(|position| unused && *position > slot.restart) {
            changes.push(SlotChange::Set(slot.name.clone(), position));
        }
    }
    changes
}

#[cfg(test)]
mod tests {
    use super::*;

    fn slot(name: &str, restart: u64, active: bool) -> PhysicalSlot {
        PhysicalSlot {
            name: name.to_owned(),
            restart: Lsn(restart),
            active,
            holds_rows: false,
        }
    }

    fn set(name: &str, position: u64) -> SlotChange {
        SlotChange::Set(name.to_owned(), Lsn(position))
    }

    const WAL: RangeInclusive<Lsn> = Lsn(10)..=Lsn(90);

    #[test]
    fn copies_stay_within_the_local_wal() {
        let primary = [
            slot("a", 5, true),
            slot("b", 50, false),
            slot("c", 99, true),
            slot("d", 0, false),
        ];
        let changes = follow_primary(&[], &primary, &WAL, &mut SharedSlots::new());
        assert_eq!(changes, [set("a", 10), set("b", 50), set("c", 90), set("d", 0)]);
    }

    #[test]
    fn only_idle_slots_of_the_group_are_dropped() {
        let local = [
            slot("copy", 20, false),
            slot("in_use", 20, true),
            slot("own", 20, false),
        ];
        let mut shared =
            SharedSlots::from(["copy", "in_use"].map(|name| (name.to_owned(), SlotOrigin::Used)));
        assert_eq!(
            follow_primary(&local, &[], &WAL, &mut shared),
            [SlotChange::Drop("copy".to_owned())]
        );
    }

    #[test]
    fn a_former_primary_stops_holding_back_vacuum() {
        let local = PhysicalSlot {
            holds_rows: true,
            ..slot("a", 20, false)
        };
        let changes = follow_primary(&[local], &[slot("a", 20, true)], &WAL, &mut SharedSlots::new());
        assert_eq!(changes, [set("a", 20)]);
    }

    #[test]
    fn a_client_on_a_standby_moves_only_a_copy_that_was_never_used() {
        let mut shared = SharedSlots::from([("a".to_owned(), SlotOrigin::Copied)]);
        let mut step = |active| {
            follow_standbys(
                &[slot("a", 20, active)],
                &[slot("a", 40, true)],
                Lsn(90),
                &mut shared,
            )
        };
        assert_eq!(step(false), [set("a", 40)]);
        assert_eq!(step(true), []);
        assert_eq!(step(false), []);
    }
}
