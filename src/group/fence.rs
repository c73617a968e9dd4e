//! The commit fence in every backend.
//!
//! | end of the transaction | first check, which raises an ERROR | second check |
//! |---|---|---|
//! | COMMIT with a transaction id or [`notifications`] | PRE_COMMIT | XACT_EVENT_COMMIT |
//! | PREPARE TRANSACTION | PRE_PREPARE | XACT_EVENT_PREPARE |
//! | COMMIT PREPARED, ROLLBACK PREPARED | utility hook | after the statement |
//!
//! A process that is suspended right after the first check, and resumes after the lease has expired, must not
//! acknowledge its commit. Hence the second check. An ERROR there would be a PANIC, so the session ends without sending
//! the client anything.
//!
//! Under a sync policy a commit waits for standbys whatever the session's `synchronous_commit` is, and no signal ends that
//! wait ([`commit_wait`]).
//!
//! PostgreSQL's wait trusts a setting and the names that clients give. So the second check also verifies that enough
//! members have the commit ([`crate::shmem::streams`]), and waits for them if they have not.
//!
//! A transaction that only draws from [`sequences`] has no commit record to wait for, and waits for theirs.
//!
//! Where [`later_callbacks`] may write, every commit is prepared as if it wrote, and the second check decides.
#![allow(unsafe_code)]

mod commit_wait;
mod later_callbacks;
pub(crate) mod notifications;
pub(crate) mod reads;
pub(crate) mod sequences;
pub(crate) mod writes;

use std::ffi::{c_char, c_int, c_void};
use std::sync::atomic::Ordering::{Acquire, Relaxed};
use std::sync::atomic::{AtomicBool, AtomicI32, AtomicI64};

use pg_ha_model::marker::FENCED;
use pg_ha_model::{Backoff, Lsn, Millis};
use pgrx::pg_sys;

use super::sharded;
use crate::pg::error::Report;
use crate::pg::utility::{AfterStep, Statement};
use crate::pg::{compat, xact};
use crate::shmem::fence::{self, ClosedReason};
use crate::shmem::{self, streams};

/// This process is exempt from the fence.
static EXEMPT: AtomicBool = AtomicBool::new(false);
/// This process acknowledges its commits later, by reporting a durable position, so they wait for no standby.
static REPORTS: AtomicBool = AtomicBool::new(false);
/// The commit under way may write and is subject to the fence.
static COMMITTING: AtomicBool = AtomicBool::new(false);
/// The transaction has written WAL before its commit record. PostgreSQL waits for standbys only in that case.
static WROTE_WAL: AtomicBool = AtomicBool::new(false);
/// How many WAL records this process had written at the first check.
static RECORDS_BEFORE: AtomicI64 = AtomicI64::new(0);
/// The session's own `synchronous_commit` while a commit has raised it; otherwise -1.
static ASKED_SYNCHRONOUS_COMMIT: AtomicI32 = AtomicI32::new(-1);

/// Sets the show hooks. Called once, in `_PG_init`.
pub(crate) fn register() {
    later_callbacks::register();
    // SAFETY: in _PG_init, in a process with one thread; all of them are functions of a library that is never
    // unloaded.
    unsafe {
        compat::set_bool_show_hook(c"transaction_read_only", show_transaction_read_only);
        compat::set_bool_show_hook(
            c"default_transaction_read_only",
            show_default_transaction_read_only,
        );
    }
}

/// Lets this process commit while the fence is closed. For processes that write no user data.
pub(crate) fn exempt_this_process() {
    EXEMPT.store(true, Relaxed);
}

/// Declares that this process reports a commit only once standbys have it, so that it need not wait at each commit.
pub(crate) fn acknowledge_by_report() {
    REPORTS.store(true, Relaxed);
}

fn is_exempt() -> bool {
    // Autovacuum acknowledges no commit to a client.
    // SAFETY: a plain global of this process.
    EXEMPT.load(Relaxed)
        || !crate::pg::server::is_ordinary()
        || unsafe { pg_sys::MyBackendType == pg_sys::BackendType::B_AUTOVAC_WORKER }
}

