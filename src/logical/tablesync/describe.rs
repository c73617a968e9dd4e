//! Table descriptions: what the provider's catalogs say about the tables of one copy.
//!
//! Each query covers all tables. For a small table, planning a query would cost more than sending the rows.
//! `OFFSET 0` makes a subquery run once per table. Joined freely, with the missing statistics of new sets, it may run
//! once per pair of tables.

use std::collections::{HashMap, HashSet};
use std::rc::Rc;

use pg_ha_model::sql::quote_literal;
use pg_ha_replication::residency::both;
use pgrx::pg_sys;

use super::provider::{ProviderTable, Row, number, position, text};
use super::worker::Failure;
use crate::logical::apply::exec::target::{RemoteColumn, RemoteTable};
use crate::logical::catalog::residency::{self, Part};
use crate::logical::catalog::subscription_tables::{PendingTable, wanted};
use crate::pg::relation::with_partitions;
use crate::pg::walreceiver::Connection;

/// Describes the tables as of the snapshot, with the columns and rows that the stream sends. The result has an entry
/// for each table, in order: its description, or why it cannot be copied.
pub(super) fn describe(
    connection: &mut Connection,
    tables: &[&PendingTable],
    sets: &[String],
    subscriber: u16,
) -> Result<Vec<Result<ProviderTable, Failure>>, Failure> {
    let wanted = wanted(sets);
    let relations = relations(connection, &wanted, tables)?;
    let oids = relations.values().flatten().map(|row| number(row, 1));
    let oids = oid_array(oids.collect::<Result<Vec<u32>, _>>()?);
    let memberships = memberships(connection, &wanted, &oids, subscriber)?;
    let columns = columns(connection, &wanted, &oids)?;
    let describe_one = |(place, table): (u32, &&PendingTable)| {
        let row = rows_of(&relations, place).first().ok_or(Failure::TableMissing)?;
        let (oid, kind) = (number(row, 1)?, text(row, 2)?);
        if !matches!(kind, "r" | "p") {
            return Err(Failure::NoTable);
        }
        if let Some(Some(ancestor)) = row.get(3) {
            return Err(Failure::PartOf(ancestor.clone()));
        }
        let memberships = rows_of(&memberships, oid);
        let parts = memberships
            .first()
            .and_then(|row| row.get(3)?.as_deref())
            .unwrap_or("[]");
        let parts: Vec<Part> =
            serde_json::from_str(parts).map_err(|error| Failure::InvalidResponse(error.to_string()))?;
        let mut columns = rows_of(&columns, oid)
            .iter()
            .map(column)
            .collect::<Result<Vec<_>, _>>()?;
        columns.retain(|column| residency::lists_column(&parts, &column.name));
        let by_rules = memberships.first().and_then(|row| row.get(5)?.clone());
        let condition = both(condition(oid, memberships, CONDITION)?, by_rules);
        let has_column_list = columns.len() < number(row, 7)?;
        let is_local = !parts.is_empty() && parts.iter().all(|part| part.share.is_local);
        Ok(ProviderTable {
            // No filter can be applied to them.
            has_parked_rows: text(row, 4)? == "true" && condition.is_none() && !has_column_list,
            condition,
            set_filter: own_filter(oid, memberships),
            parts,
            has_column_list,
            table: Rc::new(RemoteTable {
                namespace: table.schema.clone(),
                name: table.name.clone(),
                full_identity: false,
                columns,
            }),
            only: kind == "r",
            oid,
            server_version: number(row, 5)?,
            has_tombstones: text(row, 6)? == "true" && !is_local,
        })
    };
    Ok((0..).zip(tables).map(describe_one).collect())
}

/// The columns of [`memberships`] with the stored filter, and with its form for a query on the provider.
const FILTER: usize = 2;
const CONDITION: usize = 4;

/// Rows by the number in their first column.
type Groups = HashMap<u32, Vec<Row>>;

fn query_groups(connection: &mut Connection, query: &str, columns: usize) -> Result<Groups, Failure> {
    let mut groups = Groups::new();
    for row in connection.query(query, columns).map_err(Failure::Refused)? {
        groups.entry(number(&row, 0)?).or_default().push(row);
    }
    Ok(groups)
}

