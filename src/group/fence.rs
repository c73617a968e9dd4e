//! The commit fence in every backend.
//!
//! | what ends a transaction | how it is fenced |
//! |---|---|
//! | COMMIT of what has a transaction number | ERROR at PRE_COMMIT; looked at again at XACT_EVENT_COMMIT, where the connection is closed without an answer |
//! | PREPARE TRANSACTION | ERROR at PRE_PREPARE; again at XACT_EVENT_PREPARE |
//! | COMMIT PREPARED, ROLLBACK PREPARED | ERROR in the utility hook; again when it is through |
//!
//! The check is check-then-act: a process that is stopped right after the first look and goes on after the lease has
//! lapsed must not tell its client of a commit. So there is the second look, where an ERROR would be a PANIC: the
//! client is sent nothing any more and the session ends.
//!
//! Under a sync policy a commit waits for standbys whatever the session's `synchronous_commit` is, and a request to
//! cancel does not end that wait: it would be answered as a commit. It is kept until the commit is through.
#![allow(unsafe_code)]

pub(crate) mod reads;

use std::ffi::{c_char, c_int, c_void};
use std::sync::OnceLock;
use std::sync::atomic::Ordering::{Acquire, Relaxed};
use std::sync::atomic::{AtomicBool, AtomicI32};

use pgrx::pg_sys::errcodes::PgSqlErrorCode;
use pgrx::{pg_guard, pg_sys};

use crate::pg::error::Report;
use crate::pg::{compat, shmem};
use crate::shmem::fence::{self, Reason};

/// This process commits whatever the fence says.
static EXEMPT: AtomicBool = AtomicBool::new(false);
/// What this process commits is acknowledged later, by what it reports as durable: its commits wait for no standby.
static REPORTS: AtomicBool = AtomicBool::new(false);
/// The commit under way writes and is subject to the fence.
static COMMITTING: AtomicBool = AtomicBool::new(false);
/// A request to cancel came while a commit was under way.
static CANCEL_DEFERRED: AtomicBool = AtomicBool::new(false);
static HANDLER_INSTALLED: AtomicBool = AtomicBool::new(false);
/// `synchronous_commit` as the session set it, while a commit has it raised; -1: it has not.
static ASKED_SYNCHRONOUS_COMMIT: AtomicI32 = AtomicI32::new(-1);

static PREVIOUS_UTILITY: OnceLock<pg_sys::ProcessUtility_hook_type> = OnceLock::new();

/// Sets callbacks and hooks. Called once, in `_PG_init`.
pub(crate) fn register() {
    // SAFETY: in _PG_init, in a process with one thread; all of them are functions of a library that is never
    // unloaded.
    unsafe {
        pg_sys::RegisterXactCallback(Some(on_transaction_event), std::ptr::null_mut());
        if PREVIOUS_UTILITY.set(pg_sys::ProcessUtility_hook).is_ok() {
            pg_sys::ProcessUtility_hook = Some(on_utility);
        }
        compat::set_bool_show_hook(c"transaction_read_only", show_transaction_read_only);
        compat::set_bool_show_hook(
            c"default_transaction_read_only",
            show_default_transaction_read_only,
        );
    }
}

/// What this process commits is not the users', and goes on while the fence is closed.
pub(crate) fn exempt_this_process() {
    EXEMPT.store(true, Relaxed);
}

/// This process tells nobody of a commit before standbys have it too, and need not wait for them at each.
pub(crate) fn acknowledge_by_report() {
    REPORTS.store(true, Relaxed);
}

fn is_exempt() -> bool {
    // Autovacuum acknowledges nothing to anybody.
    // SAFETY: a plain global of this process.
    EXEMPT.load(Relaxed)
        || !crate::pg::server::is_ordinary()
        || unsafe { pg_sys::MyBackendType == pg_sys::BackendType::B_AUTOVAC_WORKER }
}

/// Why commits are refused now, if they are. A member of a group whose postmaster is gone refuses as well.
fn why_closed() -> Option<Reason> {
    let fence = &shmem::area()?.fence;
    if fence.writable_until.load(Acquire) == 0 {
        return None;
    }
    fence::closed(fence)
        .or_else(|| (!crate::pg::server::postmaster_is_alive()).then_some(Reason::PostmasterGone))
}

/// The refusal of a commit that users see.
fn refusal(reason: Reason) -> Report {
    refusal_to("commit", reason)
}

fn refusal_to(act: &str, reason: Reason) -> Report {
    let (name, primary) = shmem::area().map_or_else(Default::default, |area| {
        area.group.read(|group| {
            (
                group.local_name.as_str().to_owned(),
                group.primary_hint.to_option(),
            )
        })
    });
    let message = if name.is_empty() {
        format!("cannot {act}: this server is fenced")
    } else {
        format!("cannot {act}: node \"{name}\" is fenced")
    };
    Report::new(PgSqlErrorCode::ERRCODE_READ_ONLY_SQL_TRANSACTION, message)
        .detail(reason.sentence())
        .hint(match primary {
            Some(primary) => format!("The primary is {primary}."),
            None => "The primary is not known yet. Try again, and connect with several hosts and \
                 target_session_attrs=read-write to find it."
                .to_owned(),
        })
}

