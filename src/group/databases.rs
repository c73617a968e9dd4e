//! The list of a group's further databases: one [entry](super::entries) for each, which every member copies to shared
//! memory.
//!
//! Like the identity file for the first database, an entry is written before the node's row in the catalog commits, and
//! removed after that row is gone. A crash can leave an entry without a row, which the database's supervisor removes.

use std::time::{Duration, Instant};

use serde::{Deserialize, Serialize};

use crate::node::entries;
use crate::node::state_dir;
use crate::pg::error::SqlResult;
use crate::pg::latch;
use crate::shmem::databases::{self, Registration};

/// The key is this and the database's OID.
const KEY_PREFIX: &str = "database.";

/// How long the controller may take to publish a change.
const PUBLISH_TIMEOUT: Duration = Duration::from_secs(5);

/// An entry's value. Its names are a stored format.
#[derive(Serialize, Deserialize)]
struct Stored {
    name: String,
    salt: u64,
}

fn parse((key, value): (&str, &str)) -> Option<Registration> {
    let oid = key.strip_prefix(KEY_PREFIX)?.parse().ok()?;
    let Stored { name, salt } = serde_json::from_str(value).ok()?;
    Some(Registration { oid, name, salt })
}

/// Adds a database, and waits until this server's processes treat it as replicated. A rollback does not undo this.
pub(crate) fn register(database: &Registration) -> SqlResult<()> {
    let stored = Stored {
        name: database.name.clone(),
        salt: database.salt,
    };
    // Texts and numbers always serialize.
    let value = serde_json::to_string(&stored).unwrap_or_default();
    entries::set(&format!("{KEY_PREFIX}{}", database.oid), Some(&value))?;
    await_controller(|| databases::further().contains(database))
}

/// Removes a database. Its supervisor then ends its workers and exits.
pub(crate) fn unregister(oid: u32) -> SqlResult<()> {
    entries::set(&format!("{KEY_PREFIX}{oid}"), None)?;
    await_controller(|| databases::further().iter().all(|known| known.oid != oid))
}

fn await_controller(is_done: impl Fn() -> bool) -> SqlResult<()> {
    let began = Instant::now();
    while !is_done() {
        if began.elapsed() > PUBLISH_TIMEOUT {
            return Err(report!(
                ERRCODE_CANNOT_CONNECT_NOW,
                "could not change the list of replicated databases"
            )
            .detail("The controller has not published the change.")
            .hint("Check the server log, and try again."));
        }
        latch::wait(Duration::from_millis(2));
    }
    Ok(())
}

/// Copies the list from the group's entries to shared memory, and removes the files of databases that have left it.
pub(super) fn publish<'e>(entries: impl Iterator<Item = (&'e str, &'e str)>) -> Result<(), state_dir::Error> {
    let listed: Vec<Registration> = entries.filter_map(parse).collect();
    let freed = databases::set_further(&listed);
    freed.into_iter().try_for_each(state_dir::remove_database)
}

/// Publishes the list of databases before any session can write. Called while shared memory is initialized.
pub(crate) fn publish_at_start() {
    let stored = entries::all();
    let listed = stored.iter().filter_map(|(key, value)| parse((key, value)));
    databases::set_further(&listed.collect::<Vec<_>>());
}
