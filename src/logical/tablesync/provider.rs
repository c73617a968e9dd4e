//! The queries that the tablesync worker runs on the provider.

use std::collections::HashMap;
use std::rc::Rc;
use std::time::Duration;

use pg_ha_join::horizon::Horizon;
use pg_ha_model::NodeId;
use pg_ha_model::sql::quote_literal;
use pg_ha_replication::origin::dedup::TableShape;
use pg_ha_replication::origin::sync_progress::{self, AppliedAfter};
use pgrx::pg_sys::errcodes::PgSqlErrorCode;

use super::copy::Format;
use super::worker::Failure;
use crate::logical::apply::exec::row_key::KeyExpression;
use crate::logical::apply::exec::target::{RemoteTable, Target};
use crate::logical::catalog::copied_progress::{self, NodeProgress};
use crate::logical::catalog::origins;
use crate::logical::catalog::residency::Part;
use crate::logical::catalog::tombstones::{self, ForcePruned, micros};
use crate::pg::relation::with_partitions;
use crate::pg::walreceiver::{Connection, StreamError};

/// The table as the provider has it.
pub(super) struct ProviderTable {
    pub(super) table: Rc<RemoteTable>,
    /// An ordinary table, whose children by inheritance are tables of their own.
    pub(super) only: bool,
    pub(super) oid: u32,
    /// Which rows are sent; None: all.
    pub(super) condition: Option<String>,
    /// The row filter that the sets have for the table itself.
    pub(super) set_filter: Option<String>,
    /// What residency rules let through. Empty if that is everything.
    pub(super) parts: Vec<Part>,
    pub(super) has_column_list: bool,
    pub(super) has_parked_rows: bool,
    /// Of rows or of a TRUNCATE. Assumed for a table with partitions, and for a partition.
    pub(super) has_tombstones: bool,
    pub(super) server_version: u32,
}

/// The provider's state at the time of a snapshot.
pub(super) struct SnapshotInfo {
    /// The slot's LSN. The snapshot holds earlier commits, and the slot streams later ones.
    pub(super) start: u64,
    /// Commits before this time (TimestampTz) are older than the conflict horizon.
    pub(super) horizon: i64,
    /// In a join, the versions up to this horizon are not needed either.
    pub(super) join_horizon: Option<Horizon>,
    /// The provider knows nodes other than itself and this one.
    pub(super) others: bool,
    /// The provider received rows by a table sync within the conflict horizon.
    pub(super) copied: bool,
    /// The provider's clock, or its clock floor if that is later (TimestampTz). All rows are older.
    pub(super) now: i64,
    /// The times up to which it has pruned tombstones although older changes may still arrive.
    pub(super) pruned: Vec<ForcePruned>,
    /// Changes that it received are in quarantine there.
    pub(super) quarantine: bool,
    /// The provider has pending table syncs of its own.
    pub(super) copying: bool,
}

