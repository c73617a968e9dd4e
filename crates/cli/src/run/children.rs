//! The child processes, and the signals that ask for a stop. Only the main thread starts children or waits for them.
//!
//! As a container's first process, this one also inherits orphans: the router's keeper, and a server that a set-up
//! command has started.

use std::process::Command;
use std::sync::atomic::Ordering::SeqCst;
use std::time::{Duration, Instant};

use nix::errno::Errno;
use nix::sys::signal::{Signal, kill};
use nix::sys::wait::{WaitPidFlag, WaitStatus, waitpid};
use nix::unistd::Pid;

use crate::terminal::error::{Context, Result};
use crate::terminal::interrupt;

pub(super) const TICK: Duration = Duration::from_millis(20);

pub(super) fn adopt_orphans_and_catch_signals() -> Result<()> {
    interrupt::count_signals();
    nix::sys::prctl::set_child_subreaper(true).context(|| "could not become the parent of orphans".to_owned())
}

/// How many signals have asked for a stop.
pub(super) fn stop_requests() -> u32 {
    interrupt::STOP_REQUESTS.load(SeqCst)
}

/// Sleeps, but not beyond a request to stop.
pub(super) fn pause(time: Duration) {
    let began = Instant::now();
    while began.elapsed() < time && stop_requests() == 0 {
        std::thread::sleep(TICK);
    }
}

pub(super) struct Child {
    pid: Pid,
    /// Its exit status as a shell gives it, once it has ended.
    status: Option<i32>,
}

impl Child {
    /// Starts it in a process group of its own, which a terminal's Ctrl-C does not reach.
    pub(super) fn spawn(command: &mut Command) -> Result<Child> {
        use std::os::unix::process::CommandExt;
        let child = command.process_group(0).spawn();
        let child = child.context(|| format!("could not run {}", command.get_program().display()))?;
        Ok(Child::adopted(child.id().cast_signed()))
    }

    pub(super) fn adopted(pid: i32) -> Child {
        Child {
            pid: Pid::from_raw(pid),
            status: None,
        }
    }

    /// Its exit status, if it has ended. All other children that have ended are released.
    pub(super) fn status(&mut self) -> Option<i32> {
        while self.status.is_none() {
            match waitpid(None, Some(WaitPidFlag::WNOHANG)) {
                Ok(WaitStatus::Exited(pid, code)) if pid == self.pid => self.status = Some(code),
                Ok(WaitStatus::Signaled(pid, signal, _)) if pid == self.pid => {
                    self.status = Some(128 + signal as i32)
                }
                Ok(WaitStatus::StillAlive) | Err(_) => break,
                Ok(_) => {}
            }
        }
        // The wait for another child has released it.
        if self.status.is_none() && kill(self.pid, None) == Err(Errno::ESRCH) {
            self.status = Some(1);
        }
        self.status
    }

    pub(super) fn signal(&mut self, signal: Signal) {
        if self.status().is_none() {
            // It cannot vanish before this process has waited for it.
            let _ = kill(self.pid, signal);
        }
    }

    /// Waits for its end. A request to stop ends it, with its process group.
    pub(super) fn wait(mut self) -> i32 {
        let mut is_told = false;
        loop {
            if let Some(status) = self.status() {
                return status;
            }
            if stop_requests() > 0 && !std::mem::replace(&mut is_told, true) {
                let _ = nix::sys::signal::killpg(self.pid, Signal::SIGTERM);
            }
            std::thread::sleep(TICK);
        }
    }

    /// A fast shutdown of a postmaster, or an immediate one after SIGQUIT.
    pub(super) fn shut_down(mut self) -> i32 {
        loop {
            // Again and again: a postmaster that was about to restart in place takes the first for its own.
            self.signal(if interrupt::QUIT_REQUESTED.load(SeqCst) {
                Signal::SIGQUIT
            } else {
                Signal::SIGINT
            });
            for _ in 0..10 {
                if let Some(status) = self.status() {
                    return status;
                }
                std::thread::sleep(TICK);
            }
        }
    }
}
