//! The user: the only code that changes the current user and the session user.

use std::ffi::c_int;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;

use pgrx::pg_sys::{self, Oid};

use super::SUPERUSER;
use crate::pg::session::is_superuser;

// Assignments that cannot fail: declared here to be called without the guard that pgrx puts around each call, which costs
// more than they do. The last two also assign the boolean `is_superuser`, which fails only in a parallel operation.
unsafe extern "C-unwind" {
    fn GetUserIdAndSecContext(user: *mut Oid, context: *mut c_int);
    fn SetUserIdAndSecContext(user: Oid, context: c_int);
    fn GetSessionUserId() -> Oid;
    fn GetCurrentRoleId() -> Oid;
    fn IsInParallelMode() -> bool;
    fn SetSessionAuthorization(user: Oid, is_superuser: bool);
    fn SetCurrentRoleId(role: Oid, is_superuser: bool);
}

const SWITCHED: c_int = pg_sys::SECURITY_LOCAL_USERID_CHANGE as c_int;
const RESTRICTED: c_int = pg_sys::SECURITY_RESTRICTED_OPERATION as c_int;
const UNFORCED: c_int = pg_sys::SECURITY_NOFORCE_RLS as c_int;

/// The current user and its security context.
#[derive(Clone, Copy)]
pub(super) struct UserContext {
    user: Oid,
    flags: c_int,
}

impl UserContext {
    #[inline]
    pub(super) fn current() -> Self {
        let (mut user, mut flags) = (pg_sys::InvalidOid, 0);
        // SAFETY: copies two variables of this process.
        unsafe { GetUserIdAndSecContext(&mut user, &mut flags) };
        Self { user, flags }
    }

    /// A user that counts as the session's own.
    pub(super) const fn plain(user: Oid) -> Self {
        Self { user, flags: 0 }
    }

    #[inline]
    pub(super) fn enter(self) {
        // SAFETY: assignments of this process; an abort puts back what was there.
        unsafe { SetUserIdAndSecContext(self.user, self.flags) };
    }

    pub(super) fn user(self) -> Oid {
        self.user
    }

    pub(super) fn is_plain(self) -> bool {
        self.flags == 0
    }

    /// Whether the server refuses to change the role, as in a `SECURITY DEFINER` function.
    pub(super) fn is_switched(self) -> bool {
        self.flags & SWITCHED != 0
    }

    pub(super) fn is_restricted(self) -> bool {
        self.flags & RESTRICTED != 0
    }

    pub(super) fn with_user(self, user: Oid) -> Self {
        Self { user, ..self }
    }

    pub(super) fn switched(self) -> Self {
        let flags = self.flags | SWITCHED;
        Self { flags, ..self }
    }

    /// A security-restricted operation of this role.
    pub(super) fn restricted(self, user: Oid) -> Self {
        let flags = self.flags | SWITCHED | RESTRICTED;
        Self { user, flags }
    }

    pub(super) fn unforced(self) -> Self {
        let flags = self.flags | UNFORCED;
        Self { flags, ..self }
    }
}

/// A guard that restores the current user.
pub(super) struct Restore(UserContext);

impl Restore {
    #[inline]
    pub(super) fn current() -> Restore {
        Restore(UserContext::current())
    }
}

impl Drop for Restore {
    #[inline]
    fn drop(&mut self) {
        self.0.enter();
    }
}

/// Whether this worker switches the session user for each row.
static SWITCHES_OFTEN: AtomicBool = AtomicBool::new(false);

/// Whether it has set its own role, with `is_superuser` off. The server then changes the session user by two assignments,
/// and otherwise at the price of a tenth of a row.
static HAS_SET_ROLE: AtomicBool = AtomicBool::new(false);

/// A guard that gives `session_user` another value. The current user stays. An abort would not undo the switch.
pub(super) struct SessionUser {
    /// With whether it is a superuser, which cannot be looked up after an error.
    previous: (Oid, bool),
    /// The role of SET ROLE, unless it has stayed in force.
    role: Option<(Oid, bool)>,
    had_set_role: bool,
}

impl SessionUser {
    pub(super) fn current() -> Oid {
        // SAFETY: a variable of this process.
        unsafe { GetSessionUserId() }
    }

    pub(super) fn expect_many_switches() {
        SWITCHES_OFTEN.store(true, Relaxed);
    }

    /// Whether the session user, and not the role of SET ROLE, is the one for whom the process works.
    pub(super) fn overrides_role() -> bool {
        HAS_SET_ROLE.load(Relaxed)
    }

    /// Makes `is_superuser` true again for a superuser's code.
    #[inline]
    pub(super) fn release() {
        if HAS_SET_ROLE.load(Relaxed) && Self::current() == SUPERUSER {
            Self::set(None, Some((pg_sys::InvalidOid, false)));
            HAS_SET_ROLE.store(false, Relaxed);
        }
    }

    /// The flag says whether the user is a superuser. In a transaction. None during a parallel operation, in which the user
    /// cannot change.
    #[inline]
    pub(super) fn switch(user: (Oid, bool)) -> Option<SessionUser> {
        // SAFETY: a variable of this process.
        if unsafe { IsInParallelMode() } {
            return None;
        }
        let previous = Self::current();
        if !SWITCHES_OFTEN.load(Relaxed) || user.1 || previous != SUPERUSER {
            return Some(Self::switch_with_role(user, previous));
        }
        let role = (!HAS_SET_ROLE.load(Relaxed)).then_some((SUPERUSER, false));
        HAS_SET_ROLE.store(true, Relaxed);
        Self::set(None, role);
        Self::set(Some(user), None);
        Some(SessionUser {
            previous: (SUPERUSER, true),
            role: None,
            had_set_role: true,
        })
    }

    #[inline(never)]
    fn switch_with_role(user: (Oid, bool), previous: Oid) -> SessionUser {
        // SAFETY: a variable of this process.
        let role = Some(unsafe { GetCurrentRoleId() }).filter(|role| *role != pg_sys::InvalidOid);
        let had_set_role = HAS_SET_ROLE.load(Relaxed);
        let guard = SessionUser {
            previous: (previous, is_superuser(previous)),
            role: Some(role.map_or((pg_sys::InvalidOid, false), |role| {
                (role, !had_set_role && is_superuser(role))
            })),
            had_set_role,
        };
        HAS_SET_ROLE.store(false, Relaxed);
        Self::set(Some(user), role.map(|_| (pg_sys::InvalidOid, false)));
        guard
    }

    /// Sets the session user, and then the role. An invalid role is SET ROLE NONE.
    #[inline]
    fn set(user: Option<(Oid, bool)>, role: Option<(Oid, bool)>) {
        if user.is_none() && role.is_none() {
            return;
        }
        let before = UserContext::current();
        UserContext::plain(before.user).enter();
        // SAFETY: assignments of this process, outside a parallel operation. They want no security context, and also set
        // the current user.
        unsafe {
            if let Some((user, is_user_super)) = user {
                SetSessionAuthorization(user, is_user_super);
            }
            if let Some((role, is_role_super)) = role {
                SetCurrentRoleId(role, is_role_super);
            }
        }
        before.enter();
    }
}

impl Drop for SessionUser {
    #[inline]
    fn drop(&mut self) {
        Self::set(Some(self.previous), self.role);
        HAS_SET_ROLE.store(self.had_set_role, Relaxed);
    }
}