/// Begins a transaction whose snapshot is that of a new temporary slot.
pub(super) fn open_snapshot(
    connection: &mut Connection,
    slot: &str,
    horizon: Duration,
    here: NodeId,
    provider: NodeId,
) -> Result<SnapshotInfo, Failure> {
    limit_send_time(connection).map_err(Failure::Refused)?;
    let helper_slot = helper_slot(connection, slot)?;
    begin_reading(connection).map_err(Failure::Refused)?;
    let command = format!("CREATE_REPLICATION_SLOT \"{slot}\" TEMPORARY LOGICAL pg_ha USE_SNAPSHOT");
    let row = one(connection.query(&command, 4).map_err(Failure::Refused)?)?;
    // From here on only table locks are awaited, and their holder may be waiting for a table of ours.
    let mut first = "SET LOCAL lock_timeout = '60s';".to_owned();
    let start = position(&row, 1)?;
    if let Some(helper_slot) = helper_slot {
        first += &format!(
            "SELECT pg_catalog.pg_replication_slot_advance({0}, '{1}'); SELECT pg_catalog.pg_drop_replication_slot({0});",
            quote_literal(&helper_slot),
            pg_ha_model::Lsn(start)
        );
    }
    // In microseconds: a number has no time zone.
    let query = format!(
        "{first} SELECT (extract(epoch FROM pg_catalog.now() - timestamptz '2000-01-01 00:00:00+00') * 1000000)::bigint - {}, \
                EXISTS (SELECT FROM ha.nodes WHERE kind IN ('data', 'former') AND node_id NOT IN ({here}, {provider})), \
                EXISTS (SELECT FROM ha.row_versions), \
                (SELECT pg_catalog.string_agg(pg_catalog.concat_ws(' ', node_id, {}, {PRUNED_TABLES}), ',') \
                   FROM ha.forgotten_deletes f), {}, \
                EXISTS (SELECT FROM ha.exception_transactions WHERE state = 'pending'), \
                EXISTS (SELECT FROM ha.subscription_tables WHERE state = 'init'), ha.clock_floor()",
        horizon.as_micros(),
        micros("up_to"),
        micros("pg_catalog.clock_timestamp()")
    );
    let row = one(connection.query(&query, 8).map_err(Failure::Refused)?)?;
    let now = i64::max(number(&row, 4)?, number(&row, 7)?);
    Ok(SnapshotInfo {
        start,
        horizon: number(&row, 0)?,
        join_horizon: None,
        others: text(&row, 1)? == "t",
        copied: text(&row, 2)? == "t",
        pruned: match row.get(3) {
            Some(Some(_)) => pruned(text(&row, 3)?)?,
            _ => Vec::new(),
        },
        now,
        quarantine: text(&row, 5)? == "t",
        copying: text(&row, 6)? == "t",
    })
}

/// Makes the provider notice when it cannot send, or it would keep its slot and snapshot until the kernel's TCP timeout.
pub(super) fn limit_send_time(connection: &mut Connection) -> Result<(), StreamError> {
    let set_timeout = "SELECT pg_catalog.set_config('tcp_user_timeout', setting || unit, false) FROM pg_catalog.pg_settings \
                    WHERE name = 'wal_sender_timeout' AND pg_catalog.current_setting('tcp_user_timeout') IN ('0', '0ms')";
    connection.query(set_timeout, 1).map(drop)
}

/// Begins a transaction for reading rows. It has no snapshot yet.
pub(super) fn begin_reading(connection: &mut Connection) -> Result<(), StreamError> {
    let commands = [
        "BEGIN READ ONLY ISOLATION LEVEL REPEATABLE READ",
        // Rather an error than rows that row security hides.
        "SET row_security = off",
        // Keys are compared as text.
        "SET TimeZone = 'UTC'",
        // See the provider's copy guard.
        "SET pg_ha.knows_residency = on",
    ];
    connection.command(&commands.join("; "))
}

/// SQL for the oids of the tables and partitions that the entry `f` concerns. Null if that is not known.
const PRUNED_TABLES: &str = "(SELECT pg_catalog.string_agg(coalesce(t.relid::oid, r)::text, ' ') \
       FROM pg_catalog.unnest(f.relations) r \
       LEFT JOIN pg_catalog.pg_partition_tree(r) t ON true)";

/// Reads entries of a node, a time and the provider's tables.
fn pruned(entries: &str) -> Result<Vec<ForcePruned>, Failure> {
    let read = |entry: &str| {
        let mut words = entry.split(' ');
        let node = words.next()?.parse().ok()?;
        let up_to = words.next()?.parse().ok()?;
        let tables: Option<Vec<_>> = words.map(|oid| Some(oid.parse::<u32>().ok()?.into())).collect();
        Some(ForcePruned {
            node,
            up_to,
            tables: Some(tables?).filter(|tables| !tables.is_empty()),
        })
    };
    entries
        .split(',')
        .map(|entry| read(entry).ok_or_else(|| Failure::InvalidResponse(entry.to_owned())))
        .collect()
}

