//! A restored copy of a sharded group. It stays isolated until the copies of all groups are attached.

use std::path::Path;

use serde_json::Value;

use crate::connection::Connection;
use crate::error::{Error, Result};
use crate::output::text;

/// Every member with data has this file in its data directory, and so has every copy.
const MARKER: &str = "pg_ha_sharded";

pub(super) fn has_marker(data_directory: &Path) -> bool {
    data_directory.join(MARKER).exists()
}

pub(super) struct Restored {
    /// The name of the group that the backup is of.
    pub(super) group: String,
    pub(super) is_coordinator: bool,
    /// The label of the restore point at which it stopped.
    pub(super) point: String,
}

impl Restored {
    /// `None` unless the server is a copy that is not attached yet.
    pub(super) fn read(connection: &Connection) -> Result<Option<Restored>> {
        if connection.exists("SELECT WHERE to_regproc('ha.shard_restored') IS NULL", &[])? {
            return Ok(None);
        }
        let rows = connection.objects("SELECT ha.shard_restored() AS copy", &[])?;
        let copy = rows.first().map_or(&Value::Null, |row| &row["copy"]);
        Ok(copy.is_object().then(|| Restored {
            group: text(&copy["group"]),
            is_coordinator: copy["role"] == "coordinator",
            point: text(&copy["point"]),
        }))
    }

    /// Fails if the copy is not for the command that was run.
    pub(super) fn require_role(&self, is_coordinator: bool) -> Result<()> {
        let (role, command) = match self.is_coordinator {
            _ if self.is_coordinator == is_coordinator => return Ok(()),
            true => ("coordinator", "pg_ha init --sharded"),
            false => ("shard", "pg_ha shard add"),
        };
        Err(Error::new(format!(
            "the server is a restored copy of {role} group \"{}\"",
            self.group
        ))
        .hint(format!("Run \"{command}\" on it.")))
    }
}

/// The groups whose copies the connected coordinator still waits for, or all if it has not opened yet.
pub(super) fn isolated_shard_groups(coordinator: &Connection) -> Result<Option<String>> {
    let sql = "SELECT string_agg(group_name, ', ' ORDER BY group_name) FROM ha.status_shard_groups \
                WHERE role = 'shard' AND state = 'isolated'";
    coordinator.value(sql, &[])
}
