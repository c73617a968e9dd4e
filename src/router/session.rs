//! The backend's side of pooling: a backend that a router has opened reports its session state.
//!
//! Hooks only note what may have changed. The truth is read just before ReadyForQuery, outside any transaction, so
//! rollbacks, SET LOCAL and changes inside functions all come out right. Other backends pay one test of a flag.
#![allow(unsafe_code)]

mod channels;
mod directive;
pub(crate) mod functions;
mod guard;
mod liveness;
mod login;
mod outcome;
mod pins;
pub(crate) mod plans;
pub(crate) mod process_state;
pub(crate) mod second_attempt;
mod sequences;
mod settings;
mod shared_listener;
mod standalone;
mod statements;
pub(crate) mod tags;

use std::ffi::{CStr, c_char, c_int, c_void};
use std::sync::OnceLock;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU8, AtomicU64};

use pg_ha_router_api::backend::{
    BEGIN_ALONE, BEGIN_WITH_REQUEST, BackendReport, EMPTY_STATE, Pin, Pins, REPORT, STATEMENT_PREFIX,
};
use pg_ha_router_api::directive::{BETWEEN_PREFIX, TEXT_BETWEEN};
use pg_ha_router_api::outcome::{is_completion, is_result};
use pg_ha_router_api::standalone::STANDALONE;
use pgrx::pg_catalog::pg_proc::PgProc;
use pgrx::{PgLogLevel, PgSqlErrorCode, pg_guard, pg_sys};

use crate::group::fence;
use crate::guc;
use crate::pg::comm::{CommMethods, METHODS};
use crate::pg::compat::executor::has_targets;
use crate::pg::error::Report;
use crate::pg::function::Function;
use crate::pg::process_cell::ProcessRefCell;
use crate::pg::utility::{AfterStep, Statement};
use crate::pg::{self, compat, large_object, server};

/// The values of `ha.router_backend` for split reads and for a shared listener; 1 is any other backend of a router.
const GUARDED: c_int = 2;
const LISTENER: c_int = 3;

/// What must be examined at the end of the transaction.
const SETTINGS: u8 = 1;
const LISTENS: u8 = 2;
const LOCKS: u8 = 4;
const TEMPORARY: u8 = 8;
const START: u8 = 16;
static CHANGED: AtomicU8 = AtomicU8::new(START);
/// The part of that which a transaction has committed since the backend was idle.
static COMMITTED: AtomicU8 = AtomicU8::new(0);

static HAS_SHOWN_PID: AtomicBool = AtomicBool::new(false);
static DROPPED_STATEMENTS: AtomicBool = AtomicBool::new(false);
/// The process has state that nothing resets.
static IS_ALTERED: AtomicBool = AtomicBool::new(false);
/// A position to report, other than that of a plain commit.
static POSITION: AtomicU64 = AtomicU64::new(0);
/// The digest of this backend's own login, and one to report.
static OWN_LOGIN: AtomicU64 = AtomicU64::new(0);
static LOGIN: AtomicU64 = AtomicU64::new(0);
/// The plan that the executor has started last is compiled.
static IS_COMPILED: AtomicBool = AtomicBool::new(false);

static PREVIOUS_HOOKS: OnceLock<(
    pg_sys::post_parse_analyze_hook_type,
    pg_sys::ExecutorEnd_hook_type,
)> = OnceLock::new();
static SERVERS_METHODS: OnceLock<CommMethods> = OnceLock::new();
static OWN_METHODS: OnceLock<CommMethods> = OnceLock::new();

/// What has been reported to the router.
#[derive(Default)]
struct Reported {
    /// The last report, without the parts that are sent once.
    lasting: Option<BackendReport<'static>>,
    state: Option<String>,
    commit: u64,
    /// A buffer for the changes of sequence values.
    sequences: String,
}

static REPORTED: ProcessRefCell<Reported> = ProcessRefCell::new(Reported {
    lasting: None,
    state: None,
    commit: 0,
    sequences: String::new(),
});