/// Why commits are rejected now, if they are. A member whose postmaster has exited rejects them too.
fn why_closed() -> Option<ClosedReason> {
    let fence = &shmem::area()?.fence;
    if fence.writable_until.load(Acquire) == 0 {
        return None;
    }
    fence::closed(fence)
        .or_else(|| (!crate::pg::server::postmaster_is_alive()).then_some(ClosedReason::PostmasterGone))
}

/// The error for a commit on a fenced server.
fn commit_error(reason: ClosedReason) -> Report {
    fenced_error("commit", reason)
}

fn fenced_error(act: &str, reason: ClosedReason) -> Report {
    let (name, primary) = shmem::area().map_or_else(Default::default, |area| {
        area.group.read(|group| {
            (
                group.local_name.as_str().to_owned(),
                group.primary_hint.to_option(),
            )
        })
    });
    let message = if name.is_empty() {
        format!("cannot {act}: this server{FENCED}")
    } else {
        format!("cannot {act}: node \"{name}\"{FENCED}")
    };
    report!(ERRCODE_READ_ONLY_SQL_TRANSACTION, message)
        .detail(reason.detail())
        .hint(match (reason.cure(), primary) {
            (Some(cure), _) => cure.to_owned(),
            (None, Some(primary)) => format!("The primary is {primary}."),
            (None, None) => "The primary is not known yet. Try again, and connect with several hosts and \
                 target_session_attrs=read-write to find it."
                .to_owned(),
        })
}

/// Raises if sessions must not read. For [`reads`].
fn require_open_to_read() {
    if is_exempt() {
        return;
    }
    if let Some(reason) = why_closed() {
        fenced_error("read", reason).raise();
    }
}

/// Raises if the fence has been closed for so long that a statement should fail rather than wait or go on.
pub(crate) fn require_no_lasting(act: &str) {
    if !is_exempt()
        && shmem::area().is_some_and(|area| fence::has_lasted(&area.fence))
        && let Some(reason) = why_closed()
    {
        fenced_error(act, reason).raise();
    }
}

/// Raises if a commit must not go on. For code that commits without passing the callbacks.
pub(crate) fn require_open() {
    if is_exempt() {
        return;
    }
    if let Some(reason) = why_closed() {
        commit_error(reason).raise();
    }
}

/// Whether this is a primary that has accepted no commit since it started. Its WAL may hold commits that no standby has.
pub(crate) fn awaits_first_opening() -> bool {
    shmem::area().is_some_and(|area| fence::has_never_opened(&area.fence))
        && !crate::pg::server::in_recovery()
}

/// Whether another library's commit callback may run after pg_ha's.
pub(crate) fn has_later_callbacks() -> bool {
    later_callbacks::may_exist()
}

/// Whether [`on_transaction_event`] has anything to do. Cannot raise or panic.
pub(crate) fn is_active() -> bool {
    let fenced = shmem::area().is_some_and(|area| area.fence.writable_until.load(Acquire) != 0);
    fenced
        || REPORTS.load(Relaxed) && super::wal_reserve::is_refusing()
        || COMMITTING.load(Relaxed)
        || ASKED_SYNCHRONOUS_COMMIT.load(Relaxed) >= 0
}

/// Checks the fence before and after a commit.
pub(crate) fn on_transaction_event(event: pg_sys::XactEvent::Type) {
    use pg_sys::XactEvent::{
        XACT_EVENT_ABORT, XACT_EVENT_COMMIT, XACT_EVENT_PRE_COMMIT, XACT_EVENT_PRE_PREPARE,
        XACT_EVENT_PREPARE,
    };
    let may_be_distributed = reads::take_may_be_distributed();
    let has_tried_to_write = writes::take_has_tried();
    let may_notify = notifications::take_may_notify();
    sequences::on_transaction_event(event);
    match event {
        XACT_EVENT_PRE_COMMIT if may_notify => {
            notifications::before_commit();
            begin_commit()
        }
        XACT_EVENT_PRE_COMMIT | XACT_EVENT_PRE_PREPARE if xact::wrote() || may_be_distributed => {
            begin_commit()
        }
        XACT_EVENT_PRE_COMMIT => {
            if has_tried_to_write {
                require_open();
            }
            if later_callbacks::may_exist() {
                arm();
            }
        }
        XACT_EVENT_COMMIT => end_commit(Outcome::Committed),
        XACT_EVENT_PREPARE => end_commit(Outcome::TwoPhase),
        XACT_EVENT_ABORT => end_commit(Outcome::Aborted),
        _ => {}
    }
}

