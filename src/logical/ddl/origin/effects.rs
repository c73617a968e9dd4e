//! What a statement has done that its text would not repeat on another node, and how that is sent along.

use std::collections::BTreeMap;

use pg_ha_replication::ddl::text;
use pgrx::pg_sys::{self, Oid};
use pgrx::spi::{quote_identifier, quote_literal, quote_qualified_identifier};

use super::{expressions, extension, foreign, rows};
use crate::logical::catalog::ddl_log::{self, ConcurrentIndex, Entry, Run, TableName};
use crate::logical::catalog::residency::{self, Change};
use crate::logical::catalog::{membership, schema_mode};
use crate::logical::ddl::frame::{Filled, Rows};
use crate::logical::ddl::observed::{Object, Observed};
use crate::logical::ddl::statement::Facts;
use crate::logical::ddl::{bookkeeping, names, private, refusal, requirements, temporary, transaction};
use crate::pg::error::SqlResult;
use crate::pg::relation::{self, Relation};
use crate::pg::{search_path, server, session, spi};

/// The tags of statements that do nothing but create relations.
const CREATE_RELATIONS: [&str; 5] = [
    "CREATE TABLE AS",
    "SELECT INTO",
    "CREATE INDEX",
    "CREATE MATERIALIZED VIEW",
    "IMPORT FOREIGN SCHEMA",
];

/// A captured statement that has run.
pub(super) struct Finished<'a> {
    pub(super) facts: &'a Facts,
    pub(super) observed: &'a Observed,
    /// The columns whose USING expression may have another value on another node.
    pub(super) converted: &'a [String],
    /// The objects that it names, and of which nothing is observed.
    pub(super) unreported: &'a [Object],
    /// The columns that statements within it have added, by table and number.
    pub(super) nested_columns: &'a [(Oid, i32)],
    /// It has added columns while a group was down.
    pub(super) is_late: bool,
    pub(super) is_automatic: bool,
    /// Other nodes build its index concurrently.
    pub(super) builds_concurrently: bool,
}

pub(super) fn name_of(relation: &Relation) -> TableName {
    (relation.schema.clone(), relation.name.clone())
}

/// The statement for a new materialized view, or the CREATE TABLE for a table that CREATE TABLE AS has made, whose query
/// must not run a second time. `columns`: how many it had before event triggers added theirs.
pub(super) fn definition(relation: Oid, columns: i32) -> SqlResult<String> {
    let definition: Option<String> = spi::read_one(
        "SELECT format(CASE relkind WHEN 'm' THEN 'CREATE MATERIALIZED VIEW %2$s USING %4$I%s%s AS%s' \
                                    ELSE 'CREATE %sTABLE %s (%s) USING %I%s%s' END, \
                       CASE relpersistence WHEN 'u' THEN 'UNLOGGED ' END, \
                       c.oid::regclass, \
                       (SELECT string_agg(format('%I %s%s', attname, format_type(atttypid, atttypmod), \
                                                 CASE WHEN attcollation <> typcollation \
                                                      THEN ' COLLATE ' || attcollation::regcollation END), \
                                          ', ' ORDER BY attnum) \
                          FROM pg_attribute JOIN pg_type t ON t.oid = atttypid WHERE attrelid = c.oid AND attnum > 0 \
                           AND attnum <= $2), \
                       amname, \
                       (SELECT ' WITH (' || string_agg(format('%s = %L', name, option_value), ', ') || ')' \
                          FROM (SELECT option_name, option_value FROM pg_options_to_table(reloptions) UNION ALL \
                                SELECT 'toast.' || option_name, option_value \
                                  FROM pg_class t, pg_options_to_table(t.reloptions) \
                                 WHERE t.oid = c.reltoastrelid) o (name, option_value)), \
                       (SELECT format(' TABLESPACE %I', spcname) FROM pg_tablespace WHERE oid = reltablespace), \
                       rtrim(pg_get_viewdef(c.oid), ';')) \
           FROM pg_class c JOIN pg_am m ON m.oid = relam WHERE c.oid = $1",
        &[relation.into(), columns.into()],
        |row| row.get(1),
    )?;
    Ok(definition.unwrap_or_default())
}

