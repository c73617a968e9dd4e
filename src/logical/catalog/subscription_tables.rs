//! `ha.subscription_tables`: the tables that subscriptions copy from their providers.

use pg_ha_model::redaction;
use pgrx::pg_sys::Oid;

use crate::pg::relation::with_partitions;
use crate::pg::spi::{Error, Row, execute, read, read_one, write};
use crate::pg::{origin, server};

/// How a copy treats the rows that the table already holds.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ExistingRows {
    /// There must be none.
    Refuse,
    /// They are removed.
    Truncate,
    /// They stay.
    Keep,
}

impl ExistingRows {
    fn as_str(self) -> &'static str {
        match self {
            ExistingRows::Refuse => "refuse",
            ExistingRows::Truncate => "truncate",
            ExistingRows::Keep => "keep",
        }
    }

    fn from_text(text: &str) -> Result<ExistingRows, Error> {
        [ExistingRows::Refuse, ExistingRows::Truncate, ExistingRows::Keep]
            .into_iter()
            .find(|known| known.as_str() == text)
            .ok_or_else(|| Error::Content {
                table: "ha.subscription_tables",
                reason: format!("existing_rows is \"{text}\""),
            })
    }
}

/// A table whose copy is due.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct PendingTable {
    pub(crate) table_id: i32,
    pub(crate) subscription_id: i32,
    pub(crate) schema: String,
    pub(crate) name: String,
    pub(crate) existing_rows: ExistingRows,
    /// The table's size on the provider when the copy was requested.
    pub(crate) expected_bytes: i64,
    /// The last attempt failed with a permanent error.
    pub(crate) failed: bool,
}

impl PendingTable {
    /// Schema and name, quoted where needed.
    pub(crate) fn qualified_name(&self) -> String {
        pgrx::spi::quote_qualified_identifier(&self.schema, &self.name)
    }
}

fn pending_from_row(row: &Row<'_>) -> Result<PendingTable, Error> {
    Ok(PendingTable {
        table_id: row.get(1)?,
        subscription_id: row.get(2)?,
        schema: row.get(3)?,
        name: row.get(4)?,
        existing_rows: ExistingRows::from_text(&row.get::<String>(5)?)?,
        expected_bytes: row.get(6)?,
        failed: row.get(7)?,
    })
}

/// The tables of enabled subscriptions whose copy is due, in the order in which it was asked for, large ones first.
pub(crate) fn pending() -> Result<Vec<PendingTable>, Error> {
    read(
        "SELECT t.table_id, t.subscription_id, t.nspname::text, t.relname::text, t.existing_rows, \
                t.expected_bytes, t.failed \
           FROM ha.subscription_tables t JOIN ha.subscription_catalog s USING (subscription_id) \
          WHERE t.state = 'init' AND s.enabled ORDER BY t.asked_at, t.expected_bytes DESC, t.table_id",
        &[],
        pending_from_row,
    )
}

/// The tables among `table_ids` whose copy is due.
pub(crate) fn pending_among(table_ids: &[i32]) -> Result<Vec<PendingTable>, Error> {
    read(
        "SELECT table_id, subscription_id, nspname::text, relname::text, existing_rows, expected_bytes, failed \
           FROM ha.subscription_tables WHERE table_id = ANY ($1) AND state = 'init' ORDER BY table_id",
        &[table_ids.to_vec().into()],
        pending_from_row,
    )
}

/// A table whose changes the applier must filter: schema, name, and the position from which it applies them; None
/// while that is not known.
pub(crate) struct SyncingTable {
    pub(crate) table_id: i32,
    pub(crate) schema: String,
    pub(crate) name: String,
    pub(crate) from: Option<u64>,
}

/// The tables of a subscription that are not ready yet.
pub(crate) fn syncing(subscription_id: i32) -> Result<Vec<SyncingTable>, Error> {
    read(
        "SELECT table_id, nspname::text, relname::text, \
                CASE WHEN state = 'catchup' THEN sync_lsn - '0/0'::pg_lsn END::bigint \
           FROM ha.subscription_tables WHERE subscription_id = $1 AND state <> 'ready'",
        &[subscription_id.into()],
        syncing_from_row,
    )
}

