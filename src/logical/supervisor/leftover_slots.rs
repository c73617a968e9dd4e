//! The slots of parted nodes that are back. A slot's drop is not in the WAL, so a standby that is promoted before it has
//! heard of it has the slot again.

use pg_ha_model::{NodeId, slot_name};

use crate::node::catalog;
use crate::pg::error::SqlResult;
use crate::pg::slot::logical::logical_slots;
use crate::pg::{spi, wal};

/// Whether a slot of pg_ha has no reader. It needs no transaction.
pub(super) fn are_possible() -> bool {
    logical_slots()
        .iter()
        .any(|slot| slot.plugin == "pg_ha" && wal::slot_reader(&slot.name) == Some(0))
}

/// Drops the unused slots of removed groups.
pub(super) fn drop_all() -> SqlResult<()> {
    if catalog::parted()?.is_empty() {
        return Ok(());
    }
    let removed: Vec<i32> = spi::read(
        "SELECT node_id FROM ha.parted_nodes \
         EXCEPT SELECT node_id FROM ha.node_catalog EXCEPT SELECT node_id FROM ha.joins",
        &[],
        |row| row.get(1),
    )?;
    let prefixes: Vec<String> = removed
        .into_iter()
        .filter_map(|id| NodeId::try_from(id).ok())
        .map(slot_name::prefix)
        .collect();
    for (slot, active) in catalog::provider_slots()? {
        if !active && prefixes.iter().any(|prefix| slot.starts_with(prefix)) {
            spi::execute("SELECT pg_drop_replication_slot($1::name)", &[slot.into()])?;
        }
    }
    Ok(())
}