/// Creates a helper slot that later decodes past the start of the copy's slot, so that the latter is always readable
/// (see `SnapshotHelperSlot`). Returns None if the provider has no free slot.
fn helper_slot(connection: &mut Connection, slot: &str) -> Result<Option<String>, Failure> {
    let name = format!("{slot}_0");
    let command = format!("CREATE_REPLICATION_SLOT \"{name}\" TEMPORARY LOGICAL pg_ha NOEXPORT_SNAPSHOT");
    match connection.query(&command, 4) {
        Ok(_) => Ok(Some(name)),
        Err(StreamError::Provider { sqlstate, .. })
            if sqlstate == PgSqlErrorCode::ERRCODE_CONFIGURATION_LIMIT_EXCEEDED as i32 =>
        {
            Ok(None)
        }
        Err(error) => Err(Failure::Refused(error)),
    }
}

/// The provider's progress for other nodes. A snapshot taken afterwards contains all of it, since a new slot waits for
/// running transactions.
pub(super) fn progress(connection: &mut Connection) -> Result<Vec<NodeProgress>, Failure> {
    let rows = connection
        .query(copied_progress::QUERY, 4)
        .map_err(Failure::Refused)?;
    rows.iter()
        .map(|row| {
            Ok(NodeProgress {
                node_id: number(row, 0)?,
                node_uid: text(row, 1)?.to_owned(),
                lsn: position(row, 2)?,
                replication_sets: text(row, 3)?.to_owned(),
            })
        })
        .collect()
}

/// The provider's exact progress when its WAL ended at `start`. `before` is the progress read before that point.
pub(super) fn progress_at(
    connection: &mut Connection,
    start: u64,
    before: &[NodeProgress],
) -> Result<Vec<NodeProgress>, Failure> {
    let mut progress = progress(connection)?;
    // Whatever is applied by now was either applied at that point or is in the WAL after it. Retried transactions are
    // out of order.
    let query = format!(
        "SELECT o.node_id::text, (o.lane = 0)::text, f.lsn::text FROM ha.applied_after('{}') f \
           JOIN ha.origin_ids o ON o.roident = f.roident AND o.ordinal >= 0 AND o.lane < {}",
        pg_ha_model::Lsn(start),
        origins::retry_path_id(0)
    );
    let mut behind: HashMap<i32, Vec<AppliedAfter>> = HashMap::new();
    for row in &connection.query(&query, 3).map_err(Failure::Refused)? {
        behind.entry(number(row, 0)?).or_default().push(AppliedAfter {
            direct: text(row, 1)? == "true",
            position: pg_ha_model::Lsn(position(row, 2)?),
        });
    }
    for known in &mut progress {
        let before = before.iter().find(|before| before.node_id == known.node_id);
        known.lsn = sync_progress::applied_at_snapshot(
            before.map(|before| pg_ha_model::Lsn(before.lsn)),
            pg_ha_model::Lsn(known.lsn),
            behind.remove(&known.node_id).unwrap_or_default(),
        )
        .0;
    }
    Ok(progress)
}

impl ProviderTable {
    /// Fails if the provider has quarantined changes of the table, from any origin. They count as applied there, so
    /// neither the copy nor a stream would deliver them.
    pub(super) fn require_applied(&self, connection: &mut Connection) -> Result<(), Failure> {
        let names = self.names();
        let mut digests = Vec::new();
        for row in &connection.query(&names, 2).map_err(Failure::Refused)? {
            let shape = TableShape::new(text(row, 0)?, text(row, 1)?, []);
            digests.push(shape.table().cast_signed().to_string());
        }
        let first = format!(
            "SELECT c.exception_id::text, t.remote_origin::text \
               FROM ha.exception_transactions t JOIN ha.exception_changes c USING (transaction_id) \
              WHERE t.state = 'pending' AND c.table_digests && '{{{}}}'::bigint[] ORDER BY c.exception_id LIMIT 1",
            digests.join(",")
        );
        match connection.query(&first, 2).map_err(Failure::Refused)?.pop() {
            None => Ok(()),
            Some(row) => Err(Failure::InQuarantine {
                exception: text(&row, 0)?.to_owned(),
                origin: text(&row, 1)?.to_owned(),
            }),
        }
    }

