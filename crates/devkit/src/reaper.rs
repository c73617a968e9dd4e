//! The reaper: a parent process that collects the orphans of a command.
//!
//! A server that pg_ctl has started is an orphan. After it is killed, it stays a zombie until its new parent collects
//! it, and PostgreSQL does not start again while the old process id exists. Process 1 of a container often collects
//! nothing. Waiting for any child would take exit statuses away from `std::process`, so it needs a process of its own.

use std::process::{Command, ExitCode};

use anyhow::{Context, Result};
use nix::errno::Errno;
use nix::sys::prctl;
use nix::sys::signal::{Signal, kill};
use nix::sys::wait::{WaitStatus, wait};
use nix::unistd::{Pid, getppid};

/// Holds the reaper's process id, by which its child knows itself.
const VARIABLE: &str = "PG_HA_REAPER";

/// Runs this program again as a child, and returns its exit status. In that child it returns None.
pub(crate) fn run_as_child() -> Result<Option<ExitCode>> {
    if std::env::var(VARIABLE).is_ok_and(|reaper| reaper == getppid().to_string()) {
        // The command cleans up even after kill -9 of the process that the user sees.
        prctl::set_pdeathsig(Signal::SIGTERM)?;
        return Ok(None);
    }
    prctl::set_child_subreaper(true)?;
    let mut command = Command::new(std::env::current_exe()?);
    command
        .args(std::env::args_os().skip(1))
        .env(VARIABLE, std::process::id().to_string());
    let child = Pid::from_raw(
        command
            .spawn()
            .context("could not start again")?
            .id()
            .cast_signed(),
    );
    ctrlc::set_handler(move || _ = kill(child, Signal::SIGTERM))?;
    loop {
        match wait() {
            Ok(WaitStatus::Exited(pid, code)) if pid == child => return Ok(Some((code as u8).into())),
            Ok(WaitStatus::Signaled(pid, signal, _)) if pid == child => {
                return Ok(Some((128 + signal as u8).into()));
            }
            Ok(_) | Err(Errno::EINTR) => {}
            Err(error) => return Err(error).context("could not wait for the command"),
        }
    }
}
