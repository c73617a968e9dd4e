//! The slot that outlasts a rejoin. pg_rewind and pg_basebackup leave no slots, so the first restartpoint would remove
//! the WAL that the copies of logical slots need, before the controller can create them.

use std::io;
use std::path::PathBuf;

use fs_err as fs;

use super::pgdata;
use crate::group::slot_sync::wal::BRIDGE_SLOT;
use crate::node::state_dir;
use crate::pg::server;

/// The only file in a slot's directory.
const STATE: &str = "state";

fn slots_directory() -> PathBuf {
    server::data_directory().join("pg_replslot")
}

fn saved_path() -> PathBuf {
    state_dir::directory().join("bridge-slot")
}

/// Copies the slot to the state directory, while the old data are intact.
pub(super) fn save() -> io::Result<()> {
    let state = slots_directory().join(BRIDGE_SLOT).join(STATE);
    if state.exists() {
        pgdata::copy_durably(&state, &saved_path())
    } else {
        discard()
    }
}

/// Puts it into the new data. Can be repeated.
pub(super) fn restore() -> io::Result<()> {
    let slots = slots_directory();
    if saved_path().exists() && !slots.join(BRIDGE_SLOT).exists() {
        // The server deletes a directory with this suffix as it starts.
        let temporary = slots.join(format!("{BRIDGE_SLOT}.tmp"));
        pgdata::remove(&temporary)?;
        fs::create_dir(&temporary)?;
        pgdata::copy_durably(&saved_path(), &temporary.join(STATE))?;
        fs::rename(&temporary, slots.join(BRIDGE_SLOT))?;
        pgdata::sync(&slots)?;
    }
    discard()
}

pub(super) fn discard() -> io::Result<()> {
    pgdata::remove(&saved_path())
}
