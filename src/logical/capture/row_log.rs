//! The row log on the writing node: logs the old and the new row of each update and delete in a table that
//! [`row_identity::has_row_log`].
//!
//! The messages must be in the order of the changes. The [trigger filter](super::trigger_filter) therefore logs a row
//! directly after it is changed. It does not reach the partitions to which `INSERT … ON CONFLICT DO UPDATE` routes rows.
//! There the trigger logs them at the end of the statement, and refuses if the order has come to matter.
#![allow(unsafe_code)]

use std::cell::RefCell;
use std::collections::HashSet;

use pgrx::pg_sys;

use crate::logical::apply::exec::relay;
use crate::logical::catalog::row_identity;
use crate::pg::datum::same_image;
use crate::pg::{compat, relation};

/// A table, and the places of the old and the new row.
type Change = (pg_sys::Oid, (u32, u16), Option<(u32, u16)>);

thread_local! {
    /// A transaction, and its changes that are logged although their trigger is still to fire.
    static LOGGED: RefCell<(u32, HashSet<Change>)> = RefCell::default();
}

/// Logs a change that has just been made. `trigger_follows`: the trigger will fire for it too.
///
/// # Safety
/// The relation is open and locked, and the slots hold stored rows of it; `new` is null for a delete.
pub(super) unsafe fn log_now(
    relation: pg_sys::Relation,
    old: *mut pg_sys::TupleTableSlot,
    new: *mut pg_sys::TupleTableSlot,
    trigger_follows: bool,
) {
    // SAFETY: the slots hold rows of the open relation.
    unsafe {
        relay::log_row(relation, old, new);
        if trigger_follows {
            let change = change_of(relation, old, new);
            with_logged(|logged| logged.insert(change));
        }
    }
}

/// Logs the change for which the trigger fires, unless the filter has.
///
/// # Safety
/// As [`log_now`].
pub(super) unsafe fn log_late(
    relation: pg_sys::Relation,
    old: *mut pg_sys::TupleTableSlot,
    new: *mut pg_sys::TupleTableSlot,
) {
    // SAFETY: the slots hold rows of the open relation.
    unsafe {
        let change = change_of(relation, old, new);
        if with_logged(|logged| logged.remove(&change)) {
            return;
        }
        if !new.is_null() && changes_key(relation, old, new) {
            refuse(relation, "The statement changes the row's unique key.");
        }
        if !new.is_null() && !is_current(relation, new) {
            refuse(relation, "A trigger or function has changed the row again.");
        }
        relay::log_row(relation, old, new);
    }
}

fn with_logged<R>(work: impl FnOnce(&mut HashSet<Change>) -> R) -> R {
    // SAFETY: reads this process's transaction state.
    let current = u32::from(unsafe { pg_sys::GetTopTransactionIdIfAny() });
    LOGGED.with_borrow_mut(|(xid, logged)| {
        if std::mem::replace(xid, current) != current {
            *logged = HashSet::new();
        }
        work(logged)
    })
}

/// # Safety
/// As [`log_now`].
unsafe fn change_of(
    relation: pg_sys::Relation,
    old: *mut pg_sys::TupleTableSlot,
    new: *mut pg_sys::TupleTableSlot,
) -> Change {
    let place = |slot: &pg_sys::TupleTableSlot| pgrx::itemptr::item_pointer_get_both(slot.tts_tid);
    // SAFETY: the relation is open, and only `new` may be null.
    unsafe { ((*relation).rd_id, place(&*old), new.as_ref().map(place)) }
}

/// Whether the row leaves its key, which a later insert of the statement could have taken.
///
/// # Safety
/// The relation is open and locked, and both slots hold rows of it.
unsafe fn changes_key(
    relation: pg_sys::Relation,
    old: *mut pg_sys::TupleTableSlot,
    new: *mut pg_sys::TupleTableSlot,
) -> bool {
    // SAFETY: the key's columns are the table's, and are never null.
    unsafe {
        row_identity::key_numbers((*relation).rd_id)
            .into_iter()
            .any(|number| {
                let column = compat::attribute((*relation).rd_att, number as usize - 1);
                let value = |slot| pg_sys::slot_getattr(slot, i32::from(number), &mut false);
                !same_image(value(old), value(new), column.attbyval, column.attlen)
            })
    }
}

/// Whether this transaction has left its row as it wrote it.
///
/// # Safety
/// The relation is open and locked, and the slot holds a stored row of it.
unsafe fn is_current(relation: pg_sys::Relation, row: *mut pg_sys::TupleTableSlot) -> bool {
    // SAFETY: a slot of the relation, dropped again; the snapshot is a static one.
    unsafe {
        let (slot, mut tid) = (
            pg_sys::table_slot_create(relation, core::ptr::null_mut()),
            (*row).tts_tid,
        );
        let found = pg_sys::table_tuple_fetch_row_version(
            relation,
            &mut tid,
            &raw mut pg_sys::SnapshotSelfData,
            slot,
        );
        pg_sys::ExecDropSingleTupleTableSlot(slot);
        found
    }
}

/// # Safety
/// The relation is open.
#[cold]
unsafe fn refuse(table: pg_sys::Relation, why: &str) -> ! {
    // SAFETY: the relation is open.
    let name = relation::label(unsafe { (*table).rd_id });
    report!(
        ERRCODE_FEATURE_NOT_SUPPORTED,
        "cannot replicate this ON CONFLICT DO UPDATE on partition \"{name}\""
    )
    .detail(format!("{why} The partitioned table has no primary key."))
    .hint("Use MERGE or UPDATE, add a primary key, or set REPLICA IDENTITY FULL on the partition.")
    .raise()
}
