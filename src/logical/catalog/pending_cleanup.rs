//! Pending cleanup: a state file that lists slots and node entries which must still be removed from other nodes.
//!
//! An entry is written before anything is done on the provider, and removed once the subscription is committed or the
//! work is undone. If this server dies in between, or the provider does not respond, an entry remains instead of an
//! unknown slot, and the cleanup worker processes it. The connection strings include their passwords, as the catalog's
//! do: the file is readable by the server's own user alone.

use std::path::PathBuf;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::node::state_dir::{Error, ensure_own_directory, lock, own_directory, read_sealed, write_sealed};
use crate::pg::error::Report;
use crate::pg::server;

/// Above this number the oldest entries are evicted.
const MAX_ENTRIES: usize = 256;

/// One thing to undo.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct CleanupEntry {
    pub(crate) dsn: String,
    pub(crate) slot: String,
    /// The uid of the node that has the slot; absent in entries of earlier versions.
    #[serde(default)]
    pub(crate) provider: Option<String>,
    /// Whether this subscription may have created the slot. Before that, a slot of this name belongs to another one.
    pub(crate) slot_made: bool,
    /// Uids of the nodes that the provider should remove from its catalog.
    pub(crate) forget: Vec<String>,
    /// The session that may still commit what this undoes; none once it is known that it will not.
    owner: Option<Owner>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
struct Owner {
    process_id: i32,
    server_started: i64,
}

impl CleanupEntry {
    /// Whether the transaction that wrote the entry may still be open.
    fn is_owned(&self) -> bool {
        self.owner.is_some_and(|owner| {
            owner.server_started == server::started_at() && server::is_backend(owner.process_id)
        })
    }

    /// Whether the slot is in use after all.
    fn is_outdated(&self, in_use: &[String]) -> bool {
        self.provider.is_some() && self.provider.as_deref() == user(in_use, &self.slot)
    }
}

/// Names a slot in use for [`due`] and the others, with the node that has it: a subscription that is re-created with
/// another provider has a slot of the same name there.
pub(crate) fn in_use(slot: &str, provider_uid: &str) -> String {
    format!("{slot}@{provider_uid}")
}

/// The uid of the node whose slot of this name is in use.
fn user<'u>(in_use: &'u [String], slot: &str) -> Option<&'u str> {
    in_use
        .iter()
        .find_map(|used| used.strip_prefix(slot)?.strip_prefix('@'))
}

fn path() -> PathBuf {
    own_directory().join("leftovers")
}

/// Records what this session's transaction is about to do, replacing an older entry for the same slot.
pub(crate) fn begin(
    dsn: &str,
    slot: &str,
    provider_uid: &str,
    nodes_to_remove: &[String],
) -> Result<(), Error> {
    add(CleanupEntry {
        dsn: dsn.to_owned(),
        slot: slot.to_owned(),
        provider: Some(provider_uid.to_owned()),
        slot_made: false,
        forget: nodes_to_remove.to_vec(),
        owner: Some(Owner {
            process_id: server::process_id(),
            server_started: server::started_at(),
        }),
    })
}

/// Records, between [`begin`] and the end of the transaction, whether the slot has been, or is being, created.
pub(crate) fn set_slot_made(dsn: &str, slot: &str, made: bool) -> Result<(), Error> {
    change(|entries| {
        if let Some(entry) = entries
            .iter_mut()
            .find(|entry| entry.dsn == dsn && entry.slot == slot)
        {
            entry.slot_made = made;
        }
    })
}

/// The entry for a slot.
pub(crate) fn find(dsn: &str, slot: &str) -> Option<CleanupEntry> {
    read()
        .into_iter()
        .find(|entry| entry.dsn == dsn && entry.slot == slot)
}

/// Records that this entry failed and is to be retried.
pub(crate) fn try_later(entry: CleanupEntry) {
    log(add(CleanupEntry { owner: None, ..entry }));
}

/// Records that a slot whose subscription is gone could not be dropped and is to be retried.
pub(crate) fn try_slot_later(dsn: &str, slot: &str, provider_uid: Option<&str>) {
    log(add(CleanupEntry {
        dsn: dsn.to_owned(),
        slot: slot.to_owned(),
        provider: provider_uid.map(str::to_owned),
        slot_made: true,
        forget: Vec::new(),
        owner: None,
    }));
}

/// Whether there is nothing to undo.
pub(crate) fn is_empty() -> bool {
    read().is_empty()
}

/// This has been undone.
pub(crate) fn done(dsn: &str, slot: &str) {
    log(change(|entries| {
        entries.retain(|entry| entry.dsn != dsn || entry.slot != slot)
    }));
}

/// Gives up the entries for a node that is no longer a peer.
pub(crate) fn abandon(provider_uid: &str) {
    log(change(|entries| {
        entries.retain(|entry| entry.provider.as_deref() != Some(provider_uid))
    }));
}

/// The entries that may be executed now. Entries for slots that are in use are out of date, or concern another node's
/// slot: see [`elsewhere`].
pub(crate) fn due(in_use: &[String]) -> Vec<CleanupEntry> {
    let mut entries = free();
    entries.retain(|entry| user(in_use, &entry.slot).is_none());
    entries
}

/// Entries whose slot name is in use on another node, with the uid of that node. The entry's connection string may
/// lead to that node by now.
pub(crate) fn elsewhere(in_use: &[String]) -> Vec<(CleanupEntry, String)> {
    let with_user = |entry: CleanupEntry| {
        let user = user(in_use, &entry.slot)?.to_owned();
        Some((entry, user))
    };
    free().into_iter().filter_map(with_user).collect()
}

/// All entries except those for slots that an open transaction is creating, which have to wait.
fn free() -> Vec<CleanupEntry> {
    let entries = read();
    let owned: Vec<String> = entries
        .iter()
        .filter(|entry| entry.is_owned())
        .map(|entry| entry.slot.clone())
        .collect();
    entries
        .into_iter()
        .filter(|entry| !owned.contains(&entry.slot))
        .collect()
}

/// Removes the entries for slots that are in use, since their subscriptions were committed after all.
pub(crate) fn remove_in_use(in_use: &[String]) {
    if read().iter().any(|entry| entry.is_outdated(in_use)) {
        log(change(|entries| {
            entries.retain(|entry| !entry.is_outdated(in_use) || entry.is_owned())
        }));
    }
}

fn read() -> Vec<CleanupEntry> {
    read_sealed(&path())
        .ok()
        .flatten()
        .and_then(|payload| serde_json::from_slice(&payload).ok())
        .unwrap_or_default()
}

fn add(entry: CleanupEntry) -> Result<(), Error> {
    change(|entries| {
        entries.retain(|known| known.dsn != entry.dsn || known.slot != entry.slot);
        entries.push(entry);
        let surplus = entries.len().saturating_sub(MAX_ENTRIES);
        entries.drain(..surplus);
    })
}

fn change(change: impl FnOnce(&mut Vec<CleanupEntry>)) -> Result<(), Error> {
    ensure_own_directory()?;
    let _lock = lock("leftovers.lock", Duration::from_secs(2))?;
    let mut entries = read();
    change(&mut entries);
    let payload = serde_json::to_vec(&entries).map_err(|error| Error::Damaged {
        path: path(),
        reason: error.to_string(),
    })?;
    write_sealed(&path(), &payload)
}

fn log(result: Result<(), Error>) {
    if let Err(error) = result {
        Report::from(error).log();
    }
}
