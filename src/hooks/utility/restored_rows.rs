//! The rows of the extension's tables in a dump: replication sets, merge rules, resolvers and residency rules.
//!
//! pg_dump writes all of them, also those of tables that it leaves out. The server's COPY would fail on the first such
//! name, and lose the rows of all other tables.

use pg_ha_model::sql::quote_literal;
use pgrx::pg_sys::{self, AlterTableType as Command, Oid};

use crate::logical::catalog::residency;
use crate::node::release::has_catalog;
use crate::pg::error::{SqlResult, or_raise};
use crate::pg::utility::{AfterStep, Statement, find_table};
use crate::pg::{restore, server, session};

const TABLES: &[&str] = &[
    "column_merge_rules",
    "local_schemas",
    "replication_set_sequences",
    "replication_set_tables",
    "residency_rules",
    "resolver_catalog",
];

/// The feature of the utility hook.
pub(super) fn before_utility(statement: &mut Statement) -> Option<AfterStep> {
    if let Some(copy) = statement.node::<pg_sys::CopyStmt>()
        && restore::is_plain_copy(copy)
        // SAFETY: the name is of the statement.
        && let Some(table) = unsafe { restored_table(copy.relation) }
    {
        let count = or_raise(load(copy, table));
        statement.finish(count);
    }
    // `--disable-triggers` is meant for foreign keys. Our triggers put the rows into effect.
    let switches_triggers = |command: &pg_sys::AlterTableCmd| {
        matches!(
            command.subtype,
            Command::AT_DisableTrigAll | Command::AT_EnableTrigAll
        )
    };
    if let Some(alter) = statement.node::<pg_sys::AlterTableStmt>()
        && statement.alter_commands().all(switches_triggers)
        // SAFETY: the name is of the statement.
        && unsafe { restored_table(alter.relation) }.is_some()
    {
        statement.finish(0);
    }
    None
}

/// One of [`TABLES`], if a superuser is restoring it.
///
/// # Safety
/// `name` is null or from a parse tree.
unsafe fn restored_table(name: *const pg_sys::RangeVar) -> Option<Oid> {
    if !restore::is_running() || !session::current_user().1 || session::is_read_only() {
        return None;
    }
    // SAFETY: the name is null or from a parse tree.
    let table = unsafe { find_table(name) }?;
    let (schema, name) = server::relation_name(table)?;
    (schema == "ha" && TABLES.contains(&name.as_str()) && has_catalog()).then_some(table)
}

fn load(copy: &pg_sys::CopyStmt, table: Oid) -> SqlResult<u64> {
    let name = residency::quoted(table);
    let rows = restore::receive_rows(copy, table).ok_or_else(|| {
        report!(
            ERRCODE_BAD_COPY_FILE_FORMAT,
            "a row for table {name} has the wrong number of columns"
        )
    })?;
    let count = rows.len() as u64;
    if count > 0 {
        let rows = serde_json::Value::from(rows).to_string();
        // As the user's statement, so that new rules reach the other groups.
        session::run_sql(&format!(
            "SELECT ha.restore_rows({}, {})",
            quote_literal(&name),
            quote_literal(&rows)
        ))?;
    }
    Ok(count)
}