/// All tables of a subscription whose copy is due or done, and the position that each copy covers. Excludes tables
/// whose copy was cancelled: the applier has skipped changes to them that this node does not have.
pub(crate) fn copied_until(subscription_id: i32) -> Result<Vec<SyncingTable>, Error> {
    read(
        "SELECT table_id, nspname::text, relname::text, \
                CASE WHEN state <> 'init' THEN copied_lsn - '0/0'::pg_lsn END::bigint \
           FROM ha.subscription_tables \
          WHERE subscription_id = $1 AND (state = 'init' OR copied_lsn IS NOT NULL)",
        &[subscription_id.into()],
        syncing_from_row,
    )
}

fn syncing_from_row(row: &Row<'_>) -> Result<SyncingTable, Error> {
    Ok(SyncingTable {
        table_id: row.get(1)?,
        schema: row.get(2)?,
        name: row.get(3)?,
        from: row.maybe::<i64>(4)?.map(i64::cast_unsigned),
    })
}

/// Marks tables as ready, once the applier has passed their positions.
pub(crate) fn set_ready(table_ids: &[i32]) -> Result<usize, Error> {
    execute(
        "UPDATE ha.subscription_tables SET state = 'ready' WHERE table_id = ANY ($1) AND state = 'catchup'",
        &[table_ids.to_vec().into()],
    )
}

/// The size of a table's finished copy.
pub(crate) struct CopiedTable {
    pub(crate) table_id: i32,
    pub(crate) rows: u64,
    pub(crate) bytes: u64,
}

/// Marks the tables as copied up to `lsn`, in the transaction that copies their rows. False if one of the copies is no
/// longer wanted.
pub(crate) fn set_copied(tables: &[CopiedTable], lsn: u64) -> Result<bool, Error> {
    let ids: Vec<i32> = tables.iter().map(|table| table.table_id).collect();
    let rows: Vec<i64> = tables.iter().map(|table| table.rows.cast_signed()).collect();
    let bytes: Vec<i64> = tables.iter().map(|table| table.bytes.cast_signed()).collect();
    let touched = execute(
        "UPDATE ha.subscription_tables \
            SET state = 'catchup', sync_lsn = '0/0'::pg_lsn + $2::numeric, \
                copy_rows = $3[pg_catalog.array_position($1, table_id)], \
                copy_bytes = $4[pg_catalog.array_position($1, table_id)], \
                copied_at = pg_catalog.clock_timestamp(), copied_lsn = '0/0'::pg_lsn + $2::numeric, failed = false, \
                last_error = NULL \
          WHERE table_id = ANY ($1) AND state = 'init'",
        &[ids.into(), lsn.cast_signed().into(), rows.into(), bytes.into()],
    )?;
    Ok(touched == tables.len())
}

/// Records a failed copy. `failed`: the error is permanent, as opposed to a provider that cannot be reached. True if
/// the error is not the one that is shown already.
///
/// `pg_monitor` may read this table, so the whole text goes into `ha.copy_errors`.
pub(crate) fn set_error(table_id: i32, error: &str, failed: bool) -> Result<bool, Error> {
    let redacted = redaction::error(error);
    let mut changed = write(
        "UPDATE ha.subscription_tables t \
            SET last_error = $2, failed = $3, attempts = t.attempts + 1 \
           FROM ha.subscription_tables before \
          WHERE t.table_id = $1 AND t.state = 'init' AND before.table_id = t.table_id \
      RETURNING before.last_error IS DISTINCT FROM $2",
        &[table_id.into(), (&*redacted).into(), failed.into()],
        |row| row.get::<bool>(1),
    )?;
    if !changed.is_empty() {
        changed.extend(write(
            "INSERT INTO ha.copy_errors AS e VALUES ($1, $2) \
                 ON CONFLICT (table_id) DO UPDATE SET error = $2 WHERE e.error <> $2 RETURNING true",
            &[table_id.into(), error.into()],
            |row| row.get::<bool>(1),
        )?);
    }
    Ok(changed.into_iter().any(|changed| changed))
}

/// Prefix of the message in the provider's stream that asks subscribers to copy a table.
pub(crate) const COPY_MESSAGE: &str = "pg_ha.copy";

/// The contents of that message: a table is sent through this set from here on, and subscribers must copy its rows.
#[derive(serde::Serialize, serde::Deserialize)]
pub(crate) struct CopyMessage {
    pub(crate) set_name: String,
    pub(crate) schema: String,
    pub(crate) name: String,
    pub(crate) expected_rows: i64,
    pub(crate) expected_bytes: i64,
}

