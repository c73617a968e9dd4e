//! The check for stalled processes of the local server. A promotion and a shutdown wait for processes whose work leaves no
//! trace while the server is idle, such as the checkpointer. So the controller asks the kernel whether they can run.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::time::{Duration, Instant};

use crate::pg::server;

const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// For how long a process must be stopped, or be in one uninterruptible sleep. A busy disk causes short ones.
const STOPPED_TIME: Duration = Duration::from_secs(1);
const BLOCKED_TIME: Duration = Duration::from_secs(10);

/// The auxiliary processes that matter, as their titles name them.
const NAMES: [&str; 6] = [
    "checkpointer",
    "background writer",
    "walwriter",
    "walreceiver",
    "startup",
    "archiver",
];

/// The state of the check.
#[derive(Default)]
pub(super) struct StalledProcesses {
    checked_at: Option<Instant>,
    processes: BTreeMap<i32, Process>,
    reason: Option<String>,
}

struct Process {
    name: Option<&'static str>,
    /// Its file `stat`, which stays open.
    stat: Option<File>,
    /// Set while it cannot run: its number of context switches, and since when it has had that.
    held: Option<(u64, Instant)>,
}

impl Process {
    fn new(pid: i32) -> Process {
        let title = fs::read(format!("/proc/{pid}/cmdline")).unwrap_or_default();
        let title = String::from_utf8_lossy(&title);
        let name = if pid == server::postmaster_id() {
            Some("postmaster")
        } else {
            NAMES
                .into_iter()
                .find(|name| title.contains(&format!(": {name}")))
        };
        Process {
            name,
            stat: None,
            held: None,
        }
    }

    /// The letter of its state. None if it has ended.
    fn state(&mut self, pid: i32) -> Option<u8> {
        let file = self
            .stat
            .take()
            .or_else(|| File::open(format!("/proc/{pid}/stat")).ok())?;
        // The state follows the id and the name, which has at most 15 bytes and stands in parentheses.
        let mut start = [0; 48];
        file.read_at(&mut start, 0).ok()?;
        self.stat = Some(file);
        start
            .get(start.iter().rposition(|byte| *byte == b')')? + 2)
            .copied()
    }

    /// Why it does not advance, if it has not for a while.
    fn check(&mut self, pid: i32) -> Option<String> {
        let name = self.name?;
        let (limit, what) = match self.state(pid) {
            Some(b'T' | b't') => (STOPPED_TIME, "is stopped"),
            Some(b'D') => (BLOCKED_TIME, "is blocked in disk I/O"),
            _ => {
                self.held = None;
                return None;
            }
        };
        let status = fs::read_to_string(format!("/proc/{pid}/status")).unwrap_or_default();
        let switches = status
            .lines()
            .find_map(|line| line.strip_prefix("voluntary_ctxt_switches:")?.trim().parse().ok());
        let switches = switches.unwrap_or_default();
        self.held.take_if(|(known, _)| *known != switches);
        let (_, since) = self.held.get_or_insert((switches, Instant::now()));
        (since.elapsed() >= limit).then(|| format!("its {name} process (PID {pid}) {what}"))
    }
}

impl StalledProcesses {
    /// A clause for messages about the stalled processes, if there are any.
    pub(super) fn check(&mut self) -> Option<&str> {
        if self.checked_at.is_none_or(|at| at.elapsed() >= CHECK_INTERVAL) {
            self.checked_at = Some(Instant::now());
            let mut pids = server::auxiliary_processes();
            pids.push(server::postmaster_id());
            self.processes.retain(|pid, _| pids.contains(pid));
            let reasons: Vec<String> = pids
                .into_iter()
                .filter_map(|pid| {
                    self.processes
                        .entry(pid)
                        .or_insert_with(|| Process::new(pid))
                        .check(pid)
                })
                .collect();
            self.reason = (!reasons.is_empty()).then(|| reasons.join(", and "));
        }
        self.reason.as_deref()
    }
}
