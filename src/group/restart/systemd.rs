//! Suppression of service manager notifications (systemd's `Type=notify`) during an in-place restart.
//!
//! The postmaster notifies the manager when it is ready and when it stops. After the latter, the manager kills the
//! service once its stop timeout expires, even if the process has become a new server. So that notification must not be
//! sent. The postmaster reads the socket's address from its environment, which only it can change. A fork handler in
//! the postmaster removes the variable on request.
#![allow(unsafe_code)]

use std::ffi::CStr;
use std::net::TcpStream;
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::sync::atomic::Ordering::{AcqRel, Acquire, Release};

use pgrx::pg_sys;

use crate::pg::{server, thread};
use crate::shmem;

/// The notification socket, as sd_notify(3) reads it.
const VARIABLE: &CStr = c"NOTIFY_SOCKET";

/// The states in shared memory. The postmaster sends notifications.
const NOTIFYING: u32 = 0;
/// Suppression was requested.
const REQUESTED: u32 = 1;
/// The postmaster sends no more notifications.
const SILENT: u32 = 2;

fn has_notify_socket() -> bool {
    // SAFETY: the name ends with a zero byte; only `before_fork`, in the postmaster, changes the environment meanwhile.
    unsafe { !libc::getenv(VARIABLE.as_ptr()).is_null() }
}

/// Called once, from `_PG_init` of the postmaster.
pub(crate) fn register() {
    if has_notify_socket() {
        // SAFETY: the library is never unloaded. If this fails for lack of memory, notifications are sent as usual.
        unsafe { libc::pthread_atfork(Some(before_fork), None, None) };
    }
}

/// Runs before each fork of this process.
unsafe extern "C" fn before_fork() {
    // SAFETY: plain globals of this process; a postmaster has one thread, and starts processes where it holds no lock.
    unsafe {
        if pg_sys::IsUnderPostmaster {
            return;
        }
        if let Some(area) = shmem::area()
            && area.service_manager.load(Acquire) == REQUESTED
        {
            libc::unsetenv(VARIABLE.as_ptr());
            area.service_manager.store(SILENT, Release);
        }
    }
}

/// Requests that the postmaster stop notifying the service manager; true once it has. Never blocks.
pub(crate) fn silence() -> bool {
    let Some(area) = shmem::area().filter(|_| has_notify_socket()) else {
        return true;
    };
    let request = area
        .service_manager
        .compare_exchange(NOTIFYING, REQUESTED, AcqRel, Acquire);
    if request.is_ok() {
        // A connection makes the postmaster fork.
        let directories = server::setting("unix_socket_directories").unwrap_or_default();
        let (addresses, port) = (server::setting("listen_addresses"), server::setting("port"));
        let _runs_by_itself = thread::spawn(move || {
            let port = port.unwrap_or_default();
            let mut sockets = directories
                .split(',')
                .map(|directory| Path::new(directory.trim()).join(format!(".s.PGSQL.{port}")));
            if !sockets.any(|socket| UnixStream::connect(socket).is_ok()) {
                let addresses = addresses.unwrap_or_default();
                let host = match addresses.split(',').next().map(str::trim) {
                    None | Some("" | "*" | "0.0.0.0") => "localhost",
                    Some(host) => host,
                };
                // If this fails too, the server still stops after a moment.
                let _refused = TcpStream::connect(format!("{host}:{port}"));
            }
        });
    }
    request == Err(SILENT)
}
