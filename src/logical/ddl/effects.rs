//! What a statement has done that its text would not repeat on another node, and how that is sent along.

use pg_ha_replication::ddl::text;
use pgrx::pg_sys::Oid;
use pgrx::spi::{quote_identifier, quote_literal, quote_qualified_identifier};

use super::{expressions, refusal};
use crate::logical::catalog::ddl_log::{self, ConcurrentIndex, Run, TableName};
use crate::logical::catalog::membership;
use crate::pg::error::SqlResult;
use crate::pg::relation::{self, Relation};
use crate::pg::{server, spi};

/// What the server reported while a statement ran.
#[derive(Default)]
pub(super) struct Created {
    pub(super) relations: Vec<Oid>,
    /// Columns that were added, by table and number.
    pub(super) columns: Vec<(Oid, i32)>,
    /// The role that was created or altered.
    pub(super) role: Option<Oid>,
}

impl Created {
    /// Those that still exist. A rewrite creates transient tables.
    pub(super) fn existing_relations(&self) -> SqlResult<Vec<Relation>> {
        let mut found = Vec::new();
        for oid in &self.relations {
            found.extend(relation::by_oid(*oid)?.filter(|relation| !relation.schema.starts_with("pg_toast")));
        }
        Ok(found)
    }
}

pub(super) fn name_of(relation: &Relation) -> TableName {
    (relation.schema.clone(), relation.name.clone())
}

/// The CREATE TABLE for a table that CREATE TABLE AS has made. Its query must not run a second time.
pub(super) fn definition(table: &Relation) -> SqlResult<String> {
    let definition: Option<String> = spi::read_one(
        "SELECT format('CREATE %sTABLE %s (%s) USING %I%s', CASE relpersistence WHEN 'u' THEN 'UNLOGGED ' END, \
                       c.oid::regclass, \
                       (SELECT string_agg(format('%I %s%s', attname, format_type(atttypid, atttypmod), \
                                                 CASE WHEN attcollation <> typcollation \
                                                      THEN ' COLLATE ' || attcollation::regcollation END), \
                                          ', ' ORDER BY attnum) \
                          FROM pg_attribute JOIN pg_type t ON t.oid = atttypid WHERE attrelid = c.oid AND attnum > 0), \
                       amname, \
                       (SELECT ' WITH (' || string_agg(format('%s = %L', name, option_value), ', ') || ')' \
                          FROM (SELECT option_name, option_value FROM pg_options_to_table(reloptions) UNION ALL \
                                SELECT 'toast.' || option_name, option_value \
                                  FROM pg_class t, pg_options_to_table(t.reloptions) \
                                 WHERE t.oid = c.reltoastrelid) o (name, option_value))) \
           FROM pg_class c JOIN pg_am m ON m.oid = relam WHERE c.oid = $1",
        &[table.oid.into()],
        |row| row.get(1),
    )?;
    let definition = definition.unwrap_or_default();
    let has_temporary_type = spi::read_one(
        "SELECT FROM pg_attribute JOIN pg_type t ON t.oid = atttypid \
          WHERE attrelid = $1 AND typnamespace = pg_my_temp_schema()",
        &[table.oid.into()],
        |_| Ok(()),
    )?;
    match has_temporary_type {
        None => Ok(definition),
        Some(()) => Err(refusal(
            "a table with a column of a temporary type",
            "Other nodes do not have that type.",
            "Cast the column.",
        )),
    }
}

