//! Processes as /proc shows them, and signals to whole process trees.

use std::fs;
use std::ops::Range;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use nix::sys::signal::{Signal, kill, killpg};
use nix::unistd::Pid;

use crate::poll;

/// Long enough for a signal to take effect on a heavily loaded machine.
const SIGNAL_TIMEOUT: Duration = Duration::from_secs(60);

/// Sends a signal. A process that is gone already is not an error.
pub fn signal(pid: u32, signal: Signal) {
    if let Ok(raw) = i32::try_from(pid) {
        let _gone = kill(Pid::from_raw(raw), signal);
    }
}

/// Makes pgbench finish its transactions and report, as when the time of `-T` is over.
pub fn finish_pgbench(pid: u32) {
    signal(pid, Signal::SIGALRM);
}

/// The fields of `/proc/<pid>/stat`, from the state on.
struct Stat(Vec<String>);

impl Stat {
    const OWN_TIME: Range<usize> = 11..13;
    const TIME_WITH_REAPED_CHILDREN: Range<usize> = 11..15;

    fn of(pid: u32) -> Option<Self> {
        Self::parse(&fs::read_to_string(format!("/proc/{pid}/stat")).ok()?)
    }

    fn parse(text: &str) -> Option<Self> {
        // The command name is in parentheses and may contain anything.
        Some(Self(
            text.rsplit_once(')')?
                .1
                .split_whitespace()
                .map(str::to_owned)
                .collect(),
        ))
    }

    fn parent(&self) -> Option<u32> {
        self.0.get(1)?.parse().ok()
    }

    fn time(&self, fields: Range<usize>) -> Duration {
        let ticks: u64 = fields
            .filter_map(|field| self.0.get(field)?.parse::<u64>().ok())
            .sum();
        // Linux reports hundredths of a second, whatever its own tick is.
        Duration::from_millis(ticks * 10)
    }
}

fn state(pid: u32) -> Option<char> {
    Stat::of(pid)?.0.first()?.chars().next()
}

/// Exists, and is not a zombie.
pub fn is_alive(pid: u32) -> bool {
    state(pid).is_some_and(|state| state != 'Z' && state != 'X')
}

/// The CPU time of one process; None if it is gone.
pub fn own_time(pid: u32) -> Option<Duration> {
    Some(Stat::of(pid)?.time(Stat::OWN_TIME))
}

/// The CPU time of a server since its start, including processes that have exited.
pub fn processor_time(postmaster: u32) -> Duration {
    let running: Duration = children(postmaster).into_iter().filter_map(own_time).sum();
    running + time_with_reaped_children(postmaster)
}

/// The CPU time of a process, and of its children that have exited.
pub fn time_with_reaped_children(pid: u32) -> Duration {
    Stat::of(pid).map_or(Duration::ZERO, |stat| stat.time(Stat::TIME_WITH_REAPED_CHILDREN))
}

/// A server's walsenders and pg_ha workers.
pub fn replicating(postmaster: u32) -> Vec<u32> {
    let replicates = |pid: &u32| {
        let title = title(*pid);
        title.contains("pg_ha ") || title.contains("walsender")
    };
    children(postmaster).into_iter().filter(replicates).collect()
}

/// The CPU time of a server's current walsenders and pg_ha workers.
pub fn replication_time(postmaster: u32) -> Duration {
    replicating(postmaster).into_iter().filter_map(own_time).sum()
}

/// The private resident memory of a process, in kilobytes.
pub fn own_memory(pid: u32) -> Option<u64> {
    let text = fs::read_to_string(format!("/proc/{pid}/status")).ok()?;
    let line = text.lines().find_map(|line| line.strip_prefix("RssAnon:"))?;
    line.split_whitespace().next()?.parse().ok()
}

pub fn children(parent: u32) -> Vec<u32> {
    // The kernel keeps a list per thread. It may skip a child while another one is reaped; then two reads differ.
    let listed = || -> Option<String> {
        let threads = fs::read_dir(format!("/proc/{parent}/task")).ok()?;
        threads
            .map(|thread| fs::read_to_string(thread.ok()?.path().join("children")).ok())
            .collect()
    };
    if let Some(list) = listed().filter(|list| listed().as_ref() == Some(list)) {
        return list
            .split_whitespace()
            .filter_map(|pid| pid.parse().ok())
            .collect();
    }
    fs::read_dir("/proc")
        .into_iter()
        .flatten()
        .filter_map(|entry| entry.ok()?.file_name().to_str()?.parse::<u32>().ok())
        .filter(|pid| Stat::of(*pid).and_then(|stat| stat.parent()) == Some(parent))
        .collect()
}

/// The first child whose title contains `words`.
pub fn child_titled(parent: u32, words: &str) -> Option<u32> {
    children(parent)
        .into_iter()
        .find(|pid| title(*pid).contains(words))
}

/// The command line, or the title that the process has set instead.
pub fn title(pid: u32) -> String {
    let bytes = fs::read(format!("/proc/{pid}/cmdline")).unwrap_or_default();
    String::from_utf8_lossy(&bytes).replace('\0', " ")
}

