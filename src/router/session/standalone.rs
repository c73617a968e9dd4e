//! The backend of a standalone router. Such a router has no agent, so its backends report on the server and do its drain.
//!
//! The first thing that a request does between two transactions makes a *start check*: the analysis of a statement, a
//! function call, or a reply. If the server begins no transactions, the backend reports that and exits, so the router
//! knows that nothing of the request has run.
#![allow(unsafe_code)]

use std::cell::Cell;
use std::sync::atomic::AtomicU8;
use std::sync::atomic::Ordering::{Relaxed, SeqCst};
use std::time::Duration;

use pg_ha_router_api::standalone::{LoginFacts, SERVER_REPORT, ServerReport, ServerState};
use pgrx::{PgLogLevel, PgSqlErrorCode, pg_guard, pg_sys};

use super::{REPORTED, SERVERS_METHODS, login, send_parameter};
use crate::pg::{bgworker, latch, server};
use crate::shmem::layout::Area;
use crate::shmem::{self, fence};

/// How long a new backend waits for the controller's view.
const VIEW_TIMEOUT: Duration = Duration::from_secs(1);

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Purpose {
    /// It reports with each ReadyForQuery, whatever the state of the server.
    Check,
    /// A shared listener, which has a drain of its own.
    Listener,
    Clients,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Stage {
    /// It is no backend of a standalone router.
    Off,
    /// It has not sent its first ReadyForQuery.
    Starting,
    Unchecked,
    /// A drain waits for its transaction.
    Busy,
    /// It has made its start check, or makes none, and no drain waits for it.
    Exempt,
}

/// A [`Stage`]. Every router's backend reads it for each message.
static STAGE: AtomicU8 = AtomicU8::new(Stage::Off as u8);

fn is_at(stage: Stage) -> bool {
    STAGE.load(Relaxed) == stage as u8
}

fn set(stage: Stage) {
    STAGE.store(stage as u8, Relaxed);
}

thread_local! {
    static PURPOSE: Cell<Option<Purpose>> = const { Cell::new(None) };
    static LOGIN: Cell<Option<LoginFacts>> = const { Cell::new(None) };
    /// The serial number of the view that it has sent last.
    static SENT: Cell<u64> = const { Cell::new(0) };
}

/// Called as the backend starts.
pub(super) fn activate(purpose: Purpose) {
    PURPOSE.set(Some(purpose));
    set(Stage::Starting);
}

pub(super) fn is_check_connection() -> bool {
    PURPOSE.get() == Some(Purpose::Check)
}

/// # Safety
/// In a transaction.
pub(super) unsafe fn read_login() {
    if is_check_connection() {
        // SAFETY: in a transaction, as its catalog lookups need.
        LOGIN.set(Some(unsafe { login::facts() }));
    }
}

/// Whether [`check_start`] has anything to do. Raises nothing.
#[inline]
pub(super) fn is_start_unchecked() -> bool {
    is_at(Stage::Unchecked)
}

/// Called before anything that could be the first effect of a request. Does not return if the request is refused.
#[inline]
pub(super) fn check_start() {
    if is_start_unchecked() {
        admit_or_exit();
    }
}

/// Called before each message. A notification, a notice or a changed setting can come without a request.
#[inline]
pub(super) fn before_message(tag: u8, body: &[u8]) {
    match tag {
        _ if !is_at(Stage::Unchecked) => {}
        b'A' | b'N' | b'S' => {}
        b'E' => before_error(&body),
        _ => admit_or_exit(),
    }
}

/// Called just before ReadyForQuery, after the session's own report.
#[inline]
pub(super) fn before_ready(is_idle: bool) {
    if is_idle && !is_at(Stage::Off) {
        await_request();
    }
}

/// The running statement waits for a switchover, so the drain must not wait for it.
pub(super) fn exempt_from_drain() {
    if let Some(area) = shmem::area()
        && is_at(Stage::Busy)
    {
        set(Stage::Exempt);
        let shared = &area.router.standalone;
        if shared.busy.fetch_sub(1, SeqCst) == 1 && shared.is_draining.load(SeqCst) {
            area.controller_latch.set();
        }
    }
}

fn state(area: &Area) -> ServerState {
    ServerState {
        is_draining: area.router.standalone.is_draining.load(SeqCst),
        is_fenced: fence::closed(&area.fence).is_some() && !server::in_recovery(),
        // SAFETY: a plain global of this process.
        has_moved: area.router.has_closed(unsafe { pg_sys::MyDatabaseId }.to_u32()),
        ..ServerState::default()
    }
}

fn send(area: &Area, state: &ServerState) {
    let shared = &area.router.standalone;
    SENT.set(shared.serial());
    send_parameter(SERVER_REPORT, &ServerReport::encode(state, &shared.view()));
}

fn send_refusal(area: &Area, mut state: ServerState) {
    state.has_refused = true;
    send(area, &state);
}

fn enter(area: &Area) {
    set(Stage::Busy);
    area.router.standalone.busy.fetch_add(1, SeqCst);
}

#[pg_guard]
extern "C-unwind" fn admit_or_exit() {
    let Some(area) = shmem::area() else { return };
    enter(area);
    let state = state(area);
    if state.is_open() {
        return;
    }
    // A pinned session ends with its backend, so it outlasts a short fence.
    let is_pinned = REPORTED.with_borrow(|reported| reported.lasting.is_some_and(|it| it.pins.any()));
    if is_pinned && !(state.is_draining || state.has_moved || fence::has_lasted(&area.fence)) {
        return;
    }
    send_refusal(area, state);
    if let Some(methods) = SERVERS_METHODS.get() {
        // SAFETY: the server's own function, as after a notice.
        unsafe { pg_sys::ffi::pg_guard_ffi_boundary(|| (methods.flush)()) };
    }
    bgworker::exit(0)
}

/// A request can be on its way while a shutdown ends the backend. Any other error is that request's answer.
#[pg_guard]
extern "C-unwind" fn before_error(error: &&[u8]) {
    let Some(area) = shmem::area() else { return };
    enter(area);
    if error.split(|byte| *byte == 0).any(|field| field == b"VFATAL") && server::is_stopping() {
        let mut state = state(area);
        state.is_draining = true;
        send_refusal(area, state);
    }
}

#[pg_guard]
extern "C-unwind" fn await_request() {
    let Some(area) = shmem::area() else { return };
    let is_first = is_at(Stage::Starting);
    if is_first {
        start(area);
    } else if is_check_connection() && server::is_stopping() {
        // `pg_ctl stop -m smart` waits for all sessions, and this one might never end.
        latch::terminate(server::process_id());
    }
    exempt_from_drain();
    if is_first || is_check_connection() || SENT.get() != area.router.standalone.serial() {
        let mut state = state(area);
        state.login = LOGIN.take();
        send(area, &state);
    }
    if PURPOSE.get() == Some(Purpose::Clients) {
        set(Stage::Unchecked);
    }
}

fn start(area: &Area) {
    let shared = &area.router.standalone;
    set(Stage::Exempt);
    bgworker::at_exit(end, 0);
    shared.attach(!is_check_connection());
    if !shared.is_current() {
        area.controller_latch.set();
        latch::poll(VIEW_TIMEOUT, || shared.is_current());
    }
    // The rest is for the checks of logins, and for the members themselves.
    if !is_check_connection() && shared.have_too_many() {
        pgrx::ereport!(
            PgLogLevel::FATAL,
            PgSqlErrorCode::ERRCODE_TOO_MANY_CONNECTIONS,
            "remaining connection slots are not for the pools of standalone routers"
        );
    }
}

fn end(_: usize) {
    exempt_from_drain();
    set(Stage::Exempt);
    if let Some(area) = shmem::area() {
        area.router.standalone.detach(!is_check_connection());
    }
}
