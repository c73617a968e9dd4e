//! `ha.column_merge_rules` and `ha.conflict_resolvers`: how concurrent changes to a table are resolved.
//!
//! Every change sends an invalidation with its commit, so that running decoding sessions and appliers reload the
//! table's rules.

use pg_ha_replication::conflict::MergeRule;
use pg_ha_replication::conflict::types::{ConflictType, Version};
use pgrx::pg_sys::Oid;

use super::repset_tables::own_trigger_ddl;
use crate::pg::server;
use crate::pg::spi::{Error, execute, read, read_one};
use crate::shmem;

/// A column of a table, as far as a merge rule asks.
pub(crate) struct Column {
    /// `pg_attribute.attnum`; below 0 for system columns.
    pub(crate) number: i16,
    pub(crate) type_oid: Oid,
    /// `pg_type.typtype`: `d` for a domain.
    pub(crate) type_kind: char,
    pub(crate) type_name: String,
    pub(crate) generated: bool,
    /// It belongs to the primary key or the replica identity index.
    pub(crate) key: bool,
}

/// The column of this name.
pub(crate) fn column(relation: Oid, name: &str) -> Result<Option<Column>, Error> {
    read_one(
        "SELECT a.attnum, a.atttypid, t.typtype::text, pg_catalog.format_type(a.atttypid, a.atttypmod), \
                a.attgenerated <> '', \
                EXISTS (SELECT FROM pg_catalog.pg_index i \
                         WHERE i.indrelid = a.attrelid AND (i.indisprimary OR i.indisreplident) \
                           AND a.attnum = ANY ((i.indkey::int2[])[0:i.indnkeyatts - 1])) \
           FROM pg_catalog.pg_attribute a JOIN pg_catalog.pg_type t ON t.oid = a.atttypid \
          WHERE a.attrelid = $1 AND a.attname = $2::text::name AND NOT a.attisdropped",
        &[relation.into(), name.into()],
        |row| {
            let kind: String = row.get(3)?;
            Ok(Column {
                number: row.get(1)?,
                type_oid: row.get(2)?,
                type_kind: kind.chars().next().unwrap_or(' '),
                type_name: row.get(4)?,
                generated: row.get(5)?,
                key: row.get(6)?,
            })
        },
    )
}

/// Whether rows of the table can be found by an index: the replica identity's, or a primary key that is checked at
/// once.
pub(crate) fn has_key_index(relation: Oid) -> Result<bool, Error> {
    Ok(read_one(
        "SELECT 1 FROM pg_catalog.pg_index i WHERE i.indrelid = $1 AND i.indisvalid \
            AND (i.indisreplident OR i.indisprimary AND i.indimmediate)",
        &[relation.into()],
        |row| row.get::<i32>(1),
    )?
    .is_some())
}

/// The rules of a table's columns, by the columns' names now.
pub(crate) fn merge_rules(relation: Oid) -> Result<Vec<(String, MergeRule)>, Error> {
    read(
        "SELECT a.attname::text, r.rule FROM ha.column_merge_rules r \
           JOIN pg_catalog.pg_attribute a ON a.attrelid = r.relation AND a.attnum = r.column_number \
          WHERE r.relation = $1::oid::regclass ORDER BY 1",
        &[relation.into()],
        |row| {
            let rule: String = row.get(2)?;
            let rule = MergeRule::from_name(&rule).ok_or(Error::Content {
                table: "ha.column_merge_rules",
                reason: rule,
            })?;
            Ok((row.get(1)?, rule))
        },
    )
}

/// The numbers of the columns with the rule `delta`.
pub(crate) fn delta_columns(relation: Oid) -> Result<Vec<i16>, Error> {
    read(
        "SELECT column_number FROM ha.column_merge_rules WHERE relation = $1::oid::regclass AND rule = 'delta' ORDER BY 1",
        &[relation.into()],
        |row| row.get(1),
    )
}

