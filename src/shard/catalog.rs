//! The stored directory, `ha.shard_cluster` and `ha.shard_groups`, and this server's place in it.

use pg_ha_backup_policy::restore_point::RESTORED_POINT_FILE;
use pg_ha_sharding::directory::{Directory, Group, Location};
use pgrx::JsonB;
use serde::Deserialize;
use serde_json::json;

use super::citus::{self, Node};
use super::rows::{one, rows};
use crate::group::sharded;
use crate::node::local;
use crate::pg::error::SqlResult;
use crate::pg::{self, server, session, spi, xact};
use crate::shmem;

/// The sharded cluster of this database.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Cluster {
    /// The group that this database was last registered for.
    pub(crate) local_uid: String,
    pub(crate) directory: Directory,
    /// This server is not of that group, or was restored since. The directory then describes the original.
    pub(crate) is_copy: bool,
}

impl Cluster {
    /// This server's group, or the one that it is a copy of. `None` once it is removed.
    pub(crate) fn local(&self) -> Option<&Group> {
        self.directory.group(&self.local_uid)
    }

    pub(crate) fn is_coordinator(&self) -> bool {
        self.local().is_some_and(Group::is_coordinator)
    }

    /// Whether Citus may connect to other servers from here.
    pub(crate) fn is_open(&self) -> bool {
        !self.is_copy && self.directory.admits(&self.local_uid)
    }

    /// The Citus nodes that are no groups of this cluster.
    pub(crate) fn unadopted_nodes(&self) -> SqlResult<Vec<Node>> {
        let mut nodes = citus::nodes()?;
        let groups = &self.directory.groups;
        nodes.retain(|node| !groups.iter().any(|group| group.citus_node_id == node.node_id));
        Ok(nodes)
    }
}

/// The uid of this server's group. `None` if it is no node.
pub(super) fn group_uid() -> SqlResult<Option<String>> {
    match local::local_node()? {
        Some(_) => Ok(Some(local::require_origin()?.node_uid)),
        None => Ok(None),
    }
}

/// The restore point at which `pg_ha restore` stopped this data directory, or the one that it was cloned from.
pub(super) fn restored_point() -> Option<String> {
    sharded::read_line(&server::data_directory().join(RESTORED_POINT_FILE))
}

/// `None` if this database is not sharded.
pub(crate) fn load() -> SqlResult<Option<Cluster>> {
    #[derive(Deserialize)]
    struct Stored {
        local_uid: String,
        #[serde(flatten)]
        directory: Directory,
    }
    if session::find_relation("ha", "shard_cluster").is_none() {
        return Ok(None);
    }
    let stored: Vec<Stored> = rows(
        "SELECT c.*, (SELECT coalesce(jsonb_agg(g ORDER BY citus_group_id), '[]') FROM ha.shard_groups g) AS groups \
           FROM ha.shard_cluster c",
        &[],
    )?;
    let Some(Stored { local_uid, directory }) = stored.into_iter().next() else {
        return Ok(None);
    };
    let is_restored = restored_point().is_some_and(|point| Some(point) != directory.restored_point);
    Ok(Some(Cluster {
        is_copy: is_restored || group_uid()?.is_none_or(|uid| uid != local_uid),
        local_uid,
        directory,
    }))
}

/// Waits for other changes of the directory to end, and keeps new ones out until this transaction does.
pub(super) fn lock() -> SqlResult<()> {
    spi::execute("LOCK TABLE ha.shard_cluster IN SHARE ROW EXCLUSIVE MODE", &[])?;
    Ok(())
}

/// Gives a directory that the coordinator has changed its next revision. An aborted change may have reached a group, so
/// its number is not used again.
pub(super) fn revise(directory: &mut Directory) {
    directory.revision = directory.revision.saturating_add(1).max(pg::now());
}

/// Stores the directory for the group `local_uid`. A location stays if its epoch is later than the new one's.
pub(super) fn store(local_uid: &str, directory: &Directory) -> SqlResult<()> {
    let stored_point: Option<String> = one("SELECT restored_point FROM ha.shard_cluster", &[])?;
    if stored_point != directory.restored_point {
        // In a restored copy they are the original's standbys.
        citus::forget_secondaries()?;
    }
    spi::execute("DELETE FROM ha.shard_cluster", &[])?;
    spi::execute(
        "INSERT INTO ha.shard_cluster (local_uid, revision, restored_point) VALUES ($1, $2, $3)",
        &[
            local_uid.into(),
            directory.revision.into(),
            directory.restored_point.as_deref().into(),
        ],
    )?;
    let groups = || [JsonB(json!(directory.groups)).into()];
    const NEW: &str = "jsonb_populate_recordset(NULL::ha.shard_groups, $1)";
    for statement in [
        format!("DELETE FROM ha.shard_groups WHERE uid NOT IN (SELECT uid FROM {NEW})"),
        // Rows that do not change are not locked, so that the shard worker can go on updating their locations.
        format!(
            "UPDATE ha.shard_groups g \
                SET (citus_node_id, citus_group_id, removal, attached) \
                  = (n.citus_node_id, n.citus_group_id, n.removal, n.attached) \
               FROM {NEW} n WHERE n.uid = g.uid AND (g.citus_node_id, g.citus_group_id, g.removal, g.attached) \
                    IS DISTINCT FROM (n.citus_node_id, n.citus_group_id, n.removal, n.attached)"
        ),
        format!(
            "INSERT INTO ha.shard_groups SELECT * FROM {NEW} WHERE uid NOT IN (SELECT uid FROM ha.shard_groups)"
        ),
    ] {
        spi::execute(&statement, &groups())?;
    }
    xact::after_commit(shmem::shard::announce_change);
    align_citus()
}

/// Stores a group's location, unless that of a later epoch is stored.
pub(super) fn store_location(uid: &str, location: &Location) -> SqlResult<()> {
    spi::execute(
        "UPDATE ha.shard_groups g \
            SET (generation, epoch, run, primary_name, members) = (n.generation, n.epoch, n.run, n.primary_name, n.members) \
           FROM jsonb_populate_record(NULL::ha.shard_groups, $2) n \
          WHERE g.uid = $1 AND (g.generation, g.epoch) <= (n.generation, n.epoch)",
        &[uid.into(), JsonB(json!(location)).into()],
    )?;
    Ok(())
}

/// The Citus nodes whose address is not the stored one, with the stored one.
pub(super) fn misplaced_nodes() -> SqlResult<Vec<Node>> {
    let groups: Vec<Group> = one("SELECT coalesce(jsonb_agg(g), '[]') FROM ha.shard_groups g", &[])?;
    let corrected = |node: Node| {
        let group = groups.iter().find(|group| group.citus_node_id == node.node_id)?;
        let address = group
            .location
            .address()
            .filter(|address| **address != node.address)?;
        Some(Node {
            address: address.clone(),
            ..node
        })
    };
    Ok(citus::nodes()?.into_iter().filter_map(corrected).collect())
}

/// Gives Citus the stored addresses. Doing so in the transaction that stores them keeps a restored cluster from ever
/// being open with the original's.
pub(super) fn align_citus() -> SqlResult<()> {
    citus::move_nodes(&misplaced_nodes()?)
}
