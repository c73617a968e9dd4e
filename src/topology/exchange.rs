//! `ha.node_exchange`: the server side of the handshake in which two nodes exchange their node catalogs. The client
//! side is [`crate::node::peer::handshake`].

use std::collections::HashSet;

use pg_ha_replication::protocol::codec::PROTOCOL;
use serde_json::Value;

use crate::logical::catalog::subscriptions;
use crate::logical::dormancy;
use crate::node::catalog::{self, Node};
use crate::node::identity;
use crate::node::local::{local_node, reject_in_recovery};
use crate::node::peer::handshake::{FORMAT, Request, Response, WriterStatus, invalid, merge};
use crate::pg::error::SqlResult;
use crate::pg::{server, xact};
use crate::shmem;

/// The SQL function.
pub(crate) fn node_exchange(request: Value) -> SqlResult<Value> {
    let request: Request = serde_json::from_value(request).map_err(|error| invalid("request", &error))?;
    if request.format != FORMAT {
        return Err(report!(
            ERRCODE_FEATURE_NOT_SUPPORTED,
            "node exchange format {} is not supported",
            request.format
        )
        .detail(format!("This node supports format {FORMAT}."))
        .hint("Install the same version of pg_ha on both nodes."));
    }
    pg_ha_model::require_release("the calling node", &request.version)?;
    let further_database = shmem::databases::own_registration().map(|further| further.name);
    let local = local_node()?;
    let mut added = Vec::new();
    if !request.nodes.is_empty() || !request.forget.is_empty() {
        reject_in_recovery("exchange nodes")?;
        let Some(local) = &local else {
            return Err(report!(
                ERRCODE_OBJECT_NOT_IN_PREREQUISITE_STATE,
                "this database is not a node"
            )
            .detail("Only a node can register other nodes.")
            .hint("Create it first: SELECT ha.node_create('<name>', '<dsn>')"));
        };
        // Another group registers before it creates its slot, and must then find all tables in their sets.
        let has_other_group = request
            .nodes
            .iter()
            .any(|node| node.group_name != local.group_name);
        let wake = || has_other_group.then(dormancy::wake_for_group).transpose();
        wake()?;
        added = merge(&request.nodes, request.from.as_deref(), local, "the calling node")?;
        // Only the lock of the merge keeps ha.cluster_dissolve() out.
        wake()?;
        remove_nodes(&request.forget, local)?;
    }
    let response = Response {
        format: FORMAT,
        protocol_min: PROTOCOL,
        protocol_max: PROTOCOL,
        extension_version: catalog::extension_version()?.unwrap_or_default(),
        server_version_num: server::version_number(),
        encoding: server::encoding(),
        node: local,
        origin: identity::current()?.map(|identity| identity.group_id),
        standing: Some(WriterStatus::here()),
        nodes: catalog::all()?,
        added,
        parted: catalog::parted()?,
        further_database,
    };
    serde_json::to_value(response).map_err(|error| invalid("answer", &error))
}

/// Removes nodes that an earlier call added, unless a subscription or slot now depends on them.
fn remove_nodes(uids: &[String], local: &Node) -> SqlResult<()> {
    if uids.is_empty() {
        return Ok(());
    }
    catalog::lock()?;
    let providers: HashSet<i32> = subscriptions::all()?
        .into_iter()
        .map(|subscription| subscription.provider_node_id)
        .collect();
    let slots = catalog::provider_slots()?;
    for node in catalog::all()? {
        let prefix = crate::logical::subscription::slots::prefix(node.node_id);
        if uids.contains(&node.node_uid)
            && node.node_uid != local.node_uid
            && !providers.contains(&node.node_id)
            && !slots.iter().any(|(slot, _)| slot.starts_with(&prefix))
        {
            catalog::delete(node.node_id)?;
            xact::after_commit(shmem::catalog_changed);
        }
    }
    Ok(())
}
