//! The local node, and the errors for a database that is none or cannot be written.

use pg_ha_model::Release;

use crate::node::catalog::{self as node_catalog, Node};
use crate::node::release::has_catalog;
use crate::node::{identity, outdated_catalog};
use crate::pg::error::SqlResult;
use crate::pg::server;

/// The local node, if this database is one.
pub(crate) fn local_node() -> SqlResult<Option<Node>> {
    Ok(node_catalog::local(identity::current()?.as_ref())?)
}

/// The node that created the local group. Its id identifies the group's changes and slots, whichever member is primary.
pub(crate) fn require_origin() -> SqlResult<Node> {
    let local = require_local_node()?;
    match identity::current()? {
        Some(identity) if identity.group_id != local.node_id => node_catalog::by_id(identity.group_id)?
            .ok_or_else(|| {
                report!(
                    ERRCODE_DATA_CORRUPTED,
                    "could not find the node that created group \"{}\"",
                    local.group_name
                )
                .detail(format!(
                    "There is no node with id {} in ha.nodes.",
                    identity.group_id
                ))
                .hint("Its row was deleted from ha.node_catalog manually. Restore the row from another node.")
            }),
        _ => Ok(local),
    }
}

/// Like [`local_node`], but fails if this database is not a node.
pub(crate) fn require_local_node() -> SqlResult<Node> {
    local_node()?.ok_or_else(|| {
        report!(
            ERRCODE_OBJECT_NOT_IN_PREREQUISITE_STATE,
            "this database is not a node"
        )
        .detail(match server::database_name(server::database_oid()) {
            Some(database) => format!("No node was created in database \"{database}\" of this server."),
            None => "No node was created here.".to_owned(),
        })
        .hint(
            "Create the node first: SELECT ha.node_create('<name>', '<connection string of this database>'). \
             If it was a node and has lost its state directory, run: SELECT ha.rejoin('<name>')",
        )
    })
}

/// Fails on a standby, and on an outdated catalog, which lacks objects that the caller needs. On a node
/// it waits for the update first.
pub(crate) fn require_updated_primary(what: &str) -> SqlResult<()> {
    reject_in_recovery(what)?;
    if identity::here()?.is_some() {
        outdated_catalog::wait_for_update()?;
    }
    if has_catalog() {
        return Ok(());
    }
    Err(report!(
        ERRCODE_OBJECT_NOT_IN_PREREQUISITE_STATE,
        "cannot {what} before extension \"pg_ha\" is updated"
    )
    .detail(format!(
        "Its catalog in this database is older than {}.",
        Release::PREVIOUS
    ))
    .hint("Run ALTER EXTENSION pg_ha UPDATE."))
}

/// Fails on a standby.
pub(crate) fn reject_in_recovery(what: &str) -> SqlResult<()> {
    if server::in_recovery() {
        return Err(
            report!(ERRCODE_READ_ONLY_SQL_TRANSACTION, "cannot {what} on a standby")
                .detail("The server is in recovery.")
                .hint("Run it on the primary."),
        );
    }
    Ok(())
}