fn rows_of(groups: &Groups, key: u32) -> &[Row] {
    groups.get(&key).map_or(&[], Vec::as_slice)
}

fn oid_array(oids: impl IntoIterator<Item = u32>) -> String {
    let oids: Vec<String> = oids.into_iter().map(|oid| oid.to_string()).collect();
    format!("'{{{}}}'::pg_catalog.oid[]", oids.join(","))
}

/// By place in `tables`: the oid, the kind, an ancestor that is published with its partitions, whether rows are parked,
/// the server's version, whether there may be tombstones, and the number of stored columns.
fn relations(connection: &mut Connection, wanted: &str, tables: &[&PendingTable]) -> Result<Groups, Failure> {
    let name = |(place, table): (usize, &&PendingTable)| {
        format!(
            "({place}, {}::name, {}::name)",
            quote_literal(&table.schema),
            quote_literal(&table.name)
        )
    };
    let names: Vec<String> = tables.iter().enumerate().map(name).collect();
    let query = format!(
        "WITH {wanted} \
         SELECT t.place::text, c.oid::bigint::text, c.relkind::text, \
                CASE WHEN c.relispartition THEN \
                     (SELECT a.relid::regclass::text FROM pg_catalog.pg_partition_ancestors(c.oid) a \
                        JOIN wanted w ON w.relid = a.relid WHERE a.relid <> c.oid AND w.include_partitions LIMIT 1) END, \
                EXISTS (SELECT FROM ha.waiting_row_entries p \
                         WHERE p.relation = coalesce(pg_catalog.pg_partition_root(c.oid)::oid, c.oid))::text, \
                pg_catalog.current_setting('server_version_num'), \
                (c.relkind = 'p' OR c.relispartition \
                 OR (SELECT min(d.relation) FROM ha.dead_row_entries d WHERE d.relation = c.oid) IS NOT NULL)::text, \
                (SELECT count(*) FROM pg_catalog.pg_attribute \
                  WHERE attrelid = c.oid AND attnum > 0 AND NOT attisdropped AND attgenerated = '')::text \
           FROM (VALUES {}) t (place, nspname, relname) \
           JOIN pg_catalog.pg_namespace n ON n.nspname = t.nspname \
           JOIN pg_catalog.pg_class c ON c.relnamespace = n.oid AND c.relname = t.relname",
        names.join(", ")
    );
    query_groups(connection, &query, 8)
}

/// By table: the oid and row filter of each membership that sends inserts of the table or of one of its partitions.
/// Then that filter as a condition that raises no error, between the table's residency rules and their condition.
fn memberships(
    connection: &mut Connection,
    wanted: &str,
    oids: &str,
    subscriber: u16,
) -> Result<Groups, Failure> {
    let query = format!(
        "WITH {wanted} SELECT t.root::bigint::text, m.relid::bigint::text, m.row_filter, \
                ha.residency_parts(t.root, {subscriber})::text, ha.filter_condition(m.relid, m.row_filter), \
                ha.residency_condition(t.root, {subscriber}) \
           FROM pg_catalog.unnest({oids}) t (root), LATERAL \
                (SELECT w.relid, w.row_filter FROM wanted w JOIN pg_catalog.pg_class c ON c.oid = w.relid \
                  WHERE w.replicate_insert AND (w.include_partitions OR c.relkind <> 'p') \
                    AND w.relid = ANY ({}) OFFSET 0) m",
        with_partitions("t.root")
    );
    query_groups(connection, &query, 6)
}

/// The row filter without the memberships of partitions, so that it fits the subscriber's table too.
fn own_filter(oid: u32, memberships: &[Row]) -> Option<String> {
    let own = memberships
        .iter()
        .filter(|row| number(row, 1).is_ok_and(|member: u32| member == oid));
    condition(oid, &Vec::from_iter(own.cloned()), FILTER).ok()?
}