// Declared here to be called without the guard that pgrx puts around each call.
unsafe extern "C-unwind" {
    fn standard_ExecutorEnd(query: *mut pg_sys::QueryDesc);
    safe fn IsTransactionOrTransactionBlock() -> bool;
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
            LISTENER + c_int::from(STANDALONE),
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
                flush,
                ..*METHODS
            });
            PREVIOUS_HOOKS.get_or_init(|| (pg_sys::post_parse_analyze_hook, pg_sys::ExecutorEnd_hook));
            pg_sys::post_parse_analyze_hook = Some(after_analysis);
            pg_sys::ExecutorEnd_hook = Some(on_executor_end);
            wrap_functions();
            plans::activate();
            match kind - c_int::from(STANDALONE) {
                ..0 => {}
                0 => standalone::activate(standalone::Purpose::Check),
                LISTENER => standalone::activate(standalone::Purpose::Listener),
                _ => standalone::activate(standalone::Purpose::Clients),
            }
            match kind % c_int::from(STANDALONE) {
                GUARDED => guard::install(),
                LISTENER => shared_listener::activate(),
                _ => {}
            }
        }
    }
}

/// Wraps the functions that show session state, in this process alone.
#[pg_guard]
extern "C-unwind" fn wrap_functions() {
    if let Err(error) = sequences::register()
        .and_then(|()| statements::register())
        .and_then(|()| tags::register())
    {
        Report::io(error)
            .prefixed("could not wrap built-in functions")
            .detail(
                "currval(), lastval() and pg_prepared_statements will not follow the clients of a router.",
            )
            .warn();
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

/// Whether the client has sent this text. Unlike [`client_statement`], it does not measure a long script.
fn is_client_statement(text: &str) -> bool {
    // SAFETY: null, or a text that ends with a zero byte, beyond which nothing is read.
    unsafe {
        let sent = pg_sys::debug_query_string;
        !sent.is_null()
            && std::slice::from_raw_parts(sent.cast::<u8>(), libc::strnlen(sent, text.len() + 1))
                == text.as_bytes()
    }
}

/// Whether the running statement is a `BEGIN` that the router has answered already.
fn is_deferred_begin() -> bool {
    let text = client_statement();
    text.ends_with(BEGIN_WITH_REQUEST.as_bytes()) || text.ends_with(BEGIN_ALONE.as_bytes())
}

/// Lets a scenario fail a `BEGIN` that the router has answered already.
#[cfg(feature = "injection_points")]
#[pg_guard]
extern "C-unwind" fn reach_begin_point() {
    if is_deferred_begin() {
        pg::injection::point!("router_begin");
    }
}

/// Called for each message, and so without a guard: nothing here panics, or has to be dropped if the server raises.
unsafe extern "C-unwind" fn put_message(tag: c_char, body: *const c_char, length: usize) -> c_int {
    let Some(methods) = SERVERS_METHODS.get() else {
        return libc::EOF;
    };
    // SAFETY: the server's own function in its place, with a body of this length; flags that its signal handlers set too.
    unsafe {
        let bytes = || match length {
            0 => &[][..],
            _ => std::slice::from_raw_parts(body.cast::<u8>(), length),
        };
        standalone::before_message(tag as u8, bytes());
        if is_result(tag as u8) {
            tags::count_result();
        } else if is_completion(tag as u8) {
            tags::before_completion(tag as u8, bytes());
        }
        match tag as u8 {
            b'Z' => {
                report();
                standalone::before_ready(bytes() == b"I");
            }
            b'A' if !channels::passes(bytes().starts_with(&{ pg_sys::MyProcPid }.to_be_bytes())) => return 0,
            b'C' if matches!(bytes(), b"BEGIN\0" | b"START TRANSACTION\0")
                && tags::is_first_completion()
                && client_statement().ends_with(BEGIN_WITH_REQUEST.as_bytes()) =>
            {
                directive::hold_flush();
            }
            b'1' if directive::is_carrier(client_statement()) => directive::receive(),
            b'1' => plans::after_parse(),
            b'T' | b'n' if statements::take_preparing() => statements::end_prepare(&bytes()),
            b'E' => {
                statements::take_preparing();
                directive::after_error();
                liveness::resume();
                let is_order = client_statement().starts_with(BETWEEN_PREFIX.as_bytes());
                if is_order || is_deferred_begin() {
                    // The client's query follows, and must not run in another client's state, or outside its block.
                    pg_sys::ProcDiePending = 1;
                    pg_sys::InterruptPending = 1;
                }
                if !is_order && bytes().split(|byte| *byte == 0).any(|field| field == b"C57P01") {
                    report_termination(&bytes());
                }
            }
            _ => {}
        }
        (methods.put_message)(tag, body, length)
    }
}

/// Not guarded, like [`put_message`].
unsafe extern "C-unwind" fn flush() -> c_int {
    match SERVERS_METHODS.get() {
        // SAFETY: the server's own function in its place.
        Some(methods) if !directive::take_held_flush() => unsafe { (methods.flush)() },
        _ => 0,
    }
}

/// Not guarded: an ERROR of the previous hook jumps over this frame, which has nothing to drop.
unsafe extern "C-unwind" fn after_analysis(
    state: *mut pg_sys::ParseState,
    query: *mut pg_sys::Query,
    jumble: compat::planner::Jumble,
) {
    standalone::check_start();
    #[cfg(feature = "injection_points")]
    reach_begin_point();
    // SAFETY: the hook's own arguments, passed on to the previous hook.
    unsafe {
        if (*query).commandType == pg_sys::CmdType::CMD_UTILITY && is_client_statement(TEXT_BETWEEN) {
            directive::before_parse_ends();
        }
        statements::after_analysis((*state).p_sourcetext);
        if let Some((Some(previous), _)) = PREVIOUS_HOOKS.get() {
            previous(state, query, jumble);
        }
    }
}

/// Not guarded: an ERROR of the executor jumps over this frame, which has nothing to drop.
unsafe extern "C-unwind" fn on_executor_end(query: *mut pg_sys::QueryDesc) {
    let next = PREVIOUS_HOOKS.get().and_then(|previous| previous.1);
    // SAFETY: the hook's own argument, which has a plan, passed on to the previous hook or to the server.
    unsafe {
        if has_targets(&*(*query).plannedstmt) {
            sequences::after_change(&*query);
        }
        tags::after_query(&*query);
        next.unwrap_or(standard_ExecutorEnd)(query);
    }
}

/// Sends a ParameterStatus message that only the router reads.
fn send_parameter(name: &str, value: &str) {
    let mut body = String::with_capacity(name.len() + value.len() + 2);
    for text in [name, value] {
        body.push_str(text);
        body.push('\0');
    }
    if let Some(methods) = SERVERS_METHODS.get() {
        // SAFETY: the server's own function, which copies the bytes and reports a failure by its result.
        unsafe { (methods.put_message)(b'S' as c_char, body.as_ptr().cast(), body.len()) };
    }
}

fn send(report: &BackendReport<'_>) {
    send_parameter(REPORT, &report.encode());
}

/// Tells the router if this error comes from `pg_terminate_backend()`. A shutdown sends the same one.
#[pg_guard]
extern "C-unwind" fn report_termination(error: &&[u8]) {
    if error
        .split(|byte| *byte == 0)
        .any(|field| field == b"RProcessInterrupts")
        && !server::is_stopping()
        && let Some(lasting) = REPORTED.with_borrow(|reported| reported.lasting)
    {
        send(&BackendReport {
            is_terminated: true,
            ..lasting
        });
    }
}

/// Tells the router that this statement waits for a switchover. The drain would otherwise wait for the statement.
pub(crate) fn exempt_from_drain() {
    standalone::exempt_from_drain();
    if let Some(methods) = SERVERS_METHODS.get()
        && let Some(lasting) = REPORTED.with_borrow(|reported| reported.lasting)
    {
        send(&BackendReport {
            awaits_switchover: true,
            ..lasting
        });
        // SAFETY: the server's own function, as after a notice.
        unsafe { pg_sys::ffi::pg_guard_ffi_boundary(|| (methods.flush)()) };
    }
}

/// Reports a pin that a rollback would leave, ahead of the statement's result. Otherwise a client that loses its backend
/// within the transaction would go on as if it still had that state. The next idle report tells whether it has lasted.
fn report_pin(pin: Pin) {
    let changed = REPORTED.with_borrow_mut(|reported| {
        let lasting = reported.lasting.as_mut().filter(|it| !it.pins.has(pin))?;
        lasting.pins.set(pin, true);
        Some(*lasting)
    });
    if let Some(report) = changed {
        send(&report);
    }
}

fn alter_process() {
    IS_ALTERED.store(true, Relaxed);
    report_pin(Pin::Process);
}

/// A transaction has committed. If another begins before the backend is idle, its changes cannot be examined. Raises nothing.
#[inline]
pub(crate) fn after_commit() {
    tags::after_commit();
    let mut committed = 0;
    if tags::has_changed_session() {
        committed |= SETTINGS;
    }
    if tags::has_used_temporary_schema() {
        committed |= TEMPORARY;
    }
    if committed != 0 {
        COMMITTED.fetch_or(committed, Relaxed);
    }
}

/// Pins a session within a block for what has changed for good since it was idle, as after `COMMIT AND CHAIN`.
fn pin_committed_changes(pins: &mut Pins) {
    let committed = COMMITTED.load(Relaxed);
    if CHANGED.load(Relaxed) & LISTENS != 0 {
        pins.set(Pin::Listen, true);
    }
    if committed & SETTINGS != 0 {
        pins.set(Pin::Settings, true);
    }
    if committed & TEMPORARY != 0 {
        pins.set(Pin::Temporary, true);
    }
    if committed != 0 {
        note(committed);
    }
}

/// Sends the report, if there is anything new.
#[pg_guard]
extern "C-unwind" fn report() {
    let mut reported = REPORTED.take();
    if reported.lasting.is_none() && !crate::guc::client_version::is_named() {
        pgrx::ereport!(
            PgLogLevel::FATAL,
            PgSqlErrorCode::ERRCODE_OBJECT_NOT_IN_PREREQUISITE_STATE,
            pg_ha_model::TooOld::without_version("the router").to_string(),
            pg_ha_model::TooOld::DETAIL
        );
    }
    if reported.lasting.is_none()
        && fence::awaits_first_opening()
        && !(shared_listener::is_active() || standalone::is_check_connection())
    {
        // A router that has not heard of a crash would show its clients commits that a failover can still lose.
        pgrx::ereport!(
            PgLogLevel::FATAL,
            PgSqlErrorCode::ERRCODE_CANNOT_CONNECT_NOW,
            "the server has not been confirmed as primary since it started"
        );
    }
    let mut pins = reported.lasting.map_or_else(Pins::default, |report| report.pins);
    let mut changes = Changes::default();
    let is_idle = !IsTransactionOrTransactionBlock();
    second_attempt::end_request(is_idle);
    if is_idle {
        tags::end_transaction();
        statements::unlist(None);
        changes = examine(&mut pins);
        functions::end_turn(pins.has(Pin::Temporary));
        COMMITTED.store(0, Relaxed);
        shared_listener::report();
    } else {
        pin_committed_changes(&mut pins);
    }
    let Changes { state, channels } = changes;
    let state = state.filter(|state| state != reported.state.as_deref().unwrap_or(EMPTY_STATE));
    let (was_notified, own_notifications) = channels::take_notified();
    pins.set(
        Pin::Process,
        IS_ALTERED.load(Relaxed) || process_state::has_link(),
    );
    pins.set(Pin::Requested, guc::router_pin());
    // SAFETY: a setting of this process.
    let idle_timeout_ms = unsafe { pg_sys::IdleSessionTimeout }.unsigned_abs().into();
    // It is the client that idles, and the router that counts its time.
    if idle_timeout_ms > 0 {
        compat::session::disable_idle_timeout();
    }
    sequences::take_changes(&mut reported.sequences);
    let lasting = BackendReport {
        pins,
        catalog: reported
            .lasting
            .map_or_else(server::system_identifier, |report| report.catalog),
        idle_timeout_ms,
        split_reads: guc::router_split_reads(),
        read_your_writes: guc::router_read_your_writes(),
        // A session's own SET must not change the pool of the others.
        pool_limit: reported
            .lasting
            .map_or_else(guc::router_pool_limit, |report| report.pool_limit),
        retry: guc::router_retry() && !tags::acts_elsewhere(),
        acts_elsewhere: tags::acts_elsewhere(),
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
        has_shown_pid: HAS_SHOWN_PID.swap(false, Relaxed),
        login: LOGIN.swap(0, Relaxed),
        sequences: &reported.sequences,
        was_notified,
        own_notifications,
        channels: channels.as_deref(),
        bookmark: tags::end_request(is_idle),
        server_run: reported.lasting.is_none().then(tags::server_run).flatten(),
        version: reported.lasting.is_none().then_some(env!("CARGO_PKG_VERSION")),
        ..lasting
    };
    if commit > reported.commit {
        pg::injection::point!("commit_unanswered");
    }
    if reported.lasting != Some(report) {
        send(&report);
    }
    reported = Reported {
        lasting: Some(lasting),
        state: state.or(reported.state),
        commit: commit.max(reported.commit),
        sequences: reported.sequences,
    };
    REPORTED.set(reported);
}

/// The session's encoded settings and channels, if they may have changed.
#[derive(Default)]
struct Changes {
    state: Option<String>,
    channels: Option<String>,
}

/// Brings the pins up to date.
fn examine(pins: &mut Pins) -> Changes {
    pins::examine_names(pins);
    let changed = CHANGED.swap(0, Relaxed);
    if changed == 0 && !sequences::has_unread() {
        return Changes::default();
    }
    // If an error comes between, the state is unknown and the backend must stay with its client.
    let was_altered = IS_ALTERED.swap(true, Relaxed);
    // SAFETY: a transaction of its own while the backend is idle, as for a catch-up interrupt. Interrupts are held off
    // because the client's statement has ended; an error resets that count.
    unsafe {
        let context = pg_sys::CurrentMemoryContext;
        let held = pg_sys::InterruptHoldoffCount;
        pg_sys::InterruptHoldoffCount = held + 1;
        pg_sys::StartTransactionCommand();
        compat::session::disable_statement_timeouts();
        sequences::read_remaining();
        pg_sys::InterruptHoldoffCount = held + 1;
        if changed & START != 0 {
            liveness::start();
            tags::start();
            standalone::read_login();
            OWN_LOGIN.store(login::digest(), Relaxed);
            LOGIN.store(OWN_LOGIN.load(Relaxed), Relaxed);
        }
        let channels = (changed & LISTENS != 0).then(|| channels::examine(pins));
        if changed & LOCKS != 0 {
            pins.set(Pin::AdvisoryLock, pins::holds_advisory_lock());
        }
        if changed & TEMPORARY != 0 {
            pins.set(Pin::Temporary, pins::has_temporary_object());
        }
        let settings = (changed & SETTINGS != 0).then(|| settings::read());
        pg_sys::CommitTransactionCommand();
        pg_sys::InterruptHoldoffCount = held;
        pg_sys::CurrentMemoryContext = context;
        IS_ALTERED.store(
            was_altered || settings.as_ref().is_some_and(|read| read.has_seed),
            Relaxed,
        );
        let state = settings.and_then(|read| {
            pins.set(Pin::Settings, read.state.is_none());
            functions::note_settings(read.digest);
            read.state
        });
        Changes { state, channels }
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
        tags::before_utility(node);
        if (*node).type_ == NodeTag::T_DoStmt {
            process_state::before_block(&*node.cast());
        } else if (*node).type_ == NodeTag::T_CreateFunctionStmt {
            functions::before_creation();
        }
        match (*node).type_ {
            NodeTag::T_TransactionStmt => {
                let pg_sys::TransactionStmt { kind, chain, .. } = *node.cast();
                if kind == pg_sys::TransactionStmtKind::TRANS_STMT_COMMIT && statement.is_top_level() {
                    tags::before_commit_statement(statement, chain);
                }
                // The server keeps no position for this commit, but has flushed it.
                return (kind == pg_sys::TransactionStmtKind::TRANS_STMT_COMMIT_PREPARED)
                    .then(|| AfterStep::new(|| POSITION.store(pg::flushed_wal(), Relaxed)));
            }
            NodeTag::T_VariableSetStmt if (*node.cast::<pg_sys::VariableSetStmt>()).is_local => {}
            NodeTag::T_VariableSetStmt => note(SETTINGS),
            NodeTag::T_VariableShowStmt | NodeTag::T_FetchStmt => {}
            NodeTag::T_NotifyStmt => {
                #[cfg(feature = "injection_points")]
                pg::xact::after_commit(|| pg::injection::point!("notify_before_signal"));
            }
            NodeTag::T_ListenStmt => {
                note(LISTENS);
                channels::unmute();
            }
            NodeTag::T_UnlistenStmt => note(LISTENS),
            NodeTag::T_LoadStmt => alter_process(),
            NodeTag::T_PrepareStmt => {
                pins::watch_statement((*node.cast::<pg_sys::PrepareStmt>()).name);
                report_pin(Pin::Prepare);
            }
            NodeTag::T_DeclareCursorStmt => {
                let cursor = &*node.cast::<pg_sys::DeclareCursorStmt>();
                if cursor.options & pg_sys::CURSOR_OPT_HOLD as c_int != 0 {
                    pins::watch_cursor(cursor.portalname);
                }
            }
            NodeTag::T_DeallocateStmt => {
                let name = (*node.cast::<pg_sys::DeallocateStmt>()).name;
                statements::unlist(name.as_ref().map(|name| CStr::from_ptr(name).to_bytes()));
                let suffix = name.as_ref().map(|name| {
                    CStr::from_ptr(name)
                        .to_bytes()
                        .strip_prefix(STATEMENT_PREFIX.as_bytes())
                });
                DROPPED_STATEMENTS.fetch_or(!matches!(suffix, Some(None | Some(b"unused"))), Relaxed);
            }
            NodeTag::T_DiscardStmt => match (*node.cast::<pg_sys::DiscardStmt>()).target {
                DiscardMode::DISCARD_SEQUENCES => return Some(AfterStep::new(sequences::discard)),
                DiscardMode::DISCARD_ALL => {
                    note(SETTINGS | LISTENS | LOCKS | TEMPORARY);
                    DROPPED_STATEMENTS.store(true, Relaxed);
                    return Some(AfterStep::new(sequences::discard));
                }
                _ => note(TEMPORARY),
            },
            // COPY and rewrites advance identity columns, and the script of an extension can change anything.
            other => {
                let copy = node.cast::<pg_sys::CopyStmt>();
                if other == NodeTag::T_CopyStmt && (*copy).is_from {
                    sequences::before_copy((*copy).relation);
                }
                note(TEMPORARY | SETTINGS);
            }
        }
    }
    None
}

/// What a call of a function may do to the session.
enum CallEffect {
    ShowsPid,
    SetsConfig,
    Notifies,
    AltersProcess,
    UsesSequence,
    TakesLock,
    ReleasesLock,
    /// The function is not built in.
    Unknown,
}

impl CallEffect {
    #[inline]
    fn of(function: pg_sys::Oid) -> Option<CallEffect> {
        Some(match function.to_u32() {
            pg_sys::F_PG_BACKEND_PID => CallEffect::ShowsPid,
            pg_sys::F_SET_CONFIG => CallEffect::SetsConfig,
            pg_sys::F_PG_NOTIFY => CallEffect::Notifies,
            pg_sys::F_SETSEED | pg_sys::F_PG_BACKUP_START | pg_sys::F_PG_REPLICATION_ORIGIN_SESSION_SETUP => {
                CallEffect::AltersProcess
            }
            other if sequences::is_wrapped(other) => CallEffect::UsesSequence,
            // The functions for session-level advisory locks have consecutive numbers.
            pg_sys::F_PG_ADVISORY_LOCK_INT8..=pg_sys::F_PG_TRY_ADVISORY_LOCK_SHARED_INT8
            | pg_sys::F_PG_ADVISORY_LOCK_INT4_INT4..=pg_sys::F_PG_TRY_ADVISORY_LOCK_SHARED_INT4_INT4 => {
                CallEffect::TakesLock
            }
            pg_sys::F_PG_ADVISORY_UNLOCK_INT8..=pg_sys::F_PG_ADVISORY_UNLOCK_SHARED_INT8
            | pg_sys::F_PG_ADVISORY_UNLOCK_INT4_INT4..=pg_sys::F_PG_ADVISORY_UNLOCK_ALL => {
                CallEffect::ReleasesLock
            }
            pg_sys::FirstNormalObjectId.. => CallEffect::Unknown,
            _ => return None,
        })
    }
}

/// Whether [`function_called`] has anything to do. Raises nothing.
#[inline]
pub(crate) fn watches(function: pg_sys::Oid) -> bool {
    is_active() && (standalone::is_start_unchecked() || CallEffect::of(function).is_some())
}

/// This module's part of the object access hook: a function is about to be used.
pub(crate) fn function_called(function: pg_sys::Oid) {
    if !is_active() {
        return;
    }
    standalone::check_start();
    match CallEffect::of(function) {
        Some(CallEffect::ShowsPid) => HAS_SHOWN_PID.store(true, Relaxed),
        Some(CallEffect::SetsConfig) => {
            note(SETTINGS);
            // Compiled expressions would bypass the wrapper that sees whether the change is local.
            if IS_COMPILED.load(Relaxed) {
                tags::note_session_change();
            }
        }
        Some(CallEffect::Notifies) => tags::note_notification(),
        Some(CallEffect::AltersProcess) => alter_process(),
        // Compiled expressions would bypass the wrapper.
        Some(CallEffect::UsesSequence) if IS_COMPILED.load(Relaxed) => large_object::disable_jit(),
        Some(CallEffect::TakesLock) => {
            note(LOCKS);
            report_pin(Pin::AdvisoryLock);
        }
        Some(CallEffect::ReleasesLock) => note(LOCKS),
        Some(CallEffect::Unknown) => Function::find(function).into_iter().for_each(extension_called),
        Some(CallEffect::UsesSequence) | None => {}
    }
}

fn extension_called(function: Function) {
    functions::before_use(function);
    if process_state::is_kept_by(function) {
        process_state::keep();
    }
    // Such as set_limit() of pg_trgm, which changes a setting without any statement.
    if function.is_in_c() && function.is_volatile {
        note(SETTINGS);
        if !keeps_session(function) {
            tags::note_session_change();
        }
    }
}

/// Whether a function in C is known to leave the session as it is. Such functions make the keys of ordinary commits.
fn keeps_session(function: Function) -> bool {
    let library = PgProc::new(function.oid).and_then(|function| function.probin());
    let name = library.as_deref().and_then(|path| path.rsplit('/').next());
    matches!(name, Some("uuid-ossp" | "pgcrypto")) || function.is_ours()
}

/// This module's part of the executor hook. Identity columns advance their sequences without a function call.
///
/// # Safety
/// The plan comes from the planner.
pub(crate) unsafe fn before_query(plan: &pg_sys::PlannedStmt) {
    IS_COMPILED.store(plan.jitFlags != 0, Relaxed);
    if second_attempt::is_running() {
        // SAFETY: the caller's promise. Its frame and this one have nothing to drop.
        unsafe { second_attempt::check_plan(plan) };
    }
    if has_targets(plan) {
        // SAFETY: it reads only the plan, and calls nothing that can raise.
        unsafe { sequences::before_change(plan) };
    }
}
