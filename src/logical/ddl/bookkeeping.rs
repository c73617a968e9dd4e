//! What an entry changes in pg_ha's own catalog, in the same way on its origin and on the other nodes.

use pgrx::pg_sys::Oid;

use super::{private, refusal, sets};
use crate::logical::catalog::ddl_log::{self, Action, POSITION_MESSAGE, Run, TableName};
use crate::logical::catalog::{repset_tables, schema_mode};
use crate::pg::error::SqlResult;
use crate::pg::{origin, relation, server, session};

/// Does what an entry without a statement says, on its origin and on the other nodes.
pub(crate) fn perform(action: &Action) -> SqlResult<()> {
    match action {
        Action::SetMode { automatic, .. } => {
            if *automatic {
                sets::add_all_tables()?;
            }
            schema_mode::set(*automatic)?;
        }
        Action::Suspend { node } => ddl_log::set_suspended_by(node.as_deref())?,
        Action::Run(_) => {}
    }
    Ok(())
}

/// Tells this node's subscribers that what it writes after this transaction needs the DDL that is applied so far.
pub(crate) fn announce_position() {
    if schema_mode::is_automatic() {
        let position = ddl_log::position().to_string();
        origin::as_local(|| origin::log_message(POSITION_MESSAGE, &position, false));
    }
}

pub(super) fn find_table((schema, name): &TableName) -> SqlResult<Oid> {
    session::find_relation(schema, name).ok_or_else(|| {
        report!(
            ERRCODE_UNDEFINED_TABLE,
            "table \"{schema}.{name}\" does not exist"
        )
    })
}

pub(super) fn record_late_columns(run: &Run) -> SqlResult<()> {
    for (table, column, value) in &run.late_columns {
        ddl_log::record_late_column(find_table(table)?, column, value.as_deref())?;
    }
    Ok(())
}

/// The ids of the sets `default` and `default_insert_only`.
pub(super) const AUTOMATIC_SETS: [i32; 2] = [1, 2];

/// Takes a table that is about to become unlogged out of the sets that schema mode `automatic` manages.
pub(super) fn stop_sending(table: Oid) -> SqlResult<()> {
    private::keep_unlogged(table)?;
    for set in AUTOMATIC_SETS {
        repset_tables::delete(set, table)?;
    }
    Ok(())
}

/// Fails if a table that was unlogged has rows, which no other node has.
pub(super) fn require_empty(table: Oid) -> SqlResult<()> {
    if !server::holds_rows(table) {
        return Ok(());
    }
    Err(refusal(
        &format!(
            "SET LOGGED of table \"{}\" because it has rows",
            relation::label(table)
        ),
        "Each node has its own rows in an unlogged table.",
        "Empty it on every node, or copy its rows into a new table.",
    ))
}
