//! The expressions that a statement evaluates for existing rows, and that each other node evaluates again.
#![allow(unsafe_code)]

use std::ffi::c_void;

use pgrx::pg_guard;
use pgrx::pg_sys::{self, AlterTableType as Command, NodeTag, Oid};

use crate::logical::catalog::{membership, parked_rows};
use crate::logical::ddl::{context, observed, privileged, refusal, transaction};
use crate::pg::compat::executor::has_targets;
use crate::pg::error::SqlResult;
use crate::pg::utility::members;
use crate::pg::{datum, relation, server, spi};

/// The columns to which an ALTER TABLE of `table` gives values by a USING expression that may have another
/// value on another node.
///
/// # Safety
/// The statement is about to run.
pub(super) unsafe fn mutable_conversions(alter: &pg_sys::AlterTableStmt, table: Oid) -> Vec<String> {
    let mut columns = Vec::new();
    // SAFETY: as the server prepares the command, on a copy of the expression.
    unsafe {
        for command in members(alter.cmds).map(|command| &*command.cast::<pg_sys::AlterTableCmd>()) {
            if command.subtype != Command::AT_AlterColumnType {
                continue;
            }
            let Some(expression) = conversion(command, table) else {
                continue;
            };
            if pg_sys::contain_volatile_functions(expression)
                || calls_mutable_function(expression, std::ptr::null_mut())
            {
                columns.push(datum::identifier(command.name));
            }
        }
    }
    columns
}

/// Refuses a USING expression that would miss the table's parked rows. They would return with their old values.
///
/// # Safety
/// The statement is about to run.
pub(super) unsafe fn require_no_parked_rows(alter: &pg_sys::AlterTableStmt, table: Oid) -> SqlResult<()> {
    // SAFETY: the list holds the statement's commands.
    let computes_values = unsafe {
        members(alter.cmds)
            .map(|command| &*command.cast::<pg_sys::AlterTableCmd>())
            .any(|command| {
                command.subtype == Command::AT_AlterColumnType
                    && columns_of_conversion(command, table).is_some()
            })
    };
    if computes_values && privileged(|| Ok(parked_rows::any_of(table)?))? {
        return Err(refusal(
            "a USING expression on a table with parked rows",
            format!(
                "The parked rows of table \"{}\" would keep their old values.",
                relation::label(table)
            ),
            "Find them in ha.waiting_rows, and change or delete the rows that hold their unique values.",
        ));
    }
    Ok(())
}

/// The analysed USING of a command that changes a column's type.
///
/// # Safety
/// The command is about to run.
unsafe fn conversion(command: &pg_sys::AlterTableCmd, table: Oid) -> Option<*mut pg_sys::Node> {
    // SAFETY: the caller's promise. The statement takes the same lock, and only a copy of its tree is changed.
    unsafe {
        let using = (*command.def.cast::<pg_sys::ColumnDef>()).raw_default;
        if using.is_null() {
            return None;
        }
        let relation = pg_sys::relation_open(table, pg_sys::AccessExclusiveLock as i32);
        let state = pg_sys::make_parsestate(std::ptr::null_mut());
        let lock = pg_sys::AccessShareLock as i32;
        let item =
            pg_sys::addRangeTableEntryForRelation(state, relation, lock, std::ptr::null_mut(), false, true);
        pg_sys::addNSItemToQuery(state, item, false, true, true);
        let copy = pg_sys::copyObjectImpl(using.cast_const().cast()).cast();
        let expression =
            pg_sys::transformExpr(state, copy, pg_sys::ParseExprKind::EXPR_KIND_ALTER_COL_TRANSFORM);
        pg_sys::relation_close(relation, pg_sys::NoLock as i32);
        Some(expression)
    }
}

/// The columns that such a command's USING reads, with an empty name for the whole row. None if it only casts its column.
///
/// # Safety
/// The command is about to run.
pub(crate) unsafe fn columns_of_conversion(
    command: &pg_sys::AlterTableCmd,
    table: Oid,
) -> Option<Vec<String>> {
    // SAFETY: the caller's promise. Each node is cast after a look at its tag, and the list holds Vars of the table.
    unsafe {
        let name = |var: *mut c_void| {
            let name = pg_sys::get_attname(table, (*var.cast::<pg_sys::Var>()).varattno, true);
            name.as_ref()
                .map_or_else(String::new, |name| datum::identifier(name))
        };
        let used: Vec<String> = members(pg_sys::pull_var_clause(conversion(command, table)?, 0))
            .map(name)
            .collect();
        let mut using = (*command.def.cast::<pg_sys::ColumnDef>()).raw_default;
        if (*using).type_ == NodeTag::T_TypeCast {
            using = (*using.cast::<pg_sys::TypeCast>()).arg;
        }
        ((*using).type_ != NodeTag::T_ColumnRef || used != [datum::identifier(command.name)]).then_some(used)
    }
}

