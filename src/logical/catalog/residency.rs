//! `ha.residency_rules`, `ha.local_schemas` and `ha.residency_partners`: what a group keeps to itself.
//!
//! A rule narrows what the replication sets send. Reading needs no SPI and no privilege, so it works in logical decoding
//! and in hooks.

use std::collections::BTreeMap;
use std::ffi::CStr;

pub(crate) use pg_ha_replication::residency::Share;
use pgrx::pg_sys::{self, Oid};
use serde::{Deserialize, Serialize};

use super::ddl_log::TableName;
use super::dormancy::{self, State};
use super::membership::extension_relation;
use super::{residency_labels, row_filter, schema_mode};
use crate::pg::error::{Report, SqlResult, code_of_sqlstate};
use crate::pg::run_as::{self, Operation};
use crate::pg::systable::{self, CatalogRow};
use crate::pg::{encoding, relation, server, session, spi};

/// A new rule, as the DDL log and a join carry it.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Change {
    Table(TableName, Share),
    /// Whether the schema is local.
    Schema(String, bool),
}

/// A table or partition that stores rows, and what is sent of it.
#[derive(Serialize, Deserialize)]
pub(crate) struct Part {
    pub(crate) oid: u32,
    pub(crate) name: Option<TableName>,
    pub(crate) share: Share,
}

/// Which restrictions count: [`by_rule`], [`declared`] or [`effective`].
pub(crate) type Basis = fn(Oid) -> Share;

fn all<T>(table: &CStr, read: impl Fn(&CatalogRow) -> T) -> Vec<T> {
    extension_relation(table).map_or_else(Vec::new, |table| systable::all(table, read))
}

fn rows_of<T>(table: &CStr, index: &CStr, relation: Oid, read: impl Fn(&CatalogRow) -> T) -> Vec<T> {
    let mut rows = Vec::new();
    if let Some((table, index)) = extension_relation(table).zip(extension_relation(index)) {
        systable::each_with(table, index, relation, |row| rows.push(read(&row)));
    }
    rows
}

/// Reads a rule, or a member of a replication set.
fn share_in(row: &CatalogRow) -> Share {
    Share {
        is_local: row.boolean(c"is_local"),
        row_filter: row
            .text(c"row_filter")
            .map(|text| encoding::decode(text.as_bytes())),
        columns: row.names(c"columns"),
    }
}

pub(crate) fn local_schemas() -> Vec<String> {
    all(c"local_schemas", |row| row.name(c"schema_name"))
}

/// Whether any rule keeps something back.
pub(crate) fn has_rules() -> bool {
    !local_schemas().is_empty() || !all(c"residency_rules", share_in).iter().all(Share::is_whole)
}

/// All rules, for a node that joins.
pub(crate) fn rules() -> Vec<Change> {
    let tables = all(c"residency_rules", |row| {
        let name = server::relation_name(row.integer(c"relation").cast_unsigned().into())?;
        Some(Change::Table(name, share_in(row)))
    });
    let schemas = local_schemas().into_iter().map(|name| Change::Schema(name, true));
    schemas.chain(tables.into_iter().flatten()).collect()
}

/// The rule that names this relation itself.
pub(crate) fn own_rule(relation: Oid) -> Option<Share> {
    rows_of(c"residency_rules", c"residency_rules_pkey", relation, share_in).pop()
}

/// What the rules let through. The nearest one decides on the rows: the table's own, that of its schema unless its parent is
/// there too, and then the parent's. A column list holds for all partitions.
pub(crate) fn by_rule(table: Oid) -> Share {
    by_rule_with(table, own_rule(table))
}

/// [`by_rule`], if the table had this rule of its own.
pub(crate) fn by_rule_with(table: Oid, mut own: Option<Share>) -> Share {
    let (chain, schemas) = (systable::with_ancestors(table), local_schemas());
    let schema = |level: usize| Some(server::relation_name(*chain.get(level)?)?.0);
    let mut rules = chain.iter().enumerate().filter_map(|(level, holder)| {
        let rule = if level == 0 { own.take() } else { own_rule(*holder) };
        rule.or_else(|| {
            let is_local = schemas.contains(&schema(level)?) && schema(level) != schema(level + 1);
            is_local.then_some(Share::LOCAL)
        })
    });
    let nearest = rules.next().unwrap_or_default();
    rules.fold(nearest, |share, above| {
        share.and(Share {
            columns: above.columns,
            ..Share::default()
        })
    })
}

/// Whether other groups receive a set. Those of a cluster subscribe to the same sets of each other.
fn is_exchanged(set_id: i32) -> bool {
    const LAST_PREDEFINED: i32 = 3;
    if set_id <= LAST_PREDEFINED || !schema_mode::is_automatic() {
        return true;
    }
    let received = all(c"subscription_catalog", |row| {
        row.names(c"replication_sets").unwrap_or_default()
    })
    .concat();
    let is_received =
        |row: &CatalogRow| row.integer(c"set_id") == set_id && received.contains(&row.name(c"set_name"));
    received.is_empty() || all(c"replication_sets", is_received).contains(&true)
}

