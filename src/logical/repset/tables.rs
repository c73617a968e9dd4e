//! `ha.repset_add_table`, `ha.repset_add_tables`, `ha.repset_add_all_tables`, `ha.repset_remove_table`.

use std::collections::HashSet;

use pg_ha_replication::pattern::Pattern;
use pgrx::pg_sys::Oid;
use pgrx::pg_sys::errcodes::PgSqlErrorCode as Code;

use super::{INSERT_ONLY, require};
use crate::logical::catalog::repset_tables::{self as members, DEFAULT, Member};
use crate::logical::catalog::repsets::{self, Actions, ReplicationSet};
use crate::logical::catalog::residency;
use crate::logical::catalog::strict_checks;
use crate::logical::catalog::{dormancy, row_filter, schema_mode, subscription_tables};
use crate::logical::ddl;
use crate::node::local::reject_in_recovery;
use crate::pg::error::{Report, SqlResult, quoted_list, replace_error, sentence};
use crate::pg::relation::{self, ColumnKind, Relation};
use crate::pg::{bgworker, session, systable};

/// The arguments of `ha.repset_add_table`.
pub(crate) struct NewSetTable {
    pub(crate) set_name: String,
    pub(crate) relation: Oid,
    pub(crate) synchronize: bool,
    pub(crate) columns: Option<Vec<String>>,
    pub(crate) row_filter: Option<String>,
    pub(crate) include_partitions: bool,
}

pub(crate) fn require_relation(oid: Oid) -> SqlResult<Relation> {
    relation::by_oid(oid)?.ok_or_else(|| {
        report!(
            ERRCODE_UNDEFINED_TABLE,
            "relation with OID {} does not exist",
            oid.to_u32()
        )
        .detail("There is no such row in pg_class.")
        .hint("Pass the name of a table.")
    })
}

/// The error for a relation that cannot be in any set.
pub(crate) fn unsuitable(relation: &Relation) -> Option<Report> {
    let name = relation.quoted();
    let reject = |code, what: String, detail: &str, hint: &str| {
        Some(Report::new(code, what).detail(detail).hint(hint))
    };
    let wrong_kind = |kind: &str, hint: &str| {
        reject(
            Code::ERRCODE_WRONG_OBJECT_TYPE,
            format!("{name} is {kind} and cannot be replicated"),
            "Only ordinary and partitioned tables can be replicated.",
            hint,
        )
    };
    let base = "Add its underlying tables.";
    if relation.is_system {
        return reject(
            Code::ERRCODE_WRONG_OBJECT_TYPE,
            format!("{name} is a system catalog and cannot be replicated"),
            "It belongs to PostgreSQL or to pg_ha and is local to this server.",
            "Add only user tables.",
        );
    }
    match relation.kind {
        'r' | 'p' => {}
        'v' => return wrong_kind("a view", base),
        'm' => {
            return wrong_kind(
                "a materialized view",
                "Add its underlying tables, and refresh it on each node.",
            );
        }
        'f' => {
            return wrong_kind(
                "a foreign table",
                "Its rows are stored on another server. Add the table there.",
            );
        }
        'S' => {
            return wrong_kind(
                "a sequence",
                "Add it with ha.repset_add_seq(), and the table that uses it with ha.repset_add_table().",
            );
        }
        'i' | 'I' => return wrong_kind("an index", "Add the table it belongs to."),
        _ => return wrong_kind("not a table", "Add a table."),
    }
    match relation.persistence {
        't' => reject(
            Code::ERRCODE_WRONG_OBJECT_TYPE,
            format!("{name} is a temporary table and cannot be replicated"),
            "It exists in one session only, and its changes are not in the WAL.",
            "Make it an ordinary table.",
        ),
        'u' => reject(
            Code::ERRCODE_WRONG_OBJECT_TYPE,
            format!("{name} is an unlogged table and cannot be replicated"),
            "Its changes are not in the WAL.",
            &format!("ALTER TABLE {name} SET LOGGED"),
        ),
        _ => None,
    }
}

