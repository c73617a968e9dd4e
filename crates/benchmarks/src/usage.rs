//! The CPU time of a subscriber's replication workers. It is sampled, because workers come and go.

use std::collections::BTreeMap;
use std::sync::mpsc::{RecvTimeoutError, channel};
use std::time::Duration;

use anyhow::{Result, anyhow};
use testkit::instance::Instance;
use testkit::process::{children, title};

use super::cpu;

const INTERVAL: Duration = Duration::from_millis(25);

fn workers(postmaster: u32) -> impl Iterator<Item = u32> {
    children(postmaster).into_iter().filter(|pid| {
        let title = title(*pid);
        title.starts_with("postgres: pg_ha ") || title.starts_with("postgres: logical replication ")
    })
}

/// Runs `work`, and returns the seconds that the server's workers used meanwhile. Walsenders do not count.
pub(super) fn of_workers(server: &Instance, work: impl FnOnce() -> Result<()>) -> Result<f64> {
    let postmaster = server.pid()?;
    let times = move || workers(postmaster).filter_map(|pid| Some((pid, cpu::seconds(pid).ok()?)));
    let before: BTreeMap<u32, f64> = times().collect();
    let (running, ended) = channel::<()>();
    let sampler = std::thread::spawn(move || {
        let mut latest = BTreeMap::new();
        loop {
            let last = ended.recv_timeout(INTERVAL) != Err(RecvTimeoutError::Timeout);
            latest.extend(times());
            if last {
                return latest;
            }
        }
    });
    let outcome = work();
    drop(running);
    let latest = sampler.join().map_err(|_| anyhow!("the sampler panicked"))?;
    outcome?;
    anyhow::ensure!(!latest.is_empty(), "{} has no replication workers", server.name);
    Ok(latest
        .iter()
        .map(|(pid, used)| used - before.get(pid).copied().unwrap_or(0.0))
        .sum())
}