pub(super) fn concurrent_index(index: &Relation) -> SqlResult<Option<ConcurrentIndex>> {
    let table: Option<Oid> = spi::read_one(
        "SELECT indrelid FROM pg_index WHERE indexrelid = $1",
        &[index.oid.into()],
        |row| row.get(1),
    )?;
    Ok(table
        .and_then(server::relation_name)
        .map(|table| ConcurrentIndex {
            table,
            name: index.name.clone(),
        }))
}

/// Names the version that CREATE EXTENSION or ALTER EXTENSION UPDATE chose. Other nodes may have another default.
fn pin_version(command: &str, tag: &str, extension: &str) -> SqlResult<String> {
    let version: Option<String> = spi::read_one(
        "SELECT extversion FROM pg_extension WHERE extname::text = $1",
        &[extension.into()],
        |row| row.get(1),
    )?;
    let keyword = if tag == "CREATE EXTENSION" {
        "VERSION"
    } else {
        "TO"
    };
    Ok(match version {
        Some(version) => format!("{command}\n{keyword} {}", quote_literal(version)),
        None => command.to_owned(),
    })
}

/// Replaces the password of CREATE or ALTER ROLE: by its verifier in what is sent, and by asterisks in what is stored.
fn hide_password(command: &str, tag: &str, role: Option<Oid>, run: &mut Run) -> SqlResult<String> {
    let (name, verifier) = role.map(ddl_log::role).transpose()?.flatten().unzip();
    run.new_role = name.filter(|_| tag == "CREATE ROLE");
    let verifier = verifier.flatten().map_or("NULL".to_owned(), quote_literal);
    run.with_verifier = text::replace_password(command, &verifier);
    run.has_password = run.with_verifier.is_some();
    Ok(text::replace_password(command, "'********'").unwrap_or_else(|| command.to_owned()))
}