/// Asks subscribers, in the current transaction, to copy a table of this node.
pub(crate) fn emit_copy_request(relation: Oid, set_name: &str) -> Result<(), Error> {
    let message = read_one(
        "SELECT n.nspname::text, c.relname::text, \
                CASE WHEN c.reltuples > 0 THEN c.reltuples::bigint ELSE 0 END, \
                CASE WHEN c.relkind = 'p' \
                THEN (SELECT coalesce(pg_catalog.sum(pg_catalog.pg_relation_size(p.relid)), 0) \
                        FROM pg_catalog.pg_partition_tree(c.oid) p WHERE p.isleaf)::bigint \
                ELSE pg_catalog.pg_relation_size(c.oid) END \
           FROM pg_catalog.pg_class c JOIN pg_catalog.pg_namespace n ON n.oid = c.relnamespace WHERE c.oid = $1",
        &[relation.into()],
        |row| {
            Ok(CopyMessage {
                set_name: set_name.to_owned(),
                schema: row.get(1)?,
                name: row.get(2)?,
                expected_rows: row.get(3)?,
                expected_bytes: row.get(4)?,
            })
        },
    )?
    .ok_or(Error::Null { column: 1 })?;
    let content = serde_json::to_string(&message).map_err(|error| Error::Content {
        table: "pg_class",
        reason: error.to_string(),
    })?;
    origin::log_message(COPY_MESSAGE, &content, true);
    Ok(())
}

/// The nodes from which a copy of a table is due.
pub(crate) fn due_from(table: &PendingTable) -> Result<Vec<i32>, Error> {
    read(
        "SELECT s.provider_node_id FROM ha.subscription_catalog s JOIN ha.subscription_tables t USING (subscription_id) \
          WHERE t.nspname = $1::name AND t.relname = $2::name AND t.state = 'init'",
        &[table.schema.as_str().into(), table.name.as_str().into()],
        |row| row.get(1),
    )
}

/// The tables that were copied, by name, and when, by whatever subscription, last (microseconds since 1970).
pub(crate) fn copied() -> Result<Vec<(String, String, i64)>, Error> {
    read(
        "SELECT nspname::text, relname::text, (extract(epoch FROM max(copied_at)) * 1000000)::bigint \
           FROM ha.subscription_tables WHERE copied_at IS NOT NULL GROUP BY 1, 2",
        &[],
        columns!(_, _, _),
    )
}

/// Prefix of the message that a table was copied, for those to whom changes of its provider are forwarded.
pub(crate) const COPIED_MESSAGE: &str = "pg_ha.copied";

/// The contents of that message: a table's rows, and the changes made during their copy, were not forwarded.
#[derive(serde::Serialize, serde::Deserialize)]
pub(crate) struct CopiedMessage {
    pub(crate) set_names: Vec<String>,
    pub(crate) schema: String,
    pub(crate) name: String,
}

/// Announces that the current transaction copied tables which other nodes may receive from here. A partition is
/// announced under the names of its ancestors too.
pub(crate) fn emit_copied(tables: &[&PendingTable]) -> Result<(), Error> {
    let names: Vec<String> = tables.iter().map(|table| table.qualified_name()).collect();
    let messages = read(
        "WITH copied AS (SELECT pg_catalog.to_regclass(name) AS relid FROM pg_catalog.unnest($1) name) \
         SELECT n.nspname::text, c.relname::text, pg_catalog.array_agg(s.set_name::text) \
           FROM ha.replication_set_tables t JOIN ha.replication_sets s USING (set_id) \
           JOIN pg_catalog.pg_class c ON c.oid = t.relation \
           JOIN pg_catalog.pg_namespace n ON n.oid = c.relnamespace \
          WHERE t.relation = ANY (ARRAY(SELECT relid FROM copied \
                                  UNION SELECT a.relid FROM copied, pg_catalog.pg_partition_ancestors(copied.relid) a)) \
          GROUP BY 1, 2",
        &[names.into()],
        columns!(CopiedMessage: schema, name, set_names),
    )?;
    for message in messages {
        let content = serde_json::to_string(&message).map_err(|error| Error::Content {
            table: "pg_class",
            reason: error.to_string(),
        })?;
        origin::log_message(COPIED_MESSAGE, &content, true);
    }
    Ok(())
}

