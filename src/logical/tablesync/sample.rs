//! The copy of a few rows, for the rehearsal of a join.

use pgrx::pg_sys::Oid;

use super::copy;
use super::suspended_checks::SuspendedChecks;
use crate::logical::apply::exec::ApplyError;
use crate::pg::error::{Report, SqlResult};
use crate::pg::run_as::{self, Operation};
use crate::pg::{encoding, spi};

/// Loads rows as a join does, and reads the table as its comparison does. `rows` are in COPY's text format, with all
/// columns that are not generated.
pub(crate) fn load(table: Oid, name: &str, rows: &str, is_mirrored: bool) -> SqlResult<()> {
    let columns: Vec<i32> = spi::read(
        "SELECT attnum - 1 FROM pg_attribute \
          WHERE attrelid = $1 AND attnum > 0 AND NOT attisdropped AND attgenerated = '' ORDER BY attnum",
        &[table.into()],
        |row| row.get(1),
    )?;
    let columns: Vec<usize> = columns.into_iter().map(|column| column as usize).collect();
    let refused = |error: run_as::Error| Report::from(&ApplyError::from(error));
    let checks = SuspendedChecks::of(vec![name.to_owned()], true)?;
    run_as::set_mirrored(is_mirrored);
    run_as::as_owner_of(table, name, Operation::Insert, || {
        copy::text_into_columns(table, &columns, &encoding::encode(rows))
    })
    .map_err(refused)?;
    checks.resume()?;
    let query = format!("SELECT FROM ONLY {name} LIMIT 1");
    run_as::as_owner_of(table, name, Operation::Read, || {
        spi::read(&query, &[], |_| Ok(()))
    })
    .map_err(refused)??;
    Ok(())
}