/// What the replication sets send. A table in no set counts as local only if schema mode `automatic` would have added it.
fn by_sets(table: Oid) -> Share {
    let mut sent = Share::LOCAL;
    for holder in systable::with_ancestors(table) {
        let members = rows_of(
            c"replication_set_tables",
            c"replication_set_tables_pkey",
            holder,
            |row| {
                let covers = holder == table || row.boolean(c"include_partitions");
                (covers && is_exchanged(row.integer(c"set_id"))).then(|| share_in(row))
            },
        );
        sent = members.into_iter().flatten().fold(sent, Share::or);
    }
    let is_exempt = || {
        !rows_of(
            c"exempt_tables",
            c"exempt_tables_pkey",
            systable::partition_root(table),
            |_| (),
        )
        .is_empty()
    };
    let is_chosen = || {
        relation::is_ordinary_table(table)
            && schema_mode::is_automatic()
            && (dormancy::state() == State::Awake || is_exempt())
    };
    if sent.is_local && !is_chosen() {
        Share::default()
    } else {
        sent
    }
}

/// What both the rules and the sets let through.
pub(crate) fn declared(table: Oid) -> Share {
    by_rule(table).and(by_sets(table))
}

/// The [`declared`] share, except in schema mode `manual`. There a node's sets do not tell which of its rows others
/// have.
pub(crate) fn effective(table: Oid) -> Share {
    if schema_mode::is_automatic() {
        declared(table)
    } else {
        by_rule(table)
    }
}

/// Whether a table stays in its group only because no set sends it. Such a table may be for staging, so a statement or a
/// comparison that names it may send its rows.
pub(crate) fn is_only_unreplicated(table: Oid) -> bool {
    family(table)
        .into_iter()
        .all(|member| by_sets(member).is_local && by_rule(member).is_whole())
}

/// A table with its partitions and inheritance children, parents first. Locks none.
pub(crate) fn family(table: Oid) -> Vec<Oid> {
    match relation::kind(table) {
        'r' | 'p' => relation::inheritors(table, pg_sys::NoLock as i32),
        _ => vec![table],
    }
}

/// The leaves of a partitioned table, or else the relation itself.
pub(crate) fn parts(table: Oid, basis: Basis) -> Vec<Part> {
    let mut leaves = if relation::kind(table) == 'p' {
        family(table)
    } else {
        Vec::new()
    };
    leaves.retain(|leaf| relation::kind(*leaf) == 'r');
    if leaves.is_empty() {
        leaves.push(table);
    }
    let part = |leaf: Oid| Part {
        oid: leaf.to_u32(),
        name: server::relation_name(leaf),
        share: basis(leaf),
    };
    leaves.into_iter().map(part).collect()
}

/// The SQL condition of the rows that these parts send. None: all.
pub(crate) fn condition(parts: &[Part]) -> Option<String> {
    let mut shares = Vec::from_iter(parts.iter().map(|part| (part.oid, part.share.clone())));
    let mut known = BTreeMap::new();
    for (oid, share) in &mut shares {
        if let Some(filter) = share.row_filter.take() {
            let condition = known
                .entry(filter)
                .or_insert_with_key(|filter| row_filter::sql::condition((*oid).into(), filter));
            share.row_filter = Some(condition.clone());
        }
    }
    pg_ha_replication::residency::condition(shares.iter().map(|(oid, share)| (*oid, share)))
}

/// The SQL condition of the rows that a share sends of one table or partition. None: all.
pub(crate) fn rows(table: Oid, share: &Share) -> Option<String> {
    match &share.row_filter {
        Some(filter) => Some(row_filter::sql::condition(table, filter)),
        None => share.rows().map(str::to_owned),
    }
}

/// Whether no column list of these parts leaves a column out.
pub(crate) fn lists_column(parts: &[Part], name: &str) -> bool {
    parts
        .iter()
        .all(|part| part.share.is_local || part.share.has_column(name))
}

/// `local`, `shared` or `partial`, for a relation with its partitions.
pub(crate) fn summary(table: Oid, basis: Basis) -> &'static str {
    let parts = parts(table, basis);
    if parts.iter().all(|part| part.share.is_local) || relation::kind(table) == 'm' && is_private(table) {
        "local"
    } else if parts.iter().all(|part| part.share.is_whole()) {
        "shared"
    } else {
        "partial"
    }
}

