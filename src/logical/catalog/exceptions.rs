//! `ha.exception_transactions` and `ha.exception_changes`: the quarantined transactions and their changes.

use pg_ha_replication::apply::quarantine::{AWAITS_PROVIDER, QuarantinedChange, TRANSIENT_SQLSTATES};
use pgrx::datum::{DatumWithOid, TimestampWithTimeZone};
use pgrx::spi::Spi;

use crate::pg::spi::{Error, execute, read, read_one, write};

/// A transaction to quarantine.
pub(crate) struct NewTransaction<'n> {
    pub(crate) subscription_id: i32,
    pub(crate) subscription: &'n str,
    pub(crate) xid: u32,
    /// Where its commit is at its origin.
    pub(crate) lsn: u64,
    pub(crate) origin: &'n str,
    /// TimestampTz, microseconds since 2000.
    pub(crate) commit_ts: i64,
    /// Its initial messages, as a frame of the stream.
    pub(crate) head: &'n [u8],
    /// All of its changes are quarantined.
    pub(crate) whole: bool,
    pub(crate) attempts: u32,
}

/// A change of it.
#[derive(Default)]
pub(crate) struct NewChange {
    /// Its position among the changes of the transaction, from 1.
    pub(crate) number: i32,
    /// Schema and name of the provider's table.
    pub(crate) table: Option<(String, String)>,
    pub(crate) operation: &'static str,
    /// A frame of the stream; None once it is written.
    pub(crate) change: Option<Vec<u8>>,
    /// For people: JSON in the server's encoding.
    pub(crate) row: Option<Vec<u8>>,
    pub(crate) old_key: Option<Vec<u8>>,
    pub(crate) omitted: Option<Vec<u8>>,
    pub(crate) failure: Option<ApplyFailure>,
    pub(crate) waits_for: Option<i64>,
    pub(crate) table_digests: Vec<u64>,
    pub(crate) row_digests: Vec<u64>,
}

/// Why a change could not be applied.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct ApplyFailure {
    pub(crate) sqlstate: String,
    pub(crate) message: String,
    pub(crate) detail: Option<String>,
}

/// Quarantines a transaction; its changes follow. Returns its id.
pub(crate) fn insert(new: &NewTransaction<'_>) -> Result<i64, Error> {
    let time = |time| TimestampWithTimeZone::try_from(time).unwrap_or_else(|_| pgrx::datum::now());
    write(
        "INSERT INTO ha.exception_transactions (at, subscription_id, subscription_name, remote_xid, remote_lsn, \
                remote_origin, remote_commit_ts, head, whole, changes, bytes, spooled, attempts) \
         VALUES (pg_catalog.clock_timestamp(), $1, $2::name, $3, '0/0'::pg_lsn + $4::numeric, $5::name, $6, $7, $8, 0, 0, false, $9) \
         RETURNING transaction_id",
        &[
            new.subscription_id.into(),
            new.subscription.into(),
            i64::from(new.xid).into(),
            new.lsn.to_string().into(),
            new.origin.into(),
            time(new.commit_ts).into(),
            new.head.into(),
            new.whole.into(),
            i32::try_from(new.attempts).unwrap_or(i32::MAX).into(),
        ],
        |row| row.get(1),
    )?
    .pop()
    .ok_or(Error::Null { column: 1 })
}

/// Sets the number and size of a transaction's quarantined changes.
pub(crate) fn set_size(id: i64, changes: u64, bytes: u64) -> Result<(), Error> {
    let big = |count: u64| i64::try_from(count).unwrap_or(i64::MAX);
    execute(
        "UPDATE ha.exception_transactions SET changes = $2, bytes = $3 WHERE transaction_id = $1",
        &[id.into(), big(changes).into(), big(bytes).into()],
    )?;
    Ok(())
}

const JSON: &str = "pg_catalog.convert_from($N, pg_catalog.getdatabaseencoding())::jsonb";

