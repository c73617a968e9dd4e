//! Directives: the router's orders to a backend.
//!
//! Whoever opens a backend can send them. So each does no more than a login could, and leaves nothing that the next
//! report lacks.
#![allow(unsafe_code)]

use std::cell::RefCell;
use std::ffi::CString;
use std::ptr::null_mut;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant};

use pg_ha_router_api::directive::{CARRIER, Directive, TEXT_BETWEEN, TEXT_WITHIN};
use pg_ha_router_api::statistics::Stall;
use pgrx::{pg_guard, pg_sys};

use super::{
    LISTENS, LOGIN, OWN_LOGIN, POSITION, SETTINGS, channels, client_statement, login, note, outcome,
    second_attempt, sequences, settings, shared_listener, statements,
};
use crate::pg::{self, compat, server};
use crate::shmem::stalls::{self, Reported};

/// How long a standby waits for a client's own writes, before the read goes to the primary.
const AWAIT_LIMIT: Duration = Duration::from_millis(100);
/// The same within a transaction, which cannot go elsewhere. Its own locks may be what replay waits for.
const AWAIT_WITHIN_LIMIT: Duration = Duration::from_secs(5);

static HOLDS_FLUSH: AtomicBool = AtomicBool::new(false);

thread_local! {
    /// The parts of a directive that have arrived.
    static PAYLOAD: RefCell<Vec<u8>> = RefCell::default();
    static CARRIER_NAME: CString = CString::new(CARRIER).unwrap_or_default();
}

/// Leaves out the next flush. The client's request has arrived with the router's own, and one answer serves both.
pub(super) fn hold_flush() {
    HOLDS_FLUSH.store(true, Relaxed);
}

/// Whether this flush is left out.
pub(super) fn take_held_flush() -> bool {
    HOLDS_FLUSH.swap(false, Relaxed)
}

/// Whether the text is that of a statement which carries a directive.
pub(super) fn is_carrier(text: &[u8]) -> bool {
    text == TEXT_BETWEEN.as_bytes() || text == TEXT_WITHIN.as_bytes()
}

/// Forgets the parts of a directive whose rest the server skips.
pub(super) fn after_error() {
    PAYLOAD.with_borrow_mut(Vec::clear);
}

/// Called before the server first checks for interrupts: the timeouts are the previous client's.
pub(super) fn before_parse_ends() {
    compat::session::disable_statement_timeouts();
    // SAFETY: a flag of this process, which a timer may have set since the message arrived.
    unsafe { pg_sys::QueryCancelPending = 0 };
}

fn refuse(message: &str) -> ! {
    report!(ERRCODE_PROTOCOL_VIOLATION, message).raise()
}

/// Runs the directive in the statement that the server has just prepared.
#[pg_guard]
pub(super) extern "C-unwind" fn receive() {
    let name = CARRIER_NAME.with(|name| name.as_ptr());
    let mut payload = PAYLOAD.take();
    // SAFETY: a prepared statement has as many types as it says. The server does not look at it again after
    // ParseComplete, so it may be dropped.
    let is_complete = unsafe {
        let found = pg_sys::FetchPreparedStatement(name, false).as_ref();
        let Some(source) = found
            .filter(|found| !found.from_sql)
            .map(|found| &*found.plansource)
        else {
            return;
        };
        let types = (0..source.num_params as usize).map(|index| (*source.param_types.add(index)).to_u32());
        let is_complete = Directive::receive(types, &mut payload);
        pg_sys::DropPreparedStatement(name, false);
        is_complete
    };
    if is_complete {
        run(Directive::decode(&payload).unwrap_or_else(|| refuse("invalid directive from the router")));
        payload.clear();
        payload.shrink_to(4096);
    }
    PAYLOAD.set(payload);
}

