//! The survey: what the shard worker reads from its own server twice a second.

use pg_ha_model::Conninfo;
use pg_ha_sharding::directory::Location;
use pg_ha_sharding::report::Facts;

use crate::group::sharded::Membership;
use crate::node::peer::connection::PeerError;
use crate::node::peer::set_keepalives;
use crate::pg::error::SqlResult;
use crate::pg::{config, root_certificate, server};
use crate::shard::catalog::{self, Cluster};
use crate::shard::citus::{self, Node};
use crate::shard::request::WorkerReport;
use crate::shard::{peers, restore_points};

pub(super) struct Survey {
    pub(super) cluster: Cluster,
    pub(super) own_dsn: Conninfo,
    pub(super) nodes: Vec<Node>,
    /// The prepared transactions, on a primary.
    pub(super) facts: Facts,
    /// On the coordinator: the time of the newest archived restore point.
    pub(super) keep_from: Option<i64>,
}

impl Survey {
    /// `None` if the database is not sharded, or is no node. In a transaction.
    pub(super) fn take() -> SqlResult<Option<Survey>> {
        let (Some(cluster), Some(_)) = (catalog::load()?, catalog::group_uid()?) else {
            return Ok(None);
        };
        Ok(Some(Survey {
            own_dsn: peers::own_dsn()?,
            nodes: citus::nodes()?,
            facts: if server::in_recovery() {
                Facts::default()
            } else {
                citus::prepared_transactions()?
            },
            keep_from: if cluster.is_coordinator() {
                restore_points::newest_archived()?
            } else {
                None
            },
            cluster,
        }))
    }

    /// The worker's part of a report.
    pub(super) fn own(&self) -> WorkerReport {
        WorkerReport {
            uid: self.cluster.local_uid.clone(),
            address: peers::address_in(&self.own_dsn),
            revision: self.cluster.directory.revision,
            facts: self.facts.clone(),
        }
    }

    /// Whether Citus has another address for the group than that of this location.
    pub(super) fn is_misplaced(&self, uid: &str, location: &Location) -> bool {
        let id = self.cluster.directory.group(uid).map(|group| group.citus_node_id);
        let node = self.nodes.iter().find(|node| Some(node.node_id) == id);
        node.zip(location.address())
            .is_some_and(|(node, address)| node.address != *address)
    }

    /// Citus's settings on this server. `None`: it must be isolated.
    pub(super) fn membership(&self, resets: u32) -> Result<Option<Membership>, PeerError> {
        if !self.cluster.is_open() {
            return Ok(None);
        }
        let mut conninfo = Conninfo::parse(&config::configured_value(c"citus.node_conninfo"))?;
        // A Citus node that is no group yet has no certificate of this cluster.
        let groups = &self.cluster.directory.groups;
        if self
            .nodes
            .iter()
            .all(|node| groups.iter().any(|group| group.citus_node_id == node.node_id))
        {
            let mut own = self.own_dsn.clone();
            root_certificate::add_to(&mut own)?;
            own.get("sslmode")
                .map(|mode| conninfo.set("sslmode", mode))
                .transpose()?;
            if let Some(file) = own.get("sslrootcert") {
                // A shard's move gives these options to a subscription on another server, with another data directory.
                let data = format!("{}/", server::data_directory().display());
                conninfo.set_default("sslrootcert", file.strip_prefix(&data).unwrap_or(file))?;
            }
        }
        set_keepalives(&mut conninfo)?;

        Ok(Some(Membership {
            conninfo: conninfo.to_conninfo(),
            host: peers::address_in(&self.own_dsn).host,
            restored_point: self.cluster.directory.restored_point.clone(),
            resets,
        }))
    }
}