/// Writes changes of a quarantined transaction; returns their exception ids.
pub(crate) fn insert_changes(transaction_id: i64, changes: &[NewChange]) -> Result<Vec<i64>, Error> {
    let json = |parameter: &str| JSON.replace("$N", parameter);
    let statement = format!(
        "INSERT INTO ha.exception_changes (transaction_id, number, nspname, relname, operation, change, \"row\", old_key, \
                omitted, sqlstate, message, detail, waits_for, table_digests, row_digests) \
         VALUES ($1, $2, $3::name, $4::name, $5, $6, {}, {}, {}, $10, $11, $12, $13, $14, $15) RETURNING exception_id",
        json("$7"),
        json("$8"),
        json("$9"),
    );
    Spi::connect_mut(|client| {
        use pgrx::pg_sys::BuiltinOid::{BYTEAOID, INT4OID, INT8ARRAYOID, INT8OID, TEXTOID};
        let types = [
            INT8OID,
            INT4OID,
            TEXTOID,
            TEXTOID,
            TEXTOID,
            BYTEAOID,
            BYTEAOID,
            BYTEAOID,
            BYTEAOID,
            TEXTOID,
            TEXTOID,
            TEXTOID,
            INT8OID,
            INT8ARRAYOID,
            INT8ARRAYOID,
        ];
        let prepared = client.prepare_mut(statement.as_str(), &types.map(Into::into))?;
        let mut numbers = Vec::with_capacity(changes.len());
        for change in changes {
            let table = change.table.as_ref();
            let failure = change.failure.as_ref();
            let arguments: [DatumWithOid<'_>; 15] = [
                transaction_id.into(),
                change.number.into(),
                table.map(|(schema, _)| schema.as_str()).into(),
                table.map(|(_, name)| name.as_str()).into(),
                change.operation.into(),
                change.change.as_deref().into(),
                change.row.as_deref().into(),
                change.old_key.as_deref().into(),
                change.omitted.as_deref().into(),
                failure.map(|failure| failure.sqlstate.as_str()).into(),
                failure.map(|failure| failure.message.as_str()).into(),
                failure.and_then(|failure| failure.detail.as_deref()).into(),
                change.waits_for.into(),
                signed(&change.table_digests).into(),
                signed(&change.row_digests).into(),
            ];
            let number = client
                .update(&prepared, None, &crate::pg::spi::encoded(&arguments))?
                .first()
                .get_one::<i64>()?;
            numbers.push(number.ok_or(Error::Null { column: 1 })?);
        }
        Ok(numbers)
    })
}

fn signed(digests: &[u64]) -> Vec<i64> {
    digests.iter().map(|digest| digest.cast_signed()).collect()
}

/// A pending change, reduced to the tables and rows that it blocks.
pub(crate) struct PendingChange {
    pub(crate) id: i64,
    pub(crate) transaction_id: i64,
    pub(crate) tables: Vec<u64>,
    pub(crate) rows: Vec<u64>,
    pub(crate) is_truncate: bool,
}

impl PendingChange {
    pub(crate) fn as_quarantined(&self) -> QuarantinedChange<'_> {
        QuarantinedChange {
            id: self.id,
            tables: &self.tables,
            rows: &self.rows,
            is_truncate: self.is_truncate,
        }
    }
}

/// The changes of a subscription that are pending and have greater numbers than `after`, in order.
pub(crate) fn pending_changes(subscription_id: i32, after: i64) -> Result<Vec<PendingChange>, Error> {
    read(
        "SELECT c.exception_id, c.transaction_id, c.table_digests, c.row_digests, c.operation = 'TRUNCATE' \
           FROM ha.exception_changes c JOIN ha.exception_transactions t USING (transaction_id) \
          WHERE t.subscription_id = $1 AND t.state = 'pending' AND c.exception_id > $2 ORDER BY c.exception_id",
        &[subscription_id.into(), after.into()],
        |row| {
            let digests = |column| -> Result<Vec<u64>, Error> {
                Ok(row
                    .get::<Vec<i64>>(column)?
                    .into_iter()
                    .map(i64::cast_unsigned)
                    .collect())
            };
            Ok(PendingChange {
                id: row.get(1)?,
                transaction_id: row.get(2)?,
                tables: digests(3)?,
                rows: digests(4)?,
                is_truncate: row.get(5)?,
            })
        },
    )
}

/// How many transactions of a subscription are pending.
pub(crate) fn count_pending(subscription_id: i32) -> Result<i64, Error> {
    read_one(
        "SELECT pg_catalog.count(*) FROM ha.exception_transactions WHERE subscription_id = $1 AND state = 'pending'",
        &[subscription_id.into()],
        |row| row.get(1),
    )?
    .ok_or(Error::Null { column: 1 })
}

/// The bytes of all that is pending of a subscription, and the commit time of the oldest.
pub(crate) fn pending_size(subscription_id: i32) -> Result<(u64, Option<i64>), Error> {
    let found: Option<(i64, Option<TimestampWithTimeZone>)> = read_one(
        "SELECT coalesce(sum(bytes), 0)::bigint, min(remote_commit_ts) FROM ha.exception_transactions \
          WHERE subscription_id = $1 AND state = 'pending'",
        &[subscription_id.into()],
        columns!(_, Option<_>),
    )?;
    let (bytes, oldest) = found.unwrap_or_default();
    Ok((bytes.cast_unsigned(), oldest.map(i64::from)))
}