/// A table that a new subscription copies.
pub(crate) struct NewTable {
    pub(crate) schema: String,
    pub(crate) name: String,
    pub(crate) expected_rows: i64,
    pub(crate) expected_bytes: i64,
}

/// Requests the copy of a table, for the first time or again. The time of the last copy is kept, since its rows are
/// still here. With `since`: only if no copy was made since this position of the provider and none is due. True if
/// requested.
pub(crate) fn request_copy(
    subscription_id: i32,
    table: &NewTable,
    existing: ExistingRows,
    since: Option<u64>,
) -> Result<bool, Error> {
    Ok(request_copies(subscription_id, std::slice::from_ref(table), existing, since)? > 0)
}

/// As [`request_copy`], for distinct tables. Returns how many were requested.
pub(crate) fn request_copies(
    subscription_id: i32,
    tables: &[NewTable],
    existing: ExistingRows,
    since: Option<u64>,
) -> Result<usize, Error> {
    let schemas: Vec<String> = tables.iter().map(|table| table.schema.clone()).collect();
    let names: Vec<String> = tables.iter().map(|table| table.name.clone()).collect();
    let rows: Vec<i64> = tables.iter().map(|table| table.expected_rows).collect();
    let bytes: Vec<i64> = tables.iter().map(|table| table.expected_bytes).collect();
    execute(
        "INSERT INTO ha.subscription_tables AS t \
             (subscription_id, existing_rows, nspname, relname, expected_rows, expected_bytes) \
         SELECT $1, $4, * FROM ROWS FROM (pg_catalog.unnest($2::name[]), pg_catalog.unnest($3::name[]), \
                                          pg_catalog.unnest($5), pg_catalog.unnest($6)) wanted \
         ON CONFLICT (subscription_id, nspname, relname) DO UPDATE \
            SET state = 'init', existing_rows = excluded.existing_rows, sync_lsn = NULL, copy_rows = 0, \
                copy_bytes = 0, expected_rows = excluded.expected_rows, expected_bytes = excluded.expected_bytes, \
                asked_at = pg_catalog.now(), attempts = 0, failed = false, last_error = NULL \
          WHERE $7::bigint IS NULL \
             OR t.state <> 'init' AND (t.copied_lsn IS NULL OR t.copied_lsn < '0/0'::pg_lsn + $7::numeric)",
        &[
            subscription_id.into(),
            schemas.into(),
            names.into(),
            existing.as_str().into(),
            rows.into(),
            bytes.into(),
            since.map(u64::cast_signed).into(),
        ],
    )
}

/// Lets the pending copies replace the rows that the scripts of extensions have written in this transaction.
pub(crate) fn replace_rows_of_new_extensions(subscription_id: i32) -> Result<(), Error> {
    execute(
        "UPDATE ha.subscription_tables t SET existing_rows = 'truncate' \
           FROM pg_catalog.pg_depend d JOIN pg_catalog.pg_class c ON (c.tableoid, c.oid) = (d.classid, d.objid) \
           JOIN pg_catalog.pg_namespace n ON n.oid = c.relnamespace \
          WHERE d.refclassid = 'pg_catalog.pg_extension'::regclass AND d.deptype = 'e' AND pg_catalog.age(d.xmin) <= 0 \
            AND t.subscription_id = $1 AND t.state = 'init' AND (t.nspname, t.relname) = (n.nspname, c.relname) \
            AND n.nspname <> 'ha'",
        &[subscription_id.into()],
    )
    .map(drop)
}