fn keyless(relation: &Relation, set_name: &str) -> Report {
    let name = relation.quoted();
    let detail =
        format!("Set \"{set_name}\" replicates updates or deletes, which need a key to identify the row.");
    let hint = if relation.replica_identity == 'n' {
        format!(
            "Run ALTER TABLE {name} REPLICA IDENTITY DEFAULT and use a primary key, or add the table to \
         {INSERT_ONLY}."
        )
    } else if relation.has_primary_key {
        format!("A deferrable key cannot be used. Make it NOT DEFERRABLE, or add the table to {INSERT_ONLY}.")
    } else {
        format!("Add a primary key to it, or add it to {INSERT_ONLY}.")
    };
    report!(
        ERRCODE_OBJECT_NOT_IN_PREREQUISITE_STATE,
        "table {name} has no primary key or replica identity"
    )
    .detail(detail)
    .hint(hint)
}

/// Adds one table.
pub(crate) fn repset_add_table(new: NewSetTable) -> SqlResult<bool> {
    let set = require(&new.set_name)?;
    let relation = require_relation(new.relation)?;
    let (synchronize, include_partitions) = (new.synchronize, new.include_partitions);
    reject_in_recovery("change a replication set")?;
    if let Some(error) = unsuitable(&relation) {
        return Err(error);
    }
    if new.columns.is_some() || new.row_filter.is_some() {
        strict_checks::require_eventual(relation.oid, "filter the rows or columns of")?;
    }
    let columns = match new.columns {
        Some(columns) => Some(require_columns(&relation, columns)?),
        None => None,
    };
    if relation.kind == 'p' && !include_partitions && (columns.is_some() || new.row_filter.is_some()) {
        return Err(report!(
            ERRCODE_INVALID_PARAMETER_VALUE,
            "cannot use columns or row_filter for table {} without its partitions",
            relation.quoted()
        )
        .detail("A partitioned table stores its rows only in its partitions.")
        .hint("Set include_partitions to true, or add the partitions individually."));
    }
    if synchronize && !set.actions.insert {
        return Err(report!(
            ERRCODE_INVALID_PARAMETER_VALUE,
            "cannot copy data through replication set \"{}\" because it does not replicate inserts",
            set.name
        )
        .detail("Subscribers receive no new rows for tables in this set.")
        .hint("Omit synchronize_data, or enable inserts for the set with ha.repset_alter()."));
    }
    let row_filter = new
        .row_filter
        .map(|filter| row_filter::canonical_text(relation.oid, &filter))
        .transpose()?;
    let member = Member {
        relation: relation.oid,
        columns,
        row_filter,
        include_partitions,
    };
    require_replicable(&relation, &member, &set.name, set.actions)?;
    prepare_restriction(&member, &set)?;
    dormancy::assign_now(relation.oid)?;
    if members::contains(set.id, relation.oid)? {
        return Err(report!(
            ERRCODE_DUPLICATE_OBJECT,
            "table {} is already in replication set \"{}\"",
            relation.quoted(),
            set.name
        )
        .detail("A table can be in several sets, but only once in each.")
        .hint("To change how it is replicated, first remove it with ha.repset_remove_table()."));
    }
    if relation.kind == 'p' && !include_partitions {
        report!(
            ERRCODE_SUCCESSFUL_COMPLETION,
            "table {} is not replicated until its partitions are added individually",
            relation.quoted()
        )
        .detail("A partitioned table stores its rows only in its partitions.")
        .notice();
    }
    let too_long = report!(
        ERRCODE_PROGRAM_LIMIT_EXCEEDED,
        "columns and row_filter for table {} are too long",
        relation.quoted()
    )
    .detail("They must fit in one 8 kB catalog row, so that logical decoding can read their past values.")
    .hint("Name fewer columns, or write a shorter filter.");
    // A joining node takes its source's sets before it has the levels.
    let before = (!bgworker::is_own())
        .then(|| ddl::divergence::Before::note(&[relation.oid], ddl::divergence::Triggers::OfTables));
    let before = before.transpose()?;
    replace_error(too_long.code(), &too_long, || members::insert(set.id, &member))?;
    if let Some(before) = before {
        session::next_command();
        before.require_no_more(&[])?;
    }
    if synchronize {
        // Before the first change that is sent through the set.
        subscription_tables::emit_copy_request(relation.oid, &set.name)?;
    }
    Ok(true)
}

