//! Connections from a session to the primaries of the other groups.

use pg_ha_model::Epoch;
use pgrx::PgSqlErrorCode;

use super::connection::Peer;
use super::find_primary;
use crate::guc;
use crate::node::catalog::{self, Node};
use crate::node::identity;
use crate::pg::error::{Report, SqlResult, sentence};
use crate::pg::libpq::InterruptMode;

/// Another group, and a connection to its primary.
pub(crate) struct OtherGroup {
    /// The id of the node that created it.
    pub(crate) id: i32,
    pub(crate) name: String,
    pub(crate) peer: Peer,
}

/// The nodes that created the other groups. Empty if this database is not a node.
pub(crate) fn others() -> SqlResult<Vec<Node>> {
    let Some(local) = catalog::local(identity::current()?.as_ref())? else {
        return Ok(Vec::new());
    };
    let is_other = |node: &Node| node.is_origin() && node.group_name != local.group_name;
    Ok(catalog::all()?.into_iter().filter(is_other).collect())
}

/// Connects to the primary of this node's group.
pub(crate) fn connect(node: &Node) -> SqlResult<OtherGroup> {
    let members = catalog::group_of(|member| member.node_id == node.node_id)?;
    let first = members.first().unwrap_or(node);
    let (interrupts, timeout) = (InterruptMode::Interruptible, guc::connect_timeout());
    let found = find_primary::primary(&first.dsn, &members, Epoch::default(), interrupts, timeout)
        .map_err(|error| unreachable(&node.group_name, &error.to_string()))?;
    Ok(OtherGroup {
        id: node.node_id,
        name: node.group_name.clone(),
        peer: found.peer,
    })
}

pub(crate) fn unreachable(group: &str, reason: &str) -> Report {
    unreachable_as(PgSqlErrorCode::ERRCODE_CONNECTION_FAILURE, group, reason)
}

/// The error for an unreachable group, with the SQLSTATE that a released function has.
pub(crate) fn unreachable_as(code: PgSqlErrorCode, group: &str, reason: &str) -> Report {
    Report::new(code, format!("could not reach the primary of group \"{group}\""))
        .detail(sentence(reason))
        .hint("Check that group's servers in ha.status, the network to them, and the connection strings in ha.nodes. If that group is gone for good, remove it with ha.node_part(..., force => true).")
}

pub(crate) fn connect_to_others() -> SqlResult<Vec<OtherGroup>> {
    others()?.iter().map(connect).collect()
}
