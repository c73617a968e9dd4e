//! `ALTER SYSTEM`, which must leave pg_ha in a member's `shared_preload_libraries`. A server without the library has no
//! fence, so after a crash a primary would commit beside its successor.

use std::ffi::CStr;

use pg_ha_model::parameter::needs::names_pg_ha;
use pgrx::pg_sys::{self, VariableSetKind};

use crate::group::membership;
use crate::pg::utility::{self, AfterStep, Statement};
use crate::pg::{config, datum};

const SETTING: &CStr = c"shared_preload_libraries";

pub(super) fn before_utility(statement: &mut Statement) -> Option<AfterStep> {
    let alter = statement.node::<pg_sys::AlterSystemStmt>()?;
    // SAFETY: the grammar gives the statement its SET statement.
    if unsafe { removes_library(&*alter.setstmt) } && !matches!(membership::load(), Ok(None)) {
        report!(
            ERRCODE_INVALID_PARAMETER_VALUE,
            "cannot remove pg_ha from \"shared_preload_libraries\" on a member of a group"
        )
        .detail("After its next start, this server could accept commits beside another primary.")
        .hint(
            "Keep pg_ha as an item of its own, as in: ALTER SYSTEM SET shared_preload_libraries = pg_ha, \
             pg_stat_statements. \"pg_ha uninstall\" removes it from a whole group.",
        )
        .raise();
    }
    None
}

/// # Safety
/// The statement is the parser's.
unsafe fn removes_library(set: &pg_sys::VariableSetStmt) -> bool {
    // SAFETY: every kind but RESET ALL has a name.
    let is_concerned = set.kind == VariableSetKind::VAR_RESET_ALL
        || unsafe { datum::identifier(set.name) }.eq_ignore_ascii_case(&SETTING.to_string_lossy());
    if !is_concerned {
        return false;
    }
    if set.kind == VariableSetKind::VAR_SET_VALUE {
        // SAFETY: the values are a list of constants.
        return unsafe { !utility::members(set.args).any(|value| is_pg_ha(&*value.cast())) };
    }
    let has_library = |files: config::Files| {
        let list = files.values.get(&*SETTING.to_string_lossy());
        list.is_some_and(|list| names_pg_ha(list))
    };
    !config::comes_from_command_line(SETTING)
        && has_library(config::read_files())
        && !has_library(config::read_files_without_auto_conf())
}

/// The server takes a text with commas for the name of one file.
///
/// # Safety
/// The constant is the parser's.
unsafe fn is_pg_ha(value: &pg_sys::A_Const) -> bool {
    // SAFETY: the tag says which member of the union is set.
    let item = unsafe {
        (value.val.node.type_ == pg_sys::NodeTag::T_String).then(|| datum::identifier(value.val.sval.sval))
    };
    item.is_some_and(|item| !item.contains(',') && names_pg_ha(&item))
}