/// Whether a column's default could have another value on another node.
pub(super) fn has_mutable_default(table: Oid, column: i32) -> bool {
    // SAFETY: the statement has locked the table and added the column.
    unsafe {
        let relation = pg_sys::relation_open(table, pg_sys::NoLock as i32);
        let default = pg_sys::build_column_default(relation, column);
        pg_sys::relation_close(relation, pg_sys::NoLock as i32);
        !default.is_null() && pg_sys::contain_mutable_functions(default)
    }
}

/// Whether an expression calls a function that is not immutable. Casts and operators do not count: the settings that
/// they depend on are sent.
#[pg_guard]
unsafe extern "C-unwind" fn calls_mutable_function(node: *mut pg_sys::Node, context: *mut c_void) -> bool {
    if node.is_null() {
        return false;
    }
    // SAFETY: a node of an analyzed expression, whose tag gives its type.
    unsafe {
        if (*node).type_ == NodeTag::T_FuncExpr {
            let call = &*node.cast::<pg_sys::FuncExpr>();
            if call.funcformat == pg_sys::CoercionForm::COERCE_EXPLICIT_CALL
                && pg_sys::func_volatile(call.funcid) as u8 != pg_sys::PROVOLATILE_IMMUTABLE
            {
                return true;
            }
        }
        pg_sys::expression_tree_walker(node, Some(calls_mutable_function), context)
    }
}

/// Whether [`before_query`] must see this plan. Raises no error.
pub(crate) fn must_check(plan: &pg_sys::PlannedStmt) -> bool {
    has_targets(plan) && (transaction::is_capturing() || context::is_replaying())
}

/// Fails if a function or an event trigger changes a replicated table within a statement, in a way that other nodes could
/// not follow.
///
/// # Safety
/// The executor is about to start this plan.
pub(crate) unsafe fn before_query(plan: &pg_sys::PlannedStmt) -> SqlResult<()> {
    // SAFETY: a range table is a list of its entries.
    let entries = unsafe { members(plan.rtable).map(|entry| &*entry.cast::<pg_sys::RangeTblEntry>()) };
    let written = entries.filter(|entry| {
        entry.rtekind == pg_sys::RTEKind::RTE_RELATION
            && entry.rellockmode == pg_sys::RowExclusiveLock as i32
            && membership::of(entry.relid).is_some()
    });
    for table in written.map(|entry| entry.relid) {
        if is_evaluating()? {
            return Err(refusal(
                &format!(
                    "DDL that calls a function which changes table \"{}\"",
                    relation::label(table)
                ),
                "Other nodes would receive the change, and then call the function again.",
                "Call the function from UPDATE or INSERT. Add a column without its default, fill it, and then set the default.",
            ));
        }
        if transaction::has_pending_change_of(table) {
            return Err(refusal(
                &format!(
                    "a change of rows in table \"{}\" within the DDL that alters it",
                    relation::label(table)
                ),
                "Other nodes would receive the rows before the DDL.",
                "Disable the event trigger that writes to the table while you alter it.",
            ));
        }
    }
    Ok(())
}

/// Whether the caller is a function in an expression that a statement evaluates on each node.
fn is_evaluating() -> SqlResult<bool> {
    if context::is_replaying() {
        // Nothing else writes in a replay, unless a superuser has enabled an event trigger for replicas.
        let sql = "SELECT FROM pg_event_trigger e JOIN pg_proc p ON p.oid = evtfoid \
                    WHERE evtenabled IN ('A', 'R') AND pronamespace <> 'ha'::regnamespace";
        let has_trigger = || privileged(|| Ok(spi::read_one(sql, &[], |_| Ok(()))?.is_some()));
        return Ok(!server::runs_extension_script() && !spi::is_running() && !has_trigger()?);
    }
    // Event triggers run before and after these phases. They do not fire on other nodes, so they may write.
    // SAFETY: reads a flag of this process.
    let is_restricted = unsafe { pg_sys::InSecurityRestrictedOperation() };
    let mut created = transaction::created_relations().into_iter();
    Ok(is_restricted || created.any(|relation| observed::replaced_by(relation).is_some()))
}
