//! The commit wait: it keeps a commit invisible until the standbys have it, and releases the client if that takes too long.
//!
//! PostgreSQL ends its wait for standbys at SIGINT or SIGTERM, and the commit then becomes visible although a failover can
//! lose it. So both signals are deferred from the first check of the fence to the end of the second.
//!
//! No hook runs inside that wait. A timer does the rest, in its signal handler, and needs no other process:
//!
//! | the timer finds | it does |
//! |---|---|
//! | A deferred SIGTERM, in a wait from which the transaction can still abort | Delivers the signal |
//! | A deferred SIGTERM otherwise | Shuts down the client's socket |
//! | The same while the server stops | Makes the shutdown immediate, since it would wait for this process |
//! | The same, if the server archives and has no successor | Delivers the signal once no session is left to see the commit, since only a clean shutdown archives the last WAL |
//! | A fence that has lasted | Shuts down the client's socket, and terminates the sessions that wait for locks |
#![allow(unsafe_code)]

use std::ffi::c_int;
use std::sync::OnceLock;
use std::sync::atomic::Ordering::{Relaxed, SeqCst};
use std::sync::atomic::{AtomicBool, AtomicU32};

use pgrx::pg_sys;

use crate::pg::compat::session::{Timer, client_socket};
use crate::pg::signal::{self, DeferrableSignal};
use crate::pg::wal::files::archiver;
use crate::pg::{lock, server};
use crate::shmem;
use crate::shmem::fence::{self, ClosedReason};

const TICK_MS: c_int = 250;
/// How long a stopping server's standbys have to confirm a commit, in ticks. Walsenders outlive the backends.
const GRACE_TICKS: u32 = 12;

static CANCEL: DeferrableSignal = DeferrableSignal::new(libc::SIGINT);
static TERMINATE: DeferrableSignal = DeferrableSignal::new(libc::SIGTERM);
static TIMER: OnceLock<Timer> = OnceLock::new();

/// Between [`begin`] and [`end`].
static IS_ACTIVE: AtomicBool = AtomicBool::new(false);
static IS_CLIENT_RELEASED: AtomicBool = AtomicBool::new(false);
/// The server stops, and this process ends without its commit's confirmation.
static IS_GIVEN_UP: AtomicBool = AtomicBool::new(false);
/// The ticks at which this process has held up a shutdown.
static STOPPING_TICKS: AtomicU32 = AtomicU32::new(0);

/// Defers the signals and starts the timer, unless that has been done for this commit.
pub(super) fn begin() {
    if IS_ACTIVE.load(Relaxed) {
        return;
    }
    // SAFETY: all three handlers use only atomics, plain reads and system calls that a signal handler may make.
    let timer = TIMER.get_or_init(|| unsafe {
        CANCEL.intercept(on_cancel);
        TERMINATE.intercept(on_terminate);
        Timer::register(on_tick)
    });
    STOPPING_TICKS.store(0, Relaxed);
    IS_ACTIVE.store(true, SeqCst);
    timer.repeat(TICK_MS);
}

/// Stops the timer and delivers the deferred signals. A cancel request then hits the rest of the statement, if there is
/// any, as in a procedure that commits and continues. Returns whether the client has been released.
pub(super) fn end() -> bool {
    if !IS_ACTIVE.swap(false, SeqCst) {
        return false;
    }
    if let Some(timer) = TIMER.get() {
        timer.stop();
    }
    CANCEL.deliver_deferred();
    TERMINATE.deliver_deferred();
    IS_CLIENT_RELEASED.load(Relaxed)
}

/// Whether this process has been asked to exit.
pub(super) fn is_terminated() -> bool {
    // SAFETY: a flag that this process's signal handler sets.
    TERMINATE.is_deferred() || unsafe { (&raw const pg_sys::ProcDiePending).read_volatile() } != 0
}

/// Whether the wait for the standbys is over, so that the shutdown can be a clean one.
pub(super) fn is_given_up() -> bool {
    IS_GIVEN_UP.load(SeqCst)
}

/// Whether another member is going to be the primary, and to archive the rest of the WAL.
fn is_stepping_down() -> bool {
    // SAFETY: a signal handler may make this call. The data directory is the working directory.
    unsafe { libc::access(c"standby.signal".as_ptr(), libc::F_OK) == 0 }
}

/// The server waits for no lock after the point of no return, and calls no extension until the commit is visible.
fn can_still_abort() -> bool {
    const CLASS: u32 = 0xFF00_0000;
    matches!(
        server::own_wait_event() & CLASS,
        pg_sys::PG_WAIT_LOCK | pg_sys::PG_WAIT_EXTENSION
    )
}

extern "C-unwind" fn on_cancel(_signal: c_int) {
    if IS_ACTIVE.load(SeqCst) {
        CANCEL.defer()
    } else {
        CANCEL.deliver()
    }
}

extern "C-unwind" fn on_terminate(_signal: c_int) {
    if IS_ACTIVE.load(SeqCst) && !can_still_abort() {
        TERMINATE.defer()
    } else {
        TERMINATE.deliver()
    }
}

/// Runs in the server's handler of SIGALRM, which preserves `errno`.
extern "C" fn on_tick() {
    let Some(area) = shmem::area().filter(|_| IS_ACTIVE.load(SeqCst)) else {
        return;
    };
    if can_still_abort() {
        TERMINATE.deliver_deferred();
    }
    let has_fence_lasted = fence::has_lasted(&area.fence);
    if has_fence_lasted || TERMINATE.is_deferred() {
        release_client();
    }
    if server::own_wait_event() != pg_sys::WaitEventIPC::WAIT_EVENT_SYNC_REP {
        return;
    }
    if has_fence_lasted {
        // This commit keeps its locks, so sessions that wait for them, directly or indirectly, would wait as long.
        lock::terminate_waiting_sessions();
    }
    if is_terminated() && server::is_stopping() {
        let is_deposed = fence::closed(&area.fence) == Some(ClosedReason::Deposed);
        let is_late = STOPPING_TICKS.fetch_add(1, Relaxed) >= GRACE_TICKS;
        if archiver::is_enabled() && !is_stepping_down() {
            // The other sessions have got the same signal, and end at it unless they wait here too.
            if is_late {
                release_client();
                IS_GIVEN_UP.store(true, SeqCst);
                TERMINATE.deliver_deferred();
            }
        } else if is_late || is_deposed || has_fence_lasted {
            signal::log(
                "pg_ha: requesting an immediate shutdown, because a commit is not confirmed by the standbys\n",
            );
            // A deposed primary must still restart as a standby.
            signal::send_to_postmaster(crate::group::restart::for_restart(libc::SIGQUIT));
        }
    }
}

/// The client sees its connection end, which leaves the outcome of the commit open.
fn release_client() {
    let socket = client_socket();
    if socket >= 0 && !IS_CLIENT_RELEASED.swap(true, Relaxed) {
        // SAFETY: the descriptor stays open, and the server's.
        unsafe { libc::shutdown(socket, libc::SHUT_RDWR) };
        signal::log("pg_ha: closed the connection of a client whose commit is not confirmed yet\n");
    }
}
