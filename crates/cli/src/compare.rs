//! `pg_ha diff` and `pg_ha repair`: compare tables between groups, and make them equal.

use std::collections::BTreeSet;

use serde_json::Value;

use crate::connection::Connection;
use crate::error::Result;
use crate::output;
use crate::session::Session;

#[derive(Debug, clap::Args)]
pub(crate) struct DiffOptions {
    /// The table [default: all replicated tables]
    table: Option<String>,
    /// Compare with this node only
    #[arg(long)]
    node: Option<String>,
    /// Print JSON, with both versions of each row
    #[arg(long)]
    json: bool,
}

#[derive(Debug, clap::Args)]
pub(crate) struct RepairOptions {
    /// The table [default: all that differ]
    table: Option<String>,
    /// The node whose rows win [default: the newer row wins, and missing rows are skipped]
    #[arg(long, value_name = "NODE")]
    source: Option<String>,
    /// Only show what would be done
    #[arg(long)]
    dry_run: bool,
    /// Do not ask for confirmation
    #[arg(short, long)]
    yes: bool,
}

/// Returns whether no difference is confirmed.
pub(crate) fn diff(session: Session, options: &DiffOptions) -> Result<bool> {
    let connection = session.into_primary()?.connection;
    let table = qualify(&connection, options.table.as_deref())?;
    let rows = differences(&connection, table, options.node.as_deref())?;
    let columns = [
        ("relation", "Table"),
        ("node_name", "Compared with"),
        ("kind", "Difference"),
        ("key", "Key"),
    ];
    output::print_rows(&rows, options.json, &columns, "No differences.");
    Ok(rows.iter().all(|row| row["kind"] == "undecided"))
}

/// Returns whether nothing is left to repair.
pub(crate) fn repair(session: Session, options: &RepairOptions) -> Result<bool> {
    let connection = session.into_primary()?.connection;
    let tables: BTreeSet<String> = match qualify(&connection, options.table.as_deref())? {
        Some(table) => BTreeSet::from([table]),
        None => differences(&connection, None, None)?
            .iter()
            .map(|row| output::text(&row["relation"]))
            .collect(),
    };
    let run = |dry_run: bool| -> Result<Vec<Value>> {
        let sql = "SELECT $1::text AS relation, * FROM ha.table_repair($1::text::regclass, $2, $3)";
        let mut rows = Vec::new();
        for table in &tables {
            let dry_run = dry_run.to_string();
            rows.extend(
                connection
                    .cancelable(|connection| connection.objects(sql, &[table, &options.source, &dry_run]))?,
            );
        }
        Ok(rows)
    };
    let changes = |rows: &[Value]| {
        rows.iter()
            .filter(|row| !output::text(&row["action"]).starts_with("skip"))
            .count()
    };
    let plan = run(true)?;
    let columns = [
        ("relation", "Table"),
        ("node_name", "Node"),
        ("key", "Key"),
        ("action", "Action"),
    ];
    output::print_rows(&plan, false, &columns, "Nothing to repair.");
    if options.dry_run || changes(&plan) == 0 {
        return Ok(plan.is_empty());
    }
    output::confirm(
        "The rows above will be changed or deleted. That cannot be undone.",
        options.yes,
    )?;
    let done = run(false)?;
    say!(
        "\nRows repaired: {}. Rows skipped: {}.",
        changes(&done),
        done.len() - changes(&done)
    );
    Ok(changes(&done) == done.len())
}

fn differences(connection: &Connection, table: Option<String>, node: Option<&str>) -> Result<Vec<Value>> {
    connection
        .cancelable(|connection| connection.objects("SELECT * FROM ha.table_diff($1, $2)", &[&table, &node]))
}

/// The table's name with its schema, looked up on the user's own search path.
fn qualify(connection: &Connection, table: Option<&str>) -> Result<Option<String>> {
    connection.execute("BEGIN", &[])?;
    connection.execute("SET LOCAL search_path TO DEFAULT", &[])?;
    let oid = connection.value("SELECT $1::pg_catalog.regclass::pg_catalog.oid", &[&table])?;
    connection.execute("COMMIT", &[])?;
    connection.value("SELECT $1::oid::regclass", &[&oid])
}
