//! `ha.row_versions`: the true versions of rows whose version is not that of the last local transaction that wrote
//! them.

use pg_ha_model::PgTimestamp;
use pgrx::pg_sys::Oid;

use super::tombstones::time;
use crate::pg::spi::{Error, execute, read_one};

/// The table, for COPY.
pub(crate) fn table() -> Result<Oid, Error> {
    read_one("SELECT 'ha.row_versions'::regclass::oid", &[], |row| row.get(1))?
        .ok_or(Error::Null { column: 1 })
}

/// Removes all entries of a table.
pub(crate) fn remove_all(relation: Oid) -> Result<(), Error> {
    execute(
        "DELETE FROM ha.row_versions WHERE relation = $1",
        &[relation.into()],
    )?;
    Ok(())
}

/// How many entries [`purge`] removes at a time.
pub(crate) const PURGE_BATCH: usize = 50_000;

/// Prunes entries whose writing transaction is not later than the `applied` watermark, since every change still to arrive
/// is newer. The version must not be later than the `cluster` watermark either: without its entry the row has its
/// transaction's origin, and a writer that had not seen the true version would seem to have had the row's large values.
///
/// Keeps the entries of rows that block a parked row. Never prunes by age alone: rows would silently count as older than
/// they are. Removes a bounded number at once and returns it.
pub(crate) fn purge(applied: PgTimestamp, cluster: PgTimestamp) -> Result<usize, Error> {
    let (watermark, seen_by_all) = (time(applied.0), time(cluster.min(applied).0));
    execute(
        &format!(
            "DELETE FROM ha.row_versions WHERE ctid = ANY (ARRAY( \
                 SELECT ctid FROM ha.row_versions \
                  WHERE committed_at <= {seen_by_all} \
                        AND coalesce(pg_catalog.pg_xact_commit_timestamp(xmin), '-infinity') <= {watermark} \
                        AND NOT EXISTS (SELECT FROM ha.waiting_row_entries w \
                                         WHERE w.relation = row_versions.relation AND row_versions.key = ANY (w.rivals)) \
                  LIMIT {PURGE_BATCH} FOR UPDATE SKIP LOCKED))"
        ),
        &[],
    )
}
