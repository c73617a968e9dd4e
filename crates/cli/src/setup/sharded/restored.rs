//! A restored copy of a sharded group. It stays isolated until the copies of all groups are attached.

use std::path::Path;

use pg_ha_sharding::restore_points::mismatch_hint;
use serde_json::Value;

use crate::cluster::connection::Connection;
use crate::cluster::shard_directory;
use crate::setup::source::Source;
use crate::terminal::error::{Error, Result};
use crate::terminal::output::text;

/// The file that marks the data directory of every member with data, and of every copy.
const MARKER: &str = "pg_ha_sharded";
/// The file of the data directory into which `pg_ha restore` writes the label of the point.
const POINT_FILE: &str = "pg_ha_restore_point";

pub(super) fn has_marker(data_directory: &Path) -> bool {
    data_directory.join(MARKER).exists()
}

pub(crate) struct Restored {
    /// The name of the group that the backup is of.
    pub(crate) group: String,
    is_coordinator: bool,
    /// The label of the restore point at which it stopped, or empty.
    point: String,
}

impl Restored {
    /// The copy that the server is. `None` unless it is one that is not attached yet.
    pub(crate) fn read(connection: &Connection) -> Result<Option<Restored>> {
        // A Citus node that is being adopted does not have the extension yet.
        if !connection.exists("SELECT FROM pg_extension WHERE extname = 'pg_ha'", &[])? {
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

    /// Fails if the copy cannot be part of a cluster, or is not for the command that was run.
    pub(super) fn require_role(&self, is_coordinator: bool) -> Result<()> {
        if self.point.is_empty() {
            return Err(Error::new(format!(
                "the copy of group \"{}\" did not stop at a restore point",
                self.group
            ))
            .detail("Its data would not match that of the other groups.")
            .hint("Restore all groups to one point with \"pg_ha restore\", without --this-group-only."));
        }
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

    /// Fails unless the connected coordinator was restored to the same point.
    pub(super) fn require_point_of(&self, coordinator: &Connection) -> Result<()> {
        let point = coordinator.value("SELECT pg_read_file($1, 0, 1024, true)", &[&POINT_FILE])?;
        match point.as_deref().map(str::trim) {
            Some(point) if point != self.point => {
                Err(Error::new("the copies stopped at different restore points")
                    .detail(format!(
                        "This one stopped at {}, and the coordinator's at {point}.",
                        self.point
                    ))
                    .hint(mismatch_hint(&self.point, point)))
            }
            _ => Ok(()),
        }
    }
}

/// A sentence on the groups whose copies the connected coordinator still waits for.
pub(crate) fn advice(coordinator: &Connection) -> Result<String> {
    let sql = "SELECT string_agg(group_name, ', ' ORDER BY group_name) FROM ha.status_shard_groups WHERE members = '[]'";
    Ok(format!(
        "The cluster stays isolated until the restored copies of these groups are attached: {}.",
        coordinator.value(sql, &[])?.unwrap_or_default()
    ))
}

pub(crate) fn is_isolated(source: &Source) -> Result<bool> {
    Ok(shard_directory::is_isolated(&shard_directory::read(
        source.connection(),
    )?))
}

/// Fails unless a restored copy goes to a restored coordinator, and anything else to a live one.
pub(crate) fn check_kind(source: &Source, copy: Option<&Restored>) -> Result<()> {
    copy.iter().try_for_each(|copy| copy.require_role(false))?;
    let coordinator = &source.session.group;
    match (copy, is_isolated(source)?) {
        (None, false) => Ok(()),
        (None, true) => Err(
            Error::new(format!("coordinator group \"{coordinator}\" is a restored copy"))
                .hint("Attach the restored copies of all its shard groups first."),
        ),
        (Some(copy), false) => Err(Error::new(format!(
            "cannot attach a restored copy of group \"{}\" to a running cluster",
            copy.group
        ))
        .detail("Its shards are older than those of the other groups.")
        .hint("Restore all groups to the same point, and name the restored coordinator in --from.")),
        (Some(copy), true) => copy.require_point_of(source.connection()),
    }
}