/// Gives a column a rule; [`MergeRule::LastUpdate`] takes it away.
pub(crate) fn set_merge_rule(relation: Oid, column: &str, number: i16, rule: MergeRule) -> Result<(), Error> {
    execute(
        "DELETE FROM ha.column_merge_rules WHERE relation = $1::oid::regclass AND column_number = $2",
        &[relation.into(), number.into()],
    )?;
    if rule != MergeRule::LastUpdate {
        execute(
            "INSERT INTO ha.column_merge_rules (relation, column_name, rule, column_number) \
             VALUES ($1::oid::regclass, $2::text::name, $3, $4)",
            &[
                relation.into(),
                column.into(),
                rule.as_str().into(),
                number.into(),
            ],
        )?;
    }
    invalidate(relation)
}

/// The trigger's name. It sorts after most user triggers, since the pre-image must include their changes to the row.
pub(crate) const TRIGGER: &str = "~ha_merge_columns";

/// An SQL condition: the arguments of trigger `g`, which decoding reads, are the numbers of the table's `delta`
/// columns. A dump restores the old numbers, which are wrong if columns had been dropped. Numbers of dropped columns
/// are ignored.
const TRIGGER_ARGS_MATCH: &str = "ARRAY(SELECT n.column_number FROM ha.column_merge_rules n \
                            WHERE n.relation = g.tgrelid::regclass AND n.rule = 'delta' ORDER BY 1) \
     = ARRAY(SELECT o.attnum FROM pg_catalog.pg_attribute o \
              WHERE o.attrelid = g.tgrelid AND NOT o.attisdropped AND o.attnum::text = ANY ( \
                    pg_catalog.string_to_array(pg_catalog.encode(g.tgargs, 'escape'), E'\\\\000')) ORDER BY 1)";

/// Creates the triggers that pg_upgrade left out, and re-creates those with outdated column numbers.
pub(crate) fn fix_triggers() -> Result<(), Error> {
    execute("SELECT ha.create_missing_triggers()", &[])?;
    let tables: Vec<(Oid, String)> = read(
        &format!(
            "SELECT g.tgrelid, pg_catalog.format('%I.%I', s.nspname, c.relname) FROM pg_catalog.pg_trigger g \
               JOIN pg_catalog.pg_class c ON c.oid = g.tgrelid JOIN pg_catalog.pg_namespace s ON s.oid = c.relnamespace \
              WHERE g.tgname = $1::text::name AND g.tgparentid = 0 \
                AND g.tgrelid::regclass IN (SELECT relation FROM ha.column_merge_rules) AND NOT {TRIGGER_ARGS_MATCH}"
        ),
        &[TRIGGER.into()],
        columns!(_, _),
    )?;
    for (relation, table) in tables {
        set_trigger(&table, Some(&delta_columns(relation)?))?;
    }
    Ok(())
}

/// Whether the table has the trigger: None if not, else whether its arguments match the `delta` columns.
pub(crate) fn trigger(relation: Oid) -> Result<Option<bool>, Error> {
    read_one(
        &format!(
            "SELECT {TRIGGER_ARGS_MATCH} FROM pg_catalog.pg_trigger g \
               JOIN pg_catalog.pg_proc p ON p.oid = g.tgfoid JOIN pg_catalog.pg_namespace n ON n.oid = p.pronamespace \
              WHERE g.tgrelid = $1 AND g.tgname = $2::text::name AND n.nspname = 'ha' AND p.proname = 'merge_columns'"
        ),
        &[relation.into(), TRIGGER.into()],
        |row| row.get(1),
    )
}

