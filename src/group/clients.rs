//! The place of a group's clients: an [entry](super::entries) that `ha.move_clients` writes.
//!
//! One Raft commit therefore both closes the write gate and redirects the routers, on every member.

use std::collections::BTreeMap;

use pg_ha_model::group::Entries;
use serde::{Deserialize, Serialize};

use crate::node::entries;
use crate::pg::error::SqlResult;
use crate::shmem;

const KEY: &str = "clients";

/// Where the clients of this group's databases are.
#[derive(Clone, Default, Serialize, Deserialize)]
#[serde(from = "Stored", into = "Stored")]
pub(crate) struct Clients {
    /// Another group serves those of some databases, in which this one refuses writes.
    pub(crate) moved: Option<Destination>,
    /// The group that moved its clients here last. Its commits end before this position of this group's WAL.
    pub(crate) arrived: Option<(String, u64)>,
}

#[derive(Clone)]
pub(crate) struct Destination {
    pub(crate) group: String,
    /// Never empty. Each has its name in the bytes that clients send, and its OID.
    pub(crate) databases: Vec<(Vec<u8>, u32)>,
    /// The other group's members with data, by node id. They outlast a part, unlike the node catalog.
    pub(crate) dsns: BTreeMap<u32, String>,
}

/// The entry's value. Its names are a stored format.
#[derive(Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
enum Stored {
    Moved {
        to: String,
        database: Vec<u8>,
        database_oid: u32,
        dsns: BTreeMap<u32, String>,
        #[serde(default)]
        more: Vec<(Vec<u8>, u32)>,
        #[serde(default)]
        arrived: Option<(String, u64)>,
    },
    Arrived {
        from: String,
        lsn: u64,
    },
}

impl From<Stored> for Clients {
    fn from(stored: Stored) -> Clients {
        match stored {
            Stored::Moved {
                to,
                database,
                database_oid,
                dsns,
                more,
                arrived,
            } => {
                let databases = std::iter::once((database, database_oid)).chain(more).collect();
                let moved = Some(Destination {
                    group: to,
                    databases,
                    dsns,
                });
                Clients { moved, arrived }
            }
            Stored::Arrived { from, lsn } => Clients {
                moved: None,
                arrived: Some((from, lsn)),
            },
        }
    }
}

impl From<Clients> for Stored {
    fn from(Clients { moved, arrived }: Clients) -> Stored {
        let Some(Destination {
            group,
            databases,
            dsns,
        }) = moved
        else {
            let (from, lsn) = arrived.unwrap_or_default();
            return Stored::Arrived { from, lsn };
        };
        let mut databases = databases.into_iter();
        let (database, database_oid) = databases.next().unwrap_or_default();
        Stored::Moved {
            to: group,
            database,
            database_oid,
            dsns,
            more: databases.collect(),
            arrived,
        }
    }
}

impl Clients {
    /// The group that serves a database's clients, if it is another.
    pub(crate) fn moved_to(&self, database: u32) -> Option<&str> {
        let moved = self.moved.as_ref()?;
        self.moved_databases().contains(&database).then_some(&moved.group)
    }

    pub(super) fn moved_databases(&self) -> Vec<u32> {
        let databases = self.moved.iter().flat_map(|moved| &moved.databases);
        databases.map(|(_, oid)| *oid).collect()
    }

    /// Adds the databases of `destination` to those that were moved, and takes its DSNs.
    pub(crate) fn add(&mut self, mut destination: Destination) {
        let mut databases = self.moved.take().map(|moved| moved.databases).unwrap_or_default();
        destination
            .databases
            .retain(|database| !databases.contains(database));
        databases.append(&mut destination.databases);
        self.moved = Some(Destination {
            databases,
            ..destination
        });
    }

    /// Lets this group serve a database's clients again.
    pub(crate) fn take_back(&mut self, database: u32) {
        self.moved.take_if(|moved| {
            moved.databases.retain(|(_, oid)| *oid != database);
            moved.databases.is_empty()
        });
    }
}

/// The entry in the group's state. For the controller.
pub(super) fn of(entries: &Entries) -> Clients {
    parse(entries.get(KEY))
}

/// The entry in the state directory, which is there before the controller has started.
pub(crate) fn stored() -> Clients {
    parse(entries::get(KEY).as_deref())
}

fn parse(text: Option<&str>) -> Clients {
    text.and_then(|text| serde_json::from_str(text).ok())
        .unwrap_or_default()
}

/// Changes the entry. A rollback does not undo this.
pub(crate) fn change(change: impl FnOnce(&mut Clients)) -> SqlResult<()> {
    let mut clients = stored();
    change(&mut clients);
    // Texts and numbers always serialize.
    let text = serde_json::to_string(&clients).unwrap_or_default();
    entries::set(
        KEY,
        (clients.moved.is_some() || clients.arrived.is_some()).then_some(&text),
    )
}

/// Tells the write gate and the router's agent of a change. For the controller.
pub(super) fn publish(clients: &Clients) {
    let databases = clients.moved_databases();
    if let Some(area) = shmem::area().filter(|area| area.router.set_moved_databases(&databases)) {
        shmem::databases::all().for_each(|database| database.note_catalog_change());
        area.router.wake_agent();
    }
}

/// Whether the clients of this database were moved, or its handover has reached the point where writes must end.
pub(crate) fn have_left(database_oid: u32) -> bool {
    shmem::area().is_some_and(|area| area.router.has_closed(database_oid))
        || stored().moved_to(database_oid).is_some()
}
