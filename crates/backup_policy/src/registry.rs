//! The registry: a group's queue of backup jobs, and one [`Record`] per backup. Both are group entries.
//!
//! One job runs at a time. The primary assigns it to a *runner* and files its outcome ([`coordinator`]); the runner
//! writes only its progress and the outcome. Every change of the queue is a compare-and-set, so a runner that has been
//! replaced cannot report.

pub mod audit;
pub mod coordinator;
pub mod summary;

use serde::{Deserialize, Serialize};

use crate::job::Outcome;
use crate::plan::Backup;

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
    pub backup_id: i64,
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
    fn new(task: Task, backup_id: i64) -> Job {
        Job {
            task,
            backup_id,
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
    /// Why the last expiry failed.
    pub expire_error: Option<String>,
}

impl Queue {
    /// Queues a backup, unless one is waiting to start. Returns its id; None if the queue is full.
    pub fn request_backup(&mut self) -> Option<i64> {
        let is_waiting = |job: &&Job| job.task == Task::Backup && job.runner.is_none();
        if let Some(waiting) = self.jobs.iter().find(is_waiting) {
            return Some(waiting.backup_id);
        }
        self.push(Task::Backup, self.last_id + 1)?;
        self.last_id += 1;
        Some(self.last_id)
    }

    /// Queues a verification, unless that backup has one in the queue. None if the queue is full.
    pub fn request_verification(&mut self, backup_id: i64) -> Option<()> {
        match self.find(Task::Verify, backup_id) {
            Some(_) => Some(()),
            None => self.push(Task::Verify, backup_id),
        }
    }

    fn push(&mut self, task: Task, backup_id: i64) -> Option<()> {
        (self.jobs.len() < MAX_JOBS).then(|| self.jobs.push(Job::new(task, backup_id)))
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

/// The record to drop when there are too many. `records` are in the order of their ids. The oldest good backup and
/// the last verified one stay, since the status is derived from them.
#[must_use]
pub fn least_useful(records: &[Record]) -> Option<i64> {
    let oldest = records.iter().find(|record| record.is_good());
    let verified = records
        .iter()
        .filter(|record| record.is_good())
        .max_by_key(|record| record.verified);
    let older = records.get(..records.len().saturating_sub(10))?;
    let mut candidates = older
        .iter()
        .filter(|record| Some(*record) != oldest && Some(*record) != verified);
    let gone = candidates
        .clone()
        .find(|record| record.state == State::Expired || record.backup.is_none());
    let good = candidates.clone().find(|record| record.is_good());
    gone.or(good).or(candidates.next()).map(|record| record.id)
}
