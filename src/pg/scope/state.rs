//! The state: whose work this process is doing.

use pgrx::pg_sys::{self, Oid};

use super::user::UserContext;
use crate::pg::process_cell::ProcessCell;

/// What may run with the current rights.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Mode {
    /// Anything, as on a plain server: in a user's session, or in a function that a superuser has written.
    Session,
    /// Only pg_ha's own work. A call of an ordinary role's function is an internal error.
    Own,
    /// A superuser's expressions. Those of other roles run as their [author](super::Author), or not at all.
    Superuser,
    /// The code of one ordinary role, which is the current user.
    User,
}

/// An abort restores the user, but not this. Whatever catches an error must [`set`](State::set) it again.
#[derive(Clone, Copy)]
pub(crate) struct State {
    pub(super) mode: Mode,
    /// Each call of an ordinary role's function has a time limit, and its errors are [known](super::call::take_failed).
    pub(super) limits_calls: bool,
    /// The user that pg_ha has switched to. The server may have switched again since.
    pub(super) role: Oid,
    /// The owner on whose tables privileges are [supplied](super::supply_privileges), or 0.
    pub(super) supplied: Oid,
    /// The operation was restricted when the mode began, and not by the server's switch to a table's owner.
    pub(super) was_restricted: bool,
    pub(super) is_table: bool,
    /// The role stands in for a superuser, from whom row security hides nothing.
    pub(super) stands_in: bool,
    pub(super) has_author: bool,
    /// The planner may inline functions that are not immutable.
    pub(super) inlines: bool,
    /// The only indexes that the server builds are those of empty tables.
    pub(super) truncates: bool,
    /// A user's function is running.
    pub(super) is_in_call: bool,
    pub(super) is_own_statement: bool,
    pub(super) is_own_change: bool,
}

static CURRENT: ProcessCell<State> = ProcessCell::new(State::SESSION);

impl State {
    const SESSION: State = State {
        mode: Mode::Session,
        limits_calls: false,
        role: pg_sys::InvalidOid,
        supplied: pg_sys::InvalidOid,
        was_restricted: false,
        is_table: false,
        stands_in: false,
        has_author: false,
        inlines: false,
        truncates: false,
        is_in_call: false,
        is_own_statement: false,
        is_own_change: false,
    };

    #[inline]
    pub(crate) fn current() -> State {
        CURRENT.get()
    }

    #[inline]
    pub(crate) fn set(self) {
        CURRENT.set(self);
    }

    /// The state of another mode within the same statement.
    #[inline]
    pub(super) fn within(self, mode: Mode, context: UserContext) -> State {
        State {
            mode,
            role: context.user(),
            was_restricted: context.is_restricted(),
            is_own_statement: self.is_own_statement,
            is_own_change: self.is_own_change,
            ..State::SESSION
        }
    }

    /// The state within a user's function. Nothing that it calls is pg_ha's.
    pub(super) fn in_call(self, mode: Mode, role: Oid) -> State {
        State {
            mode,
            role,
            limits_calls: self.limits_calls,
            is_in_call: true,
            ..State::SESSION
        }
    }

    /// The state in which any code may run with the current rights.
    #[inline]
    pub(crate) fn unguarded(self) -> State {
        State {
            mode: Mode::Session,
            has_author: false,
            supplied: pg_sys::InvalidOid,
            ..self
        }
    }
}

/// A guard that restores the state, also after an error.
pub(super) struct Restore(State);

impl Restore {
    #[inline]
    pub(super) fn current() -> Restore {
        Restore(State::current())
    }
}

impl Drop for Restore {
    #[inline]
    fn drop(&mut self) {
        self.0.set();
    }
}