impl Finished<'_> {
    /// Whether other nodes can take the origin's results: they are frozen and drained.
    fn sends_results(&self) -> bool {
        self.is_automatic && !self.is_late
    }

    /// The columns whose values depend on where they are computed, by table and number, and whether each is new.
    fn mutable_columns(&self) -> SqlResult<Vec<(Oid, i32, bool)>> {
        let added = self.observed.columns.iter().copied();
        let mut columns: Vec<(Oid, i32, bool)> = Vec::new();
        for (table, column) in added {
            // An event trigger may have added it to a temporary table, and dropped that.
            if relation::by_oid(table)?.is_some() && expressions::has_mutable_default(table, column) {
                columns.push((table, column, true));
            }
        }
        for name in self.converted {
            columns.extend(spi::read(
                "WITH RECURSIVE family (oid) AS (SELECT $1 UNION SELECT inhrelid FROM family JOIN pg_inherits ON inhparent = oid) \
                 SELECT attrelid, attnum::integer FROM family JOIN pg_attribute ON attrelid = oid AND attname::text = $2",
                &[self.facts.table.into(), name.as_str().into()],
                |row| Ok((row.get(1)?, row.get(2)?, false)),
            )?);
        }
        Ok(columns)
    }

    /// Handles those columns in the tables that are not `emptied`. One value for all rows goes into `run`. For a value per
    /// row, returns the statements that send the rows.
    fn fill(&self, columns: &[(Oid, i32, bool)], emptied: &[Oid], run: &mut Run) -> SqlResult<Vec<String>> {
        let (mut updates, mut constants, mut computed) = (Vec::new(), BTreeMap::new(), Vec::new());
        for (table, number, is_added) in columns.iter().copied() {
            let Some(table) = relation::by_oid(table)?.filter(|it| it.kind == 'r' && it.persistence != 't')
            else {
                continue;
            };
            let Some(column) = server::with_canonical(|| filled_column(table.oid, number))? else {
                continue;
            };
            let has_one_value = is_added
                && !self.observed.rewritten.contains(&table.oid)
                && (self.is_automatic || column.missing_value.is_some());
            if has_one_value || emptied.contains(&table.oid) {
                let (array, value) = column.missing_value.unzip();
                run.missing_values
                    .extend(array.map(|array| (name_of(&table), column.name.clone(), array)));
                let constant = constants.entry(column.name).or_insert(None);
                *constant = value.or(constant.take());
                continue;
            }
            let share = private::share_of(table.oid);
            run.computes_private_rows |= !share.is_whole();
            if let Some(sends) = membership::of(table.oid)
                .filter(|_| share.has_column(&column.name) && server::holds_rows(table.oid))
            {
                updates.push(resend(&table, &column, sends.update)?);
            }
            computed.push(column.name);
        }
        constants.retain(|name, _| !computed.contains(name));
        run.results.fill_values = constants.into_iter().collect();
        Ok(updates)
    }

    /// Whether the statement has only changed temporary objects. Fails if it mixes them with permanent ones.
    fn stays_local(&self, tag: &str) -> SqlResult<bool> {
        if temporary::are_all(tag, self.unreported)? {
            return Ok(true);
        }
        // DROP was decided before it ran. The temporary objects that it has dropped are dependents.
        Ok(!tag.starts_with("DROP ") && temporary::has_changed_only_temporary(tag, &self.observed.objects)?)
    }

    /// Turns CREATE TABLE AS into CREATE TABLE, and pins what else the text leaves to the node.
    fn edit_command(&self, entry: &mut Entry, run: &mut Run, created: &[Relation]) -> SqlResult<()> {
        match (entry.tag.as_str(), created.first()) {
            ("CREATE TABLE AS" | "SELECT INTO", Some(table)) => {
                let added = self.nested_columns.iter().filter(|(of, _)| *of == table.oid);
                entry.command = definition(
                    table.oid,
                    added.map(|(_, number)| number - 1).min().unwrap_or(i32::MAX),
                )?;
                if table.persistence == 'p' && !schema_mode::is_automatic() && server::holds_rows(table.oid) {
                    return Err(refusal(
                        &entry.tag,
                        "In schema mode manual the new table is in no replication set, so its rows are not sent.",
                        "Create the table, add it to a set, and then fill it.",
                    ));
                }
            }
            ("CREATE INDEX", Some(index)) if self.builds_concurrently && index.kind == 'i' => {
                run.concurrent_index = concurrent_index(index)?;
                run.is_job = true;
            }
            ("CREATE INDEX", Some(index)) if run.meets_private_rows && index.kind == 'i' => {
                run.private_index = concurrent_index(index)?.filter(|_| !self.facts.is_unique_index);
            }
            ("IMPORT FOREIGN SCHEMA", _) => {
                entry.command = foreign::definitions(created)?;
                crate::logical::ddl::settings::note_composed_text(run);
            }
            ("CREATE USER MAPPING" | "ALTER USER MAPPING", _) => foreign::hide_secrets(entry, run),
            ("DROP INDEX", _) => {
                entry.command =
                    text::with_if_exists(self.facts.drop_of_others.as_ref().unwrap_or(&entry.command));
            }
            _ if self.facts.alters_leftover => entry.command = text::with_if_exists(&entry.command),
            ("CREATE ROLE" | "ALTER ROLE", _) => {
                entry.command = hide_password(&entry.command, &entry.tag, self.observed.role, run)?;
            }
            _ => {}
        }
        if schema_mode::is_automatic() {
            run.names = Some(names::given(&entry.command, self.observed)?);
        }
        if let ("CREATE INDEX", Some(index)) = (entry.tag.as_str(), created.first())
            && self.builds_concurrently
        {
            entry.command = text::name_index(&entry.command, &quote_identifier(&index.name));
        }
        if let Some(extension) = &self.facts.unpinned_extension {
            entry.command = pin_version(&entry.command, &entry.tag, extension)?;
        }
        Ok(())
    }

    /// The materialized view that the statement has filled, if its rows are sent.
    fn filled_view(&self, tag: &str, run: &Run, created: Option<&Relation>) -> SqlResult<Option<Relation>> {
        let view = match tag {
            "CREATE MATERIALIZED VIEW" => created.map(|view| view.oid),
            "REFRESH MATERIALIZED VIEW" => self.facts.subjects.first().map(|(_, view)| *view),
            _ => None,
        };
        let Some(view) = view.filter(|_| schema_mode::is_automatic() && run.sets == [ddl_log::DEFAULT_SET])
        else {
            return Ok(None);
        };
        let sql = "SELECT FROM pg_class WHERE oid = $1 AND relkind = 'm' AND relispopulated";
        match spi::read_one(sql, &[view.into()], |_| Ok(()))? {
            Some(()) => Ok(relation::by_oid(view)?),
            None => Ok(None),
        }
    }

    /// Keeps private rows out of what is sent. Returns the materialized view whose rows follow.
    fn keep_private(
        &self,
        tag: &str,
        run: &mut Run,
        created: Option<&Relation>,
        has_updates: bool,
    ) -> SqlResult<Option<Relation>> {
        let source = private::take_source();
        if run.meets_private_rows {
            private::require_checkable(self.observed)?;
            private::require_no_partner(run)?;
        }
        let sends_values =
            has_updates || !run.results.emptied.is_empty() || !run.results.fill_values.is_empty();
        // Without a user's function, only the checks of foreign keys have read other tables.
        if tag == "ALTER TABLE" && sends_values && source.is_some() && self.observed.dependence()?.on_settings
        {
            private::require_shared_source(source)?;
        }
        let mut view = self.filled_view(tag, run, created)?;
        if let Some(filled) = view
            .as_ref()
            .or(created.filter(|_| matches!(tag, "CREATE TABLE AS" | "SELECT INTO")))
        {
            let rule = residency::own_rule(filled.oid).filter(|rule| rule.is_local);
            run.residency = rule.map(|rule| Change::Table(name_of(filled), rule));
        }
        let local = view.take_if(|view| source.is_some() || residency::by_rule(view.oid).is_local);
        (run.local_view, run.results.view) = (local.as_ref().map(name_of), view.as_ref().map(name_of));
        Ok(view)
    }

    /// Fails unless the other groups can have the extensions that it has changed. Notes what their scripts need.
    fn check_extensions(&self, tag: &str, run: &mut Run) -> SqlResult<()> {
        let extensions = self.observed.of_class(pg_sys::ExtensionRelationId);
        if self.facts.runs_script {
            extension::require_supported(&extensions)?;
            run.default_search_path = Some(search_path::default());
        }
        if let Some(held) = transaction::held().filter(|_| !extensions.is_empty()) {
            requirements::check(&held, tag, requirements::of_extensions(extensions)?, &[])?;
        }
        Ok(())
    }

    /// Adds what the statement has done to its entry. None if other nodes have nothing to do. Needs a superuser.
    pub(super) fn describe(&self, entry: &mut Entry, run: &mut Run) -> SqlResult<Option<Rows>> {
        let (tag, facts, observed) = (entry.tag.clone(), self.facts, self.observed);
        let mut created = observed.existing_relations()?;
        // Event triggers and extension scripts may create temporary tables within any statement.
        created.retain(|relation| relation.persistence != 't');
        // With IF NOT EXISTS.
        let has_done_nothing = CREATE_RELATIONS.contains(&tag.as_str()) && created.is_empty();
        if self.stays_local(&tag)? || has_done_nothing {
            return Ok(None);
        }
        self.check_extensions(&tag, run)?;
        if self.is_late {
            late_columns(observed, run)?;
            bookkeeping::record_late_columns(run)?;
        }
        let dependence = observed.dependence()?;
        let is_query =
            matches!(tag.as_str(), "CREATE TABLE AS" | "SELECT INTO") || tag.ends_with("MATERIALIZED VIEW");
        if dependence.on_settings && !is_query {
            let is_ours = |name: &str| {
                ["ha.", "pg_ha."]
                    .iter()
                    .any(|ours| name.to_lowercase().starts_with(ours))
            };
            run.custom_settings = session::custom_settings()
                .into_iter()
                .filter(|(name, _)| !is_ours(name))
                .collect();
        }
        run.is_validated |= dependence.is_possible && self.sends_results();
        if dependence.is_possible {
            let created = created
                .first()
                .map(|table| table.oid)
                .filter(|_| facts.scope.parent.is_some());
            run.partition_bound = facts
                .attached
                .or(created)
                .map(partition_bound)
                .transpose()?
                .flatten();
        }
        self.edit_command(entry, run, &created)?;

        let names_temporary = !tag.starts_with("DROP ") && temporary::is_named_in(&entry.command)?;
        let columns = self.mutable_columns()?;
        let is_mutable = !columns.is_empty() || dependence.is_declared || names_temporary;
        let mut emptied = if is_mutable && self.sends_results() {
            rows::rewritten_tables(observed)?
        } else {
            Vec::new()
        };
        let updates = self.fill(&columns, &emptied, run)?;
        if names_temporary && run.partition_bound.is_none() {
            let is_toast =
                |table: &Oid| server::relation_name(*table).is_none_or(|(schema, _)| schema == "pg_toast");
            if emptied.is_empty()
                || !observed
                    .rewritten
                    .iter()
                    .all(|it| emptied.contains(it) || is_toast(it))
            {
                return Err(temporary::uses_one(&tag));
            }
            run.results.skips_conversions = true;
        }
        if let Some(table) = facts
            .made_logged
            .map(relation::by_oid)
            .transpose()?
            .flatten()
            .filter(|it| it.kind == 'r' && residency::by_rule(it.oid).is_whole())
        {
            if self.sends_results() {
                emptied.push(table.oid);
            } else {
                bookkeeping::require_empty(table.oid)?;
                run.empty_tables.push(name_of(&table));
            }
        }
        run.results.emptied = emptied
            .iter()
            .filter_map(|table| server::relation_name(*table))
            .collect();
        let view = self.keep_private(&tag, run, created.first(), !updates.is_empty())?;

        let mut tables: Vec<Filled> = emptied.iter().map(|table| Filled::new(*table, true)).collect();
        let assigned = self.assign(&created, run, &mut tables);
        let is_rewrite = if created.is_empty() {
            !text::has_word(&entry.command, "concurrently")
        } else {
            // From 17 on, the server fills a new materialized view by a refresh.
            server::version_number() >= 170_000
        };
        Ok(Some(Rows {
            assigned,
            tables,
            view: view.map(|view| Filled::new(view.oid, is_rewrite)),
            updates,
        }))
    }

    /// Notes the tables whose replication set may change, and adds the new ones to `filled`.
    fn assign(&self, created: &[Relation], run: &mut Run, filled: &mut Vec<Filled>) -> Vec<(Oid, bool)> {
        let facts = self.facts;
        let new = created
            .iter()
            .filter(|relation| matches!(relation.kind, 'r' | 'p'));
        let new: Vec<Oid> = new.map(|table| table.oid).collect();
        let joining = new.iter().copied().chain(facts.detached).chain(facts.made_logged);
        let mut assigned: Vec<(Oid, bool)> = joining.map(|table| (table, true)).collect();
        assigned.extend(facts.altered.iter().map(|table| (*table, false)));
        let named = assigned
            .iter()
            .filter_map(|(table, is_new)| Some((server::relation_name(*table)?, *is_new)));
        run.tables = named.collect();
        // A new partition is in its root's set from the start, so its rows were sent as they were written.
        let unsent = new.into_iter().filter(|table| membership::of(*table).is_none());
        // An extension's script fills its tables on each node.
        let unsent = unsent.filter(|_| !facts.runs_script);
        filled.extend(unsent.map(|table| Filled::new(table, false)));
        assigned
    }
}

