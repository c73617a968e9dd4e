//! `ha.events`.

use pg_ha_model::redaction::concerns_event;
use pgrx::datum::TimestampWithTimeZone;
use serde_json::Value;

use crate::node::{events, redaction};
use crate::pg::error::SqlResult;

/// A row of the view.
pub(crate) struct EventRow {
    pub(crate) at: Option<TimestampWithTimeZone>,
    pub(crate) node_name: Option<String>,
    pub(crate) kind: String,
    pub(crate) severity: String,
    pub(crate) message: String,
    pub(crate) details: Value,
}

/// Microseconds from the Unix epoch (1970) to PostgreSQL's (2000).
const POSTGRES_EPOCH: i64 = 946_684_800_000_000;

/// All events that are kept, oldest first, as the caller may see them.
pub(crate) fn events_read() -> SqlResult<Vec<EventRow>> {
    Ok(events::read_all()?
        .into_iter()
        .map(|event| EventRow {
            at: TimestampWithTimeZone::try_from(event.at - POSTGRES_EPOCH).ok(),
            message: if concerns_event(&event.kind) {
                redaction::error(event.message)
            } else {
                event.message
            },
            node_name: event.node_name,
            kind: event.kind,
            severity: event.severity,
            details: event.details,
        })
        .collect())
}