/// The commit time of the oldest pending transaction of each subscription that has any.
pub(crate) fn oldest_pending() -> Result<Vec<(i32, i64)>, Error> {
    read(
        "SELECT subscription_id, min(remote_commit_ts) FROM ha.exception_transactions \
          WHERE state = 'pending' GROUP BY subscription_id",
        &[],
        |row| Ok((row.get(1)?, i64::from(row.get::<TimestampWithTimeZone>(2)?))),
    )
}

/// The commit time of the newest pending transaction, if there is any.
pub(crate) fn newest_pending() -> Result<Option<i64>, Error> {
    let newest = read(
        "SELECT remote_commit_ts FROM ha.exception_transactions WHERE state = 'pending' ORDER BY 1 DESC LIMIT 1",
        &[],
        |row| Ok(i64::from(row.get::<TimestampWithTimeZone>(1)?)),
    )?;
    Ok(newest.first().copied())
}

/// The name of a table whose definition changed after the last attempt at its quarantined changes, if there is one.
///
/// The commit timestamps of its catalog rows give the time. VACUUM and ANALYZE update those in place and do not count;
/// a dropped object leaves no row. A commit gets its timestamp shortly before it becomes visible, hence the margins. An
/// attempt that ended with a transient error, such as a lock timeout, does not count.
pub(crate) fn altered_table() -> Result<Option<String>, Error> {
    let transient: Vec<String> = TRANSIENT_SQLSTATES
        .iter()
        .map(|begin| format!("{begin}%"))
        .collect();
    read_one(
        "WITH waiting AS ( \
             SELECT t.transaction_id, \
                    coalesce(CASE WHEN NOT bool_or(coalesce(c.sqlstate, '') LIKE ANY ($1)) \
                                  THEN t.tried_at - interval '3 s' END, t.at - interval '10 s') AS tried_at \
               FROM ha.exception_transactions t JOIN ha.exception_changes c USING (transaction_id) \
              WHERE t.state = 'pending' GROUP BY t.transaction_id) \
         SELECT pg_catalog.format('%I.%I', f.nspname, f.relname) \
           FROM (SELECT c.nspname, c.relname, min(w.tried_at) AS tried_at \
                   FROM waiting w JOIN ha.exception_changes c USING (transaction_id) GROUP BY c.nspname, c.relname) f \
           JOIN pg_catalog.pg_namespace n ON n.nspname = f.nspname \
           JOIN pg_catalog.pg_class k ON k.relnamespace = n.oid AND k.relname = f.relname \
          CROSS JOIN LATERAL ( \
                SELECT max(pg_catalog.pg_xact_commit_timestamp(d.xmin)) AS at FROM ( \
                    SELECT k.xmin \
                     UNION ALL SELECT xmin FROM pg_catalog.pg_constraint WHERE conrelid = k.oid \
                     UNION ALL SELECT xmin FROM pg_catalog.pg_trigger WHERE tgrelid = k.oid \
                     UNION ALL SELECT xmin FROM pg_catalog.pg_rewrite WHERE ev_class = k.oid \
                     UNION ALL SELECT xmin FROM pg_catalog.pg_inherits WHERE inhparent = k.oid \
                     UNION ALL SELECT xmin FROM pg_catalog.pg_attribute WHERE attrelid = k.oid AND attnum > 0 \
                     UNION ALL SELECT y.xmin \
                                 FROM pg_catalog.pg_attribute a JOIN pg_catalog.pg_type y ON y.oid = a.atttypid \
                                WHERE a.attrelid = k.oid AND a.attnum > 0 \
                     UNION ALL SELECT e.xmin \
                                 FROM pg_catalog.pg_attribute a JOIN pg_catalog.pg_enum e ON e.enumtypid = a.atttypid \
                                WHERE a.attrelid = k.oid AND a.attnum > 0 \
                ) d) changed \
          WHERE changed.at > f.tried_at \
          ORDER BY changed.at DESC LIMIT 1",
        &[transient.into()],
        |row| row.get(1),
    )
}

/// The name of a table with a quarantined change that awaits its provider, if there is one.
pub(crate) fn awaiting_table() -> Result<Option<String>, Error> {
    read_one(
        "SELECT pg_catalog.format('%I.%I', c.nspname, c.relname) \
           FROM ha.exception_transactions t JOIN ha.exception_changes c USING (transaction_id) \
          WHERE t.state = 'pending' AND c.sqlstate = $1 AND c.relname IS NOT NULL ORDER BY c.exception_id LIMIT 1",
        &[AWAITS_PROVIDER.into()],
        |row| row.get(1),
    )
}

