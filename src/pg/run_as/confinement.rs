//! Confinement: keeps a table owner's code from using the worker's identity, and from stopping the worker.
//!
//! It applies in workers that have [mirrored](super::set_mirrored) tables, to owners that run restricted. While such
//! code runs, `session_user` is the owner, since policies and functions grant rights by it. A call of a function in SQL
//! or a procedural language has a time limit. And a function can raise any SQLSTATE, so the worker can ask whether an
//! error came from one.

use std::cell::{Cell, RefCell};
use std::ffi::c_int;
use std::sync::atomic::AtomicU32;
use std::sync::atomic::Ordering::Relaxed;

use pgrx::pg_sys::{self, Oid};

use crate::pg::compat;

/// The confined owner, or 0. Written for each row, for which a static is faster than a thread-local.
static OWNER: AtomicU32 = AtomicU32::new(0);

thread_local! {
    /// In milliseconds; 0 for none.
    static TIME_LIMIT: Cell<c_int> = const { Cell::new(0) };
    /// The worker's own session user, while an owner has taken its place.
    static WORKER: Cell<Option<Oid>> = const { Cell::new(None) };
    /// How many calls are in progress.
    static DEPTH: Cell<u32> = const { Cell::new(0) };
    /// Set during an outermost call that is confined.
    static CALL: RefCell<Option<OwnerSession>> = const { RefCell::new(None) };
    static FAILED: Cell<bool> = const { Cell::new(false) };
}

/// Sets the time limit of a call.
pub(crate) fn set_time_limit(milliseconds: i32) {
    TIME_LIMIT.set(milliseconds);
}

/// Names the owner whose code may run from now on, and returns the previous one.
pub(super) fn replace_owner(owner: Oid) -> Oid {
    let previous = OWNER.load(Relaxed);
    OWNER.store(owner.to_u32(), Relaxed);
    previous.into()
}

/// The owner whose code may be running. Raises nothing.
#[inline]
pub(crate) fn owner() -> Option<Oid> {
    let owner = OWNER.load(Relaxed);
    // SAFETY: reads a variable of this process. The abort of a subtransaction ends the restriction, but leaves `OWNER`.
    (owner != 0 && unsafe { pg_sys::InSecurityRestrictedOperation() }).then(|| owner.into())
}

/// Whether a function of a confined owner is running.
pub(crate) fn is_in_call() -> bool {
    CALL.with_borrow(Option::is_some)
}

/// Whether a call has ended with an error since this was last asked.
pub(crate) fn take_failed() -> bool {
    FAILED.take()
}

/// The session user that the process has by itself.
pub(super) fn own_session_user() -> Oid {
    // SAFETY: reads a variable of this process.
    WORKER
        .get()
        .unwrap_or_else(|| unsafe { pg_sys::GetSessionUserId() })
}

/// Makes the confined owner the session user until it is dropped. An abort would not undo that.
pub(crate) struct OwnerSession {
    previous: Oid,
    worker: Option<Oid>,
}

impl OwnerSession {
    /// None if no owner is confined.
    pub(crate) fn begin() -> Option<OwnerSession> {
        let owner = owner()?;
        // SAFETY: reads variables of this process. The user cannot change during a parallel operation.
        let previous = unsafe { (!pg_sys::IsInParallelMode()).then(|| pg_sys::GetSessionUserId()) }?;
        let worker = WORKER.replace(Some(own_session_user()));
        set_session_user(owner, false);
        Some(OwnerSession { previous, worker })
    }
}

impl Drop for OwnerSession {
    fn drop(&mut self) {
        // A worker is a superuser, and a restricted owner is none.
        set_session_user(self.previous, self.worker.is_none());
        WORKER.set(self.worker);
    }
}

fn set_session_user(role: Oid, is_superuser: bool) {
    let (mut user, mut context) = (pg_sys::InvalidOid, 0);
    // SAFETY: assignments of this process. The third call wants no security context, and also sets the current user.
    unsafe {
        pg_sys::GetUserIdAndSecContext(&mut user, &mut context);
        pg_sys::SetUserIdAndSecContext(user, 0);
        pg_sys::SetSessionAuthorization(role, is_superuser);
        pg_sys::SetUserIdAndSecContext(user, context);
    }
}

/// A function in SQL or a procedural language is about to run.
pub(super) fn start_call() {
    if DEPTH.replace(DEPTH.get() + 1) == 0
        && let Some(session) = OwnerSession::begin()
    {
        CALL.set(Some(session));
        if TIME_LIMIT.get() > 0 {
            compat::session::start_statement_timeout(TIME_LIMIT.get());
        }
    }
}

/// That function has returned, or has `failed`.
pub(super) fn end_call(failed: bool) {
    DEPTH.set(DEPTH.get().saturating_sub(1));
    if DEPTH.get() == 0
        && let Some(session) = CALL.take()
    {
        compat::session::stop_statement_timeout();
        FAILED.set(FAILED.get() || failed);
        drop(session);
    }
}
