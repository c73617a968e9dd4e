//! The successor: a recovery whose result goes on as the group, and so archives into the same repository.

use std::path::Path;

use fs_err as fs;
use pg_ha_backup_policy::wal;
use pg_ha_model::wal::RESERVED_HISTORY;

use crate::error::Result;

/// How such a recovery differs from one that makes a server of its own.
pub(crate) struct Successor {
    /// It leaves recovery on this timeline, or on a later one if the archive has that.
    pub(crate) timeline: u32,
    /// Settings for the isolated server.
    pub(crate) settings: Vec<(&'static str, String)>,
}

/// Prepares an unpacked backup for a recovery along the history of timeline `followed`. Returns further settings for it.
pub(super) fn prepare(
    successor: Option<&Successor>,
    data: &Path,
    followed: u32,
) -> Result<Vec<(&'static str, String)>> {
    let Some(successor) = successor else {
        return Ok(Vec::new());
    };
    // A promotion takes the first number that has no history file.
    for skipped in followed.saturating_add(1)..successor.timeline {
        fs::write(
            data.join("pg_wal").join(wal::history_name(skipped)),
            RESERVED_HISTORY,
        )?;
    }
    Ok(successor.settings.clone())
}
