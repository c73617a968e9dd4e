//! The `ExecutorCheckPerms` hook: guards the extension's tables in every query and COPY.

use crate::logical::residency::{reads, restore};
use crate::node::catalog_access;
use crate::pg::compat::permissions;
use crate::pg::permissions::Access;

/// Sets the hook. Called once, in `_PG_init`.
pub(crate) fn register() {
    permissions::install(is_allowed);
}

fn is_allowed(access: &Access, raise: bool) -> bool {
    if reads::is_active() {
        reads::note(access);
    }
    if crate::pg::restore::is_running() {
        restore::note_access(access);
    }
    catalog_access::is_unrelated(access.relation) || check(access, raise)
}

#[inline(never)]
fn check(access: &Access, raise: bool) -> bool {
    match catalog_access::check(access) {
        Err(refusal) if raise => refusal.raise(),
        outcome => outcome.is_ok(),
    }
}
