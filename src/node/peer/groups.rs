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
    let any_epoch = Epoch {
        generation: 0,
        number: 0,
    };
    match find_primary::primary(&first.dsn, &members, any_epoch, InterruptMode::Interruptible, guc::connect_timeout()) {
        Ok(primary) => Ok(OtherGroup {
            id: node.node_id,
            name: node.group_name.clone(),
            peer: primary.peer,
        }),
        Err(error) => Err(Report::new(
            PgSqlErrorCode::ERRCODE_CONNECTION_FAILURE,
            format!("could not reach the primary of group \"{}\"", node.group_name),
        )
        .detail(sentence(&error.to_string()))
        .hint("Try again when it is up. If it is gone for good, remove it with ha.node_part() or ha.node_drop().")),
    }
}

pub(crate) fn connect_to_others() -> SqlResult<Vec<OtherGroup>> {
    others()?.iter().map(connect).collect()
}
