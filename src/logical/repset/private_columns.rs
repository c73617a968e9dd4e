//! The columns that a column list leaves out. Other groups fill them with their defaults, which must fit every row.

use pgrx::PgSqlErrorCode as Code;
use pgrx::pg_sys::Oid;

use crate::logical::catalog::residency;
use crate::pg::error::{Report, SqlResult, sentence};
use crate::pg::run_as::Operation;
use crate::pg::{relation, server, spi, subxact};

/// Fails unless a row can be inserted with only the `sent` columns.
pub(crate) fn require_defaults(table: Oid, sent: &[String]) -> SqlResult<()> {
    let arguments = [table.into(), sent.to_vec().into()];
    let build = || {
        spi::read_one(include_str!("private_columns.sql"), &arguments, |row| {
            row.get::<String>(1)
        })
    };
    let Some(probe) = server::with_canonical(build)? else {
        return Ok(());
    };
    let run = || {
        residency::as_owner(table, Operation::Read, || {
            spi::write(&probe, &[], |row| row.get::<String>(1))
        })
    };
    // Each result is an `Err`, so that whatever the defaults do is rolled back.
    let reason = match subxact::run(|| Err::<(), _>(run())).map_err(Report::from) {
        Ok(outcome) => outcome.err().transpose()?.and_then(|mut reasons| reasons.pop()),
        Err(error) if error.code() == Code::ERRCODE_QUERY_CANCELED => return Err(error),
        Err(error) => Some(sentence(error.message())),
    };
    reason.map_or(Ok(()), |reason| {
        let message = format!("other groups could not insert rows of table \"{}\" without its private columns", relation::label(table));
        Err(report!(ERRCODE_INVALID_COLUMN_REFERENCE, message)
            .detail(reason)
            .hint("Add the column to the column list, give it a default that fits, or do without the constraint."))
    })
}
