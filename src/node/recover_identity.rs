//! Identity recovery for a stand-alone node that lost its state directory. The catalog still describes the node. Only
//! the administrator can confirm that this server is that node, because a copy of the data looks the same.

use serde_json::json;

use super::catalog::{self, Node};
use super::events::{self, Severity};
use super::group_members;
use super::identity::{self, Identity};
use super::peer::dsn_checks;
use crate::pg::error::SqlResult;
use crate::pg::{server, xact};
use crate::{guc, shmem};

/// The node that this server was, if it has no identity and exactly one catalog row matches.
pub(crate) fn former_node(name: Option<&str>) -> SqlResult<Option<Node>> {
    if server::in_recovery() || identity::current()?.is_some() {
        return Ok(None);
    }
    let own = server::system_identifier().to_string();
    let name = name.map(str::to_owned).or_else(guc::node_name);
    let mut found = catalog::all()?.into_iter().filter(|node| {
        node.has_data()
            && node.system_identifier == own
            && name.as_ref().is_none_or(|name| *name == node.node_name)
    });
    Ok(found.next().filter(|_| found.next().is_none()))
}

/// Restores the node's identity. The controller then bootstraps the group again, in a new generation.
pub(crate) fn recover(node: &Node) -> SqlResult<String> {
    let name = node.node_name.clone();
    if let Some(configured) = guc::node_name().filter(|configured| *configured != name) {
        return Err(report!(
            ERRCODE_INVALID_PARAMETER_VALUE,
            "this server is configured to be node \"{configured}\""
        )
        .detail(format!("The name given is \"{name}\"."))
        .hint("Pass that name, or change ha.node_name in postgresql.conf and restart the server."));
    }
    if group_members::is_of_further_database(node) {
        return Err(report!(
            ERRCODE_OBJECT_NOT_IN_PREREQUISITE_STATE,
            "cannot recover node \"{name}\" in this database"
        )
        .detail("This was not the first database that the server replicated.")
        .hint("Run ha.rejoin() in that database, and then here."));
    }
    // A copy that runs elsewhere is not the node.
    let is_password_lost = pg_ha_model::group::passwords::is_concealed(&node.dsn);
    match dsn_checks::require_local_dsn(&node.dsn) {
        Err(_) if is_password_lost => dsn_checks::require_local_address(&node.dsn)?,
        checked => checked?,
    }
    if is_password_lost {
        report!(
            ERRCODE_WARNING,
            "the nodes' password was lost with the state directory"
        )
        .detail("A group that subscribes to this one will pass it on.")
        .hint("If there is none, run \"pg_ha rotate-password\".")
        .warn();
    }
    let lock = identity::lock_for_change()?;
    let first_member = catalog::all()?
        .into_iter()
        .find(|other| other.group_name == node.group_name && other.is_origin());
    let database_oid = server::database_oid();
    identity::create_at_commit(
        Identity {
            format: identity::FORMAT,
            node_name: name.clone(),
            node_id: node.node_id,
            node_uid: node.node_uid.clone(),
            group_id: first_member.map_or(node.node_id, |first_member| first_member.node_id),
            group_name: node.group_name.clone(),
            database: server::database_name(database_oid).unwrap_or_default(),
            database_oid,
            system_identifier: node.system_identifier.clone(),
            created_at: node.created_at.clone(),
            regained: true,
        },
        lock,
    );
    let message = format!(
        "this server is node \"{name}\" again; its subscriptions resume unless a provider rejects them: see \
         ha.status_subscriptions"
    );
    xact::after_commit(move || {
        events::record_for(
            Some(name.clone()),
            "node_regained",
            Severity::Warning,
            &format!("recovered the identity of node \"{name}\" after the state directory was lost"),
            json!({}),
        );
        shmem::catalog_changed();
    });
    Ok(message)
}
