//! Ends a backend whose router's host has stopped answering. With the kernel's defaults its locks would stay for up to two
//! hours, so losing a standby could stop the writes on the primary.
//!
//! Keepalives cover an idle connection, but the kernel sends none while data is unacknowledged. A timer covers that
//! case. `tcp_user_timeout` cannot, because it also ends a connection whose client merely reads slowly.
#![allow(unsafe_code)]

use std::ffi::{CStr, c_int};
use std::sync::OnceLock;

use pgrx::pg_sys::{self, GucContext, GucSource};

use crate::pg::compat::session::{Timer, client_socket};

/// They add up to [`MAX_SILENCE_MS`], like the router's own for this connection.
const KEEPALIVES: [(&CStr, &CStr); 3] = [
    (c"tcp_keepalives_idle", c"9"),
    (c"tcp_keepalives_interval", c"3"),
    (c"tcp_keepalives_count", c"3"),
];
const MAX_SILENCE_MS: u32 = 18_000;
/// Silence alone proves nothing, since the probes of a full receive window can be minutes apart.
const MAX_UNANSWERED: u8 = 3;
const CHECK_INTERVAL_MS: c_int = 5000;

static TIMER: OnceLock<Timer> = OnceLock::new();

/// Called once, after the login. A Unix socket needs no watching.
pub(super) fn start() {
    if tcp_info().is_none() {
        return;
    }
    // Every configured value ranks above this source.
    let (context, source) = (GucContext::PGC_USERSET, GucSource::PGC_S_DYNAMIC_DEFAULT);
    for (name, value) in KEEPALIVES {
        // SAFETY: copies both texts.
        unsafe { pg_sys::SetConfigOption(name.as_ptr(), value.as_ptr(), context, source) };
    }
    // SAFETY: `check` only makes system calls that a signal handler may make.
    TIMER.get_or_init(|| unsafe { Timer::register(check) });
    resume();
}

/// Called after each error, which stops all timers. Cannot raise or panic.
pub(super) fn resume() {
    if let Some(timer) = TIMER.get() {
        timer.repeat(CHECK_INTERVAL_MS);
    }
}

fn tcp_info() -> Option<libc::tcp_info> {
    let mut length = size_of::<libc::tcp_info>() as libc::socklen_t;
    // SAFETY: the structure consists of integers, and the kernel writes at most `length` bytes of it.
    unsafe {
        let mut info: libc::tcp_info = std::mem::zeroed();
        let place = (&raw mut info).cast();
        (libc::getsockopt(
            client_socket(),
            libc::IPPROTO_TCP,
            libc::TCP_INFO,
            place,
            &mut length,
        ) == 0)
            .then_some(info)
    }
}

/// Runs in a signal handler. The backend's next read or write then fails, as if the router had closed the connection.
extern "C" fn check() {
    if let Some(info) = tcp_info()
        && info.tcpi_last_ack_recv >= MAX_SILENCE_MS
        && info.tcpi_retransmits.max(info.tcpi_probes) >= MAX_UNANSWERED
    {
        // SAFETY: the descriptor stays open, and the server's.
        unsafe { libc::shutdown(client_socket(), libc::SHUT_RDWR) };
    }
}