fn partition_bound(partition: Oid) -> SqlResult<Option<String>> {
    let sql = "SELECT pg_get_expr(relpartbound, oid) FROM pg_class WHERE oid = $1 AND relispartition";
    let exact = [(c"datestyle", c"ISO"), (c"extra_float_digits", c"3")];
    Ok(server::with_settings(&exact, || {
        spi::read_one(sql, &[partition.into()], |row| row.get(1))
    })?)
}

/// Adds the fill values of the columns that a statement added without a freeze to `run`. Fails unless each is one value.
fn late_columns(created: &Observed, run: &mut Run) -> SqlResult<()> {
    for (table, number) in created
        .columns
        .iter()
        .filter(|(table, _)| membership::of(*table).is_some())
    {
        let found: Option<(String, Option<String>, bool)> = server::with_canonical(|| {
            spi::read_one(
                "SELECT attname::text, array_to_string(attmissingval, ''), \
                        atthasmissing OR NOT (attnotnull OR atthasdef OR typtype = 'd') \
                   FROM pg_attribute JOIN pg_type t ON t.oid = atttypid JOIN pg_class c ON c.oid = attrelid \
                  WHERE attrelid = $1 AND attnum = $2 AND relkind = 'r'",
                &[(*table).into(), (*number).into()],
                columns!(_, Option<_>, _),
            )
        })?;
        match (found, server::relation_name(*table)) {
            (Some((column, value, true)), Some(table)) => run.late_columns.push((table, column, value)),
            (Some((column, ..)), _) => {
                return Err(refusal(
                    &format!("column \"{column}\" while a group is down"),
                    "Rows that the group writes meanwhile would have no valid value that all nodes agree on.",
                    "Give the column a constant default or allow NULL, or wait for the group. See ha.status.",
                ));
            }
            (None, _) => {}
        }
    }
    Ok(())
}

