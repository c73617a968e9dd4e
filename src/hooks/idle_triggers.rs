//! The extension's event triggers, which are skipped while they can have nothing to do.
//!
//! They are written in PL/pgSQL, so that DDL works on a server without the library. But they fire for most DDL, also in a
//! single group, and even one that only looks for its work costs as much as a simple `ALTER TABLE`.

use std::ffi::CStr;

use pgrx::pg_guard;
use pgrx::pg_sys::{self, Datum, FunctionCallInfo, Oid, TransactionId};

use crate::guc;
use crate::logical::catalog::membership::extension_relation;
use crate::pg::function::{self, Function};
use crate::pg::process_cell::ProcessCell;
use crate::pg::{server, systable};

/// The tables that `ha.forget_dropped_tables()` reads or changes.
const FORGOTTEN_IN: [&CStr; 13] = [
    c"replication_set_tables",
    c"column_merge_rules",
    c"dead_row_entries",
    c"exempt_tables",
    c"local_schemas",
    c"replication_set_sequences",
    c"residency_rules",
    c"resolver_catalog",
    c"row_versions",
    c"sequence_kinds",
    c"sequence_states",
    c"table_consistency",
    c"waiting_row_entries",
];

/// The call handler of PL/pgSQL.
static HANDLER: ProcessCell<pg_sys::PGFunction> = ProcessCell::new(None);
/// The last transaction in which this process has given a table a parent.
static INHERITED_IN: ProcessCell<TransactionId> = ProcessCell::new(TransactionId::INVALID);

/// A report of the object access hook: a table has a new parent, or has lost one.
pub(super) fn note_inheritance() {
    // SAFETY: in a transaction that has changed a catalog.
    INHERITED_IN.set(unsafe { pg_sys::GetTopTransactionId() });
}

/// The function manager is about to make a call with this record, which is its own copy.
pub(super) fn before_call(record: &mut pg_sys::FmgrInfo) {
    let is_ours = |function: Function| {
        function.is_event_trigger && function.procedural_language().is_some() && function.is_ours()
    };
    let own: unsafe extern "C-unwind" fn(FunctionCallInfo) -> Datum = call_unless_idle;
    let is_replaced = record
        .fn_addr
        .is_some_and(|address| std::ptr::fn_addr_eq(address, own));
    if !is_replaced && Function::find(record.fn_oid).is_some_and(is_ours) {
        HANDLER.set(record.fn_addr.replace(own));
    }
}

/// Not guarded: an ERROR of the trigger jumps over this frame, which has nothing to drop.
unsafe extern "C-unwind" fn call_unless_idle(call: FunctionCallInfo) -> Datum {
    // SAFETY: a call with the record that `before_call` has changed. The tag gives the type of its context.
    unsafe {
        let context = (*call).context;
        let is_event = context
            .as_ref()
            .is_some_and(|it| it.type_ == pg_sys::NodeTag::T_EventTriggerData);
        let is_skipped = is_event
            && is_idle(
                (*(*call).flinfo).fn_oid,
                (*context.cast::<pg_sys::EventTriggerData>()).tag,
            );
        match HANDLER.get() {
            Some(handler) if !is_skipped => handler(call),
            _ => Datum::from(0),
        }
    }
}

#[pg_guard]
extern "C-unwind" fn is_idle(function: Oid, tag: pg_sys::CommandTag::Type) -> bool {
    match function::name(function).as_deref() {
        Some("check_altered_tables") => are_empty(&[c"replication_set_tables"]),
        Some("exempt_local_tables") => guc::replicate_ddl(),
        Some("follow_altered_columns") => are_empty(&[c"column_merge_rules", c"waiting_row_entries"]),
        Some("forget_dropped_tables") => are_empty(&FORGOTTEN_IN),
        Some("maintain_triggers") => tag != pg_sys::CommandTag::CMDTAG_CREATE_TRIGGER && !has_inherited(),
        Some("track_resolvers") => are_empty(&[c"resolver_catalog"]),
        Some("warn_of_replaced_tables") => server::setting("check_function_bodies").as_deref() == Some("on"),
        _ => false,
    }
}

fn are_empty(tables: &[&CStr]) -> bool {
    tables
        .iter()
        .all(|name| extension_relation(name).is_some_and(systable::is_surely_empty))
}

fn has_inherited() -> bool {
    // SAFETY: reads this process's transaction state.
    INHERITED_IN.get() == unsafe { pg_sys::GetTopTransactionIdIfAny() }
}
