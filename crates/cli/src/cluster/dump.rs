//! A database's schema as `pg_dump` writes it, and what a restore must know besides.

use std::process::Command;

use pg_ha_model::sql::quote_identifier;
use pg_ha_replication::dump_script::column_order::{self, ReorderedTable};
use pg_ha_replication::dump_script::{Extension, Subscriber};

use super::connection::Connection;
use crate::host::programs::{self, Programs};
use crate::terminal::error::Result;

const SHOWN_CHARACTERS: usize = 120;

/// The script, without pg_ha's schema and these others.
pub(crate) fn schema(programs: &Programs, connection: &Connection, excluded: &[String]) -> Result<String> {
    run(programs.command("pg_dump"), connection, excluded)
}

/// The same with comments that give each entry's OID and dependencies.
pub(crate) fn verbose_schema(programs: &Programs, connection: &Connection) -> Result<String> {
    let mut dump = programs.command("pg_dump");
    dump.arg("--verbose");
    run(dump, connection, &[])
}

fn run(mut dump: Command, connection: &Connection, excluded: &[String]) -> Result<String> {
    dump.args(["--schema-only", "--quote-all-identifiers", "--encoding=UTF8"]);
    dump.args(["--no-publications", "--no-subscriptions", "--no-tablespaces"]);
    for schema in excluded.iter().map(String::as_str).chain(["ha"]) {
        dump.arg(format!("--exclude-schema={}", quote_identifier(schema)));
    }
    connection.pass_to(&mut dump)?;
    programs::run(&mut dump)
}

/// The script of the connected database, changed so that inheriting tables keep the order of their columns.
pub(crate) fn with_column_order(script: String, connection: &Connection) -> Result<String> {
    let rows = connection.query(column_order::QUERY, &[])?;
    let tables = rows.iter().filter_map(|row| {
        Some(ReorderedTable {
            schema: row.text("nspname").to_owned(),
            name: row.text("relname").to_owned(),
            actions: row.get("actions")?.to_owned(),
        })
    });
    Ok(column_order::keep(script, &tables.collect::<Vec<_>>()))
}

/// The connected server, as the one that restores a script.
pub(crate) fn subscriber(connection: &Connection, extensions: Vec<Extension>) -> Result<Subscriber> {
    let roles = |condition: &str| -> Result<Vec<String>> {
        let names = connection.column(&format!("SELECT rolname FROM pg_roles WHERE {condition}"), &[])?;
        Ok(names.iter().map(|name| quote_identifier(name)).collect())
    };
    Ok(Subscriber {
        roles: roles("true")?,
        superusers: roles("rolsuper")?,
        extensions,
    })
}

/// The start of a statement, up to its first string, which may be a secret.
pub(crate) fn heading(statement: &str) -> String {
    let lines = statement
        .lines()
        .take(if statement.starts_with("ALTER") { 2 } else { 1 });
    let text = lines.map(str::trim).collect::<Vec<_>>().join(" ");
    let start: String = text
        .chars()
        .take_while(|c| *c != '\'')
        .filter(|c| *c != '"')
        .take(SHOWN_CHARACTERS)
        .collect();
    start
        .trim_end_matches([' ', '(', ';'])
        .trim_end_matches(" AS")
        .trim_end_matches(" TO E")
        .to_owned()
}