/// Whether a query of this relation can return what other groups must not get.
pub(crate) fn is_private(table: Oid) -> bool {
    // A materialized view may be older than the rule of its source.
    let sources = match own_rule(table) {
        Some(_) => vec![table],
        None => relation::through_views(vec![table]),
    };
    let mut stored = sources
        .into_iter()
        .flat_map(family)
        .filter(|it| matches!(relation::kind(*it), 'r' | 'm'));
    stored.any(|table| !effective(table).is_whole())
}

/// Replaces a relation's rule, and its label. Needs a superuser.
pub(crate) fn store(table: Oid, share: &Share) -> SqlResult<()> {
    replace(table, Some(share))
}

/// Lets a relation follow its schema and parent again. Needs a superuser.
pub(crate) fn remove(table: Oid) -> SqlResult<()> {
    replace(table, None)
}

fn replace(table: Oid, rule: Option<&Share>) -> SqlResult<()> {
    spi::execute(
        "DELETE FROM ha.residency_rules WHERE relation = $1::regclass",
        &[table.into()],
    )?;
    if let Some(share) = rule {
        spi::execute(
            "INSERT INTO ha.residency_rules VALUES ($1::regclass, $2, $3, $4)",
            &[
                table.into(),
                share.is_local.into(),
                share.row_filter.as_deref().into(),
                share.columns.clone().into(),
            ],
        )?;
    }
    family(table).into_iter().for_each(server::invalidate_relation);
    session::log_invalidations();
    residency_labels::update(table);
    Ok(())
}

impl Change {
    /// The relation that it names, if this node has it.
    pub(crate) fn table(&self) -> Option<Oid> {
        match self {
            Change::Table((schema, name), _) => session::find_relation(schema, name),
            Change::Schema(..) => None,
        }
    }

    /// Stores it on this node. Needs a superuser.
    pub(crate) fn store(&self) -> SqlResult<()> {
        match self {
            Change::Table(_, share) => self.table().map_or(Ok(()), |table| store(table, share)),
            Change::Schema(name, is_local) => {
                spi::execute(
                    "DELETE FROM ha.local_schemas WHERE schema_name = $1::name",
                    &[name.as_str().into()],
                )?;
                if *is_local {
                    spi::execute(
                        "INSERT INTO ha.local_schemas VALUES ($1::name)",
                        &[name.as_str().into()],
                    )?;
                }
                server::invalidate_all_relations();
                session::log_invalidations();
                residency_labels::update_schema(name)
            }
        }
    }
}

/// The other group of a major upgrade, by its id, and whether it is sent this group's private rows yet.
pub(crate) fn partner() -> Option<(i32, bool)> {
    all(c"residency_partners", |row| {
        (row.integer(c"node_id"), row.boolean(c"is_receiver"))
    })
    .pop()
}

/// Whether this group's changes include private rows.
pub(crate) fn is_partner(group: impl Into<i32>) -> bool {
    partner().is_some_and(|(id, _)| id == group.into())
}

/// The rules that hold for what is sent to a group.
pub(crate) fn basis_towards(group: i32) -> Basis {
    if partner() == Some((group, true)) {
        |_| Share::default()
    } else {
        by_rule
    }
}

/// The SQL condition of the rows that a TRUNCATE or a copy of this group may remove here. None: all.
pub(crate) fn rows_shared_with(group: u16, table: Oid) -> Option<String> {
    condition(&parts(table, by_rule)).filter(|_| !is_partner(group))
}

/// The qualified and quoted name of a relation.
pub(crate) fn quoted(table: Oid) -> String {
    let (schema, name) = server::relation_name(table).unwrap_or_default();
    pgrx::spi::quote_qualified_identifier(schema, name)
}

/// Runs SQL that may call a table's code as its owner, and past row security. Filters get the settings that they need.
pub(crate) fn as_owner<T>(
    table: Oid,
    operation: Operation,
    work: impl FnOnce() -> Result<T, spi::Error>,
) -> SqlResult<T> {
    run_as::set_mirrored(schema_mode::covers_keyless_tables());
    let outcome = run_as::as_owner_of(table, &quoted(table), operation, || server::with_canonical(work));
    Ok(outcome.map_err(|error| Report::new(code_of_sqlstate(error.sqlstate()), error.to_string()))??)
}

/// Counts the rows of one table or partition that meet a condition, up to a limit.
pub(crate) fn count_rows(table: Oid, condition: &str, limit: i64) -> SqlResult<i64> {
    if server::blocks_of(table) == 0 {
        return Ok(0);
    }
    let sql = format!(
        "SELECT pg_catalog.count(*) FROM (SELECT FROM ONLY {} WHERE {condition} LIMIT {limit}) r",
        quoted(table)
    );
    Ok(as_owner(table, Operation::Read, || {
        spi::read_one(&sql, &[], |row| row.get(1))
    })?
    .unwrap_or(0))
}
