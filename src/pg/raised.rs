//! Raised rights: keeps users' code from running while pg_ha works as a superuser.
//!
//! Rights are raised in pg_ha's workers, in its SQL functions that fix the search path and run as a superuser, and within
//! [`as_superuser`]. They end where pg_ha or the server switches to a user. Meanwhile, calling a function that no superuser
//! owns is an internal error.
//!
//! Some statements need those rights, and yet make the server evaluate what a user wrote: it folds the constants of
//! generated columns, indexes and partition keys, and checks the domains within literals. Such a statement has an
//! [`Author`]. Each function in SQL or a procedural language then runs as that role, and of the others only immutable ones
//! may run at all.

mod author;

use std::cell::Cell;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;

use pgrx::PgSqlErrorCode as Code;
use pgrx::pg_sys::{self, Oid};

pub(crate) use self::author::Author;
use super::error::Report;
use super::function::{self, Function};
use super::run_as::confinement;
use super::search_path;
use super::server::SettingsLevel;
use super::session::{self, SessionUser, UserContext, is_superuser};
use super::utility::{AfterStep, Statement, find_table};

/// The user and the security context that are raised, or 0. The server changes one of them when it switches to a table's
/// owner. Written for each applied row, for which a static is faster than a thread-local.
static RAISED: AtomicU64 = AtomicU64::new(0);

thread_local! {
    static AUTHOR: Cell<Option<Author>> = const { Cell::new(None) };
    /// Whether a statement was refused that its object's owner could run.
    static REFUSED: Cell<bool> = const { Cell::new(false) };
}

/// What pg_ha knows about the current user. An abort restores the user, but not this.
#[derive(Clone, Copy)]
pub(crate) struct State {
    raised: u64,
    author: Option<Author>,
    confined: Oid,
}

impl State {
    pub(crate) fn current() -> State {
        State {
            raised: RAISED.load(Relaxed),
            author: AUTHOR.get(),
            confined: confinement::restricted_owner(),
        }
    }

    pub(crate) fn restore(self) {
        RAISED.store(self.raised, Relaxed);
        AUTHOR.set(self.author);
        confinement::replace_owner(self.confined);
    }
}

/// A guard that restores the [`State`], also after an error.
pub(crate) struct Restore(State);

impl Restore {
    pub(crate) fn current() -> Restore {
        Restore(State::current())
    }
}

impl Drop for Restore {
    fn drop(&mut self) {
        self.0.restore();
    }
}

/// Says that the current user has raised rights.
pub(super) fn mark() {
    RAISED.store(UserContext::current().packed(), Relaxed);
    AUTHOR.set(None);
}

/// The mark that [`suspend`] has removed.
#[derive(Clone, Copy)]
pub(crate) struct Suspended(u64);

/// Says that pg_ha is switching to a user, whose code may run.
pub(crate) fn suspend() -> Suspended {
    let suspended = Suspended(RAISED.load(Relaxed));
    RAISED.store(0, Relaxed);
    suspended
}

impl Suspended {
    pub(crate) fn resume(self) {
        RAISED.store(self.0, Relaxed);
    }
}

/// Whether rights may be raised. Raises nothing.
#[inline]
pub(crate) fn is_possible() -> bool {
    RAISED.load(Relaxed) != 0
}

/// Whether rights are raised now. Raises nothing.
pub(crate) fn is_active() -> bool {
    is_possible() && RAISED.load(Relaxed) == UserContext::current().packed()
}

/// Whether the server has switched to a table's owner within pg_ha's work, as it does to build an index. It leaves the
/// session user as it is.
fn has_server_switched() -> bool {
    let user = UserContext::current();
    is_possible() && user.is_restricted() && !is_active() && !is_superuser(user.user())
}

/// Runs a command for which the server switches to each table's owner by itself, unless that is a superuser.
pub(crate) fn leave_to_server<R>(work: impl FnOnce() -> R) -> R {
    /// No user has this context.
    const NEVER_ACTIVE: u64 = u64::MAX;
    let _restore = Restore::current();
    RAISED.store(NEVER_ACTIVE, Relaxed);
    work()
}

