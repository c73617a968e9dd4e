//! The registry: a group's queue of backup jobs, and one [`Record`] per backup. Both are group entries.
//!
//! One job runs at a time. The primary assigns it to a *runner* and files its outcome ([`coordinator`]); the runner
//! writes only its progress and the outcome. Every change of the queue is a compare-and-set, so a runner that has been
//! replaced cannot report.
//!
//! Each job and each record belongs to one repository. A request for a backup makes one backup in each.

pub mod audit;
pub mod coordinator;
mod expiry;
pub mod summary;

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::config::{first_repo, is_first_repo};
use crate::job::Outcome;
use crate::plan::Backup;

pub use expiry::newest_good;

/// The key of the entry that holds the [`Queue`].
pub const QUEUE_ENTRY: &str = "backup.queue";
/// The keys of the records, which end with the backup's id.
pub const RECORD_PREFIX: &str = "backup.record.";
/// The most jobs in the queue.
pub const MAX_JOBS: usize = 16;
/// The most bytes of all records. The entries of a group have 128 kB in all.
pub const MAX_RECORD_BYTES: usize = 64 * 1024;

/// The kind of a job.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Task {
    Backup,
    Verify,
    Expire,
}

/// A commit and a WAL switch of the primary. Once it is archived, everything before it can be restored.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Mark {
    pub timeline: u32,
    /// A position before the commit record.
    pub lsn: u64,
    /// The end of the last record before the switch.
    pub end: u64,
    pub at: i64,
}

/// A job in the queue.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Job {
    pub task: Task,
    /// 0 for an expiry that follows no backup.
    pub backup_id: i64,
    #[serde(default = "first_repo", skip_serializing_if = "is_first_repo")]
    pub repo: u32,
    /// The backups in other repositories that the same request is about, if it has returned this one's id.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub companions: Vec<i64>,
    /// The backup is to build on no other.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_full: bool,
    /// The member that runs it, and since when.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub runner: Option<(String, i64)>,
    /// The members on which it has failed, and when.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub failures: Vec<(String, i64)>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub mark: Option<Mark>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub progress: Option<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub outcome: Option<Outcome>,
}

impl Job {
    fn new(task: Task, backup_id: i64, repo: u32) -> Job {
        Job {
            task,
            backup_id,
            repo,
            companions: Vec::new(),
            is_full: false,
            runner: None,
            failures: Vec::new(),
            mark: None,
            progress: None,
            outcome: None,
        }
    }

    /// Whether this is still the same run of the same job, and has no outcome.
    #[must_use]
    pub fn continues(&self, earlier: &Job) -> bool {
        (self.task, self.backup_id, &self.runner) == (earlier.task, earlier.backup_id, &earlier.runner)
            && self.repo == earlier.repo
            && self.outcome.is_none()
    }
}

/// The jobs, and the positions of the schedules.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Queue {
    pub last_id: i64,
    /// Only the first one runs.
    pub jobs: Vec<Job>,
    /// When the schedule last queued a backup.
    pub backup_scheduled_at: Option<i64>,
    pub verify_scheduled_at: Option<i64>,
    /// When the last gap in the archive was found, and whether it is still reported.
    pub gap_at: Option<i64>,
    pub has_gap: bool,
    /// The archive may lack the WAL before this position.
    pub wal_start: u64,
    /// The first timeline of the last restore of the group after which a backup was queued.
    #[serde(skip_serializing_if = "Option::is_none")]
    restored: Option<u32>,
    /// When an expiry was last due, or has last failed.
    #[serde(skip_serializing_if = "Option::is_none")]
    expiry_at: Option<i64>,
    /// Why the last expiry failed in the first repository, and in the others.
    expire_error: Option<String>,
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    other_expire_errors: BTreeMap<u32, String>,
}

impl Queue {
    /// An empty queue that uses no id of this one again.
    #[must_use]
    pub fn emptied(&self) -> Queue {
        Queue {
            last_id: self.last_id,
            ..Queue::default()
        }
    }

    /// Follows a change of the location's repositories. With a schedule, a new one gets a verified backup at once.
    pub fn change_repos(&mut self, old: &[u32], new: &[u32]) {
        self.jobs.retain(|job| new.contains(&job.repo));
        for repo in old.iter().filter(|repo| !new.contains(repo)) {
            self.set_expire_error(*repo, None);
        }
        if new.iter().any(|repo| !old.contains(repo)) {
            (self.backup_scheduled_at, self.verify_scheduled_at) = (None, None);
        }
    }

    /// Queues a backup for each repository that has none waiting to start. Returns the id of the first repository's;
    /// None if the queue is full.
    pub fn request_backup(&mut self, repos: &[u32]) -> Option<i64> {
        let (mut last_id, mut backups) = (self.last_id, Vec::new());
        for &repo in repos {
            let is_waiting =
                |job: &&Job| job.task == Task::Backup && job.repo == repo && job.runner.is_none();
            let waiting = self.jobs.iter().find(is_waiting).map(|job| job.backup_id);
            last_id += i64::from(waiting.is_none());
            backups.push((waiting.unwrap_or(last_id), repo));
        }
        let id = self.request(Task::Backup, &backups)?;
        self.last_id = last_id;
        Some(id)
    }

