//! Scope: the one way into a user's code.
//!
//! pg_ha works as a superuser. Whatever may evaluate a user's expression first enters a [`Scope`], which sets all of these
//! together, and takes them back at its end:
//!
//! - the current user and the session user;
//! - a security-restricted operation, which cannot switch roles or leave anything in the session;
//! - a nest level of settings;
//! - the [search path](user_path) of users' functions;
//! - the [guard](guarded_role) on writes to other roles' tables.
//!
//! Outside a scope no user's function runs. `cargo xtask rules` refuses a switch of the user anywhere else.

mod author;
pub(crate) mod call;
mod callers;
pub(crate) mod owners;
mod state;
mod temporary;
mod user;
pub(crate) mod user_path;

use std::cell::{Cell, RefCell};
use std::ffi::{CStr, CString};
use std::mem::ManuallyDrop;
use std::rc::Rc;

use pgrx::pg_sys::{self, Oid};

pub(crate) use self::author::Author;
pub(crate) use self::callers::callers;
pub(crate) use self::state::State;
use self::state::{Mode, Restore};
use self::user::{SessionUser, UserContext};
use super::server::SettingsLevel;
use super::session::{self, is_superuser};
use super::utility::{AfterStep, Statement, find_table};
use super::{compat, relation, xact};

/// The role that initdb creates, as which the workers run.
pub(crate) const SUPERUSER: Oid = Oid::from_u32(pg_sys::BOOTSTRAP_SUPERUSERID);

/// An OID that no role has, so it has only the privileges of PUBLIC.
pub(crate) const NOBODY: Oid = Oid::from_u32(1);

/// Parallel workers would not follow a change of the session user, and after an error among them it could not be undone.
const SERIAL: [(&CStr, &CStr); 2] = [
    (c"max_parallel_workers_per_gather", c"0"),
    (c"max_parallel_maintenance_workers", c"0"),
];

/// How far a role is trusted with pg_ha's rights.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Trust {
    /// Not at all.
    Restricted,
    /// It is a superuser. An ordinary role's function that its expressions call runs as that role.
    Superuser,
    /// It could become the superuser anyway, or the administrator trusts all code.
    Full,
}

impl Trust {
    /// In a transaction.
    pub(crate) fn of(role: Oid) -> Trust {
        if is_superuser(role) {
            return Trust::Superuser;
        }
        // SAFETY: catalog lookups, which find no membership for an OID that no role has.
        if unsafe { compat::can_set_role(role, SUPERUSER) } {
            Trust::Full
        } else {
            Trust::Restricted
        }
    }
}

/// A context in which users' code may run.
#[must_use]
pub(crate) struct Scope {
    context: UserContext,
    /// With whether it is a superuser.
    session_user: Option<(Oid, bool)>,
    state: State,
    author: Option<Rc<Author>>,
    has_users_path: Option<bool>,
}

impl Scope {
    #[inline]
    fn new(context: UserContext, mode: Mode) -> Scope {
        Scope {
            context,
            session_user: None,
            state: State::current().within(mode, context),
            author: None,
            has_users_path: None,
        }
    }

    /// For work on a table, as the role that its code runs as.
    #[inline]
    pub(crate) fn of_table(role: Oid, trust: Trust) -> Scope {
        let plain = UserContext::plain(role);
        let mut scope = match trust {
            Trust::Restricted => Scope::new(plain.restricted(role), Mode::User),
            Trust::Superuser => Scope::new(plain.switched(), Mode::Superuser),
            Trust::Full => Scope::new(plain, Mode::Session),
        };
        scope.state.is_table = true;
        scope.session_user = (trust == Trust::Restricted).then_some((role, false));
        scope
    }

    /// For anything else that a role has written, as that role in every respect. In a transaction.
    pub(crate) fn of_role(role: Oid) -> Scope {
        let is_super = is_superuser(role);
        let mode = if is_super { Mode::Superuser } else { Mode::User };
        Scope::new(UserContext::current().restricted(role), mode).session_of((role, is_super))
    }

    /// For a statement that a role has run on another node. It gets the rights that it had there, and keeps the session
    /// user. In a transaction.
    pub(crate) fn of_replay(role: Oid, is_restricted: bool) -> Scope {
        let context = if is_restricted {
            UserContext::current().restricted(role)
        } else {
            UserContext::current().with_user(role).switched()
        };
        let mode = if is_superuser(role) {
            Mode::Session
        } else {
            Mode::User
        };
        Scope::new(context, mode).inlining()
    }