/// In schema mode `automatic` the other groups have the same table, and a row filter or column list makes this one differ.
fn prepare_restriction(member: &Member, set: &ReplicationSet) -> SqlResult<()> {
    if member.columns.is_none() && member.row_filter.is_none() || !schema_mode::is_automatic() {
        return Ok(());
    }
    // In a further set, the list may be meant for a subscriber outside the cluster.
    let is_only = set.id == DEFAULT || !is_member(DEFAULT, member.relation)?;
    if let Some(columns) = member.columns.as_ref().filter(|_| set.actions.insert && is_only) {
        for part in residency::parts(member.relation, residency::by_rule) {
            super::private_columns::require_defaults(part.oid.into(), columns)?;
        }
    }
    ddl::private::note_own_choice()
}

/// The error for the first unlogged table. Its changes are not in the WAL, so they cannot be replicated.
fn unlogged(tables: &[Relation]) -> Option<Report> {
    let name = tables.iter().find(|table| table.persistence != 'p')?.quoted();
    Some(
        report!(ERRCODE_WRONG_OBJECT_TYPE, "table {name} is unlogged")
            .detail("Its changes are not in the WAL.")
            .hint(format!("ALTER TABLE {name} SET LOGGED")),
    )
}

/// Checks that the set can replicate the table and each of its partitions. It must be logged. For updates and deletes
/// it needs a replica identity, which the column list must include and to which the row filter is limited. In schema
/// mode `automatic` the whole row stands in for a missing one.
pub(crate) fn require_replicable(
    relation: &Relation,
    member: &Member,
    set_name: &str,
    actions: Actions,
) -> SqlResult<()> {
    require_replicable_below(relation, relation.oid, member, set_name, actions)
}

/// Checks that the set can replicate the table, and its partitions from `part` down.
fn require_replicable_below(
    relation: &Relation,
    part: Oid,
    member: &Member,
    set_name: &str,
    actions: Actions,
) -> SqlResult<()> {
    let filter_columns = match &member.row_filter {
        Some(filter) => row_filter::check(relation.oid, filter)?,
        None => Vec::new(),
    };
    let mut tables = vec![relation.clone()];
    if relation.kind == 'p' && member.include_partitions {
        tables.extend(relation::leaf_partitions(part)?);
    }
    if let Some(error) = unlogged(&tables) {
        return Err(error);
    }
    let covers_keyless = schema_mode::covers_keyless_tables();
    if !actions.need_key() || covers_keyless && member.columns.is_none() && member.row_filter.is_none() {
        return Ok(());
    }
    let sends = format!("Set \"{set_name}\" replicates updates or deletes");
    for table in tables {
        if !table.has_identity && !covers_keyless {
            return Err(keyless(&table, set_name));
        }
        let name = table.quoted();
        let mut key = relation::identity_columns(table.oid)?;
        let list = |columns: &[String]| quoted_list(columns.iter().map(String::as_str));
        let sent = relation::columns(table.oid)?;
        if covers_keyless && !(table.has_identity && key.iter().all(|column| sent.contains(column))) {
            key.clone_from(&sent);
        }
        if let Some(generated) = key.iter().find(|column| !sent.contains(column)) {
            return Err(report!(
                ERRCODE_FEATURE_NOT_SUPPORTED,
                "replica identity of table {name} contains generated column \"{generated}\""
            )
            .detail("Generated columns are not sent, so the subscriber could not identify the row.")
            .hint(format!(
                "Use another replica identity, or add the table to {INSERT_ONLY}."
            )));
        }
        if let Some(columns) = &member.columns
            && let Some(missing) = key.iter().find(|column| !columns.contains(column))
        {
            return Err(report!(
                ERRCODE_INVALID_COLUMN_REFERENCE,
                "column list of table {name} does not include replica identity column \"{missing}\""
            )
            .detail(format!("{sends}, which identify rows by {}.", list(&key)))
            .hint(format!(
                "Add these columns to the list, or add the table to {INSERT_ONLY}."
            )));
        }
        if let Some(outside) = filter_columns.iter().find(|column| !key.contains(column)) {
            return Err(report!(ERRCODE_INVALID_COLUMN_REFERENCE, "row_filter of table {name} uses column \"{outside}\", which is not in the replica identity")
            .detail(format!(
                "{sends}. Their old row contains only {}, so the filter could not be evaluated on it.",
                list(&key)
            ))
            .hint(format!(
                "Filter by these columns, or ALTER TABLE {name} REPLICA IDENTITY FULL, or add the table to {INSERT_ONLY}."
            )));
        }
    }
    Ok(())
}