/// Invalidates positions after `fork`, where the timeline of the provider's next primary begins: its new changes would
/// otherwise count as copied. Tables whose last copy includes changes after the fork are copied again, unless that copy
/// kept the existing rows. Returns the names of both kinds, and whether they are copied again.
pub(crate) fn copy_again_beyond(subscription_id: i32, fork: u64) -> Result<Vec<(String, bool)>, Error> {
    write(
        "UPDATE ha.subscription_tables t \
            SET state = CASE WHEN k.again THEN 'init' ELSE t.state END, \
                existing_rows = CASE WHEN k.again THEN 'truncate' ELSE t.existing_rows END, \
                sync_lsn = CASE WHEN k.again THEN NULL ELSE k.fork END, \
                copied_lsn = least(t.copied_lsn, k.fork), \
                asked_at = pg_catalog.now(), attempts = 0, failed = false, last_error = NULL \
           FROM (SELECT table_id, copied_lsn IS NOT DISTINCT FROM sync_lsn AS holds, '0/0'::pg_lsn + $2::numeric AS fork, \
                        copied_lsn IS NOT DISTINCT FROM sync_lsn AND existing_rows <> 'keep' AS again \
                   FROM ha.subscription_tables) k \
          WHERE k.table_id = t.table_id AND subscription_id = $1 AND state = 'catchup' AND sync_lsn > k.fork \
         RETURNING pg_catalog.format('%I.%I', nspname, relname), k.holds, k.again",
        &[subscription_id.into(), fork.cast_signed().into()],
        columns!(_, bool, _),
    )
    .map(|tables| {
        // A copy that was cancelled holds nothing.
        let holding = tables.into_iter().filter(|(_, holds, _)| *holds);
        holding.map(|(name, _, again)| (name, again)).collect()
    })
}

/// The id of a table that a subscription copies or has copied.
pub(crate) fn id_of(subscription_id: i32, schema: &str, name: &str) -> Result<Option<i32>, Error> {
    read_one(
        "SELECT table_id FROM ha.subscription_tables \
          WHERE subscription_id = $1 AND nspname = $2::text::name AND relname = $3::text::name",
        &[subscription_id.into(), schema.into(), name.into()],
        |row| row.get(1),
    )
}

/// The tables of a subscription with this name, which may say the schema: id, name, and whether a copy is due.
pub(crate) fn named(subscription_id: i32, name: &str) -> Result<Vec<(i32, String, bool)>, Error> {
    read(
        "SELECT t.table_id, pg_catalog.format('%I.%I', t.nspname, t.relname), t.state = 'init' \
           FROM ha.subscription_tables t, pg_catalog.parse_ident($2) AS n \
          WHERE t.subscription_id = $1 AND pg_catalog.cardinality(n) <= 2 \
            AND t.relname::text = n[pg_catalog.cardinality(n)] \
            AND (pg_catalog.cardinality(n) = 1 OR t.nspname::text = n[1])",
        &[subscription_id.into(), name.into()],
        columns!(_, _, _),
    )
}

/// Cancels a table's copy: after this position of the provider its changes are applied normally. None if the copy is
/// done; else whether the table may hold rows, which now lack the changes skipped during the copy.
pub(crate) fn cancel_copy(table_id: i32, lsn: u64) -> Result<Option<bool>, Error> {
    let given_up = write(
        "UPDATE ha.subscription_tables \
            SET state = 'catchup', sync_lsn = '0/0'::pg_lsn + $2::numeric, failed = false, last_error = NULL \
          WHERE table_id = $1 AND state = 'init' RETURNING existing_rows <> 'refuse'",
        &[table_id.into(), lsn.cast_signed().into()],
        |row| row.get(1),
    )?;
    Ok(given_up.into_iter().next())
}

/// How many tables of a subscription are not ready, and the error of one of them.
pub(crate) fn unready(subscription_id: i32) -> Result<(i64, Option<String>), Error> {
    read_one(
        "SELECT pg_catalog.count(*), \
                (SELECT pg_catalog.min(last_error) FROM ha.copied_tables WHERE subscription_id = $1 AND failed) \
           FROM ha.subscription_tables WHERE subscription_id = $1 AND state <> 'ready'",
        &[subscription_id.into()],
        columns!(_, Option<_>),
    )?
    .ok_or(Error::Null { column: 1 })
}

/// How the rows of this table alone are named: without those of tables that inherit from it, which are tables of their
/// own, but with those of its partitions.
pub(crate) fn rows_of(qualified_name: &str) -> Result<String, Error> {
    let partitioned = read_one(
        "SELECT relkind = 'p' FROM pg_catalog.pg_class WHERE oid = $1::pg_catalog.regclass",
        &[qualified_name.into()],
        |row| row.get::<bool>(1),
    )?;
    Ok(match partitioned {
        Some(true) => qualified_name.to_owned(),
        _ => format!("ONLY {qualified_name}"),
    })
}

