//! The names of the local subscriptions, for messages of sessions in *other* databases: DROP DATABASE is run from
//! one, and cannot look into the catalog of the database it drops. Nothing else relies on this file.

use std::path::Path;
use std::time::Duration;

use crate::node::state_dir::{
    Error, database_directory, ensure_own_directory, lock, read_sealed, write_sealed,
};
use crate::pg::error::Report;
use crate::shmem::databases;

const FILE: &str = "subscriptions";

/// The names in a database, as far as is known.
pub(crate) fn list(database: u32) -> Vec<String> {
    let is_further = databases::further().iter().any(|known| known.oid == database);
    read(&database_directory(is_further.then_some(database)).join(FILE))
}

fn read(path: &Path) -> Vec<String> {
    read_sealed(path)
        .ok()
        .flatten()
        .and_then(|payload| serde_json::from_slice(&payload).ok())
        .unwrap_or_default()
}

/// Records that a subscription was created.
pub(crate) fn add(name: &str) {
    change(|names| {
        if !names.iter().any(|known| known == name) {
            names.push(name.to_owned());
        }
    });
}

/// Records that a subscription was dropped.
pub(crate) fn remove(name: &str) {
    change(|names| names.retain(|known| known != name));
}

/// Records that there are none.
pub(crate) fn clear() {
    change(Vec::clear);
}

fn change(change: impl FnOnce(&mut Vec<String>)) {
    if let Err(error) = try_change(change) {
        Report::from(error).log();
    }
}

fn try_change(change: impl FnOnce(&mut Vec<String>)) -> Result<(), Error> {
    let path = ensure_own_directory()?.join(FILE);
    let _lock = lock("subscriptions.lock", Duration::from_secs(1))?;
    let mut names = read(&path);
    change(&mut names);
    let payload = serde_json::to_vec(&names).map_err(|error| Error::Damaged {
        path: path.clone(),
        reason: error.to_string(),
    })?;
    write_sealed(&path, &payload)
}
