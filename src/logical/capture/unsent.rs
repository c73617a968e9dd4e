//! Changes of a replicated table that none of its sets sends: a warning for the session, and a row in
//! `ha.unsent_changes` for `ha.doctor()`.
#![allow(unsafe_code)]

use std::cell::RefCell;

use pgrx::{IntoDatum, pg_sys};

use crate::logical::catalog::membership::extension_relation;
use crate::logical::conflict::tombstones;
use crate::pg::systable::scan;
use crate::pg::{relation, spi};

/// A table and an SQL command.
type Change = (pg_sys::Oid, &'static str);

thread_local! {
    /// The start time of the client's last statement that caused a warning, and what it was warned about.
    static WARNED: RefCell<(i64, Vec<Change>)> = const { RefCell::new((0, Vec::new())) };
}

/// Reports that `operation` changes `table` on this node only; once for each statement of the client.
#[cold]
pub(super) fn report(table: pg_sys::Oid, operation: &'static str) {
    // CREATE TABLE AS sends its rows by deleting and inserting them.
    if spi::is_running() {
        return;
    }
    // SAFETY: reads a variable of this process.
    let statement = unsafe { pg_sys::GetCurrentStatementStartTimestamp() };
    let first = WARNED.with_borrow_mut(|(started, changes)| {
        if std::mem::replace(started, statement) != statement {
            changes.clear();
        }
        !changes.contains(&(table, operation))
    });
    if !first {
        return;
    }
    WARNED.with_borrow_mut(|(_, changes)| changes.push((table, operation)));
    report!(
        ERRCODE_WARNING,
        "{operation} on table \"{}\" is not replicated",
        relation::label(table)
    )
    .detail(format!(
        "None of the table's replication sets sends {operation}, so other nodes keep these rows as they were."
    ))
    .hint(
        "Run the statement on every node, or add the table to a set that sends it, such as \"default\". \
         That requires a primary key or a replica identity.",
    )
    .warn();
    record(table, operation);
}

/// Adds a row unless there is one. Concurrent sessions may each add their own, so that none waits for another.
fn record(table: pg_sys::Oid, operation: &str) {
    // The trigger fires on an outdated catalog too.
    let Some(entries) = extension_relation(c"unsent_changes") else {
        return;
    };
    let mut known = false;
    // SAFETY: in a transaction that writes; the values have the types of the table's columns.
    unsafe {
        scan(entries, pg_sys::InvalidOid, None, |row| {
            known |= row.integer(c"relation").cast_unsigned() == table.to_u32()
                && row
                    .text(c"operation")
                    .is_some_and(|text| text.as_bytes() == operation.as_bytes());
        });
        if !known {
            let fields = [
                Some(table.into()),
                operation.into_datum(),
                crate::pg::now().into_datum(),
            ];
            tombstones::add(entries, fields, || ());
        }
    }
}
