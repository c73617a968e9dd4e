//! `ha.row_versions`: the true versions of rows whose last local writer is not who wrote them.

use pg_ha_model::PgTimestamp;
use pgrx::pg_sys::Oid;

use super::tombstones::time;
use crate::pg::spi::{Error, execute, read_one};

/// The table, for COPY.
pub(crate) fn table() -> Result<Oid, Error> {
    read_one("SELECT 'ha.row_versions'::regclass::oid", &[], |row| row.get(1))?
        .ok_or(Error::Null { column: 1 })
}

/// Forgets what is known of a table's rows.
pub(crate) fn forget(relation: Oid) -> Result<(), Error> {
    execute(
        "DELETE FROM ha.row_versions WHERE relation = $1",
        &[relation.into()],
    )?;
    Ok(())
}

/// As many versions [`purge`] forgets at a time.
pub(crate) const PURGED_AT_ONCE: usize = 50_000;

/// Forgets versions where both they and what the commit-timestamp store says of the writing transaction are not later
/// than `settled`: whatever still arrives is newer than both; unless another row waits for that one. Never for their age
/// alone: without them rows would count as older than they are, and nobody would be told. A bounded number at once; returns
/// how many.
pub(crate) fn purge(settled: PgTimestamp) -> Result<usize, Error> {
    let settled = time(settled.0);
    execute(
        &format!(
            "DELETE FROM ha.row_versions WHERE ctid = ANY (ARRAY( \
                 SELECT ctid FROM ha.row_versions \
                  WHERE committed_at <= {settled} \
                        AND coalesce(pg_catalog.pg_xact_commit_timestamp(xmin), '-infinity') <= {settled} \
                        AND NOT EXISTS (SELECT FROM ha.waiting_row_entries w \
                                         WHERE w.relation = row_versions.relation AND row_versions.key = ANY (w.rivals)) \
                  LIMIT {PURGED_AT_ONCE} FOR UPDATE SKIP LOCKED))"
        ),
        &[],
    )
}