/// Creates or drops a table's trigger. `table`: its name, qualified and quoted; `delta_columns`: the numbers of the
/// columns with the rule `delta`, which decoding reads from the trigger's arguments.
pub(crate) fn set_trigger(table: &str, delta_columns: Option<&[i16]>) -> Result<(), Error> {
    let name = pgrx::spi::quote_identifier(TRIGGER);
    let there = read_one(
        "SELECT EXISTS (SELECT FROM pg_catalog.pg_trigger WHERE tgrelid = $1::pg_catalog.regclass AND tgname = $2::text::name)",
        &[table.into(), TRIGGER.into()],
        |row| row.get::<bool>(1),
    )?;
    if there == Some(true) {
        own_trigger_ddl(&format!("DROP TRIGGER {name} ON {table}"))?;
    }
    let Some(delta_columns) = delta_columns else {
        return Ok(());
    };
    let numbers: Vec<String> = delta_columns.iter().map(i16::to_string).collect();
    own_trigger_ddl(&format!(
        "CREATE TRIGGER {name} BEFORE INSERT OR UPDATE ON {table} \
         FOR EACH ROW EXECUTE FUNCTION ha.merge_columns({})",
        numbers.join(", ")
    ))?;
    // Otherwise it would block DROP EXTENSION.
    own_trigger_ddl(&format!(
        "ALTER TRIGGER {name} ON {table} DEPENDS ON EXTENSION pg_ha"
    ))
}

/// Drops the table's own internal trigger that calls this function of schema `ha`, if it has one.
pub(crate) fn drop_internal_trigger(relation: Oid, function: &str) -> Result<(), Error> {
    let statements: Vec<String> = read(
        "SELECT pg_catalog.format('DROP TRIGGER %I ON %s', g.tgname, g.tgrelid::regclass) \
           FROM pg_catalog.pg_trigger g JOIN pg_catalog.pg_proc p ON p.oid = g.tgfoid \
          WHERE g.tgrelid = $1 AND g.tgisinternal AND g.tgparentid = 0 \
            AND p.pronamespace = 'ha'::regnamespace AND p.proname = $2::text::name",
        &[relation.into(), function.into()],
        |row| row.get(1),
    )?;
    statements
        .iter()
        .try_for_each(|statement| execute(statement, &[]).map(drop))
}

/// Whether the table and its partitions have internal triggers, and all of those are pg_ha's.
pub(crate) fn has_only_our_internal_triggers(relation: Oid) -> Result<bool, Error> {
    let only_ours = read_one(
        "SELECT pg_catalog.bool_and(p.pronamespace = 'ha'::regnamespace) IS TRUE \
           FROM pg_catalog.pg_trigger g JOIN pg_catalog.pg_proc p ON p.oid = g.tgfoid \
          WHERE g.tgisinternal \
            AND g.tgrelid IN (SELECT $1 UNION SELECT relid FROM pg_catalog.pg_partition_tree($1::oid::regclass))",
        &[relation.into()],
        |row| row.get(1),
    )?;
    Ok(only_ours == Some(true))
}

/// Keeps writers of the table out until the transaction ends: no transaction shall write under two rules.
pub(crate) fn lock(table: &str) -> Result<(), Error> {
    execute(&format!("LOCK TABLE {table} IN SHARE ROW EXCLUSIVE MODE"), &[])?;
    Ok(())
}

/// Sets the resolver for a conflict type; None: use the setting for all tables. It bypasses the view, whose trigger does not
/// fire in an applier.
pub(crate) fn set_resolver(
    relation: Oid,
    conflict_type: &str,
    resolver: Option<(&str, Option<&(String, String)>)>,
) -> Result<(), Error> {
    execute(
        "DELETE FROM ha.resolver_catalog WHERE relation = $1::oid::regclass AND conflict_type = $2",
        &[relation.into(), conflict_type.into()],
    )?;
    if let Some((resolver, function)) = resolver {
        execute(
            "INSERT INTO ha.resolver_catalog (relation, conflict_type, resolver, function_schema, function_name) \
             VALUES ($1::oid::regclass, $2, $3, $4::text::name, $5::text::name)",
            &[
                relation.into(),
                conflict_type.into(),
                resolver.into(),
                function.map(|(schema, _)| schema.as_str()).into(),
                function.map(|(_, name)| name.as_str()).into(),
            ],
        )?;
    }
    invalidate(relation)
}

/// A function that may be meant by a name.
pub(crate) struct Function {
    /// Its schema and name.
    pub(crate) name: (String, String),
    /// With its schema and arguments.
    pub(crate) signature: String,
    pub(crate) returns: String,
    /// `pg_proc.prokind`.
    pub(crate) kind: char,
    pub(crate) returns_set: bool,
    pub(crate) volatile: bool,
    /// It has the arguments of a resolver.
    pub(crate) fits: bool,
    /// The table's owner may call it.
    pub(crate) callable: bool,
}

