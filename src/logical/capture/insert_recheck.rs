//! The insert recheck: detects a remote delete that races with a local insert into a table with merge columns.
//!
//! A row's pre-image names the newest known tombstone of its key ([`super::merge_trigger`]), which the trigger looks up
//! before the server checks the key. An applier may apply a delete in between. The server then waits for it and inserts
//! the row, which other nodes would assign to the deleted generation. The check runs after the insert, at the next row
//! or before the commit. It raises an error, because the pre-image can no longer be corrected.
#![allow(unsafe_code)]

use std::cell::RefCell;
use std::rc::Rc;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;

use pg_ha_replication::conflict::Tombstone;
use pgrx::pg_sys;

use super::merge_trigger::newest_remote_tombstone;
use crate::logical::apply::exec::lookup::{self, SavedKey};
use crate::logical::conflict::row_versions;
use crate::pg::datum;
use crate::shmem::tombstone_hints;

/// The last insert, which has yet to be rechecked.
struct PendingInsert {
    table: pg_sys::Oid,
    root: pg_sys::Oid,
    key: SavedKey,
    /// The tombstone counters before the lookup.
    tombstone_counts: (u64, u64),
    /// The tombstone in the row's pre-image.
    named_tombstone: Option<Tombstone>,
}

thread_local! {
    // A backend has one thread; nothing is looked up while it is borrowed.
    static LAST: RefCell<Option<Rc<PendingInsert>>> = const { RefCell::new(None) };
}

/// Whether the current transaction has an insert to recheck.
static PENDING: AtomicBool = AtomicBool::new(false);

/// Read at the end of each transaction.
pub(crate) fn is_pending() -> bool {
    PENDING.load(Relaxed)
}

/// The transaction was rolled back.
pub(crate) fn reset() {
    PENDING.store(false, Relaxed);
}

/// The tombstone counters of a table and its partition root.
pub(crate) fn tombstone_counts(root: pg_sys::Oid, table: pg_sys::Oid) -> (u64, u64) {
    (
        tombstone_hints::tombstone_count(root.to_u32()),
        tombstone_hints::tombstone_count(table.to_u32()),
    )
}

/// Registers a row that is about to take a key. `tombstone_counts`: the counters from before the trigger's tombstone
/// lookup. Call [`check`] first.
pub(crate) fn register(
    (root, table): (pg_sys::Oid, pg_sys::Oid),
    key: SavedKey,
    tombstone_counts: (u64, u64),
    named_tombstone: Option<Tombstone>,
) {
    LAST.set(Some(Rc::new(PendingInsert {
        table,
        root,
        key,
        tombstone_counts,
        named_tombstone,
    })));
    PENDING.store(true, Relaxed);
}

/// Handles an update of a locked row. If the row has the pending key, the insert became this update (ON CONFLICT DO
/// UPDATE), which has its own pre-image. `own`: this transaction wrote the row, so the insert did happen.
///
/// # Safety
/// In a transaction; `row` holds the current row, and the table is locked.
pub(crate) unsafe fn on_update(table: pg_sys::Oid, row: *mut pg_sys::TupleTableSlot, own: bool) {
    if !is_pending() {
        return;
    }
    if own {
        return check();
    }
    let same = LAST.with_borrow(|last| {
        let last = last.as_ref().filter(|last| last.table == table);
        // SAFETY: the caller's promise; the key was saved in this transaction.
        last.is_some_and(|last| unsafe { last.key.matches(row) })
    });
    if same { finish() } else { check() }
}

/// Ends a recheck that found no race.
fn finish() {
    reset();
    if let Some(last) = LAST.take() {
        // SAFETY: the key was saved in this transaction and is not used again.
        unsafe { last.key.free() };
    }
}

/// Checks that the pending insert's pre-image named the newest preceding tombstone. In a transaction.
pub(crate) fn check() {
    if !is_pending() {
        return;
    }
    let Some(last) = LAST.with_borrow(Clone::clone) else {
        return reset();
    };
    // The insert stays pending on failure, because the error may be caught while the row remains.
    if tombstone_counts(last.root, last.table) != last.tombstone_counts {
        // SAFETY: in the transaction that registered the insert.
        if let Some(name) = unsafe { missed(&last) } {
            report!(ERRCODE_T_R_SERIALIZATION_FAILURE, "could not insert into table \"{name}\" due to concurrent delete on another node")
            .detail(
                "The table has merge columns, and a remote delete of the same key was applied during the insert.",
            )
            .hint("Retry the transaction.")
            .raise();
        }
    }
    drop(last);
    finish();
}

/// The table's name, if a tombstone newer than the pre-image's precedes the row and the row exists. The insert may have
/// been rolled back, or skipped (ON CONFLICT DO NOTHING) in favour of a row that was deleted since.
///
/// # Safety
/// In the transaction that registered the insert.
unsafe fn missed(last: &PendingInsert) -> Option<String> {
    let lock = pg_sys::AccessShareLock as i32;
    // SAFETY: the caller's promise. A rollback to a savepoint may have given the lock back, and others may have dropped the
    // table since.
    unsafe {
        let relation = pg_sys::try_table_open(last.table, lock);
        if relation.is_null() {
            return None;
        }
        let named = last
            .key
            .as_row(relation, |row| row_versions::name_of_slot(last.table, row));
        let newest = named.and_then(|(root, name)| newest_remote_tombstone(root, last.table, &name));
        let name = (newest > last.named_tombstone && lookup::is_own(relation, &last.key))
            .then(|| datum::identifier((*(*relation).rd_rel).relname.data.as_ptr()));
        pg_sys::table_close(relation, lock);
        name
    }
}
