//! `ha.applied_changes`: digests of the applied changes of transactions that may arrive again by another path.

use pg_ha_model::{NodeId, PgTimestamp};

use crate::pg::spi::{Error, execute, read};

/// Identifies a transaction: its origin, and its commit position and time there. The time distinguishes it from a
/// transaction of an earlier node with the same id.
#[derive(Clone, Copy)]
pub(crate) struct TransactionId {
    pub(crate) origin: NodeId,
    pub(crate) position: u64,
    pub(crate) time: PgTimestamp,
}

const DIGEST_BYTES: usize = 8;

/// The digests of the changes that were applied of a transaction.
pub(crate) fn recorded_digests(id: TransactionId) -> Result<Vec<u64>, Error> {
    let parts: Vec<Vec<u8>> = read(
        "SELECT changes FROM ha.applied_changes \
          WHERE origin_id = $1 AND origin_lsn = '0/0'::pg_lsn + $2::numeric AND commit_time = $3",
        &[
            i32::from(id.origin.get()).into(),
            id.position.cast_signed().into(),
            id.time.0.into(),
        ],
        |row| row.get(1),
    )?;
    Ok(parts
        .iter()
        .flat_map(|part| part.as_chunks::<DIGEST_BYTES>().0)
        .map(|digest| u64::from_le_bytes(*digest))
        .collect())
}

/// Records the digests, in the transaction that applied their changes.
pub(crate) fn record(id: TransactionId, digests: &[u64]) -> Result<(), Error> {
    let bytes: Vec<u8> = digests.iter().flat_map(|digest| digest.to_le_bytes()).collect();
    execute(
        "INSERT INTO ha.applied_changes (origin_id, origin_lsn, commit_time, changes) \
         VALUES ($1, '0/0'::pg_lsn + $2::numeric, $3, $4)",
        &[
            i32::from(id.origin.get()).into(),
            id.position.cast_signed().into(),
            id.time.0.into(),
            bytes.into(),
        ],
    )?;
    Ok(())
}

/// The origins that have recorded digests.
pub(crate) fn origins() -> Result<Vec<NodeId>, Error> {
    // A loose index scan, whose cost does not depend on the number of rows per origin.
    let found: Vec<i32> = read(
        "WITH RECURSIVE o (id) AS ( \
             SELECT min(origin_id) FROM ha.applied_changes \
             UNION ALL \
             SELECT (SELECT min(a.origin_id) FROM ha.applied_changes a WHERE a.origin_id > o.id) FROM o WHERE o.id IS NOT NULL) \
         SELECT id FROM o WHERE id IS NOT NULL",
        &[],
        |row| row.get(1),
    )?;
    Ok(found
        .into_iter()
        .filter_map(|id| NodeId::new(id.cast_unsigned()).ok())
        .collect())
}

/// How many transactions are pruned at a time: the stream waits meanwhile.
const PRUNE_BATCH: i32 = 10_000;

/// Prunes an origin's transactions up to a position and a time that every path has passed, and those that committed
/// before `oldest`. The former are skipped if they are locked. True if there may be more.
pub(crate) fn prune(
    origin: NodeId,
    (position, time): (u64, PgTimestamp),
    oldest: PgTimestamp,
) -> Result<bool, Error> {
    let passed = execute(
        "DELETE FROM ha.applied_changes WHERE ctid = ANY (ARRAY \
           (SELECT ctid FROM ha.applied_changes \
             WHERE origin_id = $1 AND origin_lsn <= '0/0'::pg_lsn + $2::numeric AND commit_time <= $4 \
             FOR UPDATE SKIP LOCKED LIMIT $3))",
        &[
            i32::from(origin.get()).into(),
            position.min(i64::MAX.unsigned_abs()).cast_signed().into(),
            PRUNE_BATCH.into(),
            time.0.into(),
        ],
    )?;
    if passed >= PRUNE_BATCH.unsigned_abs() as usize {
        return Ok(true);
    }
    execute(
        "DELETE FROM ha.applied_changes WHERE origin_id = $1 AND commit_time < $2",
        &[i32::from(origin.get()).into(), oldest.0.into()],
    )?;
    Ok(false)
}
