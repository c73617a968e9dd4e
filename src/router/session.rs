//! The backend's side of pooling: a backend that a router has opened reports its session state.
//!
//! Hooks only note what may have changed. The truth is read just before ReadyForQuery, outside any transaction, so
//! rollbacks, SET LOCAL and changes inside functions all come out right. Other backends pay one test of a flag.
#![allow(unsafe_code)]

mod guard;
mod pins;
mod settings;

use std::cell::RefCell;
use std::ffi::{CStr, c_char, c_int, c_void};
use std::ptr::null_mut;
use std::sync::OnceLock;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU8, AtomicU64};
use std::time::{Duration, Instant};

use pg_ha_router_api::backend::{
    BackendReport, COMMAND_PREFIX, Command, EMPTY_STATE, Pin, Pins, REPORT, STATEMENT_PREFIX,
};
use pgrx::pg_catalog::pg_proc::{PgProc, ProVolatile};
use pgrx::pg_sys::errcodes::PgSqlErrorCode;
use pgrx::{pg_guard, pg_sys};

use crate::guc;
use crate::pg::comm::{CommMethods, METHODS};
use crate::pg::error::Report;
use crate::pg::utility::{self, AfterStep, Statement};
use crate::pg::{self, server};

/// The value of `ha.router_backend` for a backend that runs split reads; 1 is any other backend of a router.
const GUARDED: c_int = 2;
/// How long a standby waits for a client's own writes, before the read goes to the primary.
const AWAIT_LIMIT: Duration = Duration::from_millis(100);

/// What must be examined at the end of the transaction.
const SETTINGS: u8 = 1;
const LISTENS: u8 = 2;
const LOCKS: u8 = 4;
const TEMPORARY: u8 = 8;
static CHANGED: AtomicU8 = AtomicU8::new(0);

static USED_SEQUENCES: AtomicBool = AtomicBool::new(false);
static DROPPED_STATEMENTS: AtomicBool = AtomicBool::new(false);
/// The process has state that nothing resets.
static IS_ALTERED: AtomicBool = AtomicBool::new(false);
/// A position to report, other than that of a plain commit.
static POSITION: AtomicU64 = AtomicU64::new(0);

static SERVERS_METHODS: OnceLock<CommMethods> = OnceLock::new();
static OWN_METHODS: OnceLock<CommMethods> = OnceLock::new();

/// What has been reported to the router.
#[derive(Default)]
struct Reported {
    /// The last report, without the parts that are sent once.
    lasting: Option<BackendReport<'static>>,
    state: Option<String>,
    commit: u64,
}

thread_local! {
    static REPORTED: RefCell<Reported> = RefCell::default();
}

/// Defines the startup parameter by which a router marks its backends. Called once, in `_PG_init`.
pub(crate) fn register() {
    static mut KIND: c_int = 0;
    let flags = pg_sys::GUC_NO_SHOW_ALL | pg_sys::GUC_NOT_IN_SAMPLE | pg_sys::GUC_DISALLOW_IN_FILE;
    // SAFETY: the variable and the texts are static, and only the server touches the variable.
    unsafe {
        pg_sys::DefineCustomIntVariable(
            c"ha.router_backend".as_ptr(),
            c"Marks a backend that a router has opened.".as_ptr(),
            std::ptr::null(),
            &raw mut KIND,
            0,
            0,
            GUARDED,
            pg_sys::GucContext::PGC_BACKEND,
            flags as c_int,
            None,
            Some(activate),
            None,
        );
    }
}

/// The assign hook of `ha.router_backend`. Parallel workers get the setting too, but have no client.
unsafe extern "C-unwind" fn activate(kind: c_int, _extra: *mut c_void) {
    // SAFETY: globals of this process. The table of functions is a constant, and its copy lives as long as the process.
    unsafe {
        if kind != 0
            && pg_sys::MyBackendType == pg_sys::BackendType::B_BACKEND
            && SERVERS_METHODS.set(*METHODS).is_ok()
        {
            METHODS = OWN_METHODS.get_or_init(|| CommMethods {
                put_message,
                ..*METHODS
            });
            if kind == GUARDED {
                guard::install();
            }
        }
    }
}

/// Whether a router has opened this backend. Cannot raise or panic.
pub(crate) fn is_active() -> bool {
    SERVERS_METHODS.get().is_some()
}