    /// A query for all names under which the table's changes may arrive: its own, its ancestors' and its partitions'.
    fn names(&self) -> String {
        let oid = self.oid;
        format!(
            "SELECT n.nspname::text, c.relname::text \
               FROM (SELECT {oid}::oid AS relid UNION SELECT relid::oid FROM pg_catalog.pg_partition_tree({oid}) \
                      UNION SELECT relid::oid FROM pg_catalog.pg_partition_ancestors({oid})) t \
               JOIN pg_catalog.pg_class c ON c.oid = t.relid \
               JOIN pg_catalog.pg_namespace n ON n.oid = c.relnamespace"
        )
    }

    /// The nodes (id and name) from which the provider has yet to copy the table. Meanwhile it skips their changes to
    /// the table and counts them as applied.
    pub(super) fn pending_copy_sources(
        &self,
        connection: &mut Connection,
    ) -> Result<Vec<(i32, String)>, Failure> {
        let query = format!(
            "SELECT n.node_id::text, n.node_name::text \
               FROM ha.subscription_tables t JOIN ha.subscriptions s USING (subscription_id) \
               JOIN ha.nodes n ON n.node_name = s.provider_node \
              WHERE t.state = 'init' AND (t.nspname::text, t.relname::text) IN ({})",
            self.names()
        );
        let rows = connection.query(&query, 2).map_err(Failure::Refused)?;
        rows.iter()
            .map(|row| Ok((number(row, 0)?, text(row, 1)?.to_owned())))
            .collect()
    }

    /// The COPY that sends up to `limit` versions of the newest rows within the horizon, as rows of `ha.row_versions`.
    /// Rows without an origin belong to `provider`. Rows that the provider itself copied look older than they are, so
    /// its recorded versions are sent for them.
    pub(super) fn versions_command(
        &self,
        target: &Target,
        key: &KeyExpression,
        snapshot: &SnapshotInfo,
        limit: i32,
        provider: NodeId,
    ) -> String {
        let name = self.table.qualified_name();
        let only = if self.only { "ONLY " } else { "" };
        let condition = self.condition.as_deref().unwrap_or("true");
        let copied = snapshot.copied;
        // A parked row is ranked against the rows in the table, however old they are.
        let join_horizon = snapshot.join_horizon.filter(|_| !self.has_parked_rows);
        let oldest = join_horizon.map_or(snapshot.horizon, |known| snapshot.horizon.max(known.time + 1));
        // As a subquery it is evaluated once.
        let since = format!(
            "(SELECT timestamptz '2000-01-01 00:00:00+00' + interval '1 microsecond' * {oldest}::bigint)"
        );
        let mut is_new = format!("pg_catalog.pg_xact_commit_timestamp(xmin) >= {since}");
        // The commit timestamps of scattered transactions are read from disk, one page for each row.
        if let Some(Horizon {
            transaction: first @ 1..,
            ..
        }) = join_horizon
        {
            is_new = format!(
                "CASE WHEN pg_catalog.age(xmin) <= (SELECT pg_catalog.age('{first}'::xid8::xid)) THEN {is_new} END"
            );
        }
        let oid = self.oid;
        let (columns, digest) = (&key.columns, &key.digest);
        // Rows that an ALTER TABLE rewrote are older than its transaction.
        let changed = if copied {
            "xmin NOT IN (SELECT holds_for FROM ha.row_versions WHERE key = '')"
        } else {
            "true"
        };
        let written = format!(
            // A version is recorded for rows whose xmin is not the transaction that made the change.
            "SELECT r.key, coalesce(v.committed_at, r.ha_at) AS at, \
                    CASE WHEN v.committed_at IS NULL THEN coalesce(o.node_id, {provider}) ELSE v.origin END AS node, \
                    v.null_columns, r.ha_table \
               FROM (SELECT {digest} AS key, ha_table, ha_at, ha_origin, ha_xmin \
                       FROM (SELECT {columns}, tableoid AS ha_table, pg_catalog.pg_xact_commit_timestamp(xmin) AS ha_at, \
                                    pg_catalog.pg_xact_commit_timestamp_origin(xmin) AS ha_origin, xmin AS ha_xmin \
                               FROM {only}{name} \
                              WHERE {is_new} AND ({condition}) AND {changed} \
                              ORDER BY ha_at DESC LIMIT {limit}) youngest) r \
               LEFT JOIN ha.origin_ids o ON o.roident = (r.ha_origin).roident \
               LEFT JOIN ha.row_versions v \
                      ON v.relation = coalesce(pg_catalog.pg_partition_root({oid})::oid, {oid}::oid) \
                         AND v.key = r.key AND v.holds_for = r.ha_xmin"
        );
        let all = if copied {
            format!(
                "SELECT DISTINCT ON (key) * FROM ({written} \
                  UNION ALL \
                 SELECT v.key, v.committed_at, v.origin, v.null_columns, NULL FROM ha.row_versions v \
                  WHERE v.committed_at >= {since} AND v.key <> '' \
                    AND v.relation = coalesce(pg_catalog.pg_partition_root({oid})::oid, {oid}::oid)) both_kinds \
                  ORDER BY key, ha_table IS NULL, at DESC, node DESC LIMIT {limit}"
            )
        } else {
            written
        };
        let numbers: Vec<String> = target
            .columns
            .iter()
            .map(|column| format!("({}, {})", quote_literal(&column.name), column.index + 1))
            .collect();
        let numbers = numbers.join(", ");
        format!(
            "COPY (SELECT {}::oid, key, at, node, CASE WHEN null_columns IS NOT NULL THEN ARRAY( \
                          SELECT number FROM pg_catalog.pg_attribute JOIN (VALUES {numbers}) here (name, number) ON name = attname \
                           WHERE attrelid = coalesce(ha_table, {oid}) AND attnum = ANY (null_columns)) END \
                     FROM ({all}) found) TO STDOUT",
            key.relation.to_u32()
        )
    }

