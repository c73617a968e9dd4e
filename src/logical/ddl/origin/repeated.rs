//! `ADD COLUMN IF NOT EXISTS` that another instance of an application has just run.
//!
//! The first instance goes on to write the table, and then needs the DDL lock again. The second holds that lock, so it
//! would deadlock if it waited for the table. It need not: it changes nothing, on any node.
#![allow(unsafe_code)]

use pgrx::pg_sys::{self, Oid};

use crate::logical::ddl::privileged;
use crate::pg::error::SqlResult;
use crate::pg::utility::{Statement, members};
use crate::pg::{datum, server, spi};

/// Takes the commands out of such an ALTER TABLE, which then blocks no writer. Returns whether it was one. The caller
/// holds the DDL lock, so the columns stay.
pub(super) fn skip(statement: &mut Statement, table: Oid) -> SqlResult<bool> {
    let Some(columns) = existing_columns(statement, table) else {
        return Ok(false);
    };
    // Otherwise this node alone may have them.
    let sql =
        "SELECT FROM ha.ddl_log WHERE command = $1 AND at > clock_timestamp() - interval '1 minute' LIMIT 1";
    if privileged(|| Ok(spi::read(sql, &[statement.text().into()], |_| Ok(()))?))?.is_empty() {
        return Ok(false);
    }
    let (_, name) = server::relation_name(table).unwrap_or_default();
    for column in columns {
        let message = format!("column \"{column}\" of relation \"{name}\" already exists, skipping");
        report!(ERRCODE_DUPLICATE_COLUMN, message).notice();
    }
    statement.make_writable();
    // SAFETY: our own copy of an ALTER TABLE. Null is the empty list.
    unsafe { (*statement.tree().cast::<pg_sys::AlterTableStmt>()).cmds = std::ptr::null_mut() };
    Ok(true)
}

/// The columns, if each command is ADD COLUMN IF NOT EXISTS of one that the table has.
fn existing_columns(statement: &Statement, table: Oid) -> Option<Vec<String>> {
    let alter = statement.node::<pg_sys::AlterTableStmt>()?;
    // SAFETY: the parser makes a list of commands, and for ADD COLUMN a column with a nul-terminated name.
    unsafe {
        members(alter.cmds)
            .map(|command| {
                let command = &*command.cast::<pg_sys::AlterTableCmd>();
                if command.subtype != pg_sys::AlterTableType::AT_AddColumn || !command.missing_ok {
                    return None;
                }
                let name = (*command.def.cast::<pg_sys::ColumnDef>()).colname;
                (pg_sys::get_attnum(table, name) > 0).then(|| datum::identifier(name))
            })
            .collect()
    }
}