struct FilledColumn {
    name: String,
    type_name: String,
    /// The value of the rows that were there before, as an array of one element and by itself.
    missing_value: Option<(String, String)>,
    is_identity: bool,
    /// It is part of a unique or exclusion constraint.
    is_unique: bool,
}

/// None for a generated column, which each node computes from the same row.
fn filled_column(table: Oid, number: i32) -> Result<Option<FilledColumn>, spi::Error> {
    spi::read_one(
        "SELECT attname::text, format_type(atttypid, atttypmod), CASE WHEN atthasmissing THEN attmissingval::text END, \
                attidentity = 'a', \
                EXISTS (SELECT FROM pg_index WHERE indrelid = $1 AND (indisunique OR indisexclusion) \
                                               AND (attnum = ANY (indkey) OR indexprs IS NOT NULL)), \
                array_to_string(attmissingval, '') \
           FROM pg_attribute WHERE attrelid = $1 AND attnum = $2 AND attgenerated = ''",
        &[table.into(), number.into()],
        |row| {
            Ok(FilledColumn {
                name: row.get(1)?,
                type_name: row.get(2)?,
                missing_value: row.maybe(3)?.zip(row.maybe(6)?),
                is_identity: row.get(4)?,
                is_unique: row.get(5)?,
            })
        },
    )
}

/// The UPDATE that sends a column's values to the other nodes, where they replace those computed there.
fn resend(table: &Relation, column: &FilledColumn, sends_updates: bool) -> SqlResult<String> {
    let has_key = table.has_identity && table.replica_identity != 'f';
    if !sends_updates || !has_key || column.is_unique || column.is_identity {
        return Err(refusal(
            &format!(
                "the new values of column \"{}\" in table {}",
                column.name,
                table.quoted()
            ),
            "Each node would compute other values for the existing rows. In schema mode manual, or with a row filter \
             or column list, they can be sent only if the table has a primary key, and the column is not unique or \
             GENERATED ALWAYS.",
            "Add the column without a default, fill it with UPDATE, and then add the default and the constraints.",
        ));
    }
    let name = quote_identifier(&column.name);
    // The casts make a new value. An unchanged TOAST value would not be sent.
    Ok(format!(
        "UPDATE ONLY {} SET {name} = {name}::pg_catalog.text::{}",
        quote_qualified_identifier(&table.schema, &table.name),
        column.type_name
    ))
}