    /// The COPY that sends the table's tombstones, as rows of `ha.dead_row_entries`.
    pub(super) fn tombstones_command(&self, key: &KeyExpression, provider: NodeId) -> String {
        let (oid, relation) = (self.oid, key.relation.to_u32());
        format!(
            "COPY (SELECT {relation}::oid, key, step, at, node FROM {} \
                    WHERE relation = coalesce(pg_catalog.pg_partition_root({oid})::oid, {oid}::oid) \
                      AND key <> '' AND at IS NOT NULL) TO STDOUT",
            tombstones_subquery(tombstones::ENTRIES, provider)
        )
    }

    /// The last TRUNCATE that the provider has recorded for the table and for each of its partitions.
    pub(super) fn truncates(
        &self,
        connection: &mut Connection,
        provider: NodeId,
    ) -> Result<Vec<Truncated>, Failure> {
        let query = format!(
            "SELECT DISTINCT ON (c.oid) n.nspname::text, c.relname::text, {}::text, node::text, step::text FROM {} \
               JOIN pg_catalog.pg_class c ON c.oid = relation JOIN pg_catalog.pg_namespace n ON n.oid = c.relnamespace \
              WHERE relation = ANY ({}) AND key = '' AND at IS NOT NULL AND node IS NOT NULL \
              ORDER BY c.oid, at DESC, deaths.node DESC, deaths.step DESC",
            micros("at"),
            tombstones_subquery("ha.dead_row_entries", provider),
            with_partitions(&self.oid.to_string())
        );
        let rows = connection.query(&query, 5).map_err(Failure::Refused)?;
        rows.iter()
            .map(|row| {
                let name = (text(row, 0)?.to_owned(), text(row, 1)?.to_owned());
                Ok((name, (number(row, 2)?, number(row, 3)?), number(row, 4)?))
            })
            .collect()
    }

    /// The COPY that sends the table's parked rows, as rows of `ha.waiting_row_entries`.
    pub(super) fn parked_rows_command(&self, key: &KeyExpression) -> String {
        let (oid, relation) = (self.oid, key.relation.to_u32());
        format!(
            "COPY (SELECT {relation}::oid, w.key, {relation}::oid, w.columns, w.\"values\", w.committed_at, w.origin, \
                          w.null_columns, w.rivals, w.since \
                     FROM ha.waiting_row_entries w \
                    WHERE w.relation = coalesce(pg_catalog.pg_partition_root({oid})::oid, {oid}::oid)) TO STDOUT"
        )
    }