fn note(change: u8) {
    CHANGED.fetch_or(change, Relaxed);
}

/// The statement that the client has sent.
fn client_statement() -> &'static [u8] {
    // SAFETY: null, or a text that lives until the statement ends; callers use it at once.
    unsafe {
        pg_sys::debug_query_string
            .as_ref()
            .map_or(&[], |text| CStr::from_ptr(text).to_bytes())
    }
}

/// Called for each message, and so without a guard: nothing here panics, or has to be dropped if the server raises.
unsafe extern "C-unwind" fn put_message(tag: c_char, body: *const c_char, length: usize) -> c_int {
    let Some(methods) = SERVERS_METHODS.get() else {
        return libc::EOF;
    };
    // SAFETY: the server's own function in its place, and flags that its signal handlers set too.
    unsafe {
        if tag as u8 == b'Z' {
            report(methods);
        } else if tag as u8 == b'E' && client_statement().starts_with(COMMAND_PREFIX.as_bytes()) {
            // The client's query follows the failed command, and must not run in another client's state.
            pg_sys::ProcDiePending = 1;
            pg_sys::InterruptPending = 1;
        }
        (methods.put_message)(tag, body, length)
    }
}

fn send(methods: &CommMethods, report: &BackendReport<'_>) {
    let body = format!("{REPORT}\0{}\0", report.encode());
    // SAFETY: the server's own function, which copies the bytes and reports a failure by its result.
    unsafe { (methods.put_message)(b'S' as c_char, body.as_ptr().cast(), body.len()) };
}

/// Tells the router that this statement waits for a switchover. The drain would otherwise wait for the statement.
pub(crate) fn exempt_from_drain() {
    if let Some(methods) = SERVERS_METHODS.get()
        && let Some(lasting) = REPORTED.with_borrow(|reported| reported.lasting)
    {
        send(
            methods,
            &BackendReport {
                awaits_switchover: true,
                ..lasting
            },
        );
        // SAFETY: the server's own function, as after a notice.
        unsafe { pg_sys::ffi::pg_guard_ffi_boundary(|| (methods.flush)()) };
    }
}

/// Sends the report, if there is anything new.
#[pg_guard]
extern "C-unwind" fn report(methods: &CommMethods) {
    let mut reported = REPORTED.take();
    let mut pins = reported.lasting.map_or_else(Pins::default, |report| report.pins);
    let mut state = None;
    // SAFETY: a test of this process's own state.
    if !unsafe { pg_sys::IsTransactionOrTransactionBlock() } {
        state = examine(&mut pins).filter(|state| state != reported.state.as_deref().unwrap_or(EMPTY_STATE));
    }
    pins.set(Pin::Process, IS_ALTERED.load(Relaxed));
    pins.set(Pin::Requested, guc::router_pin());
    let lasting = BackendReport {
        pins,
        used_sequences: USED_SEQUENCES.load(Relaxed),
        split_reads: guc::router_split_reads(),
        read_your_writes: guc::router_read_your_writes(),
        ..BackendReport::default()
    };
    // SAFETY: a plain global of this process.
    let commit = unsafe { pg_sys::XactLastCommitEnd };
    let report = BackendReport {
        needs_primary: guard::take_refusal(),
        dropped_statements: DROPPED_STATEMENTS.swap(false, Relaxed),
        position: POSITION
            .swap(0, Relaxed)
            .max(if commit > reported.commit { commit } else { 0 }),
        state: state.as_deref(),
        ..lasting
    };
    if reported.lasting != Some(report) {
        send(methods, &report);
    }
    reported = Reported {
        lasting: Some(lasting),
        state: state.or(reported.state),
        commit: commit.max(reported.commit),
    };
    REPORTED.set(reported);
}

