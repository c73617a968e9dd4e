//! A helper process of a postmaster that is still loading its libraries, when there are no background workers yet.

use std::io;
use std::time::Duration;

use pgrx::pg_sys;

use super::libpq::nonblocking::SocketInterest;

/// A running helper. It is killed and reaped when this value is dropped, and killed when the postmaster exits.
pub(crate) struct Helper {
    /// None once it has been reaped.
    pid: Option<i32>,
}

impl Helper {
    /// Runs `work` in a copy of this process, which exits with the code that it returns. The copy has no shared memory and
    /// no latch, and takes no signals. The caller must have a single thread.
    pub(crate) fn start(work: impl FnOnce() -> i32) -> io::Result<Helper> {
        unsafe extern "C" {
            /// postmaster/fork_process.h
            fn fork_process() -> libc::pid_t;
        }
        let parent = std::process::id().cast_signed();
        // SAFETY: the process has one thread, so the child may go on running any code.
        match unsafe { fork_process() } {
            -1 => Err(io::Error::last_os_error()),
            0 => {
                let code = super::bgworker::catch_within(|| if detach_from(parent) { work() } else { 1 });
                let code = code.unwrap_or_else(|caught| {
                    pgrx::log!("pg_ha: helper process failed: {}", caught.describe());
                    1
                });
                // SAFETY: does not return, so the child never runs the postmaster's code or its destructors.
                unsafe { libc::_exit(code) }
            }
            pid => Ok(Helper { pid: Some(pid) }),
        }
    }

    /// Whether it has exited with code 0. None while it runs.
    pub(crate) fn try_wait(&mut self) -> Option<bool> {
        let mut status = 0;
        // SAFETY: a child of this process, and a variable of this frame.
        let reaped = unsafe { libc::waitpid(self.pid?, &raw mut status, libc::WNOHANG) };
        self.pid.take_if(|_| reaped != 0)?;
        Some(reaped > 0 && status == 0)
    }

    /// Kills it without waiting.
    pub(crate) fn kill(&self) {
        if let Some(pid) = self.pid {
            // SAFETY: a child that has not been reaped, so its PID cannot have been reused.
            unsafe { libc::kill(pid, libc::SIGKILL) };
        }
    }
}

impl Drop for Helper {
    fn drop(&mut self) {
        self.kill();
        if let Some(pid) = self.pid {
            super::subprocess::reap(pid);
        }
    }
}

/// Runs `work` in a copy of this process that is no child of it, and so may outlive an `execv`. The copy has only the
/// descriptors in `kept`, and must not call PostgreSQL. The caller must have a single thread, and no shared memory.
pub(crate) fn start_orphan(kept: &[i32], work: impl FnOnce()) {
    let listing = std::fs::read_dir("/proc/self/fd").into_iter().flatten().flatten();
    let open: Vec<i32> = listing
        .filter_map(|entry| entry.file_name().to_str()?.parse().ok())
        .collect();
    // SAFETY: the process has one thread, so its copies may go on running any code. Neither returns, so they never run the
    // postmaster's code or its destructors.
    unsafe {
        match libc::fork() {
            -1 => {}
            0 => {
                if libc::fork() == 0 {
                    for descriptor in open.into_iter().filter(|it| !kept.contains(it)) {
                        libc::close(descriptor);
                    }
                    let mut blocked: libc::sigset_t = std::mem::zeroed();
                    libc::sigfillset(&raw mut blocked);
                    libc::sigprocmask(libc::SIG_SETMASK, &raw const blocked, std::ptr::null_mut());
                    let _ends_anyway = std::panic::catch_unwind(std::panic::AssertUnwindSafe(work));
                }
                libc::_exit(0)
            }
            child => super::subprocess::reap(child),
        }
    }
}

/// Gives up what belongs to the postmaster. False if that has exited already.
fn detach_from(parent: i32) -> bool {
    // SAFETY: changes only this process's own state. Without the postmaster's exit callbacks, a fatal error here does not
    // remove its lock file.
    unsafe {
        let mut all: libc::sigset_t = std::mem::zeroed();
        libc::sigfillset(&raw mut all);
        libc::sigprocmask(libc::SIG_SETMASK, &raw const all, std::ptr::null_mut());
        pg_sys::on_exit_reset();
        pg_sys::MyProcPid = libc::getpid();
        // The postmaster has not done this yet, and until then allows only 16 connections.
        pg_sys::set_max_safe_fds();
        libc::prctl(libc::PR_SET_PDEATHSIG, libc::SIGKILL) == 0 && libc::getppid() == parent
    }
}

/// Waits until a socket is ready or `timeout` is over, in a process without a latch. Returns for each whether it is ready.
pub(crate) fn wait_for_sockets(sockets: &[(i32, SocketInterest)], timeout: Duration) -> Vec<bool> {
    let entry = |(socket, wants): &(i32, SocketInterest)| libc::pollfd {
        fd: *socket,
        events: match wants {
            SocketInterest::Read => libc::POLLIN,
            SocketInterest::Write => libc::POLLOUT,
        },
        revents: 0,
    };
    let mut entries: Vec<libc::pollfd> = sockets.iter().map(entry).collect();
    let milliseconds = i32::try_from(timeout.as_millis()).unwrap_or(i32::MAX);
    // SAFETY: the array has the stated length. After an error no entry is marked.
    unsafe { libc::poll(entries.as_mut_ptr(), entries.len() as libc::nfds_t, milliseconds) };
    entries.iter().map(|entry| entry.revents != 0).collect()
}
