//! The registry of what a run must remove from the machine: processes, servers, mounts, namespaces, directories.
//!
//! Normally the owner of a resource removes it. Signal handlers and time limits act from other threads and find the
//! resources here. Processes are ended only by their id, together with their current descendants.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use crate::command::{run, succeeds};
use crate::{poll, process, server};

/// In the order of removal: processes first, then what they use.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum Resource {
    /// A process group, by its leader. It gets time to clean up after itself.
    ProcessGroup(u32),
    /// A process and its descendants. They are killed at once.
    Process(u32),
    /// The server that runs on this data directory, whoever started it.
    Server(PathBuf),
    /// Every process in a network namespace that the run has made.
    ProcessesIn(String),
    /// A control group, with those below it.
    ControlGroup(PathBuf),
    Mount(PathBuf),
    Namespace(String),
    Directory(PathBuf),
}

struct Entry {
    id: u64,
    scenario: String,
    resource: Resource,
}

static ENTRIES: Mutex<Vec<Entry>> = Mutex::new(Vec::new());
static NEXT_ID: AtomicU64 = AtomicU64::new(1);
static INTERRUPTED: AtomicBool = AtomicBool::new(false);

fn entries() -> MutexGuard<'static, Vec<Entry>> {
    ENTRIES.lock().unwrap_or_else(PoisonError::into_inner)
}

/// An entry of the registry. Dropping it unregisters the resource, which its owner must remove.
#[derive(Debug)]
pub struct Registration(u64);

impl Drop for Registration {
    fn drop(&mut self) {
        entries().retain(|entry| entry.id != self.0);
    }
}

pub fn register(scenario: &str, resource: Resource) -> Registration {
    let id = NEXT_ID.fetch_add(1, Ordering::Relaxed);
    entries().push(Entry {
        id,
        scenario: scenario.to_owned(),
        resource,
    });
    Registration(id)
}

/// A registered resource that is removed when the guard is dropped.
#[derive(Debug)]
#[must_use = "dropping the guard removes the resource"]
pub struct Guard {
    resource: Option<Resource>,
    _registration: Registration,
}

pub fn guard(resource: Resource) -> Guard {
    Guard {
        _registration: register("", resource.clone()),
        resource: Some(resource),
    }
}

impl Guard {
    /// Leaves the resource alone: it is gone already, or the user keeps it.
    pub fn disarm(mut self) {
        self.resource = None;
    }
}

impl Drop for Guard {
    fn drop(&mut self) {
        if let Some(resource) = &self.resource {
            release(resource, false);
        }
    }
}

pub fn interrupted() -> bool {
    INTERRUPTED.load(Ordering::SeqCst)
}

pub fn interrupt() {
    INTERRUPTED.store(true, Ordering::SeqCst);
}

/// Kills the processes of one scenario, so that calls that wait for them return an error.
pub fn end_processes_of(scenario: &str) {
    let pids: Vec<u32> = entries()
        .iter()
        .filter_map(|entry| match entry.resource {
            Resource::Process(pid) if entry.scenario == scenario => Some(pid),
            _ => None,
        })
        .collect();
    for pid in pids {
        process::kill_tree(pid);
    }
}

/// Removes all registered resources, including those that other threads register meanwhile.
pub fn release_everything(keep_directories: bool) {
    loop {
        let mut resources: Vec<Resource> = entries().drain(..).map(|entry| entry.resource).collect();
        if resources.is_empty() {
            return;
        }
        resources.sort();
        for resource in resources {
            release(&resource, keep_directories);
        }
    }
}

/// Best effort: no caller could do anything about a failure.
pub fn release(resource: &Resource, keep_directories: bool) {
    match resource {
        Resource::ProcessGroup(leader) => process::end_group(*leader),
        Resource::Process(pid) => drop(process::kill_tree(*pid)),
        Resource::Server(data) => server::stop_immediately(data),
        Resource::ProcessesIn(namespace) => end_processes_in(namespace),
        Resource::ControlGroup(path) => {
            _ = succeeds(
                Command::new("find")
                    .arg(path)
                    .args(["-depth", "-type", "d", "-delete"]),
            );
        }
        Resource::Mount(path) => _ = succeeds(Command::new("umount").arg("-l").arg(path)),
        Resource::Namespace(name) => _ = succeeds(Command::new("ip").args(["netns", "del", name])),
        Resource::Directory(path) if !keep_directories => remove_directory(path),
        Resource::Directory(_) => {}
    }
}

