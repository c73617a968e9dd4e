//! The temporary schema: a function with a path of its own searches it first, also if another role has filled it.

use pgrx::pg_sys::{self, Oid};

use super::{NOBODY, Trust, owners};
use crate::pg::function::Function;
use crate::pg::{compat, permissions};

/// Fails if the session has a temporary table or type whose owner could not act as `role`.
pub(super) fn require_safe(function: Function, role: Oid) {
    let (mut schema, mut toast) = (pg_sys::InvalidOid, pg_sys::InvalidOid);
    // SAFETY: copies two variables of this process.
    unsafe { pg_sys::GetTempNamespaceState(&mut schema, &mut toast) };
    if schema == pg_sys::InvalidOid || role == NOBODY {
        return;
    }
    let is_other = |owner: Oid| {
        // SAFETY: catalog lookups.
        let may_act =
            permissions::has_privileges_of(owner, role) || unsafe { compat::can_set_role(owner, role) };
        !may_act && Trust::of(owner) == Trust::Restricted
    };
    if owners::in_schema(schema).into_iter().any(is_other) {
        report!(
            ERRCODE_INSUFFICIENT_PRIVILEGE,
            "cannot call function {} as another role",
            function.label()
        )
        .detail("The session has temporary objects, which could stand in for those that the function uses.")
        .hint("Use a new session, or run DISCARD TEMP first.")
        .raise();
    }
}
