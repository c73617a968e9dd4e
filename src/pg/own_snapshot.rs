//! The snapshot of pg_ha's own statements in a user's session.
//!
//! The user's snapshot can be arbitrarily old, while the server's caches, triggers and sequences are always current. A
//! decision from pg_ha's tables or the catalogs must agree with those, so each such statement gets a new snapshot.

use std::cell::{Cell, RefCell};
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;

use pgrx::pg_sys::{self, Oid};

use super::function::{self, Function};
use super::{bgworker, server, snapshot};

thread_local! {
    /// The snapshot that [`with_latest_snapshot`] has pushed. It is only compared, never read.
    static PUSHED: Cell<pg_sys::Snapshot> = const { Cell::new(std::ptr::null_mut()) };
    /// Whether [`with_callers`] is running.
    static KEEPS_CALLERS: Cell<bool> = const { Cell::new(false) };
    /// The earlier values of `IN_OWN_FUNCTION`, one for each call in progress.
    static CALLS: RefCell<Vec<bool>> = const { RefCell::new(Vec::new()) };
}

/// The innermost call is that of a volatile PL/pgSQL function of the extension, in a transaction with one snapshot.
static IN_OWN_FUNCTION: AtomicBool = AtomicBool::new(false);

/// Puts a variable's earlier value back, also after an error.
struct Restore<T: Copy + 'static>(&'static std::thread::LocalKey<Cell<T>>, T);

impl<T: Copy> Drop for Restore<T> {
    fn drop(&mut self) {
        self.0.set(self.1);
    }
}

/// Runs work with a snapshot taken now: it sees what has been committed so far, whatever the transaction around it
/// began with.
pub(crate) fn with_latest_snapshot<R>(work: impl FnOnce() -> R) -> R {
    #[inline(never)]
    fn push() -> Restore<pg_sys::Snapshot> {
        // SAFETY: in a transaction; popped by `pop`, or by the abort that an error leads to.
        let pushed = unsafe {
            pg_sys::PushActiveSnapshot(pg_sys::GetLatestSnapshot());
            pg_sys::GetActiveSnapshot()
        };
        Restore(&PUSHED, PUSHED.replace(pushed))
    }
    #[inline(never)]
    fn pop() {
        // SAFETY: pairs with `push`.
        unsafe { pg_sys::PopActiveSnapshot() };
    }
    let _outer = push();
    let result = work();
    pop();
    result
}

/// Runs reads that must agree with the caller's snapshot, such as those of a copy that takes several calls.
pub(crate) fn with_callers<R>(work: impl FnOnce() -> R) -> R {
    let _outer = Restore(&KEEPS_CALLERS, KEEPS_CALLERS.replace(true));
    work()
}

/// Whether a user chooses this process's snapshots. pg_ha's workers choose their own, a walsender has that of a table
/// copy or of decoding, and a parallel query can take no other.
fn are_users() -> bool {
    // SAFETY: reads a variable of this process.
    let is_decoding = || unsafe { pg_sys::HistoricSnapshotActive() };
    !(KEEPS_CALLERS.get()
        || bgworker::is_own()
        || server::is_walsender()
        || server::in_parallel_mode()
        || is_decoding())
}

/// Whether a statement that runs with the active snapshot would get a user's.
pub(super) fn is_active_users() -> bool {
    // SAFETY: reads this process's stack of snapshots, which is not empty.
    let is_pushed = || unsafe { pg_sys::ActiveSnapshotSet() && pg_sys::GetActiveSnapshot() == PUSHED.get() };
    are_users() && !is_pushed()
}

/// Whether a statement that asks the server for a snapshot would get that of a user's whole transaction.
pub(super) fn is_next_users() -> bool {
    snapshot::is_per_transaction() && are_users()
}

/// Whether the statements of this function need [`renew`]. The extension's event triggers are such functions.
pub(crate) fn is_needed_by(function: Oid) -> bool {
    !function::is_built_in(function)
        && is_next_users()
        && Function::find(function).is_some_and(|found| found.takes_snapshots() && found.is_ours())
}

/// A call begins for which the function manager's hook will report an end.
pub(crate) fn begin_call(needs_renewal: bool) {
    CALLS.with_borrow_mut(|calls| calls.push(IN_OWN_FUNCTION.swap(needs_renewal, Relaxed)));
}

pub(crate) fn end_call() {
    IN_OWN_FUNCTION.store(CALLS.with_borrow_mut(Vec::pop).unwrap_or(false), Relaxed);
}

/// Whether [`renew`] has anything to do. Raises nothing.
#[inline]
pub(crate) fn must_renew() -> bool {
    IN_OWN_FUNCTION.load(Relaxed)
}

/// Gives a statement of one of the extension's functions the latest snapshot.
///
/// # Safety
/// The executor is about to start this query, and [`must_renew`] is true.
pub(crate) unsafe fn renew(query: &mut pg_sys::QueryDesc) {
    // SAFETY: the function pushes a snapshot for each of its statements. A query within one of them shares that
    // snapshot, which is then registered more than once, and is new already.
    unsafe {
        if query
            .snapshot
            .as_ref()
            .is_some_and(|it| it.active_count == 1 && it.regd_count == 1)
            && !server::in_parallel_mode()
        {
            snapshot::replace(query, || pg_sys::GetLatestSnapshot());
        }
    }
}