/// The first check, and the preparation for the commit.
fn begin_commit() {
    require_open();
    if REPORTS.load(Relaxed) {
        // An applier runs no statements.
        super::wal_reserve::require_room();
    }
    arm();
}

/// The preparation for a commit under a sync policy, and for the second check.
fn arm() {
    let Some(area) = shmem::area() else { return };
    if area.fence.writable_until.load(Acquire) == 0 || is_exempt() {
        return;
    }
    if area.fence.commits_wait.load(Acquire) != 0 && !REPORTS.load(Relaxed) {
        commit_wait::begin();
        raise_synchronous_commit();
    }
    WROTE_WAL.store(xact::wrote_wal(), Relaxed);
    RECORDS_BEFORE.store(xact::wal_records(), Relaxed);
    COMMITTING.store(true, Relaxed);
    // Process a signal that arrived earlier, or it would end the wait for standbys. The abort clears the flag.
    crate::pg::server::check_for_interrupts();
}

/// How a transaction has ended.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Outcome {
    Aborted,
    Committed,
    /// PREPARE TRANSACTION, COMMIT PREPARED or ROLLBACK PREPARED.
    TwoPhase,
}

/// Waits until the group's sync rule is met for the record that was just written, and the fence is open. As a rule both hold
/// already. Returns whether the commit may be acknowledged.
///
/// The wait for the members is never given up: the process keeps its locks, and [`later_callbacks`] would take the commit
/// for certain. The wait for the fence ends unless that is a short one.
fn wait_to_acknowledge(outcome: Outcome) -> bool {
    let Some(area) = shmem::area().filter(|_| !REPORTS.load(Relaxed)) else {
        return why_closed().is_none();
    };
    let mut unconfirmed = match outcome {
        Outcome::Committed if wrote_before_commit_record() => Some(Lsn(xact::last_commit_end())),
        // The server does not keep the end of these records, but it has flushed them.
        Outcome::TwoPhase if !crate::pg::server::in_recovery() => Some(Lsn(crate::pg::flushed_wal())),
        _ => None,
    };
    let mut pauses = Backoff::new(Millis(1), Millis(16));
    loop {
        unconfirmed.take_if(|end| fence::is_open(&area.fence) || streams::is_confirmed(area, *end));
        if unconfirmed.is_none() && why_closed().is_none() {
            return true;
        }
        if !crate::pg::server::postmaster_is_alive() {
            crate::pg::server::exit_without_cleanup();
        }
        // After a switchover the fence stays closed, and the shared listeners wait for this transaction's locks.
        let is_final = fence::has_lasted(&area.fence) || area.router.listeners.leaving().is_some();
        if commit_wait::is_given_up() || unconfirmed.is_none() && (commit_wait::is_terminated() || is_final) {
            return false;
        }
        commit_wait::begin();
        let events = pg_sys::WL_TIMEOUT | pg_sys::WL_POSTMASTER_DEATH;
        let wait_event = pg_sys::WaitEventIPC::WAIT_EVENT_SYNC_REP;
        let pause = pauses.next().0.cast_signed();
        // SAFETY: sleeps without touching the latch or handling interrupts.
        unsafe { pg_sys::WaitLatch(pg_sys::MyLatch, events as i32, pause, wait_event) };
    }
}

