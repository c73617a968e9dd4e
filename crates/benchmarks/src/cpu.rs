//! Processor time of running processes, from /proc.

use std::collections::BTreeMap;
use std::fs;

use anyhow::{Context, Result};
use testkit::process;
use testkit::server::Server;

/// Seconds on a processor so far, user and system; the kernel counts nanoseconds where it keeps schedstat,
/// else hundredths of a second.
pub(super) fn seconds(pid: u32) -> Result<f64> {
    if let Ok(text) = fs::read_to_string(format!("/proc/{pid}/schedstat"))
        && let Some(nanoseconds) = text
            .split_whitespace()
            .next()
            .and_then(|word| word.parse::<f64>().ok())
        && nanoseconds > 0.0
    {
        return Ok(nanoseconds / 1e9);
    }
    let time = process::own_time(pid).with_context(|| format!("process {pid} is gone"))?;
    Ok(time.as_secs_f64())
}

/// The CPU seconds so far of the living threads of a process.
pub(super) fn threads(pid: u32) -> f64 {
    let threads = fs::read_dir(format!("/proc/{pid}/task")).into_iter().flatten();
    threads
        .filter_map(|thread| seconds(thread.ok()?.file_name().to_str()?.parse().ok()?).ok())
        .sum()
}

/// The CPU seconds of a whole server so far.
pub(super) fn server(server: &Server) -> Result<f64> {
    Ok(server.processor_time()?.as_secs_f64())
}

/// The CPU seconds so far of all processes of the machine, also of those that have ended.
pub(super) fn machine() -> Result<f64> {
    let stat = fs::read_to_string("/proc/stat")?;
    let ticks = Vec::from_iter(
        stat.split_whitespace()
            .skip(1)
            .map_while(|word| word.parse::<f64>().ok()),
    );
    // All but idle, iowait and steal, in hundredths of a second.
    Ok([0, 1, 2, 5, 6]
        .iter()
        .filter_map(|column| ticks.get(*column))
        .sum::<f64>()
        / 100.0)
}

/// The time that a set of processes has used since it was last looked at.
pub(super) struct Meter(BTreeMap<u32, f64>);

impl Meter {
    /// Processes that do not exist yet start at zero.
    pub(super) fn start(pids: &[u32]) -> Self {
        Self(
            pids.iter()
                .filter_map(|pid| seconds(*pid).ok().map(|used| (*pid, used)))
                .collect(),
        )
    }

    pub(super) fn used_by(&self, pids: &[u32]) -> Result<f64> {
        pids.iter()
            .map(|pid| Ok(seconds(*pid)? - self.0.get(pid).copied().unwrap_or(0.0)))
            .sum()
    }
}
