//! The directory of a sharded cluster: its groups and their members, as one member knows them.

use pg_ha_model::Conninfo;
use serde_json::Value;

use super::connection::{self, Connection};
use super::node::Node;
use crate::terminal::error::Result;
use crate::terminal::output::text;

/// A row of `ha.status_shard_groups`.
pub(crate) struct ShardGroup {
    pub(crate) name: String,
    pub(crate) is_coordinator: bool,
    pub(crate) is_local: bool,
    is_isolated: bool,
    members: Vec<Value>,
}

impl ShardGroup {
    fn from_row(row: &Value) -> ShardGroup {
        ShardGroup {
            name: text(&row["group_name"]),
            is_coordinator: row["role"] == "coordinator",
            is_local: row["is_local"] == true,
            is_isolated: row["state"] == "isolated",
            members: row["members"].as_array().cloned().unwrap_or_default(),
        }
    }

    /// The members. Their connection strings are `own` with another address, as the servers make them.
    pub(crate) fn nodes(&self, own: &Conninfo) -> Result<Vec<Node>> {
        let node = |member: &Value| {
            let (host, port) = (text(&member["host"]), text(&member["port"]));
            let address = connection::with(&Conninfo::default(), &[("host", &host), ("port", &port)])?;
            Ok(Node {
                name: text(&member["name"]),
                group: self.name.clone(),
                is_witness: member["witness"] == true,
                dsn: own.with_address_of(&address),
            })
        };
        self.members.iter().map(node).collect()
    }
}

/// The groups. None if the cluster is not sharded, or its extension is too old for that.
pub(crate) fn read(connection: &Connection) -> Result<Vec<ShardGroup>> {
    if !super::release::stored_catalog_has(connection, "status_shard_groups")? {
        return Ok(Vec::new());
    }
    let sql =
        "SELECT group_name, role, state, is_local, members FROM ha.status_shard_groups ORDER BY group_name";
    Ok(connection
        .objects(sql, &[])?
        .iter()
        .map(ShardGroup::from_row)
        .collect())
}

/// Whether the connected group was removed, or is part of a restored cluster that has not opened yet.
pub(crate) fn is_isolated(groups: &[ShardGroup]) -> bool {
    groups.iter().any(|group| group.is_isolated)
}

/// The members of the other groups. The view of a removed group has none, and that of a restored copy only those of
/// attached copies, so neither leads to the live cluster.
pub(crate) fn other_nodes(groups: &[ShardGroup], own: &Conninfo) -> Result<Vec<Node>> {
    let mut nodes = Vec::new();
    for group in groups.iter().filter(|group| !group.is_local) {
        nodes.extend(group.nodes(own)?);
    }
    Ok(nodes)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn other_groups_are_reached_like_the_own_one() {
        let rows = [
            json!({"group_name": "c1", "role": "coordinator", "state": "active", "is_local": true,
                   "members": [{"name": "c1", "host": "db1", "port": 5432, "witness": false}]}),
            json!({"group_name": "a1", "role": "shard", "state": "unreachable", "is_local": false,
                   "members": [{"name": "a1", "host": "::1", "port": 5442, "witness": false},
                               {"name": "aw", "host": "db5", "port": "5452", "witness": true}]}),
        ];
        let own = Conninfo::parse("host=db1 hostaddr=10.0.0.1 dbname=shop sslmode=verify-full").unwrap();
        let nodes = other_nodes(&rows.each_ref().map(ShardGroup::from_row), &own).unwrap();
        let addresses: Vec<String> = nodes.iter().map(Node::address).collect();
        assert_eq!(addresses, ["[::1]:5442", "db5:5452"]);
        assert!(!nodes[0].is_witness && nodes[1].is_witness && nodes[1].group == "a1");
        let options = ["dbname", "sslmode", "hostaddr"].map(|keyword| nodes[0].dsn.get(keyword));
        assert_eq!(options, [Some("shop"), Some("verify-full"), None]);
    }
}
