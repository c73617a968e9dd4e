//! Row deletion for table copies and TRUNCATE: removes all rows of a table, or only the older ones.

use data_encoding::HEXLOWER;
use pg_ha_replication::conflict::types::Version;

use crate::logical::apply::exec::ApplyError;
use crate::logical::apply::exec::row_key::KeyExpression;
use crate::logical::catalog::subscription_tables::{holds_rows, oid_of, rows_of};
use crate::logical::catalog::tombstones::{LaterGenerations, time as sql_time};
use crate::pg::bgworker::with_latest_snapshot;
use crate::pg::origin::ADVANCED;
use crate::pg::relation::with_partitions;
use crate::pg::run_as::{self, Operation};
use crate::pg::server;
use crate::pg::spi::{Error, execute, read, read_one};
use crate::shmem;

/// Whether foreign keys of other tables lead to the table or its partitions.
pub(crate) fn is_referenced(qualified_name: &str) -> Result<bool, Error> {
    read_one(
        // Use pg_depend: pg_constraint has no index on the referenced table.
        &format!(
            "SELECT pg_catalog.count(*) > 0 FROM pg_catalog.pg_depend d \
              WHERE refclassid = 'pg_catalog.pg_class'::pg_catalog.regclass AND refobjid = ANY ({}) \
                AND classid = 'pg_catalog.pg_constraint'::pg_catalog.regclass \
                AND (SELECT confrelid = d.refobjid AND conrelid <> confrelid \
                       FROM pg_catalog.pg_constraint WHERE oid = d.objid)",
            with_partitions("$1::pg_catalog.regclass")
        ),
        &[qualified_name.into()],
        |row| row.get(1),
    )?
    .ok_or(Error::Null { column: 1 })
}

/// Whether the table's owner can truncate it alone.
pub(crate) fn can_truncate(qualified_name: &str) -> Result<bool, Error> {
    Ok(!is_referenced(qualified_name)? && oid_of(qualified_name)?.is_none_or(run_as::can_truncate))
}