/// Brings the pins up to date. Returns the encoded settings if they may have changed.
fn examine(pins: &mut Pins) -> Option<String> {
    pins::examine_names(pins);
    let changed = CHANGED.swap(0, Relaxed);
    if changed == 0 {
        return None;
    }
    // If an error comes between, the state is unknown and the backend must stay with its client.
    let was_altered = IS_ALTERED.swap(true, Relaxed);
    // SAFETY: a transaction of its own while the backend is idle, as for a catch-up interrupt. Interrupts are held off
    // because the client's statement has ended; an error resets that count.
    unsafe {
        let context = pg_sys::CurrentMemoryContext;
        pg_sys::InterruptHoldoffCount += 1;
        pg_sys::StartTransactionCommand();
        if changed & LISTENS != 0 {
            pins.set(Pin::Listen, pins::listens());
        }
        if changed & LOCKS != 0 {
            pins.set(Pin::AdvisoryLock, pins::holds_advisory_lock());
        }
        if changed & TEMPORARY != 0 {
            pins.set(Pin::Temporary, pins::has_temporary_object());
        }
        let settings = (changed & SETTINGS != 0).then(|| settings::read());
        pg_sys::CommitTransactionCommand();
        pg_sys::InterruptHoldoffCount -= 1;
        pg_sys::CurrentMemoryContext = context;
        IS_ALTERED.store(
            was_altered || settings.as_ref().is_some_and(|read| read.has_seed),
            Relaxed,
        );
        let state = settings?.state;
        pins.set(Pin::Settings, state.is_none());
        state
    }
}

/// This module's part of the utility hook.
pub(crate) fn before_utility(statement: &mut Statement) -> Option<AfterStep> {
    use pg_sys::{DiscardMode, NodeTag};
    if !is_active() {
        return None;
    }
    // SAFETY: the statement is alive during the hook, and its tag gives its type.
    unsafe {
        let node = (*statement.planned()).utilityStmt;
        match (*node).type_ {
            NodeTag::T_TransactionStmt => {
                let kind = (*node.cast::<pg_sys::TransactionStmt>()).kind;
                // The server keeps no position for this commit, but has flushed it.
                return (kind == pg_sys::TransactionStmtKind::TRANS_STMT_COMMIT_PREPARED)
                    .then(|| AfterStep::new(|| POSITION.store(pg::flushed_wal(), Relaxed)));
            }
            NodeTag::T_VariableSetStmt if (*node.cast::<pg_sys::VariableSetStmt>()).is_local => {}
            NodeTag::T_VariableSetStmt => note(SETTINGS),
            NodeTag::T_VariableShowStmt | NodeTag::T_FetchStmt | NodeTag::T_NotifyStmt => {}
            NodeTag::T_ListenStmt | NodeTag::T_UnlistenStmt => note(LISTENS),
            NodeTag::T_LoadStmt => IS_ALTERED.store(true, Relaxed),
            NodeTag::T_PrepareStmt => pins::watch_statement((*node.cast::<pg_sys::PrepareStmt>()).name),
            NodeTag::T_DeclareCursorStmt => {
                let cursor = &*node.cast::<pg_sys::DeclareCursorStmt>();
                if cursor.options & pg_sys::CURSOR_OPT_HOLD as c_int != 0 {
                    pins::watch_cursor(cursor.portalname);
                }
            }
            NodeTag::T_DeallocateStmt => {
                let name = (*node.cast::<pg_sys::DeallocateStmt>()).name;
                let suffix = name.as_ref().map(|name| {
                    CStr::from_ptr(name)
                        .to_bytes()
                        .strip_prefix(STATEMENT_PREFIX.as_bytes())
                });
                DROPPED_STATEMENTS.fetch_or(!matches!(suffix, Some(None | Some(b"unused"))), Relaxed);
            }
            NodeTag::T_DiscardStmt => match (*node.cast::<pg_sys::DiscardStmt>()).target {
                DiscardMode::DISCARD_SEQUENCES => {
                    return Some(AfterStep::new(|| {
                        USED_SEQUENCES.store(false, Relaxed);
                        run_command();
                    }));
                }
                DiscardMode::DISCARD_ALL => {
                    note(SETTINGS | LISTENS | LOCKS | TEMPORARY);
                    DROPPED_STATEMENTS.store(true, Relaxed);
                }
                _ => note(TEMPORARY),
            },
            // COPY and rewrites advance identity columns, and the script of an extension can change anything.
            _ => {
                note(TEMPORARY | SETTINGS);
                USED_SEQUENCES.store(true, Relaxed);
            }
        }
    }
    None
}