    /// For a statement that needs the current rights, and yet makes the server evaluate expressions of this author.
    pub(crate) fn of_author(author: Author) -> Scope {
        // The server applies a function's SET clauses before the hook can switch the user, so they must not do that.
        let mut scope = Scope::new(UserContext::current().switched(), Mode::Superuser);
        let outer = State::current();
        scope.author = Some(Rc::new(author.within(Author::current())));
        scope.state.has_author = true;
        (scope.state.limits_calls, scope.state.inlines) = (outer.limits_calls, outer.inlines);
        scope
    }

    /// For a command on a table in which the server switches to the owner by itself, but leaves the session user as it is.
    /// In a transaction.
    pub(crate) fn of_maintenance(table: Oid) -> Scope {
        let scope = Scope::of_author(Author::of_tables(vec![table]));
        match Some(owners::acting_for(table)).filter(|role| !is_superuser(*role)) {
            Some(role) => scope.session_of((role, false)),
            None => scope,
        }
    }

    /// Changes only what the following methods say.
    pub(crate) fn unchanged() -> Scope {
        Scope {
            state: State::current(),
            ..Scope::new(UserContext::current(), Mode::Own)
        }
    }

    /// For code that a role with the current rights has chosen.
    pub(crate) fn unguarded() -> Scope {
        Scope::new(UserContext::current(), Mode::Session)
    }

    /// Sets `session_user`, by which policies and functions grant rights. The flag says whether it is a superuser.
    pub(crate) fn session_of(mut self, user: (Oid, bool)) -> Scope {
        self.session_user = Some(user);
        self
    }

    /// Gives users' functions [their path](user_path).
    pub(crate) fn with_users_path(mut self) -> Scope {
        self.has_users_path = Some(true);
        self
    }

    /// Leaves users' functions under the current path. The planner then inlines them as in a session, which decides
    /// whether an index or a partition key accepts them.
    pub(crate) fn inlining(mut self) -> Scope {
        (self.has_users_path, self.state.inlines) = (Some(false), true);
        self
    }

    /// For TRUNCATE. It prepares the expressions of indexes, but has no row for which to evaluate them.
    pub(crate) fn truncating(mut self) -> Scope {
        self.state.truncates = true;
        self
    }

    /// For a statement that tries a value of `role`, which the server refuses while the user is switched.
    pub(crate) fn allowing_set_role(mut self) -> Scope {
        self.context = UserContext::plain(self.context.user());
        self
    }

    /// Makes it a security-restricted operation.
    pub(crate) fn restricted(mut self) -> Scope {
        self.context = self.context.restricted(self.context.user());
        self
    }

    /// Says whether each call of an ordinary role's function has a [time limit](call::set_time_limit).
    #[inline]
    pub(crate) fn limiting_calls(mut self, limits_calls: bool) -> Scope {
        self.state.limits_calls = limits_calls;
        self
    }

    /// Says whether the role stands in for a superuser. Its functions then fail where a policy would hide rows.
    #[inline]
    pub(crate) fn standing_in(mut self, stands_in: bool) -> Scope {
        self.state.stands_in = stands_in;
        self
    }

    /// Exempts an owner's tables from forced row security. The checks of foreign keys use the same flag.
    pub(crate) fn unforced(mut self) -> Scope {
        self.context = self.context.unforced();
        self
    }

    /// Lets pg_ha's own queries use this owner's tables, whatever the privileges. See [`supply_privileges`].
    pub(crate) fn with_tables_of(mut self, owner: Oid) -> Scope {
        self.state.supplied = owner;
        STATEMENTS.take();
        self
    }

    /// In a transaction. This is fast enough for each row.
    #[inline]
    pub(crate) fn enter(self) -> Entered {
        if self.state.is_table && self.session_user.is_none() {
            SessionUser::release();
        }
        let entered = Entered {
            _state: Restore::current(),
            _user: user::Restore::current(),
            _session_user: self.session_user.and_then(SessionUser::switch),
            outer_author: self.author.map(|author| Author::replace(Some(author))),
            had_users_path: self.has_users_path.map(user_path::set_enabled),
            settings: SettingsLevel::open_empty(),
        };
        self.context.enter();
        self.state.set();
        entered
    }

