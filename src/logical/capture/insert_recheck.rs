//! Rows that sessions bring to keys which they did not have, in tables with merge columns.
//!
//! A row's writer tells which delete of its key is known ([`super::merge_trigger`]), and the trigger looks for it before the
//! server looks for a row there. An applier may apply a delete in between: the server waits for it and writes the new row,
//! which others would then take for one that the delete ended. It is found out as soon as the row is there: with the next
//! one, or before the commit; and refused, since it cannot be told any more.
#![allow(unsafe_code)]

use std::cell::RefCell;
use std::rc::Rc;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;

use pg_ha_replication::conflict::Death;
use pgrx::{PgSqlErrorCode, pg_sys};

use super::merge_trigger::newest_foreign;
use crate::logical::apply::conflict::row_versions;
use crate::logical::apply::exec::lookup::{self, Key};
use crate::pg::datum;
use crate::pg::error::Report;
use crate::shmem::tombstone_hints;

/// The last one.
struct Arrival {
    table: pg_sys::Oid,
    root: pg_sys::Oid,
    key: Key,
    /// What was counted of deletes before it was looked for them.
    deaths: (u64, u64),
    /// The delete that it tells.
    told: Option<Death>,
}

thread_local! {
    // A backend has one thread; nothing is looked up while it is borrowed.
    static LAST: RefCell<Option<Rc<Arrival>>> = const { RefCell::new(None) };
}

/// Whether the open transaction has one that was not looked at again.
static PENDING: AtomicBool = AtomicBool::new(false);

/// Read at the end of each transaction.
pub(crate) fn is_pending() -> bool {
    PENDING.load(Relaxed)
}

/// The transaction was rolled back.
pub(crate) fn forget() {
    PENDING.store(false, Relaxed);
}

/// What is counted of deletes in a table, whose rows are named by `root`.
pub(crate) fn deaths(root: pg_sys::Oid, table: pg_sys::Oid) -> (u64, u64) {
    (
        tombstone_hints::deaths(root.to_u32()),
        tombstone_hints::deaths(table.to_u32()),
    )
}

/// A row is about to come to a key of a table, whose rows are named by `root`. `deaths`: what was counted before the trigger
/// looked for the delete that it tells. After [`check`].
pub(crate) fn remember(
    (root, table): (pg_sys::Oid, pg_sys::Oid),
    key: Key,
    deaths: (u64, u64),
    told: Option<Death>,
) {
    LAST.set(Some(Rc::new(Arrival {
        table,
        root,
        key,
        deaths,
        told,
    })));
    PENDING.store(true, Relaxed);
}

/// A row of the table is being changed, which stands locked: where it is the one at the key of the last arrival, that became
/// an update of it (ON CONFLICT DO UPDATE), and tells for itself. `own`: this transaction has written it, so that it is the
/// arrival itself.
///
/// # Safety
/// In a transaction; `row` holds the row as it stands, the table is locked.
pub(crate) unsafe fn updates(table: pg_sys::Oid, row: *mut pg_sys::TupleTableSlot, own: bool) {
    if !is_pending() {
        return;
    }
    if own {
        return check();
    }
    let same = LAST.with_borrow(|last| {
        let last = last.as_ref().filter(|last| last.table == table);
        // SAFETY: the caller's promise; it was remembered in this transaction.
        last.is_some_and(|last| unsafe { last.key.is_of(row) })
    });
    if same { settled() } else { check() }
}

/// Nothing was missed.
fn settled() {
    forget();
    if let Some(last) = LAST.take() {
        // SAFETY: it was remembered in this transaction, and is looked at no more.
        unsafe { last.key.free() };
    }
}

/// Looks whether what the last arrival told is still all that there was before it. In a transaction.
pub(crate) fn check() {
    if !is_pending() {
        return;
    }
    let Some(last) = LAST.with_borrow(Clone::clone) else {
        return forget();
    };
    // It stays what is to be looked at as long as the row is there: what is raised may be caught.
    if deaths(last.root, last.table) != last.deaths {
        // SAFETY: in the transaction in which it was remembered.
        if let Some(name) = unsafe { missed(&last) } {
            Report::new(
                PgSqlErrorCode::ERRCODE_T_R_SERIALIZATION_FAILURE,
                format!("a row of table \"{name}\" was deleted by another node while one with its key was inserted"),
            )
            .detail(
                "In tables with merge columns a row has to say which deletes its writer knew, and this one came in between.",
            )
            .hint("Try the transaction again.")
            .raise();
        }
    }
    drop(last);
    settled();
}

/// The name of the table, if a newer delete than was told came before the row, and the row is there: it may have been left out
/// (ON CONFLICT DO NOTHING), and the other one deleted since, or rolled back.
///
/// # Safety
/// In the transaction in which it was remembered.
unsafe fn missed(last: &Arrival) -> Option<String> {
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
        let newest = named.and_then(|(root, name)| newest_foreign(root, last.table, &name));
        let name = (newest > last.told && lookup::is_own(relation, &last.key))
            .then(|| datum::identifier((*(*relation).rd_rel).relname.data.as_ptr()));
        pg_sys::table_close(relation, lock);
        name
    }
}