/// Runs the router's command, if the statement carries one. A client can send one too, and so a command must do no more
/// than a login could, and leave nothing that the next report lacks.
fn run_command() {
    const STATEMENT_TIMEOUT: c_int = 3;
    unsafe extern "C-unwind" {
        fn disable_timeout(id: c_int, keep_indicator: bool);
    }
    let Some(command) = Command::decode(client_statement()) else {
        return;
    };
    // A rollback would take back only a part of a command. After a simple query outside a block none can follow, unless
    // an error ends the process. Only the portal of a simple query is invisible.
    // SAFETY: this process's own state; the active portal is null or alive.
    if unsafe {
        pg_sys::IsTransactionBlock() || { pg_sys::ActivePortal }
            .as_ref()
            .is_none_or(|portal| portal.visible)
    } {
        Report::new(
            PgSqlErrorCode::ERRCODE_PROTOCOL_VIOLATION,
            "a command of the router must be a simple query outside a transaction block",
        )
        .raise();
    }
    // The limit is the previous client's, and is meant for its own statements.
    // SAFETY: removes a timer if it is set; it cannot raise.
    unsafe { disable_timeout(STATEMENT_TIMEOUT, false) };
    match command {
        Command::Adopt(state) => {
            note(SETTINGS);
            // SAFETY: within a utility statement.
            unsafe { settings::adopt(state) };
        }
        Command::Await(position) => {
            let began = Instant::now();
            let replayed = || match server::in_recovery() {
                // SAFETY: reads shared memory under its spinlock.
                true => unsafe { pg_sys::GetXLogReplayRecPtr(null_mut()) },
                // The router takes a primary's position for the last commit of the whole pool.
                false => pg::flushed_wal(),
            };
            while replayed() < position && began.elapsed() < AWAIT_LIMIT {
                std::thread::sleep((began.elapsed() / 4).max(Duration::from_micros(100)));
            }
            POSITION.store(replayed(), Relaxed);
        }
    }
}

/// This module's part of the object access hook: a function is about to be used.
pub(crate) fn function_called(function: pg_sys::Oid) {
    const C_LANGUAGE: pg_sys::Oid = pg_sys::Oid::from_u32(13);
    // All functions for session-level advisory locks have consecutive numbers.
    const ADVISORY: std::ops::RangeInclusive<u32> =
        pg_sys::F_PG_ADVISORY_LOCK_INT8..=pg_sys::F_PG_ADVISORY_UNLOCK_ALL;
    match function.to_u32() {
        _ if !is_active() => {}
        pg_sys::F_SET_CONFIG => note(SETTINGS),
        pg_sys::F_SETSEED | pg_sys::F_PG_REPLICATION_ORIGIN_SESSION_SETUP => IS_ALTERED.store(true, Relaxed),
        pg_sys::F_NEXTVAL | pg_sys::F_SETVAL_REGCLASS_INT8 | pg_sys::F_SETVAL_REGCLASS_INT8_BOOL => {
            USED_SEQUENCES.store(true, Relaxed);
        }
        other if ADVISORY.contains(&other) => note(LOCKS),
        // Such as set_limit() of pg_trgm, which changes a setting without any statement.
        pg_sys::FirstNormalObjectId..
            if PgProc::new(function).is_some_and(|function| {
                function.prolang() == C_LANGUAGE && matches!(function.provolatile(), ProVolatile::Volatile)
            }) =>
        {
            note(SETTINGS)
        }
        _ => {}
    }
}

/// This module's part of the executor hook: identity columns advance their sequences without a function call.
///
/// # Safety
/// The executor is about to start this plan, so its tables are locked.
#[pg_guard]
pub(crate) unsafe extern "C-unwind" fn before_query(plan: &pg_sys::PlannedStmt) {
    if plan.resultRelations.is_null() || USED_SEQUENCES.load(Relaxed) {
        return;
    }
    // SAFETY: the caller's promise; the range table is a list of RangeTblEntry.
    let has_identity = unsafe {
        utility::members(plan.rtable).any(|entry| {
            let entry = &*entry.cast::<pg_sys::RangeTblEntry>();
            let is_target = entry.rtekind == pg_sys::RTEKind::RTE_RELATION
                && entry.rellockmode == pg_sys::RowExclusiveLock as c_int;
            let table = if is_target {
                pg_sys::RelationIdGetRelation(entry.relid)
            } else {
                null_mut()
            };
            if table.is_null() {
                return false;
            }
            let columns = (*table).rd_att;
            let found = (0..(*columns).natts as usize)
                .any(|index| pg::compat::attribute(columns, index).attidentity != 0);
            pg_sys::RelationClose(table);
            found
        })
    };
    USED_SEQUENCES.store(has_identity, Relaxed);
}