    /// Like [`Self::enter`], for work that may plan queries or build indexes.
    #[inline(never)]
    fn enter_serially(self) -> Entered {
        let entered = self.enter();
        SettingsLevel::set(&SERIAL);
        entered
    }

    /// Runs `work` within it. In a transaction.
    pub(crate) fn run<R>(self, work: impl FnOnce() -> R) -> R {
        let entered = self.enter_serially();
        let result = work();
        entered.leave();
        user_path::forget_opaque_calls();
        result
    }

    /// Runs one utility statement that commits by itself. `scope` and then `at_start` run in its first transaction. In a
    /// worker, outside a transaction; after an error the caller must abort.
    pub(crate) fn run_at_top_level(sql: &CStr, scope: &dyn Fn() -> Scope, at_start: &dyn Fn()) {
        let until_done = Cell::new(None);
        session::run_at_top_level(sql, &|| {
            let entered = scope().enter_serially();
            // The commit would keep what a function has set. Later phases have nest levels of their own.
            let settings = entered.settings;
            xact::before_commit(move || {
                settings.close(false);
                Ok(())
            });
            until_done.set(Some(entered));
            at_start();
        });
    }
}

/// A scope that was entered. Dropping it restores all but the settings, which the abort after an error does.
#[must_use]
pub(crate) struct Entered {
    _state: Restore,
    _session_user: Option<SessionUser>,
    _user: user::Restore,
    outer_author: Option<Option<Rc<Author>>>,
    had_users_path: Option<bool>,
    settings: SettingsLevel,
}

impl Entered {
    /// Takes back the settings that were changed within the scope, and leaves it.
    #[inline]
    pub(crate) fn leave(self) {
        self.settings.close(false);
    }

    /// For a caller that has a guard of its own, in which it closes this level. It then drops the scope.
    pub(crate) fn nest_level(&self) -> core::ffi::c_int {
        self.settings.number()
    }
}

impl Drop for Entered {
    #[inline]
    fn drop(&mut self) {
        if let Some(author) = self.outer_author.take() {
            Author::replace(author);
        }
        if let Some(was_enabled) = self.had_users_path {
            user_path::set_enabled(was_enabled);
        }
    }
}

/// Says that this worker, which has just connected, does pg_ha's own work.
pub(super) fn begin_worker() {
    State::current().within(Mode::Own, UserContext::current()).set();
}

/// Prepares a worker that applies changes, and so enters a scope for each row.
pub(super) fn begin_applying() {
    user_path::set_enabled(true);
    SessionUser::expect_many_switches();
}

/// Runs pg_ha's own work in another context. No user's function may run.
fn as_own<R>(context: UserContext, work: impl FnOnce() -> R) -> R {
    let restore = (Restore::current(), user::Restore::current());
    context.enter();
    State::current().within(Mode::Own, context).set();
    let result = work();
    drop(restore);
    user_path::forget_opaque_calls();
    result
}

/// Runs pg_ha's own work as the bootstrap superuser.
pub(crate) fn as_superuser<R>(work: impl FnOnce() -> R) -> R {
    as_own(UserContext::current().with_user(SUPERUSER).switched(), work)
}

/// Runs pg_ha's own work as a role that counts as the session's own, outside any restricted operation.
pub(crate) fn as_outer_user<R>(role: Oid, work: impl FnOnce() -> R) -> R {
    as_own(UserContext::plain(role), work)
}

/// Runs pg_ha's own work with only the privileges of PUBLIC.
pub(super) fn as_nobody<R>(work: impl FnOnce() -> R) -> R {
    as_own(UserContext::current().restricted(NOBODY), work)
}

/// Whether pg_ha may be working with its own rights or a superuser's. Raises nothing.
#[inline]
pub(crate) fn may_be_raised() -> bool {
    matches!(State::current().mode, Mode::Own | Mode::Superuser)
}

/// Whether it is, and the server has not switched to an ordinary role. In a transaction.
pub(crate) fn is_raised() -> bool {
    may_be_raised() && is_superuser(UserContext::current().user())
}

/// Whether the caller runs within one of pg_ha's own statements, and not within a user's function that it has called.
pub(crate) fn is_in_own_statement() -> bool {
    State::current().is_own_statement
}