pub(crate) fn require_columns(relation: &Relation, columns: Vec<String>) -> SqlResult<Vec<String>> {
    let name = relation.quoted();
    if columns.is_empty() {
        return Err(report!(
            ERRCODE_INVALID_PARAMETER_VALUE,
            "argument \"columns\" must not be empty"
        )
        .detail("Rows without columns cannot be replicated.")
        .hint("Name at least one column, or omit the argument to replicate all columns."));
    }
    let known = relation::columns(relation.oid)?;
    let Some(wrong) = columns.iter().find(|column| !known.contains(column)) else {
        return Ok(columns);
    };
    let (code, message) = match relation::column_kind(relation.oid, wrong)? {
        ColumnKind::Missing => (
            Code::ERRCODE_UNDEFINED_COLUMN,
            format!("column \"{wrong}\" of table {name} does not exist"),
        ),
        ColumnKind::System => (
            Code::ERRCODE_INVALID_COLUMN_REFERENCE,
            format!("cannot replicate system column \"{wrong}\""),
        ),
        ColumnKind::Generated => (
            Code::ERRCODE_INVALID_COLUMN_REFERENCE,
            format!("cannot replicate generated column \"{wrong}\" of table {name}"),
        ),
    };
    Err(Report::new(code, message)
        .detail(format!(
            "The table has columns {}.",
            quoted_list(known.iter().map(String::as_str))
        ))
        .hint("Name columns that exist and are not generated."))
}

/// The result for one table.
pub(crate) struct AddTableResult {
    pub(crate) relation: Oid,
    /// The set it is in now, if any.
    pub(crate) set_name: Option<String>,
    pub(crate) reason: String,
}

/// Adds the tables that match a pattern. `path` holds the schemas of the caller's search path, in order.
pub(crate) fn repset_add_tables(set_name: &str, text: &str, path: &[u32]) -> SqlResult<Vec<AddTableResult>> {
    let set = require(set_name)?;
    reject_in_recovery("change a replication set")?;
    let invalid = |detail: &str| {
        report!(ERRCODE_INVALID_PARAMETER_VALUE, "invalid pattern \"{text}\"")
            .detail(detail)
            .hint("Write it as for psql's \\d: 'pgbench_*', 'public.*', '\"Mixed Case\"'.")
    };
    let pattern = Pattern::parse(text).map_err(|error| invalid(&sentence(&error.to_string())))?;
    let broken = invalid("The unquoted part is not a valid regular expression.");
    let mut matching = replace_error(Code::ERRCODE_INVALID_REGULAR_EXPRESSION, &broken, || {
        relation::tables_matching(pattern.schema.as_deref(), Some(&pattern.name))
    })?;
    if pattern.schema.is_none() {
        matching = visible(matching, path);
    }
    if matching.is_empty() {
        return Err(
            report!(ERRCODE_UNDEFINED_TABLE, "no table matches the pattern \"{text}\"")
                .detail(if pattern.schema.is_none() {
                    "A pattern without a schema matches only tables in the search path.".to_owned()
                } else {
                    "Views, sequences and system tables are not considered.".to_owned()
                })
                .hint("Check the spelling, or name the schema: 'public.*'."),
        );
    }
    add_all(&set, matching, false)
}

