//! Lost slots: those of the former primary that a promoted standby cannot continue. Each is left as an invalidated slot,
//! so that its consumer gets an error and cannot take a new slot of that name for the old one.

use pg_ha_failover::slots::protocol::KnownSlot;

use crate::node::events::{self, Severity};
use crate::node::lost_slot;
use crate::pg::error::SqlResult;
use crate::pg::slot::{self, logical};
use crate::pg::wal;

/// Invalidates the copy of a slot, or creates it invalidated. A slot of another kind keeps the name.
pub(super) fn mark(known: &KnownSlot) -> SqlResult<()> {
    let marked = if logical::logical_slots()
        .iter()
        .any(|copy| copy.name == known.name)
    {
        slot::invalidate(&known.name)
    } else if wal::slot_reader(&known.name).is_none() {
        logical::make_lost(&known.name, &known.plugin, known.database)
    } else {
        return Ok(());
    };
    marked.inspect_err(|_| wal::release_after_error())?;
    if !known.is_lost {
        report(&known.name);
    }
    Ok(())
}

fn report(name: &str) {
    let message =
        format!("replication slot \"{name}\" is lost because this server had no complete copy of it");
    let advice = lost_slot::advice_for_slot(name);
    let details = serde_json::json!({ "slot": name });
    events::record(
        "slot_ended",
        Severity::Error,
        &format!("{message}. {advice}"),
        details,
    );
    report!(ERRCODE_OBJECT_NOT_IN_PREREQUISITE_STATE, message)
        .hint(advice)
        .warn();
}
