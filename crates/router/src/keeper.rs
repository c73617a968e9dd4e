//! The keeper: the router's parent, which restarts it after a crash.
//!
//! A postmaster that is a container's first process adopts orphans, and resets the whole server if one of them fails.
//! The keeper is the only process that it can adopt, and always exits with 0.

use std::fs::{self, File, TryLockError};
use std::io;
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Command, Stdio};
use std::thread::sleep;
use std::time::{Duration, Instant};

use nix::sys::signal::SigSet;

use crate::postmaster::Postmaster;

/// Held for as long as a keeper runs for this state directory.
const LOCK_FILE: &str = "router.lock";
/// How long the keeper of an earlier postmaster may take to exit.
const LOCK_TIMEOUT: Duration = Duration::from_secs(1);
/// A router that fails sooner than this is restarted after the rest of this time.
const RESTART_INTERVAL: Duration = Duration::from_secs(1);
/// After so many such failures in a row the keeper exits, so that the agent can log the reason.
const MAX_EARLY_FAILURES: u32 = 3;
const MAX_REASON_CHARS: usize = 2000;

pub(crate) fn run(directory: &Path, postmaster: &Postmaster) -> io::Result<()> {
    detach()?;
    let Some(_lock) = lock(directory)? else {
        return Ok(());
    };
    let (mut last_failure, mut early_failures) = (None, 0);
    while postmaster.is_alive() {
        let started = Instant::now();
        // This file, even if an upgrade has replaced it.
        let ended = Command::new("/proc/self/exe")
            .arg0("pg_ha_router")
            .arg("serve")
            .arg(directory)
            .arg(postmaster.pid.to_string())
            .args(last_failure.take())
            .stdout(Stdio::null())
            .output()?;
        if ended.status.success() {
            break;
        }
        let output = String::from_utf8_lossy(&ended.stderr).replace(['\0', '\n'], " ");
        let output: String = output.chars().take(MAX_REASON_CHARS).collect();
        let failure = format!("{} {output}", ended.status).trim().to_owned();
        let rest = RESTART_INTERVAL.saturating_sub(started.elapsed());
        early_failures = if rest.is_zero() { 0 } else { early_failures + 1 };
        if early_failures >= MAX_EARLY_FAILURES {
            return Err(io::Error::other(failure));
        }
        last_failure = Some(failure);
        sleep(rest);
    }
    Ok(())
}

/// Gives up all that was inherited from the server: its session, its signals and its descriptors.
fn detach() -> io::Result<()> {
    nix::unistd::setsid()?;
    SigSet::all().thread_set_mask()?;
    let inherited: Vec<i32> = fs::read_dir("/proc/self/fd")?
        .filter_map(|entry| entry.ok()?.file_name().to_str()?.parse().ok())
        .filter(|descriptor| *descriptor > 2)
        .collect();
    for descriptor in inherited {
        // The listing's own descriptor is closed already.
        let _closed = nix::unistd::close(descriptor);
    }
    Ok(())
}

/// None if another keeper runs.
fn lock(directory: &Path) -> io::Result<Option<File>> {
    let path = directory.join(LOCK_FILE);
    let describe =
        |error: io::Error| io::Error::other(format!("could not lock \"{}\": {error}", path.display()));
    let (file, started) = (File::create(&path).map_err(describe)?, Instant::now());
    loop {
        match file.try_lock() {
            Ok(()) => return Ok(Some(file)),
            Err(TryLockError::WouldBlock) if started.elapsed() > LOCK_TIMEOUT => return Ok(None),
            Err(TryLockError::WouldBlock) => sleep(Duration::from_millis(10)),
            Err(TryLockError::Error(error)) => return Err(describe(error)),
        }
    }
}
