//! The list of the logical slots that the group manages: those copied from a primary, or created here while this server
//! was primary. On a standby they follow the primary's. Slots created on the standby itself (16 and later) are left
//! alone.

use std::path::PathBuf;

use crate::node::state_dir::{Error, directory, ensure_directory, read_sealed, write_sealed};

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
pub(crate) fn replace(names: &[&str]) -> Result<(), Error> {
    ensure_directory()?;
    let payload = serde_json::to_vec(names).map_err(|error| Error::Damaged {
        path: path(),
        reason: error.to_string(),
    })?;
    write_sealed(&path(), &payload)
}