    /// Like [`Queue::request_backup`], for full backups.
    pub fn request_full_backup(&mut self, repos: &[u32]) -> Option<i64> {
        let id = self.request_backup(repos)?;
        let is_waiting = |job: &&mut Job| job.task == Task::Backup && job.runner.is_none();
        self.jobs
            .iter_mut()
            .filter(is_waiting)
            .for_each(|job| job.is_full = true);
        Some(id)
    }

    /// Queues a verification for each of these ids and repositories that has none in the queue. Returns the first id;
    /// None if there is none, or the queue is full.
    pub fn request_verification(&mut self, backups: &[(i64, u32)]) -> Option<i64> {
        self.request(Task::Verify, backups)
    }

    fn request(&mut self, task: Task, backups: &[(i64, u32)]) -> Option<i64> {
        let (&(first, _), others) = backups.split_first()?;
        let new = backups.iter().filter(|(id, _)| self.find(task, *id).is_none());
        let new: Vec<Job> = new.map(|&(id, repo)| Job::new(task, id, repo)).collect();
        if !new.is_empty() && self.jobs.len() + new.len() > MAX_JOBS {
            return None;
        }
        self.jobs.extend(new);
        let job = self
            .jobs
            .iter_mut()
            .find(|job| job.task == task && job.backup_id == first)?;
        for (id, _) in others {
            if !job.companions.contains(id) {
                job.companions.push(*id);
            }
        }
        Some(first)
    }

    /// Why the last expiry in a repository failed.
    #[must_use]
    pub fn expire_error(&self, repo: u32) -> Option<&str> {
        if is_first_repo(&repo) {
            self.expire_error.as_deref()
        } else {
            self.other_expire_errors.get(&repo).map(String::as_str)
        }
    }

    fn set_expire_error(&mut self, repo: u32, error: Option<String>) {
        if is_first_repo(&repo) {
            self.expire_error = error;
        } else {
            self.other_expire_errors.remove(&repo);
            self.other_expire_errors.extend(error.map(|error| (repo, error)));
        }
    }

    /// The job of this kind for a backup.
    #[must_use]
    pub fn find(&self, task: Task, backup_id: i64) -> Option<&Job> {
        self.jobs
            .iter()
            .find(|job| job.task == task && job.backup_id == backup_id)
    }
}

/// How a backup stands once its job has ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum State {
    Completed,
    Failed,
    Expired,
}

/// A backup whose job has ended.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Record {
    pub id: i64,
    #[serde(default = "first_repo", skip_serializing_if = "is_first_repo")]
    pub repo: u32,
    /// The companions of its last job.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub companions: Vec<i64>,
    pub state: State,
    pub node: String,
    pub started_at: i64,
    pub finished_at: i64,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub backup: Option<Backup>,
    /// When it last passed verification, and the time that the restore took.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub verified: Option<(i64, i64)>,
    /// Why it failed; if it is completed, why it failed verification.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub error: Option<String>,
    /// The verification could not be carried out, so its error says nothing against the backup.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_untested: bool,
}

impl Record {
    /// Whether it is completed, and no verification has found a fault.
    #[must_use]
    pub fn is_good(&self) -> bool {
        self.state == State::Completed && (self.error.is_none() || self.is_untested)
    }
}

/// The records of one repository.
#[must_use]
pub fn in_repo(records: &[Record], repo: u32) -> Vec<Record> {
    records
        .iter()
        .filter(|record| record.repo == repo)
        .cloned()
        .collect()
}

/// Whether the newest of one repository's backups that was verified at all has failed that.
fn has_failed_verification(records: &[Record]) -> bool {
    let mut completed = records.iter().filter(|record| record.state == State::Completed);
    let checked = completed.rfind(|record| record.verified.is_some() || record.error.is_some());
    checked.is_some_and(|record| record.error.is_some())
}

/// The labels of the backups that retention must not rely on.
#[must_use]
pub fn unusable(records: &[Record]) -> Vec<String> {
    let failed = records
        .iter()
        .filter(|record| record.error.is_some() && !record.is_untested);
    failed
        .filter_map(|record| Some(record.backup.as_ref()?.label.clone()))
        .collect()
}

/// The end of the earliest backup among one repository's records. One that ends before was taken by another group, or before
/// backups were turned off, and may have failed its verification.
#[must_use]
pub fn known_since(records: &[Record]) -> i64 {
    let ends = records.iter().map(|record| record.finished_at);
    ends.min().unwrap_or(i64::MAX)
}

/// The record to drop when there are too many. `records` are in the order of their ids. Each repository's oldest, newest
/// and last verified good backup stay, since the status is derived from them. So does its first record, for [`known_since`].
#[must_use]
pub fn least_useful(records: &[Record]) -> Option<i64> {
    let is_needed = |record: &Record| {
        let good = || (records.iter()).filter(|other| other.repo == record.repo && other.is_good());
        let verified = good().max_by_key(|other| other.verified);
        let first = records.iter().find(|other| other.repo == record.repo);
        [first, good().next(), good().next_back(), verified].contains(&Some(record))
    };
    let older = records.get(..records.len().saturating_sub(10))?;
    let mut candidates = older.iter().filter(|record| !is_needed(record));
    let gone = candidates
        .clone()
        .find(|record| record.state == State::Expired || record.backup.is_none());
    let good = candidates.clone().find(|record| record.is_good());
    gone.or(good).or(candidates.next()).map(|record| record.id)
}