fn wrote_before_commit_record() -> bool {
    WROTE_WAL.load(Relaxed) || xact::wal_records() - RECORDS_BEFORE.load(Relaxed) > 1
}

/// The second check, after the commit is durable and before it is acknowledged. Must not raise.
fn end_commit(outcome: Outcome) {
    let asked = ASKED_SYNCHRONOUS_COMMIT.swap(-1, Relaxed);
    if asked >= 0 {
        set_synchronous_commit(asked);
    }
    if !COMMITTING.swap(false, Relaxed) {
        return;
    }
    let has_written = match outcome {
        Outcome::Aborted => false,
        Outcome::Committed => xact::wrote(),
        Outcome::TwoPhase => true,
    };
    let may_acknowledge = !has_written || wait_to_acknowledge(outcome);
    let is_client_released = commit_wait::end();
    if is_client_released || !may_acknowledge {
        xact::withhold_acknowledgement();
    }
}

fn raise_synchronous_commit() {
    const ON: i32 = pg_sys::SyncCommitLevel::SYNCHRONOUS_COMMIT_REMOTE_FLUSH as i32;
    // SAFETY: a setting of this process.
    let asked = unsafe { pg_sys::synchronous_commit };
    if asked < ON && ASKED_SYNCHRONOUS_COMMIT.load(Relaxed) < 0 {
        ASKED_SYNCHRONOUS_COMMIT.store(asked, Relaxed);
        set_synchronous_commit(ON);
    }
}

/// Sets the variable and calls its assign hook. Without the hook a commit would wait in the wrong queue.
fn set_synchronous_commit(value: i32) {
    unsafe extern "C-unwind" {
        /// replication/syncrep.h: selects the position that a commit waits for. Never raises.
        fn assign_synchronous_commit(value: c_int, extra: *mut c_void);
    }
    // SAFETY: a setting of this process, changed for the current commit and restored afterwards.
    unsafe {
        pg_sys::synchronous_commit = value;
        assign_synchronous_commit(value, std::ptr::null_mut());
    }
}

/// The fence's part of the utility hook: COMMIT PREPARED and ROLLBACK PREPARED call no transaction callback, and
/// COPY and DDL read and write without the executor.
pub(crate) fn before_utility(statement: &mut Statement) -> Option<AfterStep> {
    use pg_sys::TransactionStmtKind::{TRANS_STMT_COMMIT_PREPARED, TRANS_STMT_ROLLBACK_PREPARED};
    if statement
        .node::<pg_sys::CopyStmt>()
        .is_some_and(|copy| (!copy.is_from || sharded::is_member()) && !copy.relation.is_null())
    {
        reads::reject_reads();
    }
    if statement.node::<pg_sys::NotifyStmt>().is_some() {
        notifications::note();
    }
    let Some(kind) = statement.node::<pg_sys::TransactionStmt>().map(|node| node.kind) else {
        writes::before_utility(statement);
        return None;
    };
    // In a block the server rejects them, and after a savepoint no callback would end what is begun here.
    (matches!(kind, TRANS_STMT_COMMIT_PREPARED | TRANS_STMT_ROLLBACK_PREPARED) && statement.may_commit())
        .then(|| {
            begin_commit();
            AfterStep::new(|| end_commit(Outcome::TwoPhase))
        })
}

/// Whether the server should appear read-only to sessions.
fn appears_read_only() -> bool {
    !is_exempt() && (why_closed().is_some() || shmem::is_database_closed())
}

fn on_or_off(on: bool) -> *const c_char {
    if on { c"on".as_ptr() } else { c"off".as_ptr() }
}

unsafe extern "C-unwind" fn show_transaction_read_only() -> *const c_char {
    // SAFETY: a plain global of this process.
    on_or_off(unsafe { pg_sys::XactReadOnly } || appears_read_only())
}

unsafe extern "C-unwind" fn show_default_transaction_read_only() -> *const c_char {
    // SAFETY: a plain global of this process.
    on_or_off(unsafe { pg_sys::DefaultXactReadOnly } || appears_read_only())
}
