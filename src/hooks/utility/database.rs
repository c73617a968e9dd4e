//! Statements that need a database to themselves, which the node's database never is.

use std::ffi::{CStr, c_char};

use pgrx::pg_sys;

use crate::pg::error::or_raise;
use crate::pg::utility::{AfterStep, Statement, members};
use crate::topology::drop_checks::{self, ExclusiveCommand};

/// Rejects them for the node's database.
pub(super) fn before_utility(statement: &mut Statement) -> Option<AfterStep> {
    let (name, command) = exclusive_use(statement)?;
    // SAFETY: a name from the statement; the lookup returns 0 for an unknown one.
    let database = unsafe { pg_sys::get_database_oid(name, true) };
    or_raise(drop_checks::exclusive_use(database.to_u32(), command));
    None
}

/// The name of the database, and what the statement does with it.
fn exclusive_use(statement: &Statement) -> Option<(*const c_char, ExclusiveCommand)> {
    if let Some(rename) = statement.node::<pg_sys::RenameStmt>() {
        let is_database = rename.renameType == pg_sys::ObjectType::OBJECT_DATABASE;
        return is_database.then_some((rename.subname.cast_const(), ExclusiveCommand::Rename));
    }
    // SAFETY: the grammar makes `options` a list of DefElem.
    unsafe {
        if let Some(alter) = statement.node::<pg_sys::AlterDatabaseStmt>() {
            option(alter.options, c"tablespace")?;
            return Some((alter.dbname.cast_const(), ExclusiveCommand::SetTablespace));
        }
        let template = option(statement.node::<pg_sys::CreatedbStmt>()?.options, c"template")?;
        Some((
            pg_sys::defGetString(template).cast_const(),
            ExclusiveCommand::UseAsTemplate,
        ))
    }
}

/// The option of this name, unless it is absent or DEFAULT.
///
/// # Safety
/// `options` is null or a list of DefElem.
unsafe fn option(options: *mut pg_sys::List, name: &CStr) -> Option<*mut pg_sys::DefElem> {
    // SAFETY: the caller's promise; names are nul-terminated.
    unsafe {
        members(options)
            .map(|option| option.cast::<pg_sys::DefElem>())
            .find(|option| CStr::from_ptr((**option).defname) == name && !(**option).arg.is_null())
    }
}
