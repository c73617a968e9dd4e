//! The service manager that started this server, if one did that wants to be told (systemd's `Type=notify`).
//!
//! A postmaster tells it when it is ready, and when it stops. It takes the latter for the end, and kills the service once its
//! time to stop is over, though the server has long become a new one in the same process. So a server that restarts from
//! inside must not tell. The postmaster finds in its environment whom to tell, and nobody else can change that: what runs
//! in it whenever it starts a process does, once it is wanted.
#![allow(unsafe_code)]

use std::ffi::CStr;
use std::net::TcpStream;
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::sync::atomic::Ordering::{AcqRel, Acquire, Release};

use pgrx::pg_sys;

use crate::pg::{server, thread};
use crate::shmem;

/// Whom to tell, as sd_notify(3) reads it.
const VARIABLE: &CStr = c"NOTIFY_SOCKET";

/// What stands in shared memory: nothing was asked for,
const TELLS: u32 = 0;
/// the postmaster should tell nothing any more,
const WANTED: u32 = 1;
/// and does not.
const SILENT: u32 = 2;

fn is_there() -> bool {
    // SAFETY: the name ends with a zero byte; nobody changes the environment meanwhile but `before_fork`, in the postmaster.
    unsafe { !libc::getenv(VARIABLE.as_ptr()).is_null() }
}

/// Called once, from `_PG_init` of the postmaster.
pub(crate) fn register() {
    if is_there() {
        // SAFETY: the library is never unloaded. Without memory for it the service manager is told as ever.
        unsafe { libc::pthread_atfork(Some(before_fork), None, None) };
    }
}

/// Runs wherever this process starts another one.
unsafe extern "C" fn before_fork() {
    // SAFETY: plain globals of this process; a postmaster has one thread, and starts processes where it holds no lock.
    unsafe {
        if pg_sys::IsUnderPostmaster {
            return;
        }
        if let Some(area) = shmem::area()
            && area.service_manager.load(Acquire) == WANTED
        {
            libc::unsetenv(VARIABLE.as_ptr());
            area.service_manager.store(SILENT, Release);
        }
    }
}

/// Sees to it that the postmaster tells the service manager nothing any more; true once that is so. Never waits.
pub(crate) fn silence() -> bool {
    let Some(area) = shmem::area().filter(|_| is_there()) else {
        return true;
    };
    let wish = area
        .service_manager
        .compare_exchange(TELLS, WANTED, AcqRel, Acquire);
    if wish.is_ok() {
        // It starts a process for whoever connects.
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
                // Nobody connects then: the server stops all the same, after a moment.
                let _refused = TcpStream::connect(format!("{host}:{port}"));
            }
        });
    }
    wish == Err(SILENT)
}