/// A pending transaction.
pub(crate) struct PendingTransaction {
    pub(crate) id: i64,
    pub(crate) subscription_id: i32,
    pub(crate) subscription: String,
    pub(crate) head: Vec<u8>,
    pub(crate) spooled: bool,
    /// All of its changes are quarantined.
    pub(crate) whole: bool,
}

/// The pending transactions, or the one with this id if it is pending, in commit order. Those of one subscription are
/// in the order received: they block each other in that order, and a provider may forward an older one after its own.
pub(crate) fn pending(id: Option<i64>) -> Result<Vec<i64>, Error> {
    read(
        "SELECT transaction_id FROM ha.exception_transactions \
          WHERE state = 'pending' AND ($1 IS NULL OR transaction_id = $1) \
          ORDER BY max(remote_commit_ts) OVER (PARTITION BY subscription_id ORDER BY transaction_id), transaction_id",
        &[id.into()],
        |row| row.get(1),
    )
}

/// Reads a transaction if it is pending.
pub(crate) fn find(id: i64) -> Result<Option<PendingTransaction>, Error> {
    read_one(
        "SELECT transaction_id, subscription_id, subscription_name::text, head, spooled, whole \
           FROM ha.exception_transactions WHERE transaction_id = $1 AND state = 'pending'",
        &[id.into()],
        columns!(PendingTransaction: id, subscription_id, subscription, head, spooled, whole),
    )
}

/// Keeps others from finishing a transaction, until the end of the local one; false if it is not pending.
pub(crate) fn lock(id: i64) -> Result<bool, Error> {
    let found = write(
        "SELECT 1 FROM ha.exception_transactions WHERE transaction_id = $1 AND state = 'pending' FOR UPDATE",
        &[id.into()],
        |row| row.get::<i32>(1),
    )?;
    Ok(!found.is_empty())
}

/// The next change of a transaction after this number: its own number, and its frame.
pub(crate) fn change_after(id: i64, number: i32) -> Result<Option<(i32, Vec<u8>)>, Error> {
    read_one(
        "SELECT number, change FROM ha.exception_changes \
          WHERE transaction_id = $1 AND number > $2 AND change IS NOT NULL ORDER BY number LIMIT 1",
        &[id.into(), number.into()],
        columns!(_, _),
    )
}

/// A transaction was applied.
pub(crate) fn set_applied(id: i64) -> Result<(), Error> {
    execute(
        "UPDATE ha.exception_transactions \
            SET state = 'applied', attempts = attempts + 1, tried_at = pg_catalog.clock_timestamp(), \
                finished_at = pg_catalog.clock_timestamp() \
          WHERE transaction_id = $1",
        &[id.into()],
    )?;
    Ok(())
}

/// Another attempt failed, at the change with this number; None: at none of its own.
pub(crate) fn set_failed(id: i64, number: Option<i32>, failure: &ApplyFailure) -> Result<(), Error> {
    execute(
        "UPDATE ha.exception_transactions SET attempts = attempts + 1, tried_at = pg_catalog.clock_timestamp() \
          WHERE transaction_id = $1 AND state = 'pending'",
        &[id.into()],
    )?;
    execute(
        "UPDATE ha.exception_changes c \
            SET sqlstate = CASE WHEN f.failed THEN $3 END, message = CASE WHEN f.failed THEN $4 END, \
                detail = CASE WHEN f.failed THEN $5 END \
           FROM (SELECT x.exception_id, \
                        x.number = coalesce($2, (SELECT max(y.number) FROM ha.exception_changes y \
                                                  WHERE y.transaction_id = $1)) AS failed \
                   FROM ha.exception_changes x WHERE x.transaction_id = $1) f \
          WHERE f.exception_id = c.exception_id AND (f.failed OR c.message IS NOT NULL)",
        &[
            id.into(),
            number.into(),
            failure.sqlstate.as_str().into(),
            failure.message.as_str().into(),
            failure.detail.as_deref().into(),
        ],
    )?;
    Ok(())
}

