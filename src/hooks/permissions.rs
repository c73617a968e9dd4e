//! The `ExecutorCheckPerms` hook: guards the extension's tables in every query and COPY.

use pgrx::pg_guard;

use crate::logical::residency::{reads, restore};
use crate::node::catalog_access;
use crate::pg;
use crate::pg::compat::permissions;
use crate::pg::permissions::Access;

/// Sets the hook. Called once, in `_PG_init`.
pub(crate) fn register() {
    permissions::install(is_allowed);
}

/// Not guarded: most accesses concern no feature.
fn is_allowed(access: &Access, raise: bool) -> bool {
    let is_watched = reads::is_active() || pg::restore::may_be_running();
    !is_watched && catalog_access::is_unrelated(access.relation) || check(access, raise)
}

#[pg_guard]
extern "C-unwind" fn check(access: &Access, raise: bool) -> bool {
    if reads::is_active() {
        reads::note(access);
    }
    if pg::restore::is_running() {
        restore::note_access(access);
    }
    catalog_access::is_unrelated(access.relation)
        || match catalog_access::check(access) {
            Err(refusal) if raise => refusal.raise(),
            outcome => outcome.is_ok(),
        }
}
