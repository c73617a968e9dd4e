//! Replication origins: the server's own bookkeeping of how far each origin has been applied, atomic with the data.

use std::cell::Cell;
use std::ffi::CString;

use pg_ha_replication::origin::name::{OriginKind, OriginName};
use pgrx::pg_sys;

use super::compat;

thread_local! {
    /// The origin that this process has set up.
    static SET_UP: Cell<Option<Origin>> = const { Cell::new(None) };
    static MARKS_WITHOUT_SETUP: Cell<bool> = const { Cell::new(false) };
}

/// Keeps the abort of a subtransaction from advancing an origin that is not set up, see [`Origin::mark_without_setup`].
pub(super) fn subtransaction_starts() {
    if MARKS_WITHOUT_SETUP.get() && SET_UP.get().is_none() {
        Origin::clear_session_origin();
    }
}

/// A replication origin of this server.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Origin(pub(crate) u16);

impl Origin {
    /// Looks an origin up by name. In a transaction.
    pub(crate) fn find(name: &str) -> Option<Origin> {
        let name = CString::new(name).ok()?;
        // SAFETY: a catalog look-up by a nul-terminated name.
        let number = unsafe { pg_sys::replorigin_by_name(name.as_ptr(), true) };
        (number != 0).then_some(Origin(number))
    }

    /// Makes one. In a transaction; needs no superuser in a worker.
    pub(crate) fn create(name: &str) -> Option<Origin> {
        let name = CString::new(name).ok()?;
        // SAFETY: nul-terminated name; raises where it exists.
        Some(Origin(unsafe { pg_sys::replorigin_create(name.as_ptr()) }))
    }

    /// Its name; None when there is no such origin. In a transaction.
    pub(crate) fn name(self) -> Option<String> {
        let mut name = core::ptr::null_mut();
        // SAFETY: a catalog look-up; the name is palloc'd text.
        unsafe {
            pg_sys::replorigin_by_oid(self.0, true, &mut name)
                .then(|| core::ffi::CStr::from_ptr(name).to_string_lossy().into_owned())
        }
    }

    /// Whether this is a tablesync origin. None if it is not pg_ha's, so that its number may later be reused. In a
    /// transaction.
    pub(crate) fn is_tablesync_origin(self) -> Option<bool> {
        let name = OriginName::parse(&self.name()?)?;
        Some(name.kind == OriginKind::Copy)
    }

    /// How far it has been applied, durably: flushes this server's WAL as far as that takes.
    pub(crate) fn durable_progress(self) -> u64 {
        // SAFETY: reads shared memory and flushes WAL; not during recovery.
        unsafe { pg_sys::replorigin_get_progress(self.0, true) }
    }

    /// How far it has been applied, durably or not.
    pub(crate) fn progress(self) -> u64 {
        // SAFETY: reads shared memory.
        unsafe { pg_sys::replorigin_get_progress(self.0, false) }
    }

    /// Makes this process the one that advances the origin, by [`crate::logical::apply::exec::commit`], instead of the one it advanced
    /// before. Raises when another process does already, or when the server has no room for it. Outside a transaction,
    /// or before its first change.
    pub(crate) fn use_in_session(self) {
        thread_local! {
            static REGISTERED: Cell<bool> = const { Cell::new(false) };
        }
        if SET_UP.get() == Some(self) {
            return;
        }
        Origin::leave_session();
        // SAFETY: no origin is set up; commits carry exactly the origin that is set up.
        unsafe { compat::origin_session_setup(self.0) };
        SET_UP.set(Some(self));
        if !REGISTERED.replace(true) {
            // Registered after the process connected to its database, so that it runs before the transaction that a
            // FATAL error interrupts is aborted.
            super::bgworker::at_exit(|_| Origin::clear_session_origin(), 0);
        }
    }

    /// Sets the origin on all WAL records up to the end of the transaction, so that decoding sees at once that they are
    /// not local. If only the commit had it, a large transaction would be streamed back to its source first. The LSN is
    /// set only at commit, see [`crate::logical::apply::exec::commit`] and [`super::xact::abort`].
    ///
    /// The session must have set up this origin.
    pub(crate) fn set_session_origin(self) {
        // SAFETY: a variable of this process; what ends the transaction takes it back.
        unsafe { compat::origin::set_id(self.0) };
    }

