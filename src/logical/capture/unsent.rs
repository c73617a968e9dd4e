//! Changes of a replicated table that none of its sets sends: a warning for the session, and a row in
//! `ha.unsent_changes` for `ha.doctor()`. In schema mode `automatic` on the 0.2.0 catalog, an error if the table has no
//! key.
#![allow(unsafe_code)]

use std::cell::RefCell;

use pgrx::{IntoDatum, PgSqlErrorCode, pg_sys};

use crate::logical::catalog::membership::extension_relation;
use crate::logical::catalog::schema_mode;
use crate::logical::conflict::tombstones;
use crate::pg::error::{Report, SqlResult, or_raise};
use crate::pg::systable::scan;
use crate::pg::{relation, search_path, spi};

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
    if operation != "TRUNCATE" && schema_mode::is_automatic() && !schema_mode::covers_keyless_tables() {
        or_raise(search_path::with_fixed(|| require_key(table, operation)));
    }
    WARNED.with_borrow_mut(|(_, changes)| changes.push((table, operation)));
    Report::new(
        PgSqlErrorCode::ERRCODE_WARNING,
        format!(
            "{operation} on table \"{}\" is not replicated",
            relation::label(table)
        ),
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

/// In schema mode `automatic` nobody chose to send only the inserts of a table without a key, so other changes fail.
fn require_key(table: pg_sys::Oid, operation: &str) -> SqlResult<()> {
    let mut tables: Vec<_> = relation::by_oid(table)?.into_iter().collect();
    tables.extend(relation::leaf_partitions(table)?);
    let Some(keyless) = tables.iter().find(|table| !table.has_identity) else {
        return Ok(());
    };
    let name = keyless.quoted();
    Err(Report::new(
        PgSqlErrorCode::ERRCODE_OBJECT_NOT_IN_PREREQUISITE_STATE,
        format!("cannot replicate {operation} on table {name} because it has no primary key"),
    )
    .detail("Other nodes could not identify the rows.")
    .hint(format!(
        "Run ALTER EXTENSION pg_ha UPDATE, add a primary key that is not deferrable, or run: \
         ALTER TABLE {name} REPLICA IDENTITY FULL"
    )))
}

/// Adds a row unless there is one. Concurrent sessions may each add their own, so that none waits for another.
fn record(table: pg_sys::Oid, operation: &str) {
    // The 0.1.0 catalog has no such table.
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