/// The row filter: a row is sent if it passes the filter of any set that contains the table or the row's partition.
/// None means all rows.
fn condition(oid: u32, memberships: &[Row], column: usize) -> Result<Option<String>, Failure> {
    let mut conditions = Vec::new();
    let mut published = false;
    for membership in memberships {
        let member: u32 = number(membership, 1)?;
        let filter = membership.get(column).and_then(Option::as_deref);
        published |= member == oid;
        match (member == oid, filter) {
            (true, None) => return Ok(None),
            (true, Some(filter)) => conditions.push(format!("({filter})")),
            (false, filter) => conditions.push(format!(
                "(tableoid IN (SELECT relid FROM pg_catalog.pg_partition_tree({member})) AND ({}))",
                filter.unwrap_or("true")
            )),
        }
    }
    if published {
        Ok(Some(conditions.join(" OR ")))
    } else {
        Err(Failure::NotPublished)
    }
}

/// By table, the columns that the sets send: those of the lists, with the key where rows have to be found again.
fn columns(connection: &mut Connection, wanted: &str, oids: &str) -> Result<Groups, Failure> {
    let query = format!(
        "WITH {wanted} \
         SELECT a.attrelid::bigint::text, a.attname::text, a.atttypid::bigint::text, n.nspname || '.' || t.typname, \
                a.atttypmod::text \
           FROM pg_catalog.pg_attribute a JOIN pg_catalog.pg_class c ON c.oid = a.attrelid \
           JOIN pg_catalog.pg_type t ON t.oid = a.atttypid \
           JOIN pg_catalog.pg_namespace n ON n.oid = t.typnamespace \
          WHERE a.attrelid = ANY ({oids}) AND a.attnum > 0 AND NOT a.attisdropped AND a.attgenerated = '' \
            AND EXISTS (SELECT FROM wanted w \
                         WHERE w.relid = a.attrelid AND w.relid = ANY ({oids}) \
                           AND (w.columns IS NULL OR a.attname::text = ANY (w.columns) \
                                OR w.needs_key AND (c.relreplident = 'f' OR EXISTS \
                                   (SELECT FROM pg_catalog.pg_index i \
                                     WHERE i.indrelid = c.oid AND a.attnum = ANY (i.indkey) \
                                       AND (c.relreplident = 'd' AND i.indisprimary \
                                            OR c.relreplident = 'i' AND i.indisreplident))))) \
          ORDER BY a.attnum"
    );
    query_groups(connection, &query, 5)
}

fn column(row: &Row) -> Result<RemoteColumn, Failure> {
    Ok(RemoteColumn {
        name: text(row, 1)?.to_owned(),
        type_oid: pg_sys::Oid::from_u32(number(row, 2)?),
        type_name: text(row, 3)?.to_owned(),
        typmod: number(row, 4)?,
        key: false,
        counted: true,
    })
}

/// For each of these tables, in order: it or its partitions if they were rewritten or truncated since the snapshot, and
/// an LSN before which that was committed (the server flushes such a commit before it is visible). Rewritten rows are
/// invisible to the snapshot, so the copy has none of them. Call this while the copy has the tables locked.
pub(super) fn rewritten(
    connection: &mut Connection,
    oids: &[u32],
) -> Result<Vec<(HashSet<String>, u64)>, Failure> {
    let query = format!(
        "SELECT root::bigint::text, name, pg_catalog.pg_current_wal_flush_lsn()::text \
           FROM (SELECT t.root, (SELECT pg_catalog.format('%I.%I', n.nspname, c.relname) \
                                   FROM pg_catalog.pg_class c JOIN pg_catalog.pg_namespace n ON n.oid = c.relnamespace \
                                  WHERE c.oid = part AND c.relkind = 'r' \
                                    AND c.relfilenode <> pg_catalog.pg_relation_filenode(part)) AS name \
                   FROM pg_catalog.unnest({}) t (root), pg_catalog.unnest({}) part) found \
          WHERE name IS NOT NULL",
        oid_array(oids.iter().copied()),
        with_partitions("t.root")
    );
    let found = query_groups(connection, &query, 3)?;
    let of_table = |oid: &u32| {
        let (mut names, mut before) = (HashSet::new(), 0);
        for row in rows_of(&found, *oid) {
            names.insert(text(row, 1)?.to_owned());
            before = before.max(position(row, 2)?);
        }
        Ok((names, before))
    };
    oids.iter().map(of_table).collect()
}