/// The tables that can be named without their schema, as psql shows them.
fn visible(tables: Vec<Relation>, path: &[u32]) -> Vec<Relation> {
    let path_index = |table: &Relation| path.iter().position(|schema| *schema == table.schema_oid);
    let first = tables
        .iter()
        .filter_map(|table| Some((path_index(table)?, table.name.clone())))
        .fold(
            std::collections::HashMap::new(),
            |mut first, (path_index, name)| {
                let best = first.entry(name).or_insert(path_index);
                *best = path_index.min(*best);
                first
            },
        );
    tables
        .into_iter()
        .filter(|table| path_index(table).is_some() && path_index(table) == first.get(&table.name).copied())
        .collect()
}

/// Adds the eligible tables. A partition is skipped if its root is among the tables, because the root covers it.
fn add_all(set: &ReplicationSet, tables: Vec<Relation>, synchronize: bool) -> SqlResult<Vec<AddTableResult>> {
    let oids: HashSet<Oid> = tables.iter().map(|table| table.oid).collect();
    let fallback = repsets::by_name(INSERT_ONLY)?;
    let mut outcomes = Vec::new();
    for table in tables {
        if table.partition_root.is_some_and(|root| oids.contains(&root)) {
            continue;
        }
        let partitions = match table.kind {
            'p' => relation::leaf_partitions(table.oid)?,
            _ => Vec::new(),
        };
        let skipped = match unsuitable(&table).or_else(|| unlogged(&partitions)) {
            Some(error) => Some(error.message().to_owned()),
            // CREATE EXTENSION fills such a table on every node. One that was added by name stays.
            None if members::contains(set.id, table.oid)? => None,
            None => members::extension_of(table.oid)?
                .map(|extension| format!("table {} belongs to extension \"{extension}\"", table.quoted())),
        };
        if let Some(why) = skipped {
            outcomes.push(AddTableResult {
                relation: table.oid,
                set_name: None,
                reason: format!("skipped: {why}"),
            });
            continue;
        }
        let has_key = table.has_identity && partitions.iter().all(|partition| partition.has_identity);
        let lacks_key = set.actions.need_key() && !has_key && !schema_mode::covers_keyless_tables();
        let target = match (&fallback, lacks_key) {
            (_, false) => set,
            (Some(fallback), true) if !fallback.actions.need_key() => fallback,
            (_, true) => return Err(keyless(&table, &set.name)),
        };
        let added = !is_member(target.id, table.oid)?;
        if added {
            dormancy::assign_now(table.oid)?;
            members::insert(target.id, &Member::whole(table.oid))?;
            if synchronize && target.actions.insert {
                subscription_tables::emit_copy_request(table.oid, &target.name)?;
            }
        }
        let done = if added { "added" } else { "already in the set" };
        outcomes.push(AddTableResult {
            relation: table.oid,
            set_name: Some(target.name.clone()),
            reason: if lacks_key {
                format!("no primary key or replica identity: {done}, inserts only")
            } else {
                done.to_owned()
            },
        });
    }
    Ok(outcomes)
}

/// While multi-master is dormant, a table that is due counts as a member of the set `default`.
fn is_member(set_id: i32, table: Oid) -> SqlResult<bool> {
    Ok(members::contains(set_id, table)? || set_id == DEFAULT && dormancy::is_due(table)?)
}

