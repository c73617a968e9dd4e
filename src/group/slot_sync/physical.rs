//! The physical slots of other tools, as they are sent in packets and listed in the state directory.

use std::collections::BTreeMap;
use std::path::PathBuf;

use pg_ha_failover::slots::physical::{PhysicalSlot, SharedSlots, SlotOrigin};
use pg_ha_model::Lsn;
use serde::{Deserialize, Serialize};

use crate::group::archive::ARCHIVE_SLOT;
use crate::group::rejoin::REWIND_SLOT;
use crate::group::slot_sync::wal::BRIDGE_SLOT;
use crate::node::state_dir::{self, Error};

/// The most physical slots that follow the primary.
pub(crate) const MAX_PHYSICAL_SLOTS: usize = 64;

/// Whether pg_ha itself uses the physical slot of this name.
pub(crate) fn is_internal(name: &str) -> bool {
    [REWIND_SLOT, ARCHIVE_SLOT, BRIDGE_SLOT].contains(&name) || name.starts_with("ha_standby_")
}

/// A member's report on the group's physical slots.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct SlotReport {
    /// Whether the sender listed them as primary.
    pub(crate) primary: bool,
    /// Name, position, and whether a client is connected.
    slots: Vec<(String, u64, bool)>,
}

impl SlotReport {
    pub(crate) fn new<'a>(primary: bool, slots: impl Iterator<Item = &'a PhysicalSlot>) -> SlotReport {
        let slots = slots.map(|slot| (slot.name.clone(), slot.restart.0, slot.active));
        SlotReport {
            primary,
            slots: slots.take(MAX_PHYSICAL_SLOTS).collect(),
        }
    }

    pub(crate) fn slots(&self) -> impl Iterator<Item = PhysicalSlot> {
        self.slots.iter().map(|(name, restart, active)| PhysicalSlot {
            name: name.clone(),
            restart: Lsn(*restart),
            active: *active,
            holds_rows: false,
        })
    }
}

fn path() -> PathBuf {
    state_dir::directory().join("physical-slots")
}

/// The group's slots on this server; none without the file, or if it is damaged.
pub(crate) fn load() -> SharedSlots {
    let payload = state_dir::read_sealed(&path()).ok().flatten().unwrap_or_default();
    let copied: BTreeMap<String, bool> = serde_json::from_slice(&payload).unwrap_or_default();
    let origin = |copied| {
        if copied {
            SlotOrigin::Copied
        } else {
            SlotOrigin::Used
        }
    };
    copied
        .into_iter()
        .map(|(name, copied)| (name, origin(copied)))
        .collect()
}

/// Replaces them. Only the controller writes the file.
pub(crate) fn save(shared: &SharedSlots) -> Result<(), Error> {
    if shared.is_empty() {
        return state_dir::remove(&path());
    }
    let copied: BTreeMap<&String, bool> = shared
        .iter()
        .map(|(name, origin)| (name, *origin == SlotOrigin::Copied))
        .collect();
    state_dir::ensure_directory()?;
    // A map of texts always serializes.
    state_dir::write_sealed(&path(), &serde_json::to_vec(&copied).unwrap_or_default())
}