/// Why a table could not be emptied.
#[derive(Debug, thiserror::Error)]
pub(crate) enum DeleteRowsError {
    #[error(transparent)]
    Table(#[from] ApplyError),
    #[error(transparent)]
    Catalog(#[from] Error),
}

impl From<run_as::Error> for DeleteRowsError {
    fn from(error: run_as::Error) -> Self {
        DeleteRowsError::Table(error.into())
    }
}

/// Removes all rows of the local table, as its owner: by TRUNCATE, which waits for its readers, or row by row where
/// foreign keys of other tables lead to it and TRUNCATE would take these along.
pub(crate) fn delete_all(qualified_name: &str) -> Result<(), DeleteRowsError> {
    if !can_truncate(qualified_name)? {
        return delete_each(qualified_name);
    }
    let statement = format!("TRUNCATE {}", rows_of(qualified_name)?);
    as_owner(qualified_name, Operation::Truncate, &statement)
}

/// Removes all rows of the local table by DELETE, as its owner.
pub(crate) fn delete_each(qualified_name: &str) -> Result<(), DeleteRowsError> {
    let statement = format!("DELETE FROM {}", rows_of(qualified_name)?);
    as_owner(qualified_name, Operation::Delete, &statement)
}

/// Reclaims the space of a large ordinary table without live rows, so that the dead rows of a failed copy do not
/// precede those of the next. Returns false if it has rows after all, from a transaction that was open during the
/// earlier check.
pub(crate) fn shrink(qualified_name: &str) -> Result<bool, DeleteRowsError> {
    let large = read_one(
        "SELECT relkind = 'r' AND pg_catalog.pg_relation_size(oid) > 1048576 FROM pg_catalog.pg_class \
          WHERE oid = $1::pg_catalog.regclass",
        &[qualified_name.into()],
        |row| row.get::<bool>(1),
    )?;
    if large == Some(true) && can_truncate(qualified_name)? {
        // TRUNCATE would wait for its writers and then remove what they wrote.
        execute(
            &format!("LOCK TABLE ONLY {qualified_name} IN ACCESS EXCLUSIVE MODE"),
            &[],
        )?;
        if with_latest_snapshot(|| holds_rows(qualified_name))? {
            return Ok(false);
        }
        as_owner(
            qualified_name,
            Operation::Truncate,
            &format!("TRUNCATE ONLY {qualified_name}"),
        )?;
    }
    Ok(true)
}

/// Runs a statement as the role that applies the table's changes, because it fires the table's triggers.
fn as_owner(qualified_name: &str, operation: Operation, statement: &str) -> Result<(), DeleteRowsError> {
    let oid = oid_of(qualified_name)?.ok_or_else(|| ApplyError::MissingTable(qualified_name.to_owned()))?;
    run_as::as_owner_of(oid, qualified_name, operation, || execute(statement, &[]))??;
    Ok(())
}

/// The recorded versions of a table's rows, as far as they affect which rows are newer than a given time.
pub(crate) struct RecordedVersions {
    /// Digest and writer of rows that are newer, as hexadecimal and decimal digits. With the expression for a row's digest.
    newer: Vec<String>,
    /// Digest and writer of older rows whose writing transaction is newer, such as unparked rows.
    older: Vec<String>,
    digest: String,
    /// Transactions that rewrote the table; their rows count as older.
    rewriters: Vec<String>,
    /// The replication origins that win where times are equal; 0: what is written here.
    winners: Vec<i64>,
}

/// Reads the recorded versions of a table's rows.
pub(crate) fn recorded_versions(
    qualified_name: &str,
    key: Option<&KeyExpression>,
    version: Version,
) -> Result<RecordedVersions, Error> {
    let rows = |which: &str| match key {
        Some(key) => read(
            &format!(
                "SELECT pg_catalog.encode(key, 'hex') || holds_for::text FROM ha.row_versions \
                  WHERE relation = $1 AND key <> '' AND {which}"
            ),
            &[key.relation.into()],
            |row| row.get(1),
        ),
        None => Ok(Vec::new()),
    };
    let time = sql_time(version.timestamp.0);
    let newer = rows(&format!("committed_at > {time}"))?;
    let older = rows(&format!(
        "committed_at <= {time} AND pg_catalog.pg_xact_commit_timestamp(holds_for) > {time}"
    ))?;
    let rewriters = read(
        "SELECT holds_for::text FROM ha.row_versions \
          WHERE key = '' AND relation IN (SELECT relid FROM pg_catalog.pg_partition_tree($1::pg_catalog.regclass) \
                                          UNION ALL SELECT $1::pg_catalog.regclass)",
        &[qualified_name.into()],
        |row| row.get(1),
    )?;
    let here = shmem::database().map_or(0, |database| database.local.read(|local| local.origin_id));
    let winners = read(
        &format!(
            "SELECT roident::bigint FROM ha.origin_ids WHERE node_id > $1 AND ordinal >= 0 \
             UNION ALL SELECT pg_catalog.unnest(ARRAY[0, {ADVANCED}]) WHERE $2 > $1"
        ),
        &[i32::from(version.origin.get()).into(), here.cast_signed().into()],
        |row| row.get(1),
    )?;
    Ok(RecordedVersions {
        winners,
        newer,
        older,
        digest: key.map(|key| key.digest.clone()).unwrap_or_default(),
        rewriters,
    })
}

impl RecordedVersions {
    /// Adds rows that are older than their `xmin` says, each with its key's digest and that `xmin`.
    pub(crate) fn with_older(mut self, rows: &[(Vec<u8>, u32)]) -> Self {
        for (digest, writer) in rows {
            let hex = HEXLOWER.encode(digest);
            self.older.push(format!("{hex}{writer}"));
        }
        self
    }

    /// The condition that a row is older than a time (TimestampTz), or as old if that is `included`.
    fn older(&self, time: i64, included: bool) -> String {
        let mut condition = format!(
            "coalesce(pg_catalog.pg_xact_commit_timestamp(xmin), '-infinity') {} {}",
            if included { "<=" } else { "<" },
            sql_time(time)
        );
        if included && !self.winners.is_empty() {
            let winners: Vec<String> = self.winners.iter().map(i64::to_string).collect();
            condition = format!(
                "({condition} AND (pg_catalog.pg_xact_commit_timestamp(xmin) IS DISTINCT FROM {} \
                                   OR (pg_catalog.pg_xact_commit_timestamp_origin(xmin)).roident::bigint <> ALL ('{{{}}}')))",
                sql_time(time),
                winners.join(",")
            );
        }
        if !self.rewriters.is_empty() {
            condition = format!("({condition} OR xmin::text = ANY ({}))", list(&self.rewriters));
        }
        let named = self.named();
        if !self.older.is_empty() {
            condition = format!("({condition} OR {named} = ANY ({}))", list(&self.older));
        }
        if !self.newer.is_empty() {
            condition = format!("{condition} AND {named} <> ALL ({})", list(&self.newer));
        }
        condition
    }

    /// The SQL expression that identifies a row in these lists.
    fn named(&self) -> String {
        format!("pg_catalog.encode({}, 'hex') || xmin::text", self.digest)
    }
}

/// Texts of digits as an array of SQL.
fn list(texts: &[String]) -> String {
    format!("'{{{}}}'::text[]", texts.join(","))
}

/// Removes the rows of the local table that were committed before a time (TimestampTz), or at it if that is `included`,
/// and those that the current transaction has written, as the table's owner. They must meet the condition `shared`.
pub(crate) fn delete_older(
    qualified_name: &str,
    time: i64,
    included: bool,
    recorded: &RecordedVersions,
    shared: &str,
) -> Result<(), DeleteRowsError> {
    let rows = rows_of(qualified_name)?;
    let statement = format!(
        "DELETE FROM {rows} WHERE {shared} AND {}",
        recorded.older(time, included)
    );
    if recorded.newer.is_empty() && recorded.older.is_empty() {
        return as_owner(qualified_name, Operation::Delete, &statement);
    }
    // Digests require canonical output settings. If a trigger raises an error, the abort restores the settings.
    server::with_canonical(|| as_owner(qualified_name, Operation::Delete, &statement))
}

/// Deletes all rows except those of later generations, as the table's owner. `digest`: the SQL for a row's key digest.
pub(crate) fn delete_earlier_generations(
    qualified_name: &str,
    digest: &str,
    later: &LaterGenerations,
    shared: &str,
) -> Result<(), DeleteRowsError> {
    let rows = rows_of(qualified_name)?;
    let keys = later.keys.iter().map(|key| {
        let hex = HEXLOWER.encode(key);
        format!("'\\x{hex}'")
    });
    let keys: Vec<String> = keys.collect();
    let tables: Vec<String> = later
        .tables
        .iter()
        .map(|table| table.to_u32().to_string())
        .collect();
    let statement = format!(
        "DELETE FROM {rows} WHERE {shared} AND {digest} <> ALL (ARRAY[{}]::pg_catalog.bytea[]) \
            AND tableoid <> ALL (ARRAY[{}]::pg_catalog.oid[])",
        keys.join(", "),
        tables.join(", ")
    );
    // Digests require canonical output settings. If a trigger raises an error, the abort restores the settings.
    server::with_canonical(|| as_owner(qualified_name, Operation::Delete, &statement))
}