    /// The keys (as text) of parked rows that belong to partitions, and the qualified names of those partitions.
    pub(super) fn parked_row_partitions(
        &self,
        connection: &mut Connection,
    ) -> Result<(Vec<String>, Vec<String>), Failure> {
        let query = format!(
            "SELECT key::text, held_by::pg_catalog.regclass::text FROM ha.waiting_row_entries \
              WHERE relation = pg_catalog.pg_partition_root({})::oid",
            self.oid
        );
        let rows = connection.query(&query, 2).map_err(Failure::Refused)?;
        rows.iter()
            .map(|row| Ok((text(row, 0)?.to_owned(), text(row, 1)?.to_owned())))
            .collect()
    }

    fn column_list(&self) -> String {
        let columns = self.table.columns.iter();
        let names: Vec<String> = columns
            .map(|column| pg_ha_model::sql::quote_identifier(&column.name))
            .collect();
        names.join(", ")
    }

    /// The query for the rows of an ordinary table, to which a range's condition is appended.
    pub(super) fn range_query(&self) -> String {
        let (name, columns) = (self.table.qualified_name(), self.column_list());
        let condition = self.condition.as_deref().unwrap_or("true");
        format!("SELECT {columns} FROM ONLY {name} WHERE ({condition})")
    }

    /// The statement by which the provider sends the rows.
    pub(super) fn copy_command(&self, format: Format) -> String {
        let (name, columns) = (self.table.qualified_name(), self.column_list());
        let source = match &self.condition {
            None if self.only && !columns.is_empty() => format!("{name} ({columns})"),
            None if self.only => name,
            None => format!("(SELECT {columns} FROM {name})"),
            Some(condition) if self.only => format!("(SELECT {columns} FROM ONLY {name} WHERE {condition})"),
            Some(condition) => format!("(SELECT {columns} FROM {name} WHERE {condition})"),
        };
        format!("COPY {source} TO STDOUT WITH (FORMAT {})", format.as_str())
    }
}

/// A TRUNCATE: the table's schema and name, the time (TimestampTz) and node, and the step.
type Truncated = ((String, String), (i64, u16), u32);

/// A subquery for the provider's tombstones, each with its version. `entries` is SQL for their table.
fn tombstones_subquery(entries: &str, provider: NodeId) -> String {
    format!(
        "(SELECT d.relation, d.key, d.step, coalesce(d.committed_at, pg_catalog.pg_xact_commit_timestamp(d.xmin)) AS at, \
                 CASE WHEN d.committed_at IS NULL THEN coalesce(o.node_id, {provider}) ELSE d.origin END AS node \
            FROM {entries} d \
            LEFT JOIN ha.origin_ids o ON o.roident = (pg_catalog.pg_xact_commit_timestamp_origin(d.xmin)).roident) deaths"
    )
}

pub(super) type Row = Vec<Option<String>>;

pub(super) fn one(rows: Vec<Row>) -> Result<Row, Failure> {
    rows.into_iter()
        .next()
        .ok_or_else(|| Failure::InvalidResponse("the query returned no rows".to_owned()))
}

pub(super) fn text(row: &Row, column: usize) -> Result<&str, Failure> {
    row.get(column)
        .and_then(Option::as_deref)
        .ok_or_else(|| Failure::InvalidResponse(format!("column {column} is null or missing")))
}

/// A position in the WAL.
pub(super) fn position(row: &Row, column: usize) -> Result<u64, Failure> {
    let parsed = text(row, column)?.parse::<pg_ha_model::Lsn>();
    parsed
        .map(|lsn| lsn.0)
        .map_err(|error| Failure::InvalidResponse(error.to_string()))
}

pub(super) fn number<T: std::str::FromStr>(row: &Row, column: usize) -> Result<T, Failure> {
    let text = text(row, column)?;
    text.parse()
        .map_err(|_| Failure::InvalidResponse(format!("\"{text}\" is not a number")))
}
