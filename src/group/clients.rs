//! The place of a group's clients: an [entry](super::entries) that `ha.move_clients` writes.
//!
//! One Raft commit therefore both closes the write gate and redirects the routers, on every member.

use std::collections::BTreeMap;

use pg_ha_model::group::Entries;
use serde::{Deserialize, Serialize};

use super::entries;
use crate::pg::error::SqlResult;
use crate::shmem;

const KEY: &str = "clients";

/// The entry's value. Its names are a stored format.
#[derive(Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Clients {
    /// Another group serves them, and this one refuses writes.
    Moved {
        to: String,
        /// The name in the bytes that clients send.
        database: Vec<u8>,
        database_oid: u32,
        /// The other group's members with data, by node id. They outlast a part, unlike the node catalog.
        dsns: BTreeMap<u32, String>,
    },
    /// This group serves them, and those of the group `from`, whose commits end before `lsn` of this group's WAL.
    Arrived { from: String, lsn: u64 },
}

impl Clients {
    pub(crate) fn moved_to(&self) -> Option<&str> {
        match self {
            Clients::Moved { to, .. } => Some(to),
            Clients::Arrived { .. } => None,
        }
    }

    fn closed_database(&self) -> u32 {
        match self {
            Clients::Moved { database_oid, .. } => *database_oid,
            Clients::Arrived { .. } => 0,
        }
    }
}

/// The entry in the group's state. For the controller.
pub(super) fn of(entries: &Entries) -> Option<Clients> {
    serde_json::from_str(entries.get(KEY)?).ok()
}

/// The entry in the state directory, which is there before the controller has started.
pub(crate) fn stored() -> Option<Clients> {
    serde_json::from_str(&entries::get(KEY)?).ok()
}

/// Sets or removes the entry. A rollback does not undo this.
pub(crate) fn store(clients: Option<&Clients>) -> SqlResult<()> {
    // Texts and numbers always serialize.
    let text = clients.map(|clients| serde_json::to_string(clients).unwrap_or_default());
    entries::set(KEY, text.as_deref())
}

/// Tells the write gate and the router's agent of a change. For the controller.
pub(super) fn publish(clients: Option<&Clients>) {
    let database = clients.map_or(0, Clients::closed_database);
    if let Some(area) = shmem::area().filter(|area| area.router.set_moved_database(database)) {
        shmem::catalog_changed();
        area.router.wake_agent();
    }
}

/// Whether the clients of this database were moved, or its handover has reached the point where writes must end.
pub(crate) fn have_left(database_oid: u32) -> bool {
    shmem::area().is_some_and(|area| area.router.closed_database() == database_oid)
        || stored().is_some_and(|clients| clients.closed_database() == database_oid)
}
