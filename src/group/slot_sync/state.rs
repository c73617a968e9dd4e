//! The list of the logical slots that the group manages: those copied from a primary, or created here while this server
//! was primary. On a standby they follow the primary's. Slots created on the standby itself (16 and later) are left
//! alone.
//!
//! A standby also stores which slots its primary has, to know after a restart or a promotion which ones it lacks.

use std::collections::BTreeSet;
use std::path::PathBuf;

use pg_ha_failover::slots::protocol::KnownSlot;

use crate::node::state_dir::{Error, directory, ensure_directory, read_sealed, remove, write_sealed};
use crate::node::state_dir::{read_json, write_json};

fn path() -> PathBuf {
    directory().join("copied-slots")
}

/// The names; None without the file, or where it is damaged.
pub(crate) fn list() -> Option<Vec<String>> {
    read_sealed(&path())
        .ok()
        .flatten()
        .and_then(|payload| serde_json::from_slice(&payload).ok())
}

/// Replaces them. Written by the controller alone.
pub(crate) fn replace(names: &BTreeSet<String>) -> Result<(), Error> {
    ensure_directory()?;
    let payload = serde_json::to_vec(names).map_err(|error| Error::Damaged {
        path: path(),
        reason: error.to_string(),
    })?;
    write_sealed(&path(), &payload)
}

fn primary_slots_path() -> PathBuf {
    directory().join("primary-slots")
}

/// The primary's slots as it last offered them. None on a primary that has accounted for them, and on a new standby.
pub(crate) fn primary_slots() -> Option<Vec<KnownSlot>> {
    read_json(&primary_slots_path()).ok().flatten()
}

/// Replaces them. Written by the controller alone.
pub(crate) fn set_primary_slots(slots: Option<&[KnownSlot]>) -> Result<(), Error> {
    match slots {
        Some(slots) => write_json(&primary_slots_path(), &slots),
        None => remove(&primary_slots_path()),
    }
}
