//! `ha.node_catalog`: every node that this one knows of.

use pg_ha_join::request::Group;
use pgrx::JsonB;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::identity::Identity;
use super::passwords::{self, Place};
use crate::node::release::has_catalog;
use crate::pg::error::SqlResult;
use crate::pg::server;
use crate::pg::spi::{Error, execute, read, read_one};

/// A row of the table, and the form in which nodes exchange it.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub(crate) struct Node {
    pub(crate) node_id: i32,
    pub(crate) node_name: String,
    pub(crate) group_name: String,
    pub(crate) kind: String,
    pub(crate) dsn: String,
    pub(crate) region: Option<String>,
    pub(crate) priority: i32,
    pub(crate) options: Value,
    pub(crate) info: Option<Value>,
    pub(crate) created_at: String,
    pub(crate) node_uid: String,
    pub(crate) system_identifier: String,
}

impl Node {
    /// The stored row with its password.
    pub(crate) fn revealed(self) -> Node {
        let dsn = passwords::reveal(Place::Node, &self.dsn);
        Node { dsn, ..self }
    }

    /// The row to store, after its password has been stored elsewhere.
    pub(crate) fn concealed(&self) -> SqlResult<Node> {
        let dsn = passwords::conceal(Place::Node, &self.dsn)?;
        Ok(Node { dsn, ..self.clone() })
    }

    /// Whether [`update_settings`] would leave it as it is. The text of `created_at` depends on the reader's time zone.
    pub(crate) fn has_settings_of(&self, other: &Node) -> bool {
        (&self.dsn, &self.region, self.priority) == (&other.dsn, &other.region, other.priority)
            && (&self.options, &self.info, &self.kind) == (&other.options, &other.info, &other.kind)
    }

    /// Whether its id is the origin of its group's changes, even after it has left the group.
    pub(crate) fn is_origin(&self) -> bool {
        matches!(self.kind.as_str(), "data" | "former")
    }

    /// The group that this node created.
    pub(crate) fn as_group(&self) -> Group {
        Group {
            group_name: self.group_name.clone(),
            node_name: self.node_name.clone(),
            node_id: self.node_id,
            node_uid: self.node_uid.clone(),
        }
    }

    /// Whether it can be asked for its group's data, if it is primary.
    pub(crate) fn has_data(&self) -> bool {
        matches!(self.kind.as_str(), "data" | "standby")
    }
}

fn content(error: &serde_json::Error) -> Error {
    Error::Content {
        table: "ha.node_catalog",
        reason: error.to_string(),
    }
}

/// All nodes, by id.
pub(crate) fn all() -> Result<Vec<Node>, Error> {
    read(
        "SELECT pg_catalog.to_jsonb(n) FROM ha.node_catalog n ORDER BY node_id",
        &[],
        |row| {
            let JsonB(value) = row.get(1)?;
            serde_json::from_value(value)
                .map(Node::revealed)
                .map_err(|error| content(&error))
        },
    )
}

/// The data members of the group of the first `wanted` node. Empty if no node matches.
pub(crate) fn group_of(wanted: impl Fn(&Node) -> bool) -> Result<Vec<Node>, Error> {
    let known = all()?;
    let group = known
        .iter()
        .find(|node| wanted(node))
        .map(|node| node.group_name.clone());
    Ok(known
        .into_iter()
        .filter(|node| Some(&node.group_name) == group.as_ref() && node.has_data())
        .collect())
}

/// The node of this name.
pub(crate) fn by_name(name: &str) -> Result<Option<Node>, Error> {
    Ok(all()?.into_iter().find(|node| node.node_name == name))
}

/// The node of this id.
pub(crate) fn by_id(node_id: i32) -> Result<Option<Node>, Error> {
    Ok(all()?.into_iter().find(|node| node.node_id == node_id))
}

/// The row that is this server and database, given what the identity file says.
pub(crate) fn local(identity: Option<&Identity>) -> Result<Option<Node>, Error> {
    let Some(identity) = identity else {
        return Ok(None);
    };
    if identity.database_oid != server::database_oid()
        || identity.system_identifier != server::system_identifier().to_string()
    {
        return Ok(None);
    }
    Ok(all()?.into_iter().find(|node| node.node_uid == identity.node_uid))
}

/// Keeps other sessions from changing the table until the transaction ends.
pub(crate) fn lock() -> Result<(), Error> {
    execute("LOCK TABLE ha.node_catalog IN SHARE ROW EXCLUSIVE MODE", &[])?;
    Ok(())
}

/// Adds a node.
pub(crate) fn insert(node: &Node) -> SqlResult<()> {
    let value = serde_json::to_value(node.concealed()?).map_err(|error| content(&error))?;
    execute(
        "INSERT INTO ha.node_catalog \
         SELECT * FROM pg_catalog.jsonb_populate_record(NULL::ha.node_catalog, $1)",
        &[JsonB(value).into()],
    )?;
    Ok(())
}

/// Stores the settings that a known node reports for itself. Its id, name and uid never change.
pub(crate) fn update_settings(node: &Node) -> SqlResult<()> {
    execute(
        "UPDATE ha.node_catalog SET dsn = $2, region = $3, priority = $4, options = $5, info = $6, kind = $7 \
          WHERE node_uid = $1::uuid",
        &[
            node.node_uid.as_str().into(),
            node.concealed()?.dsn.into(),
            node.region.clone().into(),
            node.priority.into(),
            JsonB(node.options.clone()).into(),
            node.info.clone().map(JsonB).into(),
            node.kind.as_str().into(),
        ],
    )?;
    Ok(())
}

/// Deletes one node.
pub(crate) fn delete(node_id: i32) -> Result<(), Error> {
    execute(
        "DELETE FROM ha.node_catalog WHERE node_id = $1",
        &[node_id.into()],
    )?;
    Ok(())
}

/// Deletes all nodes.
pub(crate) fn delete_all() -> Result<(), Error> {
    execute("DELETE FROM ha.node_catalog", &[])?;
    Ok(())
}

/// The slots of our output plugin in this database: name, and whether it is active.
pub(crate) fn provider_slots() -> Result<Vec<(String, bool)>, Error> {
    read(
        "SELECT slot_name::text, active FROM pg_catalog.pg_replication_slots \
          WHERE plugin = 'pg_ha' AND database = pg_catalog.current_database() ORDER BY 1",
        &[],
        columns!(_, _),
    )
}

/// The slots of our output plugin in any one database.
pub(crate) fn provider_slots_of(database_oid: u32) -> Result<Vec<String>, Error> {
    read(
        "SELECT slot_name::text FROM pg_catalog.pg_replication_slots \
          WHERE plugin = 'pg_ha' AND datoid = $1 ORDER BY 1",
        &[pgrx::pg_sys::Oid::from(database_oid).into()],
        |row| row.get(1),
    )
}

/// The uids of the nodes that created the groups that were parted. Empty on an outdated catalog.
pub(crate) fn parted() -> Result<Vec<String>, Error> {
    if !has_catalog() {
        return Ok(Vec::new());
    }
    read("SELECT node_uid::text FROM ha.parted_nodes", &[], |row| {
        row.get(1)
    })
}

/// The extension's version as installed in this database.
pub(crate) fn extension_version() -> Result<Option<String>, Error> {
    read_one(
        "SELECT extversion FROM pg_catalog.pg_extension WHERE extname = 'pg_ha'",
        &[],
        |row| row.get(1),
    )
}