/// Whether the local table, or one of its partitions, holds a row.
pub(crate) fn holds_rows(qualified_name: &str) -> Result<bool, Error> {
    let tables: Vec<Oid> = read(
        &format!(
            "SELECT oid FROM pg_catalog.pg_class WHERE relkind = 'r' AND oid = ANY ({})",
            with_partitions("$1::pg_catalog.regclass")
        ),
        &[qualified_name.into()],
        |row| row.get(1),
    )?;
    Ok(tables.into_iter().any(server::holds_rows))
}

/// Keeps others from writing to a table until the end of the transaction. A table that does not exist is not locked.
/// Gives the transaction no number, as LOCK TABLE by SPI would: the provider waits for those that have one.
pub(crate) fn lock(qualified_name: &str) -> Result<(), Error> {
    let table = read_one(
        "SELECT pg_catalog.to_regclass($1)::pg_catalog.oid",
        &[qualified_name.into()],
        |row| row.maybe(1),
    )?;
    if let Some(table) = table.flatten() {
        server::lock_against_writers(table);
    }
    Ok(())
}

/// Whether triggers or rules of users' run where changes of a table, or of its partitions, are applied.
pub(crate) fn runs_triggers(table: Oid) -> Result<bool, Error> {
    let found = read_one(
        &format!(
            "SELECT EXISTS (SELECT FROM pg_catalog.pg_trigger \
                             WHERE NOT tgisinternal AND tgenabled IN ('A', 'R') AND tgrelid = ANY ({})) \
                 OR EXISTS (SELECT FROM pg_catalog.pg_rewrite WHERE ev_enabled IN ('A', 'R') AND ev_class = $1)",
            with_partitions("$1")
        ),
        &[table.into()],
        |row| row.get(1),
    )?;
    Ok(found.unwrap_or_default())
}

/// The local table of that name, without locking it.
pub(crate) fn oid_of(qualified_name: &str) -> Result<Option<Oid>, Error> {
    let found = read_one(
        "SELECT pg_catalog.to_regclass($1)::pg_catalog.oid",
        &[qualified_name.into()],
        |row| row.maybe(1),
    )?;
    Ok(found.flatten())
}

/// The partitioned tables above a local table, all by schema and name; none above one that is missing.
pub(crate) fn partition_ancestors(schema: &str, name: &str) -> Result<Vec<(String, String)>, Error> {
    read(
        "SELECT n.nspname::text, c.relname::text \
           FROM pg_catalog.pg_class t JOIN pg_catalog.pg_namespace s ON s.oid = t.relnamespace \
          CROSS JOIN pg_catalog.pg_partition_ancestors(t.oid) a \
           JOIN pg_catalog.pg_class c ON c.oid = a.relid \
           JOIN pg_catalog.pg_namespace n ON n.oid = c.relnamespace \
          WHERE s.nspname = $1::name AND t.relname = $2::name AND t.relispartition AND a.relid <> t.oid",
        &[schema.into(), name.into()],
        columns!(_, _),
    )
}

/// For queries on a provider: a WITH item named `wanted` with the table memberships of these sets.
pub(crate) fn wanted(sets: &[String]) -> String {
    let sets: Vec<String> = sets.iter().map(pgrx::spi::quote_literal).collect();
    format!(
        "wanted AS NOT MATERIALIZED (SELECT m.relation::oid AS relid, m.columns, m.row_filter, m.include_partitions, \
                           s.replicate_insert, s.replicate_update OR s.replicate_delete AS needs_key \
                      FROM ha.replication_set_tables m JOIN ha.replication_sets s USING (set_id) \
                     WHERE s.set_name IN ({}))",
        sets.join(", ")
    )
}

/// Whether a process waits, directly or through others, for something that this one holds.
pub(crate) fn waits_for_us(process_id: i32) -> Result<bool, Error> {
    read_one(
        "WITH RECURSIVE chain (pid) AS ( \
             SELECT pg_catalog.unnest(pg_catalog.pg_blocking_pids($1)) \
              UNION SELECT pg_catalog.unnest(pg_catalog.pg_blocking_pids(pid)) FROM chain) \
         SELECT EXISTS (SELECT FROM chain WHERE pid = pg_catalog.pg_backend_pid())",
        &[process_id.into()],
        |row| row.get(1),
    )?
    .ok_or(Error::Null { column: 1 })
}
