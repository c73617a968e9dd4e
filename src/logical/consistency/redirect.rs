//! The redirection of `pg_notify()` and the advisory lock functions to the extension's own, when a query is planned.
//!
//! Those look at the settings when they run, and otherwise do what the server's functions do.

use pgrx::pg_sys::{self, Oid};

use super::advisory::{self, Function};
use super::{is_session, notify};
use crate::guc;
use crate::logical::catalog::write_sets;
use crate::node::release::has_catalog;
use crate::pg::error::SqlResult;
use crate::pg::{permissions, redirect, server};

/// False if no call is to be redirected for certain. Raises nothing.
#[inline]
pub(crate) fn may_apply() -> bool {
    guc::asks_for_redirection() || write_sets::may_exist()
}

/// Whether calls are redirected. It does not depend on where a setting comes from, whose change would not reset plans.
pub(crate) fn applies() -> bool {
    is_session()
        && (write_sets::is_database_strict() || guc::asks_for_redirection() && server::has_extension())
}

/// The function that runs in the place of one of the server's.
pub(crate) fn replacement_of(original: Oid) -> Option<Oid> {
    let (name, types): (_, &[Oid]) = match Function::of(original) {
        Some(function) => function.replacement(),
        None if original.to_u32() == pg_sys::F_PG_NOTIFY => {
            (c"notify", &[pg_sys::OIDOID, pg_sys::TEXTOID, pg_sys::TEXTOID])
        }
        None => return None,
    };
    redirect::extension_function(name, types)
}

pub(crate) fn redirect(call: &mut pg_sys::FuncExpr) {
    if let Some(replacement) = replacement_of(call.funcid) {
        redirect::pass_original(call, replacement);
    }
}

/// Whether a function must not be inlined. The planner does that after its hook, so a call in the body would be missed.
pub(crate) fn hides_calls(function: Oid) -> bool {
    let is_redirected =
        |called: Oid| Function::of(called).is_some() || called.to_u32() == pg_sys::F_PG_NOTIFY;
    redirect::may_call(function, &["advisory", "pg_notify"], is_redirected)
        && !server::is_walsender()
        && applies()
}

/// Fails unless the caller of a replacement may call the original.
pub(crate) fn require_privilege(original: Oid) -> SqlResult<()> {
    if permissions::may_execute(original) {
        Ok(())
    } else {
        Err(report!(
            ERRCODE_INSUFFICIENT_PRIVILEGE,
            "permission denied for function {}",
            redirect::name_of(original)
        ))
    }
}

/// Whether [`function_called`] may have anything to do. Raises nothing.
#[inline]
pub(crate) fn watches(function: Oid) -> bool {
    Function::of(function).is_some() || function.to_u32() == pg_sys::F_PG_NOTIFY
}

/// This module's part of the object access hook. It refuses a call that has not been redirected, and would stay local.
pub(crate) fn function_called(function: Oid) {
    let would_stay_local = match Function::of(function) {
        Some(found) => found.acquires() && advisory::is_on(),
        None => function.to_u32() == pg_sys::F_PG_NOTIFY && notify::is_on(),
    };
    if would_stay_local {
        // The plan may be older than the setting.
        redirect::reset_plans();
        let hint = if has_catalog() {
            "Call it in a SELECT, or in a function."
        } else {
            "Run ALTER EXTENSION pg_ha UPDATE."
        };
        report!(ERRCODE_FEATURE_NOT_SUPPORTED, "cannot make this call of {}() reach other groups", redirect::name_of(function))
            .detail("That is not possible in a constraint, a trigger's WHEN, a parameter's default, or an argument of CALL or EXECUTE.")
            .hint(hint)
            .raise();
    }
}
