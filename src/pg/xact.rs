//! Transaction callbacks: closures that safe code registers for the end of the current transaction.
//!
//! A *before commit* closure may fail: its `Err` becomes the ERROR that aborts the transaction. *After commit* and *on
//! abort* closures must not, since an ERROR there would crash the server or leave the transaction half ended; their
//! panics and ERRORs are caught and logged. Both run with interrupts held, so their waits must be bounded.
//!
//! A closure belongs to the subtransaction that registered it. Rolling back to a savepoint runs its abort closures and
//! discards the others; releasing it passes them to the parent. PREPARE TRANSACTION is rejected, since the closures
//! could not run in another session.

use std::cell::RefCell;
use std::panic::AssertUnwindSafe;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;

use pgrx::{PgTryBuilder, pg_sys};

use super::error::SqlResult;
use super::origin::Origin;

type Closure = Box<dyn FnOnce()>;
type Check = Box<dyn FnOnce() -> SqlResult<()>>;

enum Callback {
    BeforeCommit(Check),
    AfterCommit(Closure),
    OnAbort(Closure),
}

struct Entry {
    subtransaction: pg_sys::SubTransactionId,
    callback: Callback,
}

thread_local! {
    // The server's processes have one thread; no closure runs while the list is borrowed.
    static ENTRIES: RefCell<Vec<Entry>> = const { RefCell::new(Vec::new()) };
}

/// Whether `ENTRIES` is non-empty.
static ENTERED: AtomicBool = AtomicBool::new(false);

/// Runs before the commit becomes durable and may refuse it. In order of registration.
pub(crate) fn before_commit(check: impl FnOnce() -> SqlResult<()> + 'static) {
    add(Callback::BeforeCommit(Box::new(check)));
}

/// Runs once the commit is durable and visible. In order of registration.
pub(crate) fn after_commit(closure: impl FnOnce() + 'static) {
    add(Callback::AfterCommit(Box::new(closure)));
}

/// Runs when the transaction, or the subtransaction that registered it, rolls back. Last registered first.
pub(crate) fn on_abort(closure: impl FnOnce() + 'static) {
    add(Callback::OnAbort(Box::new(closure)));
}

fn add(callback: Callback) {
    // SAFETY: callable at any time; reads this process's transaction state.
    let subtransaction = unsafe { pg_sys::GetCurrentSubTransactionId() };
    ENTERED.store(true, Relaxed);
    ENTRIES.with_borrow_mut(|entries| {
        entries.push(Entry {
            subtransaction,
            callback,
        });
    });
}

fn take(wanted: impl Fn(&Entry) -> bool) -> Vec<Entry> {
    ENTRIES.with_borrow_mut(|entries| {
        let (taken, kept) = std::mem::take(entries).into_iter().partition(wanted);
        *entries = kept;
        ENTERED.store(!entries.is_empty(), Relaxed);
        taken
    })
}

/// Raises an error outside a transaction, where catalog and table access would crash. A function that needs no more than
/// a transaction calls this and is safe.
#[inline]
pub(crate) fn require() {
    // SAFETY: a variable of this process.
    if unsafe { pg_sys::CurrentResourceOwner }.is_null() {
        pgrx::error!("there is no transaction in progress");
    }
}

/// Gives up whatever transaction is open, after an error.
pub(crate) fn abort() {
    // From 16 on an abort advances the session's origin to the position that is set: a transaction that failed in its
    // own commit would count as applied, and be lost.
    Origin::clear_session_origin();
    // SAFETY: safe in any transaction state; it is what PostgreSQL's own main loops do after an error.
    unsafe {
        pg_sys::AbortOutOfAnyTransaction();
        // Outside a transaction the server leaves that to its main loops: an origin that could not be set up, say, would stay
        // locked, and with it every other one.
        pg_sys::LWLockReleaseAll();
    }
}

