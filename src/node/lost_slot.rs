//! Advice for a slot that has lost its WAL: how its subscriber gets back into the cluster.

use pg_ha_model::slot_name;

use crate::pg::slot::logical;
use crate::shmem::databases;
use crate::shmem::layout::NodeView;

/// The node that reads from a slot of this server, in whichever database.
pub(crate) fn subscriber_of(slot: &str) -> Option<NodeView> {
    let id = u32::from(slot_name::subscriber_of(slot)?.get());
    let slot = logical::logical_slots()
        .into_iter()
        .find(|known| known.name == slot)?;
    let nodes = databases::of(slot.database)?.known_nodes();
    nodes.into_iter().find(|node| node.node_id == id)
}

/// For a slot of this server, which may belong to another tool.
pub(crate) fn advice_for_slot(slot: &str) -> String {
    match subscriber_of(slot) {
        Some(node) => advice_for_group(node.group_name.as_str()),
        None => "Drop the slot. Its client has to start again from a new copy of the data, with a new slot."
            .to_owned(),
    }
}

/// For the group that read from the slot.
pub(crate) fn advice_for_group(group: &str) -> String {
    let is_word = group
        .chars()
        .all(|c| c.is_ascii_alphanumeric() || "_-.".contains(c));
    let word = if is_word { group } else { "GROUP" };
    format!(
        "Group \"{group}\" can no longer catch up. If it is running, let its own changes reach the other groups. Then run \
         \"pg_ha part --group --force {word}\" on another group, and add it again with \"pg_ha join\" in a new data \
         directory. In schema mode manual there is another way. Re-create the subscription with ha.sub_drop() and \
         ha.sub_create(), and resynchronize its tables with ha.sub_resync_table()."
    )
}
