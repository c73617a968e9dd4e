//! The sampler of the command lines on a scenario's hosts, which every user of a host can read.

use std::collections::BTreeSet;
use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::time::Duration;

use anyhow::{Result, anyhow};

use super::super::hosts::Hosts;
use super::super::machines::Machines;

const INTERVAL: Duration = Duration::from_millis(20);

/// Returns the command lines that the hosts have had during `work`, one a line.
pub(super) fn sample(hosts: &Hosts, work: impl FnOnce() -> Result<()>) -> Result<String> {
    let mut namespaces = Vec::new();
    for number in 1..=hosts.count() {
        let name = hosts.switch.namespace(number)?;
        namespaces.push(fs::metadata(Path::new("/run/netns").join(name))?.ino());
    }
    let (finished, wait) = mpsc::channel::<()>();
    let sampler = std::thread::spawn(move || {
        let mut lines = BTreeSet::from_iter(command_lines(&namespaces));
        while wait.recv_timeout(INTERVAL) == Err(RecvTimeoutError::Timeout) {
            lines.extend(command_lines(&namespaces));
        }
        lines
    });
    let result = work();
    drop(finished);
    let lines = sampler.join().map_err(|_| anyhow!("the sampler has panicked"))?;
    result.map(|()| Vec::from_iter(lines).join("\n"))
}

fn command_lines(namespaces: &[u64]) -> Vec<String> {
    let entries = fs::read_dir("/proc").into_iter().flatten().flatten();
    entries
        .map(|entry| entry.path())
        .filter(|process| fs::metadata(process.join("ns/net")).is_ok_and(|it| namespaces.contains(&it.ino())))
        .filter_map(|process| fs::read(process.join("cmdline")).ok())
        .map(|line| String::from_utf8_lossy(&line).replace('\0', " "))
        .collect()
}