    /// As [`Self::set_session_origin`], while another process has the origin set up. It must be set up here before the
    /// commit. Call it after connecting to the database.
    ///
    /// From PostgreSQL 16 on, an abort with this mark would crash the server. The mark is therefore removed at exit,
    /// by [`super::xact::abort`] and when a subtransaction starts. The caller must check [`of_changes`] for the last.
    pub(crate) fn mark_without_setup(self) {
        if !MARKS_WITHOUT_SETUP.replace(true) {
            super::bgworker::at_exit(|_| Origin::clear_session_origin(), 0);
        }
        self.set_session_origin();
    }

    /// Releases the session's origin, if any, so that another process can set it up.
    pub(crate) fn leave_session() {
        if SET_UP.take().is_some() {
            // SAFETY: there is one.
            unsafe { pg_sys::replorigin_session_reset() };
        }
    }

    /// Advances the origin to `position` without a commit, and returns the end of the WAL record. Once that is flushed,
    /// the position and all earlier commits are durable. Call between transactions. Raises if another process has the
    /// origin set up.
    pub(crate) fn record(self, position: u64) -> u64 {
        // Not even this process may have it set up; the next transaction sets it up again.
        if SET_UP.get() == Some(self) {
            Origin::leave_session();
        }
        // SAFETY: outside a transaction. The first call writes the record and moves the position under one lock, which a
        // checkpoint takes too; XactLastRecEnd is then the end of that record. The second one stores that end, which is
        // how far the WAL must be flushed before the position is durable.
        unsafe {
            pg_sys::replorigin_advance(self.0, position, 0, false, true);
            let end = pg_sys::XactLastRecEnd;
            pg_sys::replorigin_advance(self.0, position, end, false, false);
            pg_sys::XactLastRecEnd = 0;
            // The WAL writer flushes it with what else there is.
            pg_sys::XLogSetAsyncXactLSN(end);
            end
        }
    }

    /// Clears the session's origin: later commits and aborts of this process are local.
    pub(crate) fn clear_session_origin() {
        // SAFETY: variables of this process (replication/origin.h), read when a transaction ends.
        unsafe {
            compat::origin::set(0, 0, 0);
        }
    }

    /// Commits the open transaction under this origin, with this time and without a position, and lets go of the
    /// origin. Other processes must be kept from doing the same meanwhile: one at a time can have an origin set up.
    pub(crate) fn commit_once(self, timestamp: i64) {
        super::run_as::fire_deferred();
        // SAFETY: in a transaction, in a session without an origin; the commit carries the origin that is set up, and
        // both are reset afterwards.
        unsafe {
            compat::origin_session_setup(self.0);
            compat::origin::set(self.0, 0, timestamp);
            pg_sys::CommitTransactionCommand();
            Origin::clear_session_origin();
            pg_sys::replorigin_session_reset();
        }
    }
}

/// The origin id that marks pg_ha's own WAL messages. Any user can write messages with its prefixes through
/// pg_logical_emit_message(), but only a superuser can choose a record's origin. The server assigns ids from 1 and
/// never reaches this one.
const SIGNATURE: u16 = 0xFFFE;

/// The origin id of local commits whose timestamp is not the clock's. PostgreSQL takes a given timestamp only together with
/// an origin. Like [`SIGNATURE`] it has no name, so that decoding knows it without the catalogs.
pub(crate) const ADVANCED: u16 = 0xFFFD;

/// The origin of a commit, with 0 for every local one.
pub(crate) fn of_commit(origin: u16) -> u16 {
    if origin == ADVANCED { 0 } else { origin }
}

/// Gives the open transaction's commit this timestamp. The session must have no origin, other processes must be kept from
/// doing the same, and [`end_advanced`] must follow when the transaction ends. Raises if the server has no room for the
/// origin.
pub(crate) fn begin_advanced(timestamp: i64) {
    // SAFETY: raises if an origin is set up; the commit or abort then finds the origin that it carries set up.
    unsafe {
        compat::origin_session_setup(ADVANCED);
        compat::origin::set(ADVANCED, 0, timestamp);
    }
}

/// Ends what [`begin_advanced`] has begun, if anything.
pub(crate) fn end_advanced() {
    if compat::origin::id() == ADVANCED {
        Origin::clear_session_origin();
        // SAFETY: that origin is set up.
        unsafe { pg_sys::replorigin_session_reset() };
    }
}

/// Overrides the session's origin until it is dropped. An error restores it too: it may abort only a subtransaction,
/// and later changes must have their origin.
struct SessionOriginGuard {
    before: u16,
}