/// The same for a statement that changes something.
pub(crate) fn is_in_own_change() -> bool {
    State::current().is_own_change
}

/// Begins one of pg_ha's own statements, which a hook may start in the middle of one that has an author.
pub(super) fn begin_statement() -> impl Drop {
    let (restore, mut state) = (Restore::current(), State::current());
    if state.has_author {
        state = state.within(Mode::Own, UserContext::current());
    }
    state.is_own_statement = true;
    state.set();
    restore
}

/// Begins a statement by which pg_ha changes something.
pub(super) fn begin_change() -> impl Drop {
    let (restore, mut state) = (Restore::current(), State::current());
    state.is_own_change = true;
    state.set();
    restore
}

/// The feature of the utility hook: a statement on a partitioned table loads the partition key, which the table's owner
/// has written.
pub(crate) fn before_utility(statement: &mut Statement) -> Option<AfterStep> {
    if !may_be_raised() {
        return None;
    }
    let name = (statement.node::<pg_sys::CreateTrigStmt>().map(|it| it.relation))
        .or(statement.node::<pg_sys::AlterTableStmt>().map(|it| it.relation))
        .or(statement.node::<pg_sys::RenameStmt>().map(|it| it.relation))
        .filter(|_| is_raised())?;
    // SAFETY: the name is from the statement's parse tree.
    let author = Author::of_tables(vec![unsafe { find_table(name) }?]);
    // After an error the step is dropped late, when an enclosing scope has restored everything.
    let entered = ManuallyDrop::new(Scope::of_author(author).enter_serially());
    Some(AfterStep::new(move || ManuallyDrop::into_inner(entered).leave()))
}

/// The role whose code may be running while ordinary triggers, foreign keys and rules do not fire. It must not get past
/// those of another role's table. Raises nothing.
#[inline]
pub(crate) fn guarded_role() -> Option<Oid> {
    let state = State::current();
    // SAFETY: the value of a setting.
    let is_replica =
        || unsafe { pg_sys::SessionReplicationRole } == pg_sys::SESSION_REPLICATION_ROLE_REPLICA as i32;
    (state.mode == Mode::User && is_replica()).then_some(state.role)
}

thread_local! {
    /// The texts of the own statements that get [supplied](supply_privileges) privileges, each with whether it has yet to start.
    static STATEMENTS: RefCell<Vec<(CString, bool)>> = const { RefCell::new(Vec::new()) };
}

/// Whether queries must go through [`supply_privileges`]. Raises nothing.
#[inline]
pub(crate) fn supplies_privileges() -> bool {
    State::current().supplied != pg_sys::InvalidOid
}

/// One of pg_ha's own statements is about to run.
pub(crate) fn note_statement(text: &CStr) {
    if supplies_privileges() {
        STATEMENTS.with_borrow_mut(|texts| texts.push((text.to_owned(), true)));
    }
}

/// Lets a query use the tables that [`Scope::with_tables_of`] has named. Their owner could grant itself as much. A role
/// that stands in for the owner could not, so it gets them for pg_ha's statement alone, and not for one that an
/// expression runs.
///
/// # Safety
/// The executor is about to start this query.
pub(crate) unsafe fn supply_privileges(query: *mut pg_sys::QueryDesc) {
    let State { role, supplied, .. } = State::current();
    // SAFETY: a query has a text. The plan may be cached, so a copy is changed; it is in the memory in which the query was
    // described.
    unsafe {
        let text = CStr::from_ptr((*query).sourceText);
        // The actions of a rule have the statement's text, and may come before it. No expression can run such a query.
        let is_action = !(*(*query).plannedstmt).canSetTag;
        let take = |texts: &mut Vec<(CString, bool)>| {
            let mut same = texts.iter_mut().filter(|(own, _)| **own == *text);
            same.any(|(_, is_due)| is_action || std::mem::take(is_due))
        };
        if STATEMENTS.with_borrow_mut(take) || role == supplied {
            (*query).plannedstmt = pg_sys::copyObjectImpl((*query).plannedstmt.cast()).cast();
            let is_supplied = |table| relation::owner(table) == Some(supplied);
            compat::executor::check_as((*query).plannedstmt, is_supplied, SUPERUSER);
        }
    }
}
