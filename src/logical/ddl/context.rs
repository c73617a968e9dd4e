//! The context of the running statement: a user's, a replay or a trial, and whether it is replicated.

use crate::guc;
use crate::logical::catalog::dormancy::UNCAPTURED_DDL;
use crate::logical::catalog::schema_mode;
use crate::node::release::has_catalog;
use crate::pg::process_cell::ProcessRefCell;
use crate::pg::{bgworker, server, session, spi};

/// Each field is set for the duration of one call, and restored also if that raises an error.
struct Context {
    /// Another node's statement is running.
    is_replaying: bool,
    /// What is replayed is only tried, and will be rolled back.
    is_trial: bool,
    /// The replication sets of the running `ha.replicate_ddl()`.
    explicit_sets: Option<Vec<String>>,
}

static CONTEXT: ProcessRefCell<Context> = ProcessRefCell::new(Context {
    is_replaying: false,
    is_trial: false,
    explicit_sets: None,
});

fn with_value<T, R>(field: fn(&mut Context) -> &mut T, value: T, work: impl FnOnce() -> R) -> R {
    struct Exchange<T>(fn(&mut Context) -> &mut T, T);
    impl<T> Exchange<T> {
        fn swap(&mut self) {
            CONTEXT.with_borrow_mut(|context| std::mem::swap(self.0(context), &mut self.1));
        }
    }
    impl<T> Drop for Exchange<T> {
        fn drop(&mut self) {
            self.swap();
        }
    }
    let mut exchange = Exchange(field, value);
    exchange.swap();
    work()
}

/// Runs `work` as a part of another node's statement.
pub(super) fn replaying<R>(work: impl FnOnce() -> R) -> R {
    with_value(|context| &mut context.is_replaying, true, work)
}

/// Whether another node's statement is being replayed.
#[inline]
pub(crate) fn is_replaying() -> bool {
    CONTEXT.with_borrow(|context| context.is_replaying)
}

/// Runs `work`, whose replays are rolled back.
pub(super) fn trying<R>(work: impl FnOnce() -> R) -> R {
    with_value(|context| &mut context.is_trial, true, work)
}

/// Whether the statement that is being replayed is only tried.
pub(super) fn is_trial() -> bool {
    CONTEXT.with_borrow(|context| context.is_trial)
}

/// Runs `work` so that its DDL is sent through these sets, in either schema mode.
pub(crate) fn explicitly<R>(sets: Vec<String>, work: impl FnOnce() -> R) -> R {
    with_value(|context| &mut context.explicit_sets, Some(sets), work)
}

pub(super) fn explicit_sets() -> Option<Vec<String>> {
    CONTEXT.with_borrow(|context| context.explicit_sets.clone())
}

/// Whether a user's session runs the statement, rather than an extension script or pg_ha itself.
pub(crate) fn is_users() -> bool {
    !(server::runs_extension_script()
        || spi::is_running()
        || is_replaying()
        || bgworker::is_own()
        || session::is_read_only()
        || !server::is_ordinary())
}

/// Whether the session expects its DDL to be replicated without being asked.
pub(super) fn would_replicate() -> bool {
    is_users() && guc::replicate_ddl() && explicit_sets().is_none()
}

/// Whether other groups, if there are any, will run the user's DDL too.
pub(crate) fn is_sent() -> bool {
    is_users() && (explicit_sets().is_some() || is_automatic_for_session())
}

pub(super) fn is_automatic_for_session() -> bool {
    guc::replicate_ddl() && !is_uncaptured() && has_catalog() && schema_mode::is_automatic() && !is_repack()
}

/// Whether this is a session of pg_repack, whose tables and triggers serve the rewrite on this node alone.
pub(crate) fn is_repack() -> bool {
    server::setting("application_name").as_deref() == Some("pg_repack") && session::current_user().1
}

/// Whether this transaction's DDL stays uncaptured. It does until the transaction ends, or wakes multi-master itself.
pub(super) fn is_uncaptured() -> bool {
    UNCAPTURED_DDL.is_shared_here() && !UNCAPTURED_DDL.is_locked_here()
}
