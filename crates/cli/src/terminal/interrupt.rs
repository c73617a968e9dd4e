//! Ctrl-C and SIGTERM: end the running child or statement, restore the terminal, say so, and exit.
//!
//! Nothing is rolled back here. Every step is written so that the same command can continue after it, as it must
//! after a power failure too.
#![allow(unsafe_code)]

use std::sync::atomic::Ordering::SeqCst;
use std::sync::atomic::{AtomicBool, AtomicI32, AtomicPtr, AtomicU32};

use nix::libc;
use nix::sys::signal::{SigSet, Signal};

/// The process group of the running child, or 0.
pub(crate) static CHILD: AtomicI32 = AtomicI32::new(0);
/// The cancel handle of a long statement, or null. Handles that were stored here are never freed.
pub(crate) static STATEMENT: AtomicPtr<pq_sys::PGcancel> = AtomicPtr::new(std::ptr::null_mut());
/// A terminal whose echo is off, or -1.
static SILENT_TERMINAL: AtomicI32 = AtomicI32::new(-1);
/// Whether running the command again continues its work.
pub(crate) static RESUMABLE: AtomicBool = AtomicBool::new(false);

/// After [`count_signals`]: how many signals have asked for a stop. SIGQUIT counts twice.
pub(crate) static STOP_REQUESTS: AtomicU32 = AtomicU32::new(0);
pub(crate) static QUIT_REQUESTED: AtomicBool = AtomicBool::new(false);
pub(crate) static RELOAD_REQUESTED: AtomicBool = AtomicBool::new(false);

/// Makes signals only leave a note, for a process that has a server to stop first.
pub(crate) fn count_signals() {
    extern "C" fn note(signal: libc::c_int) {
        match signal {
            libc::SIGHUP => RELOAD_REQUESTED.store(true, SeqCst),
            libc::SIGQUIT => {
                QUIT_REQUESTED.store(true, SeqCst);
                STOP_REQUESTS.fetch_add(2, SeqCst);
            }
            _ => _ = STOP_REQUESTS.fetch_add(1, SeqCst),
        }
    }
    for signal in [libc::SIGINT, libc::SIGTERM, libc::SIGQUIT, libc::SIGHUP] {
        // SAFETY: the handler has the right signature and only writes atomics.
        unsafe { libc::signal(signal, note as extern "C" fn(libc::c_int) as libc::sighandler_t) };
    }
}

pub(crate) fn install() {
    for signal in [libc::SIGINT, libc::SIGTERM] {
        // SAFETY: the handler has the right signature and calls only async-signal-safe functions.
        unsafe { libc::signal(signal, handle as extern "C" fn(libc::c_int) as libc::sighandler_t) };
    }
}

/// Runs a short step that could not be continued. A signal takes effect afterwards.
pub(crate) fn deferred<T>(work: impl FnOnce() -> T) -> T {
    let signals = SigSet::from_iter([Signal::SIGINT, Signal::SIGTERM]);
    let _ = signals.thread_block();
    let result = work();
    let _ = signals.thread_unblock();
    result
}

/// Turns a terminal's echo on or off. Async-signal-safe.
pub(crate) fn set_echo(terminal: libc::c_int, on: bool) {
    SILENT_TERMINAL.store(if on { -1 } else { terminal }, SeqCst);
    // SAFETY: termios is plain data, and both calls only read or write it. A bad descriptor makes them fail.
    unsafe {
        let mut state: libc::termios = std::mem::zeroed();
        if libc::tcgetattr(terminal, &mut state) == 0 {
            state.c_lflag = (state.c_lflag & !libc::ECHO) | if on { libc::ECHO } else { 0 };
            libc::tcsetattr(terminal, libc::TCSANOW, &state);
        }
    }
}

extern "C" fn handle(_signal: libc::c_int) {
    let terminal = SILENT_TERMINAL.load(SeqCst);
    if terminal >= 0 {
        set_echo(terminal, true);
    }
    let message = if RESUMABLE.load(SeqCst) {
        "\npg_ha: interrupted; run the same command again to continue\n"
    } else {
        "\npg_ha: interrupted\n"
    };
    let (child, statement) = (CHILD.load(SeqCst), STATEMENT.load(SeqCst));
    let mut error: [libc::c_char; 256] = [0; 256];
    // SAFETY: kill, write and _exit are async-signal-safe, and libpq documents the same of PQcancel. The handle is
    // never freed, and the buffers are valid for the given lengths.
    unsafe {
        if child > 0 {
            libc::kill(-child, libc::SIGTERM);
        }
        libc::write(libc::STDERR_FILENO, message.as_ptr().cast(), message.len());
        if !statement.is_null() {
            // The server may be unreachable; SIGALRM then ends this process.
            libc::alarm(5);
            pq_sys::PQcancel(statement, error.as_mut_ptr(), error.len() as libc::c_int);
        }
        libc::_exit(1);
    }
}
