//! The callers: the roles on whose behalf one of the extension's functions runs.
//!
//! Within a `SECURITY DEFINER` function the server no longer knows who has called it. The session's role is not the
//! answer: autovacuum, or a superuser's statement, runs an index's function as the table's owner.

use std::cell::RefCell;

use pgrx::pg_sys::{self, Oid};

use super::user::{SessionUser, UserContext};
use crate::pg::function::Function;
use crate::pg::session::{self, is_superuser};

thread_local! {
    /// The start of a transaction, and the ordinary roles that have called such a function in it after a switch of the user.
    static SWITCHED: RefCell<(i64, Vec<Oid>)> = const { RefCell::new((0, Vec::new())) };
}

/// An expression is about to call a function that is not built in.
pub(super) fn note(function: Oid) {
    let context = UserContext::current();
    let is_definer = || Function::find(function).is_some_and(|found| found.is_definer && found.is_ours());
    if context.is_plain() || is_superuser(context.user()) || !is_definer() {
        return;
    }
    let mut roles = switched();
    if !roles.contains(&context.user()) {
        roles.push(context.user());
        SWITCHED.set((session::start_times().0, roles));
    }
}

fn switched() -> Vec<Oid> {
    let (transaction, _) = session::start_times();
    SWITCHED.with_borrow(|(since, roles)| {
        if *since == transaction {
            roles.clone()
        } else {
            Vec::new()
        }
    })
}

/// The roles that may have called the running function, among them the current user. Each must have a privilege that the
/// function demands of its caller. In a transaction.
pub(crate) fn callers() -> Vec<Oid> {
    let outer = if SessionUser::overrides_role() {
        SessionUser::current()
    } else {
        // SAFETY: a variable of this process.
        unsafe { pg_sys::GetOuterUserId() }
    };
    let mut roles = switched();
    for role in [UserContext::current().user(), outer] {
        if !roles.contains(&role) {
            roles.push(role);
        }
    }
    roles
}
