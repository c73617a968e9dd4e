//! `ha.ddl_freeze`: the tables that are frozen for DDL which its origin may have committed. The rows outlive a restart
//! and a failover.

use pgrx::pg_sys::Oid;

use super::membership::extension_relation;
use super::{ddl_log, schema_mode};
use crate::pg::lock::TableLock;
use crate::pg::spi::{Error, execute};
use crate::pg::systable::{self, CatalogRow};
use crate::pg::{bgworker, server};

/// Reads the rows as last committed, whatever the session's role and snapshot are.
fn rows<T>(read: impl Fn(&CatalogRow) -> T) -> Vec<T> {
    let table = extension_relation(c"ddl_freeze").filter(|_| server::has_extension());
    table.map(|table| systable::all(table, read)).unwrap_or_default()
}

/// The frozen tables of one subscription, or of all. A row has no effect once its DDL is applied, in whatever way.
pub(crate) fn tables(subscription_id: Option<i32>) -> Vec<TableLock> {
    let mut rows = rows(|row| {
        let lock = TableLock {
            table: Oid::from_u32(row.integer(c"relation").cast_unsigned()),
            exclusive: row.boolean(c"exclusive"),
        };
        (row.integer(c"subscription_id"), row.bigint(c"ddl_position"), lock)
    });
    if !rows.is_empty() {
        let applied = if schema_mode::is_automatic() {
            ddl_log::position()
        } else {
            i64::MAX
        };
        rows.retain(|(id, position, _)| {
            *position > applied && subscription_id.is_none_or(|wanted| wanted == *id)
        });
    }
    rows.into_iter().map(|(_, _, lock)| lock).collect()
}

/// Stores the freeze for DDL up to `position`, whose attempt ends after `applied_lsn` in the subscription's stream.
pub(crate) fn store(
    subscription_id: i32,
    position: i64,
    applied_lsn: u64,
    tables: &[TableLock],
) -> Result<(), Error> {
    let (relations, exclusive): (Vec<Oid>, Vec<bool>) =
        tables.iter().map(|lock| (lock.table, lock.exclusive)).unzip();
    delete_before(subscription_id, i64::MAX)?;
    execute(
        "INSERT INTO ha.ddl_freeze (subscription_id, ddl_position, applied_lsn, relation, exclusive) \
         SELECT $1, $2, '0/0'::pg_lsn + $3::numeric, relation::regclass, bool_or(exclusive) \
           FROM unnest($4, $5) t (relation, exclusive) GROUP BY relation",
        &[
            subscription_id.into(),
            position.into(),
            applied_lsn.cast_signed().into(),
            relations.into(),
            exclusive.into(),
        ],
    )
    .map(drop)
}

/// Deletes a subscription's freeze, if it began before this LSN of the stream. Returns whether there was one.
pub(crate) fn delete_before(subscription_id: i32, lsn: i64) -> Result<bool, Error> {
    let sql =
        "DELETE FROM ha.ddl_freeze WHERE subscription_id = $1 AND applied_lsn < '0/0'::pg_lsn + $2::numeric";
    let delete = || execute(sql, &[subscription_id.into(), lsn.into()]);
    Ok(!rows(|_| ()).is_empty() && bgworker::with_latest_snapshot(delete)? > 0)
}
