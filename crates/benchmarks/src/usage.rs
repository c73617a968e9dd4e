//! The usage of a subscriber's replication workers: their CPU time and peak anonymous memory. They are sampled, because
//! workers come and go, and the kernel keeps no peak of anonymous pages.

use std::collections::BTreeMap;
use std::sync::mpsc::{RecvTimeoutError, channel};
use std::time::Duration;

use anyhow::{Result, anyhow};
use testkit::instance::Instance;
use testkit::process::{children, own_memory, title};

use super::cpu;

const INTERVAL: Duration = Duration::from_millis(25);

pub(super) struct Usage {
    pub(super) seconds: f64,
    pub(super) megabytes: f64,
}

fn workers(postmaster: u32) -> impl Iterator<Item = u32> {
    children(postmaster).into_iter().filter(|pid| {
        let title = title(*pid);
        title.starts_with("postgres: pg_ha ") || title.starts_with("postgres: logical replication ")
    })
}

/// Runs `work`, and returns what the server's workers used meanwhile. Walsenders do not count.
pub(super) fn of_workers(server: &Instance, work: impl FnOnce() -> Result<()>) -> Result<Usage> {
    let postmaster = server.pid()?;
    let times = move || workers(postmaster).filter_map(|pid| Some((pid, cpu::seconds(pid).ok()?)));
    let before: BTreeMap<u32, f64> = times().collect();
    let (running, ended) = channel::<()>();
    let sampler = std::thread::spawn(move || {
        let (mut latest, mut peak) = (BTreeMap::new(), 0);
        loop {
            let last = ended.recv_timeout(INTERVAL) != Err(RecvTimeoutError::Timeout);
            let now: Vec<(u32, f64)> = times().collect();
            peak = peak.max(now.iter().filter_map(|(pid, _)| own_memory(*pid)).sum::<u64>());
            latest.extend(now);
            if last {
                return (latest, peak);
            }
        }
    });
    let outcome = work();
    drop(running);
    let (latest, kilobytes) = sampler.join().map_err(|_| anyhow!("the sampler panicked"))?;
    outcome?;
    anyhow::ensure!(kilobytes > 0, "{} has no replication workers", server.name);
    Ok(Usage {
        seconds: latest
            .iter()
            .map(|(pid, used)| used - before.get(pid).copied().unwrap_or(0.0))
            .sum(),
        megabytes: kilobytes as f64 / 1024.0,
    })
}