fn end_processes_in(namespace: &str) {
    let listed = run(Command::new("ip").args(["netns", "pids", namespace])).unwrap_or_default();
    let pids = listed.lines().filter_map(|pid| pid.parse().ok());
    _ = process::wait_until_gone(&pids.flat_map(process::kill_tree).collect::<Vec<_>>());
}

/// Removes what runs that were killed have left in `parent`: the directories named `start` and a process id, and the
/// servers that still run in them. A directory with a file named [`KEEP`] stays.
pub fn remove_abandoned(parent: &Path, start: &str) {
    for entry in fs::read_dir(parent).into_iter().flatten().flatten() {
        let name = entry.file_name();
        let owner = name
            .to_str()
            .and_then(|name| name.strip_prefix(start)?.parse().ok());
        let is_ours = entry.metadata().is_ok_and(|found| {
            let user = nix::unistd::geteuid();
            found.is_dir() && (user.is_root() || found.uid() == user.as_raw())
        });
        if is_ours && owner.is_some_and(|pid| !process::is_alive(pid)) && !entry.path().join(KEEP).exists() {
            each_data_directory(&entry.path(), DEPTH, &server::stop_immediately);
            remove_directory(&entry.path());
        }
    }
}

/// The file that marks a run's directory as kept on purpose.
pub const KEEP: &str = "keep";

/// How far below a run's directory data directories can be. The deepest are those of a host, in `/var/lib/postgresql`.
const DEPTH: u8 = 7;

fn each_data_directory(path: &Path, depth: u8, visit: &dyn Fn(&Path)) {
    if path.join("PG_VERSION").exists() || path.join("postmaster.pid").exists() {
        return visit(path);
    }
    for entry in fs::read_dir(path).into_iter().flatten().flatten() {
        if depth > 0 && entry.file_type().is_ok_and(|kind| kind.is_dir()) {
            each_data_directory(&entry.path(), depth - 1, visit);
        }
    }
}

fn remove_directory(path: &Path) {
    each_data_directory(path, DEPTH, &remove_shared_memory);
    // A process that is exiting may still create files. `rm` removes what it can around a busy mount point.
    let removed = || fs::remove_dir_all(path).is_ok() || !path.exists();
    if !poll(Duration::from_secs(2), Duration::from_millis(100), removed) {
        succeeds(Command::new("rm").arg("-rf").arg(path));
    }
}

/// A killed server leaves its System V segment behind, and a machine can hold only a few thousand.
fn remove_shared_memory(data: &Path) {
    let text = fs::read_to_string(data.join("postmaster.pid")).unwrap_or_default();
    // The seventh line has the segment's key and id.
    let id = text
        .lines()
        .nth(6)
        .and_then(|line| line.split_whitespace().nth(1));
    if let Some(id) = id.filter(|id| id.bytes().all(|byte| byte.is_ascii_digit())) {
        succeeds(Command::new("ipcrm").args(["-m", id]));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_guard_removes_its_resource_unless_it_is_disarmed() {
        let temporary = tempfile::tempdir().unwrap();
        let path = temporary.path().join("path");
        fs::create_dir_all(path.join("inner")).unwrap();
        guard(Resource::Directory(path.clone())).disarm();
        assert!(path.exists());
        drop(guard(Resource::Directory(path.clone())));
        assert!(!path.exists());
        assert!(entries().is_empty());
    }

    #[test]
    fn only_directories_of_ended_runs_are_abandoned() {
        let temporary = tempfile::tempdir().unwrap();
        let parent = temporary.path().to_owned();
        // Linux has no process ids above 2^22.
        let names = [
            format!("run-{}", std::process::id()),
            "run-5000000".into(),
            "run-5000001".into(),
            "run-x".into(),
        ];
        let paths = names.map(|name| parent.join(name));
        for path in &paths {
            fs::create_dir_all(path).unwrap();
        }
        fs::write(paths[2].join(KEEP), "").unwrap();
        remove_abandoned(&parent, "run-");
        assert_eq!(paths.map(|path| path.exists()), [true, false, true, true]);
    }
}