fn run(directive: Directive<'_>) {
    match directive {
        Directive::Adopt {
            state,
            sequences,
            is_login,
        } => {
            if is_in_block() {
                refuse("a session cannot be adopted within a transaction block");
            }
            note(SETTINGS);
            sequences::adopt(sequences);
            // SAFETY: the Parse message has started a transaction, and it is no block, so it has not failed.
            unsafe {
                if is_login {
                    login::check_connect();
                    LOGIN.store(login::digest(), Relaxed);
                    // The router closes an outdated backend, whose rights must not refuse the client's settings.
                    if LOGIN.load(Relaxed) != OWN_LOGIN.load(Relaxed) {
                        return;
                    }
                }
                settings::adopt(state, is_login);
            }
        }
        Directive::Handover(values) => {
            sequences::adopt(values);
            hold_flush();
        }
        Directive::Await(position) if client_statement() == TEXT_WITHIN.as_bytes() => await_within(position),
        Directive::Await(position) => await_position(position),
        Directive::Prepare { name, expected } => statements::begin_prepare(name, expected),
        Directive::List(list) => statements::set_list(list),
        Directive::Channels(list) => change_channels(|| channels::adopt(list)),
        Directive::Mark(mark) => change_channels(|| channels::mark(mark)),
        Directive::Unmark { mark, is_shared } => change_channels(|| channels::unmark(mark, is_shared)),
        Directive::Listen { .. } | Directive::Drain if !shared_listener::is_active() || is_in_block() => {
            refuse("this directive is for a shared listener, outside a transaction block")
        }
        Directive::Listen { added, removed } => shared_listener::listen(added, removed),
        Directive::Drain => shared_listener::drain(),
        Directive::Outcome(_) if is_in_block() => {
            refuse("an outcome cannot be asked for within a transaction block")
        }
        Directive::Outcome(question) => outcome::answer(&question),
        Directive::Repeat => second_attempt::announce(),
        Directive::Stall(_) if is_in_block() => {
            refuse("a stall cannot be reported within a transaction block")
        }
        Directive::Stall(json) => note_stall(&json),
    }
}

fn note_stall(json: &[u8]) {
    let stall = Some(json).filter(|json| json.len() <= Stall::MAX_BYTES);
    let Some(stall) = stall.and_then(|json| serde_json::from_slice(json).ok()) else {
        refuse("invalid report of a stall")
    };
    // SAFETY: the Parse message has started a transaction, and the function takes no argument.
    let (role, address) = unsafe {
        (
            pg_sys::GetSessionUserId(),
            pgrx::direct_function_call::<pgrx::Inet>(pg_sys::inet_client_addr, &[]),
        )
    };
    let database = server::database_oid();
    let reported = Reported {
        database: server::database_name(database).unwrap_or_default(),
        role_name: pg::session::session_user(),
        address: address.map(|address| address.0),
        stall,
    };
    stalls::note(role.to_u32(), database, &reported);
}

fn is_in_block() -> bool {
    // SAFETY: reads this process's transaction state.
    unsafe { pg_sys::IsTransactionBlock() }
}

fn change_channels(change: impl FnOnce()) {
    if is_in_block() || server::in_recovery() {
        refuse("channels cannot be changed within a transaction block or during recovery");
    }
    note(LISTENS);
    change();
}

fn await_position(position: u64) {
    wait_for_replay(position, AWAIT_LIMIT, || {});
}

/// Waits before a statement of an open transaction, if that could see more afterwards.
fn await_within(position: u64) {
    // SAFETY: this process's transaction state.
    let is_settled = unsafe {
        pg_sys::IsAbortedTransactionBlockState()
            || (pg_sys::FirstSnapshotSet && pg_sys::XactIsoLevel >= pg_sys::XACT_REPEATABLE_READ as i32)
    };
    if is_settled {
        return;
    }
    let check_interrupts = || {
        pgrx::check_for_interrupts();
    };
    if !wait_for_replay(position, AWAIT_WITHIN_LIMIT, check_interrupts) {
        report!(
            ERRCODE_T_R_SERIALIZATION_FAILURE,
            "canceling statement because the standby has not replayed the role's last commit"
        )
        .detail("An open transaction cannot move to another server.")
        .hint("Retry the transaction, or turn \"ha.router_read_your_writes\" off.")
        .raise();
    }
}

/// Returns whether the position was reached.
fn wait_for_replay(position: u64, limit: Duration, between: impl Fn()) -> bool {
    let began = Instant::now();
    let replayed = || {
        if server::in_recovery() {
            // SAFETY: reads shared memory under its spinlock.
            unsafe { pg_sys::GetXLogReplayRecPtr(null_mut()) }
        } else {
            // The router takes a primary's position for the last commit of the whole pool.
            pg::flushed_wal()
        }
    };
    while replayed() < position && began.elapsed() < limit {
        between();
        std::thread::sleep((began.elapsed() / 4).clamp(Duration::from_micros(100), AWAIT_LIMIT / 4));
    }
    let reached = replayed();
    POSITION.store(reached, Relaxed);
    reached >= position
}
