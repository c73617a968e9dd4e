//! Calls: what happens when a function is called within pg_ha's work.
//!
//! The function manager's hook reports each call of a function in SQL or a procedural language, and such a call can get a
//! scope of its own. A compiled function is only reported by the object access hook, when an expression is prepared. It can
//! be refused, but not run as another role.

use std::cell::Cell;
use std::ffi::c_int;

use pgrx::pg_sys::Oid;

use super::state::{Mode, Restore, State};
use super::user::{SessionUser, UserContext};
use super::{Author, NOBODY, callers, temporary, user_path};
use crate::pg::function::{self, Function};
use crate::pg::server::SettingsLevel;
use crate::pg::session::is_superuser;
use crate::pg::{compat, search_path};

thread_local! {
    /// The time limit of a limited call, in milliseconds; 0 for none.
    static TIME_LIMIT: Cell<c_int> = const { Cell::new(0) };
    static FAILED: Cell<bool> = const { Cell::new(false) };
    static REFUSED: Cell<Option<Oid>> = const { Cell::new(None) };
}

/// Sets the time limit of a call.
pub(crate) fn set_time_limit(milliseconds: i32) {
    TIME_LIMIT.set(milliseconds);
}

/// Whether a limited call has ended with an error since this was last asked. Its SQLSTATE does not
/// tell, since a function can raise any.
pub(crate) fn take_failed() -> bool {
    FAILED.take()
}

/// The author of the last statement that was refused for a compiled function. That role may run the statement itself.
pub(crate) fn take_refused() -> Option<Oid> {
    REFUSED.take()
}

/// Whether a user's function is running within pg_ha's work.
pub(crate) fn is_running() -> bool {
    State::current().is_in_call
}

/// Whether [`must_see`] can be true. Raises nothing.
#[inline]
pub(crate) fn is_watching() -> bool {
    State::current().mode != Mode::Session || user_path::is_enabled()
}

/// Whether [`Call::begin`] must see the calls of a function. The planner then does not inline it.
pub(crate) fn must_see(function: Function) -> bool {
    let state = State::current();
    let is_needed = match state.mode {
        Mode::Session => false,
        _ if function.is_event_trigger => true,
        Mode::Own => !is_superuser(function.owner) || !is_superuser(UserContext::current().user()),
        Mode::Superuser => !is_left_to_planner(state, function),
        Mode::User => !state.is_in_call && !function.may_be_inlined(),
    };
    let must_see = function.is_interpreted() && (is_needed || user_path::is_enabled());
    if must_see {
        user_path::note_opaque_call(function);
    }
    must_see
}

/// Whether a function may only be inlined, and not called.
fn is_left_to_planner(state: State, function: Function) -> bool {
    state.inlines && state.has_author && function.may_be_inlined() && !function.is_immutable
}

/// Whether [`function_called`] has anything to do. Raises nothing.
#[inline]
pub(crate) fn watches(function: Oid) -> bool {
    !function::is_built_in(function) || State::current().has_author || user_path::searches_open_schema()
}

/// An expression is about to call a function. Triggers and the support functions of types are not reported.
#[inline]
pub(crate) fn function_called(function: Oid) {
    let (state, is_built_in) = (State::current(), function::is_built_in(function));
    if !is_built_in {
        callers::note(function);
    }
    if state.has_author || !is_built_in && state.mode == Mode::Own {
        check_expression(state, function);
    }
    user_path::function_called();
}

fn check_expression(state: State, function: Oid) {
    let context = UserContext::current();
    let Some(function) = Function::find(function).filter(|_| is_superuser(context.user())) else {
        return;
    };
    if state.mode == Mode::Own {
        if !has_server_switched(state, context) {
            require_trusted(function);
        }
        return;
    }
    // Without a row, the build of an index only folds immutable calls.
    let builds_index = context.is_restricted() && !state.was_restricted;
    if state.truncates && builds_index && !function.is_immutable {
        return;
    }
    let can_be_switched =
        context.is_switched() && !function.is_ours() && !is_left_to_planner(state, function);
    let is_harmless = if function.is_interpreted() {
        can_be_switched
    } else {
        function.is_immutable
    };
    if is_harmless && function::is_built_in(function.oid) {
        return;
    }
    let Some(role) = author_of(function).or(ordinary_owner(function)) else {
        return;
    };
    if is_harmless && function.may_be_called_by(role) {
        return;
    }
    REFUSED.set(Some(role));
    report!(
        ERRCODE_INSUFFICIENT_PRIVILEGE,
        "cannot call function {} as a superuser",
        function.label()
    )
    .detail("The statement evaluates an expression that a less privileged role has written.")
    .hint("Give the object, its partitions and its domains one owner, who may execute the function.")
    .raise();
}

fn author_of(function: Function) -> Option<Oid> {
    Author::current()?.role_for(function.oid)
}

fn ordinary_owner(function: Function) -> Option<Oid> {
    Some(function.owner).filter(|owner| function.is_interpreted() && !is_superuser(*owner))
}

/// Whether the server has switched to a table's owner, as it does to build an index. It leaves the session user as it is.
fn has_server_switched(state: State, context: UserContext) -> bool {
    context.user() != state.role || context.is_restricted() && !state.was_restricted
}

fn require_trusted(function: Function) {
    if !is_superuser(function.owner) {
        report!(
            ERRCODE_INTERNAL_ERROR,
            "cannot call function {} with the privileges of pg_ha",
            function.label()
        )
        .detail("The function does not belong to a superuser, so it was not run.")
        .hint("Report this as described in pg_ha's SECURITY.md.")
        .raise();
    }
}