/// The argument types of a resolver function.
pub(crate) const RESOLVER_ARGUMENTS: &str =
    "text, jsonb, timestamp with time zone, name, jsonb, timestamp with time zone, name";

/// The functions of this schema and name.
pub(crate) fn functions(schema: &str, name: &str, for_table: Oid) -> Result<Vec<Function>, Error> {
    read(
        "SELECT pg_catalog.format('%I.%I(%s)', n.nspname, p.proname, pg_catalog.oidvectortypes(p.proargtypes)), \
                coalesce(pg_catalog.pg_get_function_result(p.oid), 'nothing'), p.prokind::text, p.proretset, \
                p.provolatile = 'v', \
                pg_catalog.oidvectortypes(p.proargtypes) = $3, \
                pg_catalog.has_function_privilege(c.relowner, p.oid, 'EXECUTE') \
                    AND pg_catalog.has_schema_privilege(c.relowner, n.oid, 'USAGE') \
           FROM pg_catalog.pg_proc p JOIN pg_catalog.pg_namespace n ON n.oid = p.pronamespace, \
                pg_catalog.pg_class c \
          WHERE n.nspname = $1::text::name AND p.proname = $2::text::name AND c.oid = $4 \
          ORDER BY 6 DESC, 1",
        &[
            schema.into(),
            name.into(),
            RESOLVER_ARGUMENTS.into(),
            for_table.into(),
        ],
        |row| {
            let kind: String = row.get(3)?;
            Ok(Function {
                name: (schema.to_owned(), name.to_owned()),
                signature: row.get(1)?,
                returns: row.get(2)?,
                kind: kind.chars().next().unwrap_or(' '),
                returns_set: row.get(4)?,
                volatile: row.get(5)?,
                fits: row.get(6)?,
                callable: row.get(7)?,
            })
        },
    )
}

/// One side of a conflict, for a resolver function.
pub(crate) struct ConflictSide {
    /// As JSON.
    pub(crate) row: Option<String>,
    /// As far as it is known.
    pub(crate) version: Option<Version>,
}

impl ConflictSide {
    /// When it was committed (TimestampTz), and the name of the node that did.
    fn commit_info(&self) -> (Option<i64>, Option<String>) {
        let Some(version) = self.version else {
            return (None, None);
        };
        let id = u32::from(version.origin.get());
        let node = shmem::nodes().into_iter().find(|node| node.node_id == id);
        (
            Some(version.timestamp.0),
            node.map(|node| node.node_name.as_str().to_owned()),
        )
    }
}

/// Calls a resolver function as the current user and returns its result. Its errors propagate.
pub(crate) fn call_resolver(
    function: Oid,
    kind: ConflictType,
    local: &ConflictSide,
    remote: &ConflictSide,
) -> Result<Option<String>, Error> {
    let name: Option<String> = read_one(
        "SELECT pg_catalog.format('%I.%I', n.nspname, p.proname) \
           FROM pg_catalog.pg_proc p JOIN pg_catalog.pg_namespace n ON n.oid = p.pronamespace WHERE p.oid = $1",
        &[function.into()],
        |row| row.get(1),
    )?;
    let Some(name) = name else { return Ok(None) };
    let ((local_at, local_by), (remote_at, remote_by)) = (local.commit_info(), remote.commit_info());
    let at = |number: u32| {
        format!("'2000-01-01 00:00:00+00'::timestamptz + ${number}::bigint * interval '1 microsecond'")
    };
    let result = read_one(
        &format!(
            "SELECT {name}($1::text, $2::jsonb, {}, $4::name, $5::jsonb, {}, $7::name)",
            at(3),
            at(6)
        ),
        &[
            kind.as_str().into(),
            local.row.as_deref().into(),
            local_at.into(),
            local_by.as_deref().into(),
            remote.row.as_deref().into(),
            remote_at.into(),
            remote_by.as_deref().into(),
        ],
        |row| row.maybe::<String>(1),
    )?;
    Ok(result.flatten())
}