/// Raises if sessions must not read. For [`reads`].
pub(crate) fn require_open_to_read() {
    if is_exempt() {
        return;
    }
    if let Some(reason) = why_closed() {
        refusal_to("read", reason).raise();
    }
}

/// Raises if a commit must not go on. For code that commits without passing the callbacks.
pub(crate) fn require_open() {
    if is_exempt() {
        return;
    }
    if let Some(reason) = why_closed() {
        refusal(reason).raise();
    }
}

/// Without a guard, since nothing here can panic: where no fence has to be asked, nothing is done at the end of a
/// transaction.
unsafe extern "C-unwind" fn on_transaction_event(event: pg_sys::XactEvent::Type, arg: *mut c_void) {
    let fenced = shmem::area().is_some_and(|area| area.fence.writable_until.load(Acquire) != 0);
    if fenced || COMMITTING.load(Relaxed) || ASKED_SYNCHRONOUS_COMMIT.load(Relaxed) >= 0 {
        // SAFETY: the server's arguments.
        unsafe { at_transaction_event(event, arg) };
    }
}

#[pg_guard]
unsafe extern "C-unwind" fn at_transaction_event(event: pg_sys::XactEvent::Type, _arg: *mut c_void) {
    use pg_sys::XactEvent::{
        XACT_EVENT_ABORT, XACT_EVENT_COMMIT, XACT_EVENT_PRE_COMMIT, XACT_EVENT_PRE_PREPARE,
        XACT_EVENT_PREPARE,
    };
    match event {
        XACT_EVENT_PRE_COMMIT | XACT_EVENT_PRE_PREPARE if crate::pg::xact::wrote() => begin_commit(),
        XACT_EVENT_COMMIT | XACT_EVENT_PREPARE => end_commit(true),
        XACT_EVENT_ABORT => end_commit(false),
        _ => {}
    }
}

/// The first look, and what a commit under a sync policy needs.
fn begin_commit() {
    let Some(area) = shmem::area() else { return };
    if area.fence.writable_until.load(Acquire) == 0 || is_exempt() {
        return;
    }
    if let Some(reason) = why_closed() {
        refusal(reason).raise();
    }
    if area.fence.commits_wait.load(Acquire) != 0 && !REPORTS.load(Relaxed) {
        defer_cancels();
        raise_synchronous_commit();
    }
    COMMITTING.store(true, Relaxed);
    // A request that came before that is still to be heeded, and would end the wait for standbys. The abort clears the
    // flag.
    crate::pg::server::check_for_interrupts();
}