/// Commits and begins another transaction, as a statement does that commits by itself. The new one has no snapshot.
pub(crate) fn commit_and_begin() {
    // SAFETY: as VACUUM does between its tables. The caller keeps nothing in the transaction's memory.
    unsafe {
        while pg_sys::ActiveSnapshotSet() {
            pg_sys::PopActiveSnapshot();
        }
        pg_sys::CommitTransactionCommand();
        pg_sys::StartTransactionCommand();
    }
}

/// Discards the closures that were registered for a transaction which has not begun.
pub(crate) fn forget_closures() {
    take(|_| true);
}

/// Whether the caller runs in a transaction block or a subtransaction, which a user can roll back.
pub(crate) fn is_in_block() -> bool {
    // SAFETY: reads this process's transaction state.
    unsafe { pg_sys::IsTransactionBlock() || pg_sys::IsSubTransaction() }
}

/// Makes the transaction count as a block, like that of a request with several statements. False if it is one already.
/// Otherwise call [`end_implicit_block`] before the statement ends, unless it fails.
pub(crate) fn begin_implicit_block() -> bool {
    require();
    let begins = !is_in_block();
    if begins {
        // SAFETY: changes only the state of a transaction that is outside a block.
        unsafe { pg_sys::BeginImplicitTransactionBlock() };
    }
    begins
}

pub(crate) fn end_implicit_block() {
    // SAFETY: changes only the state of a transaction that is in an implicit block.
    unsafe { pg_sys::EndImplicitTransactionBlock() };
}

/// Whether the open transaction has written WAL.
pub(crate) fn wrote_wal() -> bool {
    // SAFETY: a variable of this process.
    unsafe { pg_sys::XactLastRecEnd != 0 }
}

/// How many bytes of WAL this process has written.
pub(crate) fn wal_bytes() -> u64 {
    // SAFETY: a variable of this process.
    unsafe { pg_sys::pgWalUsage.wal_bytes }
}

/// How many WAL records this process has written.
pub(crate) fn wal_records() -> i64 {
    // SAFETY: a variable of this process.
    unsafe { pg_sys::pgWalUsage.wal_records }
}

/// Whether the open transaction has written anything.
pub(crate) fn wrote() -> bool {
    unsafe extern "C-unwind" {
        /// Reads a variable and raises nothing: declared here without the guard that pgrx puts around each call.
        fn GetTopTransactionIdIfAny() -> pg_sys::TransactionId;
    }
    // SAFETY: callable at any time.
    unsafe { GetTopTransactionIdIfAny() != pg_sys::InvalidTransactionId }
}

/// The id of the open transaction, which gets one if necessary.
pub(crate) fn id() -> u32 {
    require();
    // SAFETY: in a transaction.
    unsafe { pg_sys::GetTopTransactionId().into() }
}

/// The id that the next transaction will get.
pub(crate) fn next_id() -> u32 {
    // SAFETY: callable at any time. The low half of a full id is the short one.
    unsafe { pg_sys::ReadNextFullTransactionId().value as u32 }
}

/// Where this process's last commit record ends.
pub(crate) fn last_commit_end() -> u64 {
    // SAFETY: a variable of this process.
    unsafe { pg_sys::XactLastCommitEnd }
}

/// Ends the session without another message, as the server does where a commit must not be acknowledged (syncrep.c).
pub(crate) fn withhold_acknowledgement() {
    // SAFETY: variables of this process, which it acts on at its next check for interrupts.
    unsafe {
        pg_sys::whereToSendOutput = pg_sys::CommandDest::DestNone;
        pg_sys::ProcDiePending = 1;
        pg_sys::InterruptPending = 1;
    }
}

/// When this process's last transaction ended. Outside a transaction, or once it has committed.
pub(crate) fn ended_at() -> i64 {
    unsafe extern "C-unwind" {
        /// As above; at most it looks at the clock.
        fn GetCurrentTransactionStopTimestamp() -> pg_sys::TimestampTz;
    }
    // SAFETY: as above.
    unsafe { GetCurrentTransactionStopTimestamp() }
}

/// Whether any closure is registered. Cannot raise or panic.
pub(crate) fn has_closures() -> bool {
    ENTERED.load(Relaxed)
}