/// Records that a transaction is blocked by another one.
pub(crate) fn set_blocked(id: i64, message: &str) -> Result<(), Error> {
    execute(
        "UPDATE ha.exception_transactions SET tried_at = pg_catalog.clock_timestamp() \
          WHERE transaction_id = $1 AND state = 'pending'",
        &[id.into()],
    )?;
    execute(
        "UPDATE ha.exception_changes c SET message = $2 \
           FROM (SELECT max(x.number) AS number FROM ha.exception_changes x WHERE x.transaction_id = $1) l \
          WHERE c.transaction_id = $1 AND c.number = l.number AND c.sqlstate IS NULL",
        &[id.into(), message.into()],
    )?;
    Ok(())
}

/// The result of a retry.
pub(crate) struct RetryOutcome {
    /// The change that failed, or the first one.
    pub(crate) exception_id: i64,
    pub(crate) state: String,
    pub(crate) message: Option<String>,
    /// When it was retried last (TimestampTz).
    pub(crate) tried_at: Option<i64>,
}

/// The current state of a transaction.
pub(crate) fn outcome(id: i64) -> Result<Option<RetryOutcome>, Error> {
    read_one(
        "SELECT c.exception_id, t.state, c.message, t.tried_at \
           FROM ha.exception_transactions t JOIN ha.exception_changes c USING (transaction_id) \
          WHERE t.transaction_id = $1 ORDER BY c.sqlstate IS NULL, c.message IS NULL, c.exception_id LIMIT 1",
        &[id.into()],
        |row| {
            Ok(RetryOutcome {
                exception_id: row.get(1)?,
                state: row.get(2)?,
                message: row.maybe(3)?,
                tried_at: row.maybe::<TimestampWithTimeZone>(4)?.map(i64::from),
            })
        },
    )
}

/// The transaction that an exception belongs to.
pub(crate) fn transaction_of(exception_id: i64) -> Result<Option<i64>, Error> {
    read_one(
        "SELECT transaction_id FROM ha.exception_changes WHERE exception_id = $1",
        &[exception_id.into()],
        |row| row.get(1),
    )
}

/// Discards a transaction; returns its subscription, and whether it has a file. None if it is not pending.
pub(crate) fn discard(id: i64) -> Result<Option<(i32, bool)>, Error> {
    Ok(write(
        "UPDATE ha.exception_transactions SET state = 'discarded', finished_at = pg_catalog.clock_timestamp() \
          WHERE transaction_id = $1 AND state = 'pending' RETURNING subscription_id, spooled",
        &[id.into()],
        columns!(_, _),
    )?
    .pop())
}

/// The transactions of a subscription that have files and are pending.
pub(crate) fn spooled(subscription_id: i32) -> Result<Vec<i64>, Error> {
    read(
        "SELECT transaction_id FROM ha.exception_transactions \
          WHERE subscription_id = $1 AND spooled AND state = 'pending'",
        &[subscription_id.into()],
        |row| row.get(1),
    )
}

/// Stores a change of a transaction that has a file.
pub(crate) fn set_change(id: i64, number: i32, frame: &[u8]) -> Result<(), Error> {
    execute(
        "UPDATE ha.exception_changes SET change = $3 WHERE transaction_id = $1 AND number = $2",
        &[id.into(), number.into(), frame.into()],
    )?;
    Ok(())
}

/// A transaction no longer needs its file.
pub(crate) fn set_stored(id: i64) -> Result<(), Error> {
    execute(
        "UPDATE ha.exception_transactions SET spooled = false WHERE transaction_id = $1",
        &[id.into()],
    )?;
    Ok(())
}

/// Prunes at most `batch` changes of transactions that finished more than `retention_ms` ago, and then the
/// transactions; returns how many rows it pruned.
pub(crate) fn purge(retention_ms: i64, batch: usize) -> Result<usize, Error> {
    let limit = i64::try_from(batch).unwrap_or(i64::MAX);
    let changes = execute(
        "DELETE FROM ha.exception_changes WHERE ctid = ANY (ARRAY( \
             SELECT c.ctid FROM ha.exception_changes c JOIN ha.exception_transactions t USING (transaction_id) \
              WHERE t.state <> 'pending' AND t.finished_at < pg_catalog.now() - $1 * interval '1 millisecond' LIMIT $2))",
        &[retention_ms.into(), limit.into()],
    )?;
    let transactions = execute(
        "DELETE FROM ha.exception_transactions WHERE transaction_id = ANY (ARRAY( \
             SELECT t.transaction_id FROM ha.exception_transactions t \
              WHERE t.state <> 'pending' AND t.finished_at < pg_catalog.now() - $1 * interval '1 millisecond' \
                AND NOT EXISTS (SELECT FROM ha.exception_changes c WHERE c.transaction_id = t.transaction_id) LIMIT $2))",
        &[retention_ms.into(), limit.into()],
    )?;
    Ok(changes + transactions)
}