/// A call that the function manager's hook has reported.
pub(crate) struct Call {
    state: Restore,
    switch: Option<Switch>,
    is_limited: bool,
}

impl Call {
    /// The server has already switched to the owner of a `SECURITY DEFINER` function, and applied its `SET` clauses. It
    /// reports no end of a call for which this raises an error.
    pub(crate) fn begin(function: Oid) -> Call {
        let (state, context) = (State::current(), UserContext::current());
        let mut call = Call {
            state: Restore::current(),
            switch: None,
            is_limited: false,
        };
        // One function of the extension runs as its definer under the caller's path.
        let may_raise = (search_path::is_own() || context.is_switched()) && is_superuser(context.user());
        match (state.mode != Mode::Session || may_raise).then(|| Function::find(function)) {
            Some(Some(function)) if function.is_ours() && may_raise => state.within(Mode::Own, context).set(),
            // A superuser has chosen to run this for every role's DDL.
            Some(Some(function)) if function.is_event_trigger => state.unguarded().set(),
            Some(Some(function)) if !function.is_ours() => call.switch = enter(function, state, context),
            _ => {}
        }
        // The path is that of the user, so it comes second.
        user_path::begin_call(function);
        let inner = State::current();
        let is_outermost = inner.mode == Mode::User && inner.is_in_call && !state.is_in_call;
        call.is_limited = is_outermost && inner.limits_calls;
        if call.is_limited && TIME_LIMIT.get() > 0 {
            compat::session::start_statement_timeout(TIME_LIMIT.get());
        }
        call
    }

    /// After an error, the abort restores the user and the settings.
    pub(crate) fn end(self, has_failed: bool) {
        if self.is_limited {
            compat::session::stop_statement_timeout();
            FAILED.set(FAILED.get() || has_failed);
        }
        user_path::end_call(has_failed);
        drop(self.state);
        if !has_failed {
            self.switch.into_iter().for_each(Switch::end);
            user_path::forget_opaque_calls();
        }
    }
}

/// A function that gives up a superuser's rights must fail rather than see fewer rows.
const ALL_ROWS: &[(&std::ffi::CStr, &std::ffi::CStr)] = &[(c"row_security", c"off")];

/// Gives a user's function the role that it runs as.
fn enter(function: Function, state: State, context: UserContext) -> Option<Switch> {
    let current = context.user();
    let is_ordinary = !is_superuser(current);
    let chosen_by_server = (is_ordinary && current != state.role && !function.is_definer).then_some(current);
    let role = match state.mode {
        Mode::Session => return None,
        Mode::User if state.is_in_call => return None,
        Mode::User => {
            let other = chosen_by_server.filter(|_| state.is_table);
            let role = other.unwrap_or(state.role);
            temporary::require_safe(function, role);
            state.in_call(Mode::User, role).set();
            return if state.stands_in && !function.is_definer {
                Some(Switch::begin(function, context, role, ALL_ROWS))
            } else {
                other.map(|role| Switch::begin(function, context, role, &[]))
            };
        }
        Mode::Own if !is_ordinary && !context.is_restricted() || !has_server_switched(state, context) => {
            require_trusted(function);
            return None;
        }
        Mode::Own | Mode::Superuser => chosen_by_server.or_else(|| author_of(function)),
    };
    let settings = if role.is_none() && !is_ordinary {
        ALL_ROWS
    } else {
        &[]
    };
    let role = role.or(ordinary_owner(function));
    temporary::require_safe(function, role.unwrap_or(current));
    let Some(role) = role else {
        return enter_superusers(function, state, context);
    };
    // Which role's index has called it is no longer known.
    let is_unknown = function.is_definer && state.mode == Mode::Own;
    state
        .in_call(Mode::User, if is_unknown { NOBODY } else { role })
        .set();
    Some(Switch::begin(function, context, role, settings))
}

/// A superuser has written the function and chosen the call, so it runs as on a plain server.
fn enter_superusers(function: Function, state: State, context: UserContext) -> Option<Switch> {
    let current = context.user();
    if !is_superuser(current) {
        state.in_call(Mode::User, current).set();
        return None;
    }
    state.in_call(Mode::Session, current).set();
    let is_nameless = SessionUser::current() == NOBODY;
    let switch = Switch {
        function,
        context,
        session_user: is_nameless
            .then(|| SessionUser::switch((current, true)))
            .flatten(),
        settings: None,
    };
    // A trigger may use SET ROLE.
    if state.is_table && !function.is_definer && !context.is_restricted() {
        UserContext::plain(current).enter();
    }
    Some(switch)
}

/// The scope of one call.
struct Switch {
    function: Function,
    context: UserContext,
    session_user: Option<SessionUser>,
    settings: Option<SettingsLevel>,
}

impl Switch {
    fn begin(
        function: Function,
        context: UserContext,
        role: Oid,
        settings: &[(&std::ffi::CStr, &std::ffi::CStr)],
    ) -> Switch {
        let session_user = SessionUser::switch((role, false));
        context
            .restricted(if function.is_definer { context.user() } else { role })
            .enter();
        Switch {
            function,
            context,
            session_user,
            settings: Some(SettingsLevel::open(settings)),
        }
    }

    fn end(self) {
        if let Some(settings) = self.settings {
            settings.close_if_open(false);
        }
        // The server has restored the caller of a definer.
        if !self.function.is_definer {
            self.context.enter();
        }
        drop(self.session_user);
        // With a SET clause, the server has closed the level first, and has kept what the function has set for the session.
        if self.settings.is_some()
            && self.function.has_settings
            && super::is_raised()
            && !search_path::is_own()
        {
            search_path::pin_again();
        }
    }
}