/// Runs the closures that are due at this event.
pub(crate) fn run_closures(event: pg_sys::XactEvent::Type) {
    match event {
        pg_sys::XactEvent::XACT_EVENT_PRE_COMMIT => before_commit_now(),
        pg_sys::XactEvent::XACT_EVENT_PRE_PREPARE => report!(
            ERRCODE_FEATURE_NOT_SUPPORTED,
            "cannot PREPARE a transaction that has changed nodes or subscriptions"
        )
        .detail("The actions that follow the commit can only run in this session.")
        .hint("Use COMMIT.")
        .raise(),
        pg_sys::XactEvent::XACT_EVENT_COMMIT => {
            for entry in take(|_| true) {
                if let Callback::AfterCommit(closure) = entry.callback {
                    run_catching_errors(closure);
                }
            }
        }
        pg_sys::XactEvent::XACT_EVENT_ABORT => abort_now(take(|_| true)),
        _ => {}
    }
}

fn before_commit_now() {
    for entry in take(|entry| matches!(entry.callback, Callback::BeforeCommit(_))) {
        if let Callback::BeforeCommit(check) = entry.callback
            && let Err(report) = check()
        {
            report.raise();
        }
    }
}

fn abort_now(entries: Vec<Entry>) {
    for entry in entries.into_iter().rev() {
        if let Callback::OnAbort(closure) = entry.callback {
            run_catching_errors(closure);
        }
    }
}

/// Hands the closures of a committed subtransaction to its parent, and runs the abort closures of an aborted one.
pub(crate) fn on_subtransaction_event(
    event: pg_sys::SubXactEvent::Type,
    subtransaction: pg_sys::SubTransactionId,
    parent: pg_sys::SubTransactionId,
) {
    match event {
        pg_sys::SubXactEvent::SUBXACT_EVENT_START_SUB => super::origin::subtransaction_starts(),
        pg_sys::SubXactEvent::SUBXACT_EVENT_COMMIT_SUB => ENTRIES.with_borrow_mut(|entries| {
            for entry in entries
                .iter_mut()
                .filter(|entry| entry.subtransaction == subtransaction)
            {
                entry.subtransaction = parent;
            }
        }),
        pg_sys::SubXactEvent::SUBXACT_EVENT_ABORT_SUB => {
            abort_now(take(|entry| entry.subtransaction == subtransaction));
        }
        _ => {}
    }
}

/// Runs a closure that must not disturb the end of a transaction.
fn run_catching_errors(closure: Closure) {
    // An ERROR resets the holdoff counts to 0, but the code that ends the transaction decrements the old values.
    // SAFETY: variables of this process.
    let held = unsafe { (pg_sys::InterruptHoldoffCount, pg_sys::QueryCancelHoldoffCount) };
    // SAFETY: as above.
    let hold_again =
        move || unsafe { (pg_sys::InterruptHoldoffCount, pg_sys::QueryCancelHoldoffCount) = held };
    let log = move |what: &str| {
        // Logging processes a pending cancel request, which would raise another ERROR.
        hold_again();
        pg_log(what);
    };
    let closure = AssertUnwindSafe(RefCell::new(Some(closure)));
    PgTryBuilder::new(AssertUnwindSafe(|| {
        let closure = closure.borrow_mut().take();
        if let Some(closure) = closure {
            closure();
        }
    }))
    .catch_others(|_| log("an ERROR"))
    .catch_rust_panic(|_| log("a panic"))
    .execute();
    // The closure may have caught one itself.
    hold_again();
}

fn pg_log(what: &str) {
    report!(
        ERRCODE_INTERNAL_ERROR,
        "pg_ha ignored {what} in an end-of-transaction callback"
    )
    .log();
}

/// A transaction's id with its epoch. The transaction has begun, and is among the last 2^32.
pub(crate) fn full_id(xid: u32) -> u64 {
    // SAFETY: reads a shared counter under its lock.
    let next = unsafe { pg_sys::ReadNextFullTransactionId() }.value;
    next.wrapping_sub((next as u32).wrapping_sub(xid).into())
}
