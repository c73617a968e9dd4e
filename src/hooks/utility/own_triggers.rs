//! Utility statements that affect the triggers that pg_ha puts on users' tables. These are internal triggers, which
//! `pg_dump` omits.

use std::ffi::CStr;

use pgrx::pg_sys;

use crate::logical::catalog::conflict_rules;
use crate::pg::error::or_raise;
use crate::pg::utility::{AfterStep, Statement, members};
use crate::pg::{search_path, server};

pub(super) fn before_utility(statement: &mut Statement) -> Option<AfterStep> {
    make_room_for_dumped_trigger(statement);
    let_owner_switch_all_triggers(statement);
    None
}

/// A dump made with 0.1.0 creates the triggers itself, after the restore of the sets and rules has created them. The
/// dump's trigger replaces the existing one, since its next statement refers to it by name.
fn make_room_for_dumped_trigger(statement: &Statement) -> Option<()> {
    // SAFETY: the statement is alive, and the tag gives the node's type.
    let create = unsafe {
        let node = (*statement.planned()).utilityStmt;
        (node.as_ref()?.type_ == pg_sys::NodeTag::T_CreateTrigStmt)
            .then(|| &*node.cast::<pg_sys::CreateTrigStmt>())?
    };
    // SAFETY: the grammar makes `funcname` a list of strings.
    let function: Vec<&CStr> = unsafe {
        members(create.funcname)
            .map(|part| CStr::from_ptr((*part.cast::<pg_sys::String>()).sval))
            .collect()
    };
    let function = match function.as_slice() {
        [schema, name] if *schema == c"ha" => name.to_str().ok()?,
        _ => return None,
    };
    let is_restore = server::setting("check_function_bodies").as_deref() == Some("off");
    if !is_restore || !["merge_columns", "remember_delete"].contains(&function) || !server::has_extension() {
        return None;
    }
    // SAFETY: the statement's table. DROP TRIGGER checks the privileges and locks it.
    let table = unsafe { table_named(create.relation) };
    let dropped = search_path::with_fixed(|| conflict_rules::drop_internal_trigger(table, function));
    or_raise(dropped.map_err(Into::into));
    Some(())
}

/// PostgreSQL rejects `DISABLE TRIGGER ALL` and `ENABLE TRIGGER ALL` from a non-superuser if the table has an internal
/// trigger. Where ours are the only ones, `ALL` becomes `USER`, which covers all the others.
fn let_owner_switch_all_triggers(statement: &mut Statement) -> Option<()> {
    use pg_sys::AlterTableType as Type;
    let commands = |alter: &pg_sys::AlterTableStmt| {
        // SAFETY: the grammar makes `cmds` a list of AlterTableCmd.
        let commands = unsafe { members(alter.cmds) };
        commands.map(|command| command.cast::<pg_sys::AlterTableCmd>())
    };
    let for_user_triggers = |command: *mut pg_sys::AlterTableCmd| {
        // SAFETY: one of the statement's commands.
        match unsafe { (*command).subtype } {
            Type::AT_DisableTrigAll => Some((command, Type::AT_DisableTrigUser)),
            Type::AT_EnableTrigAll => Some((command, Type::AT_EnableTrigUser)),
            _ => None,
        }
    };
    let alter = statement.node::<pg_sys::AlterTableStmt>()?;
    commands(alter).find_map(for_user_triggers)?;
    // SAFETY: catalog look-ups.
    let (is_superuser, table) = unsafe { (pg_sys::superuser(), table_named(alter.relation)) };
    if is_superuser || !server::has_extension() {
        return None;
    }
    let only_ours = search_path::with_fixed(|| conflict_rules::has_only_our_internal_triggers(table));
    or_raise(only_ours.map_err(Into::into)).then_some(())?;
    statement.make_writable();
    for (command, subtype) in commands(statement.node()?).filter_map(for_user_triggers) {
        // SAFETY: a command of our own copy of the statement.
        unsafe { (*command).subtype = subtype };
    }
    Some(())
}

/// The table's OID, which is invalid if there is no such table. It is not locked.
///
/// # Safety
/// `name` is from the running statement.
unsafe fn table_named(name: *mut pg_sys::RangeVar) -> pg_sys::Oid {
    let (lock, flags) = (pg_sys::NoLock as i32, pg_sys::RVROption::RVR_MISSING_OK);
    // SAFETY: the statement's parse tree outlives the lookup; there is no callback.
    unsafe { pg_sys::RangeVarGetRelidExtended(name, lock, flags, None, core::ptr::null_mut()) }
}
