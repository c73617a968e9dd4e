//! The copy of tables that no stream follows: extensions' configuration tables and unlogged tables, during a join.

use pg_ha_join::request::UnreplicatedTable;
use pgrx::pg_sys::Oid;

use super::copy::{self as copy_in, Format};
use super::provider;
use super::suspended_checks::SuspendedChecks;
use super::worker::mask_secrets;
use crate::logical::apply::exec::ApplyError;
use crate::logical::catalog::schema_mode;
use crate::pg::error::{Report, SqlResult};
use crate::pg::run_as::{self, Operation};
use crate::pg::walreceiver::{Connection, StreamError};
use crate::pg::{bgworker, spi};

/// Replaces the rows of these tables by the provider's, from one snapshot and in the current transaction.
pub(crate) fn copy(dsn: &str, tables: &[&UnreplicatedTable]) -> SqlResult<()> {
    if tables.is_empty() {
        return Ok(());
    }
    let refused = |error: StreamError| Report::from(&error).map_text(|text| mask_secrets(dsn, text));
    let mut connection =
        Connection::open(dsn, "pg_ha join copy", crate::guc::stream_compression()).map_err(refused)?;
    provider::begin_reading(&mut connection).map_err(refused)?;
    let checks = SuspendedChecks::of(tables.iter().map(|table| table.name.clone()).collect(), true)?;
    connection
        .request_copies(tables.iter().map(|table| copy_command(table)).collect())
        .map_err(refused)?;
    for table in tables {
        let (oid, columns) = bgworker::with_latest_snapshot(|| local_columns(table))?;
        delete(oid, table)?;
        connection.start_copy(&copy_command(table)).map_err(refused)?;
        as_owner(oid, &table.name, Operation::Insert, || {
            copy_in::into_columns(oid, &columns, Format::Text, &mut connection, &mut |_| {})
        })?;
    }
    Ok(checks.resume()?)
}

/// The table, and the provider's columns in it (from 0).
fn local_columns(table: &UnreplicatedTable) -> SqlResult<(Oid, Vec<usize>)> {
    let found = spi::read_one(
        "SELECT t::oid, ARRAY(SELECT a.attnum - 1 FROM unnest($2) WITH ORDINALITY c (name, place) \
                                JOIN pg_attribute a ON a.attrelid = t AND a.attname = (parse_ident(c.name))[1] ORDER BY place) \
           FROM to_regclass($1) t WHERE t IS NOT NULL",
        &[table.name.as_str().into(), table.columns.clone().into()],
        columns!(Oid, Vec<i32>),
    )?;
    match found {
        Some((oid, columns)) if columns.len() == table.columns.len() => {
            Ok((oid, columns.into_iter().map(|column| column as usize).collect()))
        }
        _ => Err(report!(ERRCODE_UNDEFINED_TABLE, "could not copy table {}", table.name)
        .detail("It is missing on this node, or lacks a column of the source's.")
        .hint("If it belongs to an extension, give that the same version on both servers, and join again.")),
    }
}

/// Deletes the rows that the copy replaces.
fn delete(oid: Oid, table: &UnreplicatedTable) -> SqlResult<()> {
    let (name, filter) = (&table.name, table.filter.as_deref().unwrap_or_default());
    let statement =
        format!("DELETE FROM ONLY {name} WHERE ctid = ANY (ARRAY(SELECT ctid FROM ONLY {name} {filter}\n))");
    as_owner(oid, name, Operation::Delete, || spi::execute(&statement, &[]))??;
    Ok(())
}

fn copy_command(table: &UnreplicatedTable) -> String {
    let (name, columns) = (&table.name, table.columns.join(", "));
    match &table.filter {
        Some(filter) => format!("COPY (SELECT {columns} FROM ONLY {name} {filter}\n) TO STDOUT"),
        // Not a query, whose planning could run functions of the table's owner.
        None if columns.is_empty() => format!("COPY {name} TO STDOUT"),
        None => format!("COPY {name} ({columns}) TO STDOUT"),
    }
}

fn as_owner<T>(oid: Oid, name: &str, operation: Operation, work: impl FnOnce() -> T) -> SqlResult<T> {
    run_as::set_mirrored(schema_mode::covers_keyless_tables());
    run_as::as_owner_of(oid, name, operation, work).map_err(|error| Report::from(&ApplyError::from(error)))
}