/// Runs `work` as the bootstrap superuser.
pub(crate) fn as_superuser<R>(work: impl FnOnce() -> R) -> R {
    let result = session::as_role(pg_sys::BOOTSTRAP_SUPERUSERID.into(), false, || {
        mark();
        work()
    });
    super::run_as::user_path::forget_opaque_calls();
    result
}

/// Runs queries that pg_ha has written with the caller's rights, which users' code must not get either.
pub(crate) fn as_caller<R>(work: impl FnOnce() -> R) -> R {
    let _restore = Restore::current();
    mark();
    work()
}

/// Runs one of pg_ha's own queries, which a hook may start in the middle of a statement that has an author.
pub(super) fn without_author<R>(work: impl FnOnce() -> R) -> R {
    let _restore = Restore::current();
    AUTHOR.set(None);
    work()
}

/// A statement that has an author. After an error, the abort and an enclosing [`Restore`] end it.
#[derive(Clone, Copy)]
struct Authored {
    state: State,
    user: UserContext,
    settings: SettingsLevel,
}

impl Authored {
    /// `may_set_user`: the statement tries a value of `role`, which the server refuses while the user is switched.
    fn begin(author: Author, may_set_user: bool) -> Authored {
        let (state, user) = (State::current(), UserContext::current());
        // The server applies a function's SET clauses before the hook can switch the user, so they must not do that.
        let context = if may_set_user {
            user.outermost()
        } else {
            user.switched()
        };
        context.enter();
        mark();
        AUTHOR.set(Some(author));
        Authored {
            state,
            user,
            settings: SettingsLevel::open(&session::SERIAL),
        }
    }

    fn end(self) {
        self.settings.close(false);
        self.user.enter();
        self.state.restore();
    }
}

/// Runs one statement with the current rights, and its expressions with those of `author`. Settings are as before in the
/// end.
pub(crate) fn for_author<R>(author: Author, may_set_user: bool, work: impl FnOnce() -> R) -> R {
    let _restore = Restore::current();
    // A query within a statement, such as that for a new foreign key, has the statement's author too.
    let role = author.role.or(AUTHOR.get().and_then(|outer| outer.role));
    let authored = Authored::begin(Author { role, ..author }, may_set_user);
    let result = work();
    authored.end();
    result
}

/// The feature of the utility hook: a statement on a partitioned table loads the partition key, which the table's owner
/// has written.
pub(crate) fn before_utility(statement: &mut Statement) -> Option<AfterStep> {
    if !is_active() {
        return None;
    }
    let name = (statement.node::<pg_sys::CreateTrigStmt>().map(|it| it.relation))
        .or(statement.node::<pg_sys::AlterTableStmt>().map(|it| it.relation))
        .or(statement.node::<pg_sys::RenameStmt>().map(|it| it.relation))?;
    let author = Author {
        role: AUTHOR.get().and_then(|author| author.role),
        // SAFETY: the name is from the statement's parse tree.
        relations: [Some(unsafe { find_table(name) }?), None],
        is_planning: false,
    };
    let authored = Authored::begin(author, false);
    Some(AfterStep::new(move || authored.end()))
}

/// Whether the last error came from a statement that only its object's owner may run.
pub(crate) fn take_refused() -> bool {
    REFUSED.take()
}

/// Whether [`Call::begin`] must see the calls of a function in SQL or a procedural language.
pub(crate) fn must_see(function: Function) -> bool {
    is_possible() && AUTHOR.get().is_some()
        || has_server_switched()
        || is_active() && (function.is_event_trigger || !is_superuser(function.owner))
}

/// An expression is about to call a function. Triggers and the support functions of types are not reported.
#[inline]
pub(crate) fn function_called(function: Oid) {
    if is_possible() && (AUTHOR.get().is_some() || !function::is_built_in(function)) {
        check_expression(function);
    }
}

