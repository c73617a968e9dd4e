//! Event triggers.

use pgrx::pg_sys;

use super::function::Function;
use super::systable;

/// Whether the database has an event trigger that is not the extension's. In a transaction.
pub(crate) fn any_foreign() -> bool {
    let functions = systable::all(pg_sys::EventTriggerRelationId, |row| row.oid(c"evtfoid"));
    !functions
        .into_iter()
        .all(|function| Function::find(function).is_some_and(Function::is_ours))
}
