//! `ha.asked_row`: fetches a row of a replicated table for a subscriber that lacks one of its unchanged TOAST values.

use pgrx::pg_sys::Oid;

use crate::logical::output::fetch_row::{self, FetchRowError, FetchedRow};
use crate::pg::error::SqlResult;

/// Returns the row, and the table under which its row versions are recorded.
pub(crate) fn asked_row(
    relation: &str,
    columns: &[String],
    key: Vec<String>,
    values: Vec<String>,
) -> SqlResult<(FetchedRow, Oid)> {
    let asked = fetch_row::table(relation)?
        .filter(|asked| asked.may_be_read)
        .ok_or_else(|| {
            report!(
                ERRCODE_INSUFFICIENT_PRIVILEGE,
                "permission denied for table {relation}"
            )
            .detail("The table is not in any replication set, and the connection's role cannot read it.")
            .hint("Add it to a replication set again, or grant SELECT on it to that role.")
        })?;
    let row = fetch_row::find(&asked, columns, key, values).map_err(|error| match error {
        FetchRowError::Table(error) => report!(ERRCODE_INSUFFICIENT_PRIVILEGE, error.to_string())
            .detail(
                error
                    .detail()
                    .unwrap_or_else(|| "The table was dropped concurrently.".to_owned()),
            )
            .hint("Subscribers fetch rows as the table's owner, which must be able to read all of them."),
        FetchRowError::Catalog(error) => error.into(),
    })?;
    Ok((row, asked.root))
}