/// The parts of a qualified name; raises where it is none.
pub(crate) fn parse_name(name: &str) -> Result<Vec<String>, Error> {
    read_one("SELECT pg_catalog.parse_ident($1)", &[name.into()], |row| {
        row.get(1)
    })?
    .ok_or(Error::Null { column: 1 })
}

/// A table's rules in the form that nodes compare: readable text that is equal exactly if the rules are.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct RuleSummary {
    pub(crate) schema: String,
    pub(crate) name: String,
    pub(crate) columns: String,
    pub(crate) resolvers: String,
}

/// The query for those summaries, also run on other nodes.
pub(crate) const DESCRIBE: &str =
    "SELECT nspname::text, relname::text, columns, resolvers FROM ha.rules_of($1::text[])";

/// Schema, table, column and rule of all that have one.
pub(crate) const COLUMNS: &str = "SELECT n.nspname::text, c.relname::text, r.column_name::text, r.rule \
       FROM ha.column_merge_rules r JOIN pg_catalog.pg_class c ON c.oid = r.relation \
       JOIN pg_catalog.pg_namespace n ON n.oid = c.relnamespace ORDER BY 1, 2, 3";

/// Schema, table, type of conflict, and resolver of all that have one; a function by its qualified name.
pub(crate) const RESOLVERS: &str = "SELECT n.nspname::text, c.relname::text, r.conflict_type, \
            coalesce((SELECT pg_catalog.format('%I.%I', m.nspname, p.proname) FROM pg_catalog.pg_proc p \
                        JOIN pg_catalog.pg_namespace m ON m.oid = p.pronamespace WHERE p.oid = r.function), r.resolver) \
       FROM ha.conflict_resolvers r JOIN pg_catalog.pg_class c ON c.oid = r.relation \
       JOIN pg_catalog.pg_namespace n ON n.oid = c.relnamespace ORDER BY 1, 2, 3";

/// The table of this name.
pub(crate) fn relation_named(schema: &str, name: &str) -> Result<Option<Oid>, Error> {
    read_one(
        "SELECT c.oid FROM pg_catalog.pg_class c JOIN pg_catalog.pg_namespace n ON n.oid = c.relnamespace \
          WHERE n.nspname = $1::text::name AND c.relname = $2::text::name",
        &[schema.into(), name.into()],
        |row| row.get(1),
    )
}

/// The rules of these tables (quoted names), and of all that have any.
pub(crate) fn describe(tables: &[String]) -> Result<Vec<RuleSummary>, Error> {
    read(
        DESCRIBE,
        &[tables.to_vec().into()],
        columns!(RuleSummary: schema, name, columns, resolvers),
    )
}

/// Tables with merge rules and without the trigger that carries them out, or with one that does not fire, or not for
/// all.
pub(crate) fn without_trigger() -> Result<Vec<String>, Error> {
    read(
        &format!(
            "SELECT DISTINCT r.relation::text FROM ha.column_merge_rules r \
              WHERE NOT EXISTS (SELECT FROM pg_catalog.pg_trigger g \
                                  JOIN pg_catalog.pg_proc p ON p.oid = g.tgfoid \
                                  JOIN pg_catalog.pg_namespace n ON n.oid = p.pronamespace \
                                 WHERE g.tgrelid = r.relation AND g.tgenabled IN ('O', 'A') \
                                   AND n.nspname = 'ha' AND p.proname = 'merge_columns' AND {TRIGGER_ARGS_MATCH}) \
              ORDER BY 1"
        ),
        &[],
        |row| row.get(1),
    )
}

/// The table itself and, where it is partitioned, everything below it.
fn invalidate(relation: Oid) -> Result<(), Error> {
    let relations: Vec<Oid> = read(
        "SELECT c.oid FROM pg_catalog.pg_class c WHERE c.oid = $1 \
         UNION SELECT relid::oid FROM pg_catalog.pg_partition_tree($1::oid::regclass)",
        &[relation.into()],
        |row| row.get(1),
    )?;
    relations.into_iter().for_each(server::invalidate_relation);
    Ok(())
}