/// The second look, after the commit became durable and before anybody is told; nothing may be raised here.
fn end_commit(committed: bool) {
    let asked = ASKED_SYNCHRONOUS_COMMIT.swap(-1, Relaxed);
    if asked >= 0 {
        set_synchronous_commit(asked);
    }
    if !COMMITTING.swap(false, Relaxed) {
        return;
    }
    if committed && why_closed().is_some() {
        // SAFETY: what the server itself does where a commit must not be acknowledged (syncrep.c).
        unsafe {
            pg_sys::whereToSendOutput = pg_sys::CommandDest::DestNone;
            pg_sys::ProcDiePending = 1;
            pg_sys::InterruptPending = 1;
        }
    }
    if CANCEL_DEFERRED.swap(false, Relaxed) {
        // What is left of the statement is cancelled, if anything is (a procedure that commits and goes on).
        // SAFETY: flags of this process that its own signal handler sets.
        unsafe {
            pg_sys::QueryCancelPending = 1;
            pg_sys::InterruptPending = 1;
        }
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

/// The variable, and what the server derives from it when the setting is assigned: without that a commit would look
/// for standbys in the wrong place.
fn set_synchronous_commit(value: i32) {
    unsafe extern "C-unwind" {
        /// replication/syncrep.h: notes which position a commit waits for. Raises nothing.
        fn assign_synchronous_commit(value: c_int, extra: *mut c_void);
    }
    // SAFETY: a setting of this process, changed for the commit under way and given back when that is through.
    unsafe {
        pg_sys::synchronous_commit = value;
        assign_synchronous_commit(value, std::ptr::null_mut());
    }
}

/// Puts our handler of SIGINT in front of the server's, in sessions.
fn defer_cancels() {
    // SAFETY: a plain global of this process.
    let session = unsafe { pg_sys::MyBackendType == pg_sys::BackendType::B_BACKEND };
    if session && !HANDLER_INSTALLED.swap(true, Relaxed) {
        // SAFETY: the handler only sets flags or calls the server's own.
        unsafe { compat::install_signal_handler(libc::SIGINT, on_cancel) };
    }
}

unsafe extern "C-unwind" fn on_cancel(signal: c_int) {
    unsafe extern "C-unwind" {
        // pgrx wraps it in a function that guards against errors, which cannot be called here.
        fn StatementCancelHandler(signal: c_int);
    }
    if COMMITTING.load(Relaxed) {
        CANCEL_DEFERRED.store(true, Relaxed);
    } else {
        // SAFETY: the server's own handler of this signal, in a signal handler.
        unsafe { StatementCancelHandler(signal) };
    }
}

/// The first look, as C may call it.
#[pg_guard]
extern "C-unwind" fn begin_ending_prepared() {
    begin_commit();
}

/// Not guarded, unlike other callbacks: an ERROR of the statement jumps over this frame, in which nothing has to be
/// dropped. A guard would raise it anew, and users would miss its CONTEXT.
#[allow(clippy::too_many_arguments, reason = "the hook has them")]
unsafe extern "C-unwind" fn on_utility(
    statement: *mut pg_sys::PlannedStmt,
    query: *const c_char,
    read_only_tree: bool,
    context: pg_sys::ProcessUtilityContext::Type,
    parameters: pg_sys::ParamListInfo,
    environment: *mut pg_sys::QueryEnvironment,
    receiver: *mut pg_sys::DestReceiver,
    completion: *mut pg_sys::QueryCompletion,
) {
    unsafe extern "C-unwind" {
        // pgrx's own declaration is guarded.
        fn standard_ProcessUtility(
            statement: *mut pg_sys::PlannedStmt,
            query: *const c_char,
            read_only_tree: bool,
            context: pg_sys::ProcessUtilityContext::Type,
            parameters: pg_sys::ParamListInfo,
            environment: *mut pg_sys::QueryEnvironment,
            receiver: *mut pg_sys::DestReceiver,
            completion: *mut pg_sys::QueryCompletion,
        );
    }
    // SAFETY: the statement is alive during the call.
    let ends_prepared = unsafe { ends_prepared_transaction(statement) };
    if ends_prepared {
        begin_ending_prepared();
    }
    // SAFETY: as above.
    if unsafe { copies_out(statement) } {
        reads::refuse_reads();
    }
    let next = match PREVIOUS_UTILITY.get() {
        Some(Some(previous)) => *previous,
        _ => standard_ProcessUtility,
    };
    // SAFETY: the hook that was there before us, or the server's own function, with the arguments meant for it.
    unsafe {
        next(
            statement,
            query,
            read_only_tree,
            context,
            parameters,
            environment,
            receiver,
            completion,
        );
    }
    if ends_prepared {
        end_commit(true);
    }
}

/// # Safety
/// `statement` is null or a planned statement.
unsafe fn ends_prepared_transaction(statement: *const pg_sys::PlannedStmt) -> bool {
    // SAFETY: the caller's promise; the node's tag says what it is.
    unsafe {
        let node = statement.as_ref().map_or(std::ptr::null_mut(), |s| s.utilityStmt);
        if node.is_null() || (*node).type_ != pg_sys::NodeTag::T_TransactionStmt {
            return false;
        }
        matches!(
            (*node.cast::<pg_sys::TransactionStmt>()).kind,
            pg_sys::TransactionStmtKind::TRANS_STMT_COMMIT_PREPARED
                | pg_sys::TransactionStmtKind::TRANS_STMT_ROLLBACK_PREPARED
        )
    }
}

/// Whether it is `COPY table TO`, which reads without the executor.
///
/// # Safety
/// `statement` is null or a planned statement.
unsafe fn copies_out(statement: *const pg_sys::PlannedStmt) -> bool {
    // SAFETY: the caller's promise; the node's tag says what it is.
    unsafe {
        let node = statement.as_ref().map_or(std::ptr::null_mut(), |s| s.utilityStmt);
        if node.is_null() || (*node).type_ != pg_sys::NodeTag::T_CopyStmt {
            return false;
        }
        let copy = node.cast::<pg_sys::CopyStmt>();
        !(*copy).is_from && !(*copy).relation.is_null()
    }
}

/// Whether sessions are to take this server for one that accepts no writes.
fn looks_read_only() -> bool {
    !is_exempt() && why_closed().is_some()
}

fn on_or_off(on: bool) -> *const c_char {
    if on { c"on".as_ptr() } else { c"off".as_ptr() }
}

unsafe extern "C-unwind" fn show_transaction_read_only() -> *const c_char {
    // SAFETY: a plain global of this process.
    on_or_off(unsafe { pg_sys::XactReadOnly } || looks_read_only())
}

unsafe extern "C-unwind" fn show_default_transaction_read_only() -> *const c_char {
    // SAFETY: a plain global of this process.
    on_or_off(unsafe { pg_sys::DefaultXactReadOnly } || looks_read_only())
}