/// The statement that writes the rows of such a table again, now that they are sent. Its deletes are not.
pub(super) fn reinsert(table: &Relation) -> String {
    let name = table.quoted();
    format!("WITH moved AS (DELETE FROM {name} RETURNING *) INSERT INTO {name} SELECT * FROM moved")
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
pub(super) fn pin_version(command: &str, tag: &str, extension: &str) -> SqlResult<String> {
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
pub(super) fn hide_password(command: &str, tag: &str, role: Option<Oid>, run: &mut Run) -> SqlResult<String> {
    let (name, verifier) = role.map(ddl_log::role).transpose()?.flatten().unzip();
    run.new_role = name.filter(|_| tag == "CREATE ROLE");
    let verifier = verifier.flatten().map_or("NULL".to_owned(), quote_literal);
    run.with_verifier = text::replace_password(command, &verifier);
    run.has_password = run.with_verifier.is_some();
    Ok(text::replace_password(command, "'********'").unwrap_or_else(|| command.to_owned()))
}

/// Handles the columns whose values depend on where they are computed: added ones with such a default, and those in
/// `converted`. One value for all rows goes into `run`. For a value per row, returns the statements that send the rows.
pub(super) fn filled_columns(
    created: &Created,
    converted: &[(Oid, String)],
    run: &mut Run,
) -> SqlResult<Vec<String>> {
    let mut columns: Vec<(Oid, i32, bool)> = Vec::new();
    for (table, column) in &created.columns {
        if membership::of(*table).is_some() && expressions::has_mutable_default(*table, *column) {
            columns.push((*table, *column, true));
        }
    }
    for (table, name) in converted {
        columns.extend(spi::read(
            "WITH RECURSIVE family (oid) AS (SELECT $1 UNION SELECT inhrelid FROM family JOIN pg_inherits ON inhparent = oid) \
             SELECT attrelid, attnum::integer FROM family JOIN pg_attribute ON attrelid = oid AND attname::text = $2",
            &[(*table).into(), name.as_str().into()],
            |row| Ok((row.get(1)?, row.get(2)?, false)),
        )?);
    }
    let mut updates = Vec::new();
    for (table, number, is_added) in columns {
        let Some(table) = relation::by_oid(table)?.filter(|table| table.kind == 'r') else {
            continue;
        };
        let Some(column) = server::with_canonical(|| filled_column(table.oid, number))? else {
            continue;
        };
        let sends = membership::of(table.oid);
        if let Some(value) = column.missing_value.clone().filter(|_| is_added) {
            run.missing_values.push((name_of(&table), column.name, value));
        } else if sends.is_some() && server::holds_rows(table.oid) {
            updates.push(resend(&table, &column, sends.is_some_and(|sends| sends.update))?);
        }
    }
    Ok(updates)
}

/// Adds the fill values of the columns that a statement added without a freeze to `run`. Fails unless each is one value.
pub(super) fn late_columns(created: &Created, run: &mut Run) -> SqlResult<()> {
    for (table, number) in created
        .columns
        .iter()
        .filter(|(table, _)| membership::of(*table).is_some())
    {
        let found: Option<(String, Option<String>, bool)> = server::with_canonical(|| {
            spi::read_one(
                "SELECT attname::text, (attmissingval::text::text[])[1], \
                        atthasmissing OR NOT (attnotnull OR atthasdef OR typtype = 'd') \
                   FROM pg_attribute JOIN pg_type t ON t.oid = atttypid JOIN pg_class c ON c.oid = attrelid \
                  WHERE attrelid = $1 AND attnum = $2 AND relkind = 'r'",
                &[(*table).into(), (*number).into()],
                |row| Ok((row.get(1)?, row.maybe(2)?, row.get(3)?)),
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
    missing_value: Option<String>,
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
                                               AND (attnum = ANY (indkey) OR indexprs IS NOT NULL)) \
           FROM pg_attribute WHERE attrelid = $1 AND attnum = $2 AND attgenerated = ''",
        &[table.into(), number.into()],
        |row| {
            Ok(FilledColumn {
                name: row.get(1)?,
                type_name: row.get(2)?,
                missing_value: row.maybe(3)?,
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
            "Each node would compute other values for the existing rows. They can be sent only if the table has a \
             primary key, and the column is not unique or GENERATED ALWAYS.",
            "Add the column without a default, fill it with UPDATE, and then add the default and the constraints. A \
             table without a key needs REPLICA IDENTITY FULL for that UPDATE.",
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
