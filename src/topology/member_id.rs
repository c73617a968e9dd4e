//! The id of a new member. It is unique in the cluster even if the other groups cannot be asked, because each group
//! draws from its own share of the ids.

use std::collections::BTreeSet;
use std::time::Duration;

use pg_ha_model::{Epoch, NodeId};

use super::node::{ids_exhausted, name_in_use, require_room_and_name};
use crate::logical::catalog::subscriptions;
use crate::node::catalog::{self, Node};
use crate::node::local::require_origin;
use crate::node::peer::{find_primary, handshake};
use crate::pg::error::SqlResult;
use crate::pg::libpq::InterruptMode;
use crate::pg::spi;
use crate::shmem::databases;

/// How long one member of another group may take to answer.
const TIMEOUT: Duration = Duration::from_secs(2);

/// The members of each provider's group, as its primary lists them. A group that does not answer is left out.
pub(crate) fn ask_other_groups(local: &Node) -> SqlResult<Vec<Vec<Node>>> {
    let any_epoch = Epoch {
        generation: 0,
        number: 0,
    };
    let mut groups = Vec::new();
    for subscription in subscriptions::all()? {
        let members = catalog::group_of(|node| node.node_id == subscription.provider_node_id)?;
        let (dsn, interrupts) = (&subscription.provider_dsn, InterruptMode::Interruptible);
        if let Ok(primary) = find_primary::primary(dsn, &members, any_epoch, interrupts, TIMEOUT) {
            let mut members = primary.response.members();
            members.retain(|node| node.group_name != local.group_name);
            groups.push(members);
        }
    }
    Ok(groups)
}

/// Checks the name and chooses the id. `elsewhere` comes from [`ask_other_groups`]. The catalog must be locked.
pub(super) fn choose(name: &str, elsewhere: &[Vec<Node>]) -> SqlResult<i32> {
    let known = catalog::all()?;
    require_room_and_name(&known, name)?;
    if let Some(node) = elsewhere.iter().flatten().find(|node| node.node_name == name) {
        return Err(name_in_use(node));
    }
    let nodes = known.iter().chain(elsewhere.iter().flatten());
    let mut taken: BTreeSet<i32> = nodes.map(|node| node.node_id).collect();
    // The member will be a node of the server's other databases too, whose peers may be others.
    let own_group = require_origin()?.group_name;
    for node in databases::others().flat_map(|other| other.known_nodes()) {
        if node.node_name.as_str() == name && node.group_name.as_str() != own_group {
            return Err(
                report!(ERRCODE_DUPLICATE_OBJECT, "node name \"{name}\" is already in use")
                    .detail("Another database of this server replicates with a node of that name.")
                    .hint("Pass another name."),
            );
        }
        taken.insert(node.node_id.cast_signed());
    }
    let reserved = "SELECT node_id FROM ha.joins UNION SELECT node_id FROM ha.parted_nodes";
    taken.extend(spi::read(reserved, &[], |row| row.get::<i32>(1))?);
    let origins = known.iter().filter(|node| node.is_origin());
    let groups: Vec<NodeId> = origins
        .filter_map(|node| NodeId::try_from(node.node_id).ok())
        .collect();
    let own = NodeId::try_from(require_origin()?.node_id)?;
    NodeId::for_member(name, own, &groups, |id| taken.contains(&id.into()))
        .map(i32::from)
        .ok_or_else(ids_exhausted)
}

/// Adds the members of other groups that were unknown here because a local member had their id or name.
pub(crate) fn learn_other_groups(local: &Node) -> SqlResult<()> {
    ask_other_groups(local)?
        .iter()
        .try_for_each(|members| handshake::merge_group(members, members.first()))
}
