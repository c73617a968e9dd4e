//! The context of the running statement: a user's, a replay or a trial, and whether it is replicated.

use std::cell::Cell;

use crate::guc;
use crate::logical::catalog::dormancy::UNCAPTURED_DDL;
use crate::logical::catalog::schema_mode;
use crate::pg::{bgworker, server, session, spi};

/// Each field is set for the duration of one call, and restored also if that raises an error.
struct Context {
    /// Another node's statement is running.
    is_replaying: Cell<bool>,
    /// What is replayed is only tried, and will be rolled back.
    is_trial: Cell<bool>,
    /// The replication sets of the running `ha.replicate_ddl()`.
    explicit_sets: Cell<Option<Vec<String>>>,
}

thread_local! {
    static CONTEXT: Context = const {
        Context {
            is_replaying: Cell::new(false),
            is_trial: Cell::new(false),
            explicit_sets: Cell::new(None),
        }
    };
}

fn with_value<T, R>(field: fn(&Context) -> &Cell<T>, value: T, work: impl FnOnce() -> R) -> R {
    struct Restore<T>(fn(&Context) -> &Cell<T>, Option<T>);
    impl<T> Drop for Restore<T> {
        fn drop(&mut self) {
            if let Some(earlier) = self.1.take() {
                CONTEXT.with(|context| self.0(context).set(earlier));
            }
        }
    }
    let _restore = Restore(field, Some(CONTEXT.with(|context| field(context).replace(value))));
    work()
}

/// Runs `work` as a part of another node's statement.
pub(super) fn replaying<R>(work: impl FnOnce() -> R) -> R {
    with_value(|context| &context.is_replaying, true, work)
}

/// Whether another node's statement is being replayed.
pub(crate) fn is_replaying() -> bool {
    CONTEXT.with(|context| context.is_replaying.get())
}

/// Runs `work`, whose replays are rolled back.
pub(super) fn trying<R>(work: impl FnOnce() -> R) -> R {
    with_value(|context| &context.is_trial, true, work)
}

/// Whether the statement that is being replayed is only tried.
pub(super) fn is_trial() -> bool {
    CONTEXT.with(|context| context.is_trial.get())
}

/// Runs `work` so that its DDL is sent through these sets, in either schema mode.
pub(crate) fn explicitly<R>(sets: Vec<String>, work: impl FnOnce() -> R) -> R {
    with_value(|context| &context.explicit_sets, Some(sets), work)
}

pub(super) fn explicit_sets() -> Option<Vec<String>> {
    CONTEXT.with(|context| {
        let sets = context.explicit_sets.take();
        context.explicit_sets.set(sets.clone());
        sets
    })
}

/// Whether a user's session runs the statement, rather than an extension script or pg_ha itself.
pub(super) fn is_users() -> bool {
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

pub(super) fn is_automatic_for_session() -> bool {
    guc::replicate_ddl() && !is_uncaptured() && schema_mode::is_automatic() && !is_repack()
}

/// Whether this is a session of pg_repack, whose tables and triggers serve the rewrite on this node alone.
pub(crate) fn is_repack() -> bool {
    server::setting("application_name").as_deref() == Some("pg_repack") && session::current_user().1
}

/// Whether this transaction's DDL stays uncaptured. It does until the transaction ends, or wakes multi-master itself.
pub(super) fn is_uncaptured() -> bool {
    UNCAPTURED_DDL.is_shared_here() && !UNCAPTURED_DDL.is_locked_here()
}