fn check_expression(function: Oid) {
    let Some(function) = is_active().then(|| Function::find(function)).flatten() else {
        return;
    };
    let Some(author) = AUTHOR.get() else {
        return require_trusted(function);
    };
    let user = UserContext::current();
    let is_harmless = match function.is_interpreted() {
        true => user.is_switched(),
        false => function.is_immutable || author.is_planning,
    };
    if is_harmless && function::is_built_in(function.oid) || !is_superuser(user.user()) {
        return;
    }
    let role = author.role_for(function);
    if is_superuser(role) || is_harmless && function.may_be_called_by(role) {
        return;
    }
    REFUSED.set(author.role == Some(role));
    Report::new(
        Code::ERRCODE_INSUFFICIENT_PRIVILEGE,
        format!("cannot call function {} as a superuser", function.label()),
    )
    .detail("The statement evaluates an expression that a less privileged role has written.")
    .hint("Give the object, its partitions and its domains one owner, who may execute the function.")
    .raise();
}

fn require_trusted(function: Function) {
    if !is_superuser(function.owner) && function.owner != UserContext::current().user() {
        Report::new(
            Code::ERRCODE_INTERNAL_ERROR,
            format!(
                "cannot call function {} with the privileges of pg_ha",
                function.label()
            ),
        )
        .detail("The function does not belong to a superuser, so it was not run.")
        .hint("Report this as described in pg_ha's SECURITY.md.")
        .raise();
    }
}

/// A call that the function manager's hook has reported.
pub(crate) struct Call {
    state: State,
    switch: Option<Switch>,
}

/// The switch to an author for one call.
struct Switch {
    function: Function,
    user: UserContext,
    session_user: Option<SessionUser>,
    settings: SettingsLevel,
}

impl Call {
    /// The server has already switched to the owner of a `SECURITY DEFINER` function, and applied its `SET` clauses.
    pub(crate) fn begin(function: Oid) -> Call {
        let (state, user) = (State::current(), UserContext::current());
        // One function of the extension runs as its definer under the caller's path.
        let may_raise = (search_path::is_own() || user.is_switched()) && is_superuser(user.user());
        let function = (is_possible() || may_raise).then(|| Function::find(function));
        let mut switch = None;
        match (function.flatten(), state.author) {
            (Some(function), _) if may_raise && function.is_ours() => mark(),
            // A superuser has chosen to run this for every role's DDL.
            (Some(function), _) if function.is_event_trigger => _ = suspend(),
            (Some(function), Some(author)) if is_possible() => switch = Switch::begin(author, function, user),
            (Some(function), None) if is_active() => require_trusted(function),
            (Some(function), None) if has_server_switched() => {
                switch = Switch::begin(Author::of_object(Some(user.user())), function, user);
            }
            _ => {}
        }
        Call { state, switch }
    }

    /// After an error, the abort restores the user and the settings.
    pub(crate) fn end(self, has_failed: bool) {
        self.state.restore();
        if let Some(switch) = self.switch.filter(|_| !has_failed) {
            switch.end();
        }
    }
}

impl Switch {
    fn begin(author: Author, function: Function, user: UserContext) -> Option<Switch> {
        let role = Some(author.role_for(function)).filter(|role| !is_superuser(*role))?;
        let session_user = SessionUser::switch(role, false);
        // Otherwise the server has chosen the user, such as the owner of the table whose index it builds.
        let is_ours = !function.is_definer && is_active();
        user.restricted(if is_ours { role } else { user.user() }).enter();
        suspend();
        confinement::replace_owner(role);
        Some(Switch {
            function,
            user,
            session_user,
            settings: SettingsLevel::open(&[]),
        })
    }

    fn end(self) {
        self.settings.close_if_open(false);
        if !self.function.is_definer {
            self.user.enter();
        }
        drop(self.session_user);
        // With a SET clause, the server has closed the level first, and has kept what the function has set for the session.
        if self.function.has_settings && is_active() && !search_path::is_own() {
            search_path::pin_again();
        }
    }
}
