//! The column option `LOG_OLD_VALUE` of `ALTER TABLE … ALTER COLUMN … SET` and `RESET`, which PostgreSQL does not know.
//!
//! The option is taken out of the statement before the server sees it, and applied when the rest is done. So the server's
//! own checks (the table exists and belongs to the user) come first, and everything is one transaction.

use std::ffi::CStr;

use pgrx::pg_sys;

use crate::logical::conflict_rules as rules;
use crate::pg::error::or_raise;
use crate::pg::utility::{AfterStep, Statement, as_extension_owner, members};
use crate::pg::{datum, server};

/// The option's name. The parser has folded unquoted names to lower case.
const OPTION: &CStr = c"log_old_value";

/// Takes the option out of the statement. In a database without the extension it stays, and the server rejects it.
pub(super) fn before_utility(statement: &mut Statement) -> Option<AfterStep> {
    if !names_option(statement.node()?) || !server::has_extension() {
        return None;
    }
    statement.make_writable();
    // SAFETY: the statement is an ALTER TABLE, and our own copy.
    let (table, options) = unsafe {
        let alter: *mut pg_sys::AlterTableStmt = (*statement.planned()).utilityStmt.cast();
        ((*alter).relation, take_options(alter))
    };
    Some(AfterStep::new(move || {
        // SAFETY: the copy lives as long as the statement, which has locked the table.
        let relation = unsafe {
            pg_sys::RangeVarGetRelidExtended(
                table,
                pg_sys::NoLock as i32,
                pg_sys::RVROption::RVR_MISSING_OK,
                None,
                core::ptr::null_mut(),
            )
        };
        // IF EXISTS on a missing table: the server has sent its notice.
        if relation == pg_sys::InvalidOid {
            return;
        }
        as_extension_owner(|| {
            for (column, on) in &options {
                or_raise(rules::log_old_values(relation, column, *on));
            }
        });
    }))
}

/// Whether the statement sets or resets the option.
fn names_option(alter: &pg_sys::AlterTableStmt) -> bool {
    // SAFETY: the members of the lists have the types that the grammar gives them.
    unsafe {
        members(alter.cmds).any(|command| {
            options_of(command.cast()).is_some_and(|options| members(options).any(|option| is_ours(option)))
        })
    }
}

/// The options that a part of an ALTER TABLE sets or resets of a column.
///
/// # Safety
/// `command` is one of the statement's.
unsafe fn options_of(command: *mut pg_sys::AlterTableCmd) -> Option<*mut pg_sys::List> {
    use pg_sys::AlterTableType as Type;
    // SAFETY: the caller's promise; for these two the definition is a list.
    unsafe {
        matches!((*command).subtype, Type::AT_SetOptions | Type::AT_ResetOptions)
            .then(|| (*command).def.cast())
    }
}

/// # Safety
/// `option` is a DefElem.
unsafe fn is_ours(option: *mut core::ffi::c_void) -> bool {
    let option: *mut pg_sys::DefElem = option.cast();
    // SAFETY: the caller's promise; names are nul-terminated.
    unsafe { (*option).defnamespace.is_null() && CStr::from_ptr((*option).defname) == OPTION }
}

/// Removes the option from a statement. Returns, for each occurrence, the column and whether the option is set.
/// Subcommands that become empty are removed too.
///
/// # Safety
/// `alter` may be changed.
unsafe fn take_options(alter: *mut pg_sys::AlterTableStmt) -> Vec<(String, bool)> {
    let mut taken = Vec::new();
    // SAFETY: the caller's promise; cells are deleted back to front, so earlier ones keep their positions.
    unsafe {
        let commands = (*alter).cmds;
        for position in (0..(*commands).length).rev() {
            let command: *mut pg_sys::AlterTableCmd = pg_sys::list_nth((*alter).cmds, position).cast();
            let Some(mut options) = options_of(command) else {
                continue;
            };
            let resets = (*command).subtype == pg_sys::AlterTableType::AT_ResetOptions;
            let mut of_command = Vec::new();
            let count = if options.is_null() { 0 } else { (*options).length };
            for option in (0..count).rev() {
                let element: *mut pg_sys::DefElem = pg_sys::list_nth(options, option).cast();
                if is_ours(element.cast()) {
                    let on = !resets && pg_sys::defGetBoolean(element);
                    let name = datum::identifier((*command).name);
                    of_command.push((name, on));
                    options = pg_sys::list_delete_nth_cell(options, option);
                }
            }
            if of_command.is_empty() {
                continue;
            }
            taken.extend(of_command);
            (*command).def = options.cast();
            if options.is_null() {
                (*alter).cmds = pg_sys::list_delete_nth_cell((*alter).cmds, position);
            }
        }
    }
    taken.reverse();
    taken
}
