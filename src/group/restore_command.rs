//! An administrator's `restore_command`, which the group empties while a standby's stream is cut: it comes back with the
//! stream.

use std::path::PathBuf;

use crate::node::state_dir::{Error, directory, ensure_directory, read_sealed, remove, write_sealed};

fn path() -> PathBuf {
    directory().join("restore_command")
}

/// Notes what stands in `postgresql.auto.conf`; None: nothing does.
pub(crate) fn keep(command: Option<&str>) -> Result<(), Error> {
    match command {
        Some(command) => write_sealed(&ensure_directory()?.join("restore_command"), command.as_bytes()),
        None => remove(&path()),
    }
}

/// What is to be written there again; None: nothing, or nothing that can be read.
pub(crate) fn kept() -> Option<String> {
    let command = read_sealed(&path()).ok().flatten()?;
    String::from_utf8(command).ok()
}
