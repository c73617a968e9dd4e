//! Lost slots: those of the former primary that a promoted standby cannot continue. Each is left as an invalidated slot,
//! so that its consumer gets an error and cannot take a new slot of that name for the old one.

use pg_ha_model::Lsn;
use pgrx::PgSqlErrorCode;

use crate::group::slot_sync::state::KnownSlot;
use crate::group::slot_sync::wal as slot_wal;
use crate::node::events::{self, Severity};
use crate::node::lost_slot;
use crate::pg::error::Report;
use crate::pg::slot::{self, logical};
use crate::pg::wal;

/// Invalidates or creates those of the `former` primary's slots that are lost. Returns the failures.
pub(super) fn mark(former: &[KnownSlot]) -> Vec<(KnownSlot, Report)> {
    let local_wal = slot_wal::read();
    let lacks_wal = |restart: Lsn| {
        local_wal
            .as_ref()
            .is_some_and(|wal| wal.missing_bytes(restart) > 0)
    };
    let copies = logical::logical_slots();
    let mut failures = Vec::new();
    for known in former {
        let marked = match copies.iter().find(|copy| copy.name == known.name) {
            Some(copy) if copy.valid && lacks_wal(copy.position.restart) => slot::invalidate(&known.name),
            None if wal::slot_reader(&known.name).is_none() => {
                logical::make_lost(&known.name, &known.plugin, known.database)
            }
            _ => continue,
        };
        match marked {
            Ok(()) if known.is_lost => {}
            Ok(()) => report(&known.name),
            Err(error) => {
                wal::release_after_error();
                failures.push((known.clone(), error));
            }
        }
    }
    failures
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
    Report::new(PgSqlErrorCode::ERRCODE_OBJECT_NOT_IN_PREREQUISITE_STATE, message)
        .hint(advice)
        .warn();
}