impl SessionOriginGuard {
    fn begin(mark: u16) -> SessionOriginGuard {
        let before = compat::origin::id();
        // SAFETY: the guard takes the mark back before the transaction ends.
        unsafe { compat::origin::set_id(mark) };
        SessionOriginGuard { before }
    }
}

impl Drop for SessionOriginGuard {
    fn drop(&mut self) {
        // SAFETY: a variable of this process.
        unsafe { compat::origin::set_id(self.before) };
    }
}

/// Runs `work` so that the output plugin accepts its messages as pg_ha's own. It must do nothing else, and must not
/// process interrupts.
pub(super) fn signed<R>(work: impl FnOnce() -> R) -> R {
    let is_own = of_commit(compat::origin::id()) == 0;
    // Else it belongs to what is being applied.
    let _until_done = is_own.then(|| SessionOriginGuard::begin(SIGNATURE));
    work()
}

/// Writes one of pg_ha's own logical messages and returns its end LSN. A transactional one is sent in order with the
/// transaction's changes, any other regardless of its outcome. `prefix` must have no zero byte.
pub(crate) fn log_message(prefix: &str, content: &str, transactional: bool) -> u64 {
    let prefix = CString::new(prefix).unwrap_or_default();
    compat::log_message(&prefix, content.as_bytes(), transactional)
}

/// Whether this is the origin of such a message.
pub(crate) fn is_signature(origin: u16) -> bool {
    origin == SIGNATURE
}

/// The origin of this process's current writes; None if they are local or not replicated.
pub(crate) fn of_changes() -> Option<Origin> {
    let origin = compat::origin::id();
    (of_commit(origin) != 0 && origin != pg_sys::DoNotReplicateId as u16).then_some(Origin(origin))
}

/// Runs `work` with its writes marked as local, in a transaction that applies another node's changes.
pub(crate) fn as_local<R>(work: impl FnOnce() -> R) -> R {
    let _until_done = SessionOriginGuard::begin(0);
    work()
}

/// Runs `work` with its writes marked as not replicated, in a transaction that applies another node's changes.
pub(crate) fn unsent<R>(work: impl FnOnce() -> R) -> R {
    let _until_done = SessionOriginGuard::begin(pg_sys::DoNotReplicateId as u16);
    work()
}

/// Whether the caller runs within [`unsent`]. Raises nothing.
pub(crate) fn is_unsent() -> bool {
    compat::origin::id() == pg_sys::DoNotReplicateId as u16
}

/// Runs `work` with its writes replicated, in a transaction marked by [`mark_unsent`].
pub(crate) fn unmarked<R>(work: impl FnOnce() -> R) -> R {
    // SAFETY: a variable of this process; after an error the transaction is aborted, and what follows it is local.
    unsafe { compat::origin::set_id(0) };
    let result = work();
    mark_unsent();
    result
}

/// Marks this process's later writes as not replicated. Unlike a real origin, this mark needs no setup, so several
/// processes can use it at once.
pub(crate) fn mark_unsent() {
    // SAFETY: a variable of this process. The value is PostgreSQL's own "do not replicate", which commits without an
    // origin set up.
    unsafe { compat::origin::set_id(pg_sys::DoNotReplicateId as u16) };
}

/// An upper bound (TimestampTz) for the commit times that the server no longer keeps; `i64::MIN` if it keeps none. It
/// is the newest time among the oldest known transactions, up to the first local one: remote transactions have earlier
/// times than local commits that preceded them.
pub(crate) fn oldest_commit_time() -> i64 {
    thread_local! {
        /// The cached result, with the oldest xid that it was computed for.
        static KNOWN: Cell<(u32, i64)> = const { Cell::new((0, i64::MIN)) };
    }
    /// The maximum number of transactions to examine.
    const TRIES: u32 = 10_000;
    let oldest = compat::oldest_commit_timestamp_xid();
    if u32::from(oldest) == 0 {
        return i64::MIN;
    }
    let (known, time) = KNOWN.get();
    if known == u32::from(oldest) && time != i64::MIN {
        return time;
    }
    let mut time = i64::MIN;
    for step in 0..TRIES {
        let xid = u32::from(oldest).wrapping_add(step).max(3);
        let (mut found, mut origin) = (0, 0);
        // SAFETY: answers for any number.
        if unsafe { pg_sys::TransactionIdGetCommitTsData(xid.into(), &mut found, &mut origin) } {
            time = time.max(found);
            if of_commit(origin) == 0 {
                break;
            }
        }
    }
    KNOWN.set((u32::from(oldest), time));
    time
}
