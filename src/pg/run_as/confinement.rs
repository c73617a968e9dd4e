//! Confinement: keeps a table owner's code from using the worker's identity, and from stopping the worker.
//!
//! It applies to owners that run restricted. While their code runs, `session_user` is the owner. In workers that have
//! [mirrored](super::set_mirrored) tables, a call of a function in SQL or a procedural language also has a time limit. And
//! a function can raise any SQLSTATE, so such a worker can ask whether an error came from one.

use std::cell::{Cell, RefCell};
use std::ffi::c_int;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU32};

use pgrx::pg_sys::{self, Oid};

use crate::pg::compat;
use crate::pg::session::SessionUser;

/// The restricted owner, or 0. Written for each row, for which a static is faster than a thread-local.
static OWNER: AtomicU32 = AtomicU32::new(0);
/// Whether this is a worker with mirrored tables.
pub(super) static CONFINES: AtomicBool = AtomicBool::new(false);

thread_local! {
    /// In milliseconds; 0 for none.
    static TIME_LIMIT: Cell<c_int> = const { Cell::new(0) };
    /// How many calls are in progress.
    static DEPTH: Cell<u32> = const { Cell::new(0) };
    /// Set during the outermost call of a restricted owner's function, with its depth.
    static CALL: RefCell<Option<(u32, SessionUser)>> = const { RefCell::new(None) };
    static FAILED: Cell<bool> = const { Cell::new(false) };
}

/// Sets the time limit of a call.
pub(crate) fn set_time_limit(milliseconds: i32) {
    TIME_LIMIT.set(milliseconds);
}

/// Names the owner whose code may run from now on, and returns the previous one.
pub(in crate::pg) fn replace_owner(owner: Oid) -> Oid {
    let previous = OWNER.load(Relaxed);
    OWNER.store(owner.to_u32(), Relaxed);
    previous.into()
}

/// What [`replace_owner`] has named last.
pub(in crate::pg) fn restricted_owner() -> Oid {
    OWNER.load(Relaxed).into()
}

fn running_owner() -> Option<Oid> {
    let owner = OWNER.load(Relaxed);
    // SAFETY: reads a variable of this process. The abort of a subtransaction ends the restriction, but leaves `OWNER`.
    (owner != 0 && unsafe { pg_sys::InSecurityRestrictedOperation() }).then(|| owner.into())
}

/// The confined owner whose code may be running. Raises nothing.
#[inline]
pub(crate) fn owner() -> Option<Oid> {
    CONFINES.load(Relaxed).then(running_owner).flatten()
}

/// Whether a function of a confined owner is running.
pub(crate) fn is_in_call() -> bool {
    CONFINES.load(Relaxed) && CALL.with_borrow(Option::is_some)
}

/// Whether a call has ended with an error since this was last asked.
pub(crate) fn take_failed() -> bool {
    FAILED.take()
}

/// Makes the restricted owner the session user, if there is one.
pub(crate) fn owner_session() -> Option<SessionUser> {
    SessionUser::switch(running_owner()?, false)
}

/// A function in SQL or a procedural language is about to run.
pub(crate) fn begin_call() {
    let session = CALL.with_borrow(Option::is_none).then(owner_session).flatten();
    DEPTH.set(DEPTH.get() + 1);
    if let Some(session) = session {
        CALL.set(Some((DEPTH.get(), session)));
        if CONFINES.load(Relaxed) && TIME_LIMIT.get() > 0 {
            compat::session::start_statement_timeout(TIME_LIMIT.get());
        }
    }
}

/// That function has returned, or has failed.
pub(crate) fn end_call(has_failed: bool) {
    let depth = DEPTH.replace(DEPTH.get().saturating_sub(1));
    let call = CALL.with_borrow_mut(|call| call.take_if(|(begun, _)| *begun == depth));
    if call.is_some() && CONFINES.load(Relaxed) {
        compat::session::stop_statement_timeout();
        FAILED.set(FAILED.get() || has_failed);
    }
}