/// The grandchildren of `parent` that run `program`, as (child, grandchild).
pub fn started_by_children(parent: u32, program: &str) -> Vec<(u32, u32)> {
    let runs_it =
        |pid: &u32| fs::read_to_string(format!("/proc/{pid}/comm")).is_ok_and(|name| name.trim() == program);
    children(parent)
        .into_iter()
        .flat_map(|child| {
            children(child)
                .into_iter()
                .filter(runs_it)
                .map(move |pid| (child, pid))
        })
        .collect()
}

/// Waits until SIGSTOP has taken effect. A process that hangs on a disk never stops, and is not waited for long.
fn wait_until_stopped(pid: u32) {
    let since = Instant::now();
    poll(SIGNAL_TIMEOUT, Duration::from_micros(200), || match state(pid) {
        Some('R' | 'S') => false,
        Some('D') => since.elapsed() >= Duration::from_millis(500),
        _ => true,
    });
}

/// Stops a process and its descendants, and returns them. Parents stop first, so that none reacts to its children.
pub fn freeze_tree(root: u32) -> Vec<u32> {
    signal(root, Signal::SIGSTOP);
    let mut tree = vec![root];
    let mut next = 0;
    while let Some(pid) = tree.get(next).copied() {
        next += 1;
        if pid != root && children(pid).is_empty() {
            continue;
        }
        // A parent may be in the middle of fork(). The new child is listed only once the parent has stopped.
        wait_until_stopped(pid);
        for child in children(pid) {
            signal(child, Signal::SIGSTOP);
            tree.push(child);
        }
    }
    tree
}

/// Resumes a process and its descendants, parents last.
pub fn thaw_tree(root: u32) {
    for child in children(root) {
        thaw_tree(child);
    }
    signal(root, Signal::SIGCONT);
}

/// Kills a process and its descendants, and returns them. They are stopped first, because a running postmaster would
/// replace the children that die.
pub fn kill_tree(root: u32) -> Vec<u32> {
    if !is_alive(root) {
        return Vec::new();
    }
    let tree = freeze_tree(root);
    let segments: Vec<PathBuf> = tree.iter().flat_map(|pid| shared_segments(*pid)).collect();
    for pid in &tree {
        signal(*pid, Signal::SIGKILL);
    }
    for segment in segments {
        // Several processes map the same segment.
        let _gone = fs::remove_file(segment);
    }
    tree
}

/// The dynamic shared memory segments of a server process. A killed server would leak them.
fn shared_segments(pid: u32) -> Vec<PathBuf> {
    let maps = fs::read_to_string(format!("/proc/{pid}/maps")).unwrap_or_default();
    let mut paths: Vec<PathBuf> = maps
        .lines()
        .filter_map(|line| Some(line[line.find("/dev/shm/PostgreSQL.")?..].into()))
        .collect();
    paths.dedup();
    paths
}

/// Waits until the processes have exited. A server's shared memory is free only then.
pub fn wait_until_gone(pids: &[u32]) -> Result<()> {
    let mut left = pids.to_vec();
    // An id that has been free once is not looked at again: on a busy machine, another process soon gets it.
    let gone = poll(SIGNAL_TIMEOUT, Duration::from_millis(2), || {
        left.retain(|pid| is_alive(*pid));
        left.is_empty()
    });
    ensure!(
        gone,
        "processes did not exit: {:?}",
        left.into_iter().map(title).collect::<Vec<_>>()
    );
    Ok(())
}

/// Ends a process group, with SIGINT first so that it can clean up what it has started.
pub(crate) fn end_group(leader: u32) {
    let group = Pid::from_raw(leader.cast_signed());
    for (signal, seconds) in [(Signal::SIGINT, 20), (Signal::SIGTERM, 2), (Signal::SIGKILL, 1)] {
        let ended = || killpg(group, None).is_err() || !is_alive(leader);
        if killpg(group, signal).is_err()
            || poll(Duration::from_secs(seconds), Duration::from_millis(50), ended)
        {
            return;
        }
    }
}

#[cfg(test)]
mod tests {
    use std::process::Command;

    use super::*;

    #[test]
    fn stat_is_read_after_an_odd_command_name() {
        let stat = Stat::parse("12 (a) b (c) S 7 2 3 4 5 6 7 8 9 10 150 50 30 20 20 0 1").unwrap();
        assert_eq!(stat.parent(), Some(7));
        assert_eq!(stat.time(Stat::OWN_TIME), Duration::from_secs(2));
        assert_eq!(
            stat.time(Stat::TIME_WITH_REAPED_CHILDREN),
            Duration::from_millis(2500)
        );
    }

    #[test]
    fn a_tree_is_frozen_thawed_and_killed_with_its_grandchildren() {
        let mut shell = Command::new("sh")
            .args(["-c", "sh -c 'sleep 600; :'; :"])
            .spawn()
            .unwrap();
        let root = shell.id();
        let eventually =
            |condition: &dyn Fn() -> bool| poll(SIGNAL_TIMEOUT, Duration::from_millis(5), condition);
        assert!(eventually(&|| started_by_children(root, "sleep").len() == 1));

        let tree = freeze_tree(root);
        assert_eq!(tree.len(), 3);
        assert!(eventually(&|| tree.iter().all(|pid| state(*pid) == Some('T'))));
        thaw_tree(root);
        assert!(eventually(&|| tree.iter().all(|pid| state(*pid) == Some('S'))));

        assert_eq!(kill_tree(root), tree);
        wait_until_gone(&tree).unwrap();
        assert!(!shell.wait().unwrap().success());
    }
}