/// Adds all tables of some schemas.
pub(crate) fn repset_add_all_tables(
    set_name: &str,
    schemas: &[String],
    synchronize: bool,
) -> SqlResult<bool> {
    let set = require(set_name)?;
    reject_in_recovery("change a replication set")?;
    let mut tables = Vec::new();
    for schema in schemas {
        if !relation::schema_exists(schema)? {
            return Err(
                report!(ERRCODE_INVALID_SCHEMA_NAME, "schema \"{schema}\" does not exist")
                    .detail("No table was added.")
                    .hint("Check the spelling."),
            );
        }
        if schema.starts_with("pg_") || matches!(schema.as_str(), "information_schema" | "ha") {
            return Err(report!(
                ERRCODE_WRONG_OBJECT_TYPE,
                "the tables of schema \"{schema}\" cannot be replicated"
            )
            .detail("It belongs to PostgreSQL or to pg_ha.")
            .hint("Specify only user schemas."));
        }
        tables.extend(relation::tables_of_schema(schema)?);
    }
    let names: std::collections::HashMap<Oid, String> =
        tables.iter().map(|table| (table.oid, table.quoted())).collect();
    for outcome in add_all(&set, tables, synchronize)? {
        if outcome.set_name.as_deref() != Some(set.name.as_str()) {
            let name = names.get(&outcome.relation).map_or("a table", String::as_str);
            report!(
                ERRCODE_SUCCESSFUL_COMPLETION,
                match &outcome.set_name {
                    Some(other) => format!("table {name} was added to replication set \"{other}\" instead"),
                    None => format!("table {name} was skipped"),
                }
            )
            .detail(outcome.reason)
            .notice();
        }
    }
    Ok(true)
}

/// Removes a table from a set.
pub(crate) fn repset_remove_table(set_name: &str, relation: Oid) -> SqlResult<bool> {
    let set = require(set_name)?;
    let relation = require_relation(relation)?;
    reject_in_recovery("change a replication set")?;
    strict_checks::require_eventual(relation.oid, "change the replication sets of")?;
    if is_member(set.id, relation.oid)? {
        dormancy::exempt(relation.oid)?;
        members::delete(set.id, relation.oid)?;
        ddl::private::note_own_choice()?;
        return Ok(true);
    }
    Err(report!(
        ERRCODE_UNDEFINED_OBJECT,
        "table {} is not in replication set \"{}\"",
        relation.quoted(),
        set.name
    )
    .detail("Nothing was changed.")
    .hint("See ha.replication_set_tables for the tables in each set."))
}

/// Rejects a change of a table's definition after which the set could not replicate it. Decoding uses historic
/// definitions, so a later fix would not help the changes made in between. The table may be a partition of a member.
pub(crate) fn repset_check_table(set_id: i32, relation: Option<Oid>) -> SqlResult<()> {
    let (Some(set), Some(oid)) = (repsets::by_id(set_id)?, relation) else {
        return Ok(());
    };
    for holder in systable::with_ancestors(oid) {
        if let Some(member) = members::member(set.id, holder)? {
            check_member(&set, &member, oid)?;
        }
    }
    Ok(())
}

fn check_member(set: &ReplicationSet, member: &Member, altered: Oid) -> SqlResult<()> {
    let Some(relation) = relation::by_oid(member.relation)? else {
        return Ok(());
    };
    let checked = match member.columns.clone() {
        Some(columns) => require_columns(&relation, columns).map(drop),
        None => Ok(()),
    };
    let Err(error) =
        checked.and_then(|()| require_replicable_below(&relation, altered, member, &set.name, set.actions))
    else {
        return Ok(());
    };
    // A table that loses its key is moved to the other predefined set when the statement ends.
    if error.code() != Code::ERRCODE_WRONG_OBJECT_TYPE && ddl::sets::is_about_to_assign(set.id, member) {
        return Ok(());
    }
    let (code, hint) = match error.code() {
        // Unlike a replica identity, this can be set when a partition is created. So it gets a SQLSTATE that the event
        // trigger does not downgrade to a warning.
        Code::ERRCODE_WRONG_OBJECT_TYPE => (
            Code::ERRCODE_WRONG_OBJECT_TYPE,
            "Keep the table logged, or first remove it from the set with ha.repset_remove_table().",
        ),
        _ => (
            Code::ERRCODE_OBJECT_NOT_IN_PREREQUISITE_STATE,
            "Provide what is missing first, or remove the table from the set with ha.repset_remove_table() \
             and add it again afterwards.",
        ),
    };
    Err(Report::new(
        code,
        format!(
            "replication set \"{}\" could no longer replicate table {}",
            set.name,
            relation.quoted()
        ),
    )
    .detail(match error.detail_text() {
        Some(detail) => format!("{} {detail}", sentence(error.message())),
        None => sentence(error.message()),
    })
    .hint(hint))
}
