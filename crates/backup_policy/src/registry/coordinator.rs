//! The coordinator: the primary's decisions about the queue.
//!
//! ```text
//! backup:  assign, run, mark, wait until the mark is archived, file, queue an expiry
//! verify:  mark, wait until the mark is archived, assign, run, file
//! ```

use std::collections::BTreeMap;

use pg_ha_model::Millis;

use super::audit::Audit;
use super::{Job, Queue, Record, State, Task, expiry, has_failed_verification, in_repo};
use crate::config::{Config, next_run};
use crate::job::Outcome;
use crate::wal::History;

/// A backup is tried this often, on different members if there are some.
const ATTEMPTS: usize = 3;
const RETRY_DELAY: Millis = Millis(2_000);
/// A runner reports progress within this time, unless it has no backup worker.
const START_TIMEOUT: Millis = Millis(30_000);
/// A job fails if its mark is this old and the archiver is failing.
const ARCHIVE_TIMEOUT: Millis = Millis(60_000);

/// What the primary observes.
#[derive(Debug, Clone)]
pub struct Facts {
    pub now: i64,
    pub primary: String,
    /// The standbys that can take a job, in the order of preference.
    pub healthy: Vec<String>,
    /// The standbys that can go on with one.
    pub reachable: Vec<String>,
    pub history: History,
    /// All WAL before this position is in the first job's repository.
    pub archived: u64,
    /// Why the archiver is failing.
    pub archive_error: Option<String>,
    /// Whether `archive_command` stores WAL in the repository.
    pub archives_here: bool,
    pub has_gap: bool,
    pub audits: BTreeMap<u32, Audit>,
    /// The timeline with which the last restore of the group has begun, or 0.
    pub restored: u32,
}

impl Facts {
    pub(super) fn audit(&self, repo: u32) -> Audit {
        self.audits.get(&repo).cloned().unwrap_or_default()
    }

    pub(super) fn can_read(&self, repo: u32) -> bool {
        self.audit(repo).error.is_none()
    }
}

/// The repositories in the order of their jobs. One that cannot be read comes last, since its job may take long to fail.
#[must_use]
pub fn job_order(config: &Config, audits: &BTreeMap<u32, Audit>) -> Vec<u32> {
    let mut repos = config.repos.clone();
    repos.sort_by_key(|repo| audits.get(repo).is_some_and(|audit| audit.error.is_some()));
    repos
}

/// What the primary does next.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Step {
    pub queue: Queue,
    /// To be stored before the queue, so that a job that has left the queue has its record. A step may be repeated.
    pub records: Vec<Record>,
    /// The first job needs a [`super::Mark`].
    pub mark: bool,
    /// The job that has ended.
    pub ended: Option<Task>,
}

/// Decides the next step.
#[must_use]
pub fn step(config: &Config, queue: &Queue, records: &[Record], facts: &Facts) -> Step {
    let mut step = Step {
        queue: queue.clone(),
        records: Vec::new(),
        mark: false,
        ended: None,
    };
    follow_restore(config, &mut step.queue, facts);
    schedule(config, &mut step.queue, records, facts);
    expiry::schedule(config, &mut step.queue, records, facts);
    if let Some(mut job) = step.queue.jobs.first().cloned() {
        let records = in_repo(records, job.repo);
        advance(config, &mut job, &records, facts, &mut step);
        if step.ended.is_some() {
            step.queue.jobs.remove(0);
        } else if let Some(first) = step.queue.jobs.first_mut() {
            *first = job;
        }
    }
    step
}

/// After a restore of the group, a backup comes first. The verifications that were queued are of the abandoned history.
fn follow_restore(config: &Config, queue: &mut Queue, facts: &Facts) {
    if facts.restored <= queue.restored.unwrap_or(0) {
        return;
    }
    let was_verifying = queue.jobs.iter().any(|job| job.task == Task::Verify);
    queue.jobs.retain(|job| job.task != Task::Verify);
    queue.verify_scheduled_at.take_if(|_| was_verifying);
    queue.jobs.iter_mut().for_each(restart);
    // The target may precede the time at which backups were turned on. The archive has the restored history from its fork.
    let fork = facts
        .history
        .past
        .iter()
        .rfind(|(past, _)| *past < facts.restored);
    queue.wal_start = fork.map_or(queue.wal_start, |(_, lsn)| queue.wal_start.min(*lsn));
    if queue.request_backup(&job_order(config, &facts.audits)).is_some() {
        queue.restored = Some(facts.restored);
    }
}

/// Queues what is due. Periods that were missed, or that passed during a backup, yield one backup together.
fn schedule(config: &Config, queue: &mut Queue, records: &[Record], facts: &Facts) {
    let is_due = |schedule: &Option<String>, last: Option<i64>| {
        let since = last.unwrap_or(0).max(config.configured_at);
        next_run(schedule.as_deref(), since).is_some_and(|next| next <= facts.now)
    };
    let repos = job_order(config, &facts.audits);
    let has_backup = |repo: &u32| {
        records
            .iter()
            .any(|record| record.repo == *repo && record.is_good())
    };
    let is_first =
        config.schedule.is_some() && queue.backup_scheduled_at.is_none() && !repos.iter().all(has_backup);
    if (is_first || is_due(&config.schedule, queue.backup_scheduled_at))
        && queue.request_backup(&repos).is_some()
    {
        queue.backup_scheduled_at = Some(facts.now);
    }
    // No older backup leads past a gap.
    if !facts.has_gap {
        queue.has_gap = false;
    } else if !queue.has_gap && queue.request_backup(&repos).is_some() {
        (queue.has_gap, queue.gap_at) = (true, Some(facts.now));
    }
    // The first scheduled backup is verified at once, and so is one whose time both schedules name.
    let is_first =
        config.schedule.is_some() && config.verify_schedule.is_some() && queue.verify_scheduled_at.is_none();
    if is_first || is_due(&config.verify_schedule, queue.verify_scheduled_at) {
        let newest = |repo: &u32| Some((to_verify(queue, records, *repo)?, *repo));
        let backups: Vec<(i64, u32)> = repos.iter().filter_map(newest).collect();
        if queue.request_verification(&backups).is_some() {
            queue.verify_scheduled_at = Some(facts.now);
        }
    }
}

fn to_verify(queue: &Queue, records: &[Record], repo: u32) -> Option<i64> {
    let queued = queue
        .jobs
        .iter()
        .rfind(|job| job.task == Task::Backup && job.repo == repo);
    let completed = records
        .iter()
        .rfind(|record| record.state == State::Completed && record.repo == repo);
    queued
        .map(|job| job.backup_id)
        .or(completed.map(|record| record.id))
}

/// Whether everything up to a mark is archived. Asks for the mark if the job has none on this timeline.
fn is_archived(job: &Job, facts: &Facts, step: &mut Step) -> Result<bool, String> {
    match (job.mark, &facts.archive_error) {
        _ if !facts.archives_here => Ok(true),
        (Some(mark), error) if mark.timeline == facts.history.timeline => match error {
            _ if mark.end <= facts.archived => Ok(true),
            Some(error) if facts.now - mark.at > ARCHIVE_TIMEOUT.micros() => {
                Err(format!("its WAL could not be archived: {error}"))
            }
            _ => Ok(false),
        },
        _ => {
            step.mark = true;
            Ok(false)
        }
    }
}

/// `records` are those of the job's repository.
fn advance(config: &Config, job: &mut Job, records: &[Record], facts: &Facts, step: &mut Step) {
    let known = records.iter().find(|record| record.id == job.backup_id);
    if job.task == Task::Verify && known.is_none_or(|record| record.state != State::Completed) {
        // Whoever waits for the verification must not take it for passed.
        let expired = known.filter(|record| record.state == State::Expired);
        let outcome = Outcome::Prevented("it expired before it was verified".to_owned());
        return file_verification(job, expired, outcome, facts, step);
    }
    match (job.outcome.clone(), &job.runner) {
        (Some(outcome), _) if job.task == Task::Backup => file_backup(config, job, outcome, facts, step),
        (Some(outcome), _) if job.task == Task::Verify => file_verification(job, known, outcome, facts, step),
        (Some(outcome), _) => expiry::file(job, records, outcome, facts, step),
        (None, Some((name, since)))
            if job.progress.is_none() && facts.now - since > START_TIMEOUT.micros() =>
        {
            job.outcome = Some(Outcome::Prevented(format!(
                "the backup worker of \"{name}\" did not start the job; check max_worker_processes there"
            )));
        }
        (None, Some((name, _))) if *name == facts.primary || facts.reachable.contains(name) => {}
        (None, Some(_)) => restart(job),
        (None, None) if job.task == Task::Verify => match is_archived(job, facts, step) {
            Ok(true) => assign(config, job, records, facts, &step.queue),
            Ok(false) => {}
            Err(message) => job.outcome = Some(Outcome::Prevented(message)),
        },
        (None, None)
            if job
                .failures
                .last()
                .is_some_and(|(_, at)| facts.now - at < RETRY_DELAY.micros()) => {}
        (None, None) => assign(config, job, records, facts, &step.queue),
    }
}

pub(super) fn restart(job: &mut Job) {
    (job.runner, job.mark, job.progress, job.outcome) = (None, None, None, None);
}

fn assign(config: &Config, job: &mut Job, records: &[Record], facts: &Facts, queue: &Queue) {
    // Only a backup of the primary clears the finding about a gap. That of a standby begins at the last checkpoint, and
    // so may need the same lost or unusable WAL as the backup that it is to replace.
    let is_remedy = facts.has_gap
        || has_failed_verification(records)
        || facts.audit(job.repo).finding(queue, records).is_some();
    let on_standby = match job.task {
        Task::Backup => config.on_standby && !is_remedy && job.failures.len() + 1 < ATTEMPTS,
        Task::Verify => true,
        Task::Expire => false,
    };
    let is_untried = |name: &&String| job.failures.iter().all(|(failed, _)| failed != *name);
    // Members differ in their hint bits, so another than the full backup's would store more pages.
    let is_full =
        |record: &&Record| record.is_good() && record.backup.as_ref().is_some_and(|it| it.parent.is_none());
    let of_full = records.iter().rfind(is_full).filter(|_| job.task == Task::Backup);
    let preferred = (facts.healthy.iter()).filter(|name| of_full.is_some_and(|full| full.node == **name));
    let standby = preferred
        .chain(&facts.healthy)
        .find(is_untried)
        .filter(|_| on_standby);
    job.runner = Some((standby.unwrap_or(&facts.primary).clone(), facts.now));
}

fn file_backup(config: &Config, job: &mut Job, outcome: Outcome, facts: &Facts, step: &mut Step) {
    // Further attempts in a repository that is known to be down would hold up the others.
    let may_repeat = config.repos.len() == 1 || facts.can_read(job.repo);
    let (node, started_at) = job.runner.clone().unwrap_or_default();
    let (backup, error) = match outcome {
        // A failover has discarded its WAL.
        Outcome::Copied(backup) if !facts.history.contains(backup.timeline, backup.stop_lsn) => {
            return restart(job);
        }
        // The mark's commit must be later than the backup's end, or no recovery could stop at that time.
        Outcome::Copied(backup) if facts.now <= backup.finished_at => return,
        Outcome::Copied(backup) => match is_archived(job, facts, step) {
            Ok(false) => return,
            archived => (Some(backup), archived.err()),
        },
        _ if may_repeat && job.failures.len() + 1 < ATTEMPTS => {
            job.failures.push((node, facts.now));
            return restart(job);
        }
        failed => (None, Some(describe(failed))),
    };
    if error.is_none() || facts.can_read(job.repo) {
        step.queue
            .jobs
            .insert(1, Job::new(Task::Expire, job.backup_id, job.repo));
    }
    step.records.push(Record {
        id: job.backup_id,
        repo: job.repo,
        companions: job.companions.clone(),
        state: if error.is_none() {
            State::Completed
        } else {
            State::Failed
        },
        node,
        started_at,
        finished_at: backup.as_ref().map_or(facts.now, |backup| backup.finished_at),
        backup,
        verified: None,
        error,
        is_untested: false,
    });
    step.ended = Some(Task::Backup);
}

fn file_verification(job: &Job, known: Option<&Record>, outcome: Outcome, facts: &Facts, step: &mut Step) {
    let is_untested = matches!(outcome, Outcome::Prevented(_)) && known.is_some_and(Record::is_good);
    let (verified, error) = match outcome {
        Outcome::Verified { restore_time } => (Some((facts.now, restore_time)), None),
        failed => (None, Some(describe(failed))),
    };
    step.records.extend(known.cloned().map(|record| Record {
        verified,
        error,
        is_untested,
        companions: job.companions.clone(),
        ..record
    }));
    step.ended = Some(Task::Verify);
}

pub(super) fn describe(outcome: Outcome) -> String {
    match outcome {
        Outcome::Failed {
            message,
            hint: Some(hint),
        } => format!("{}. {hint}", message.trim_end_matches('.')),
        Outcome::Failed { message, hint: None } | Outcome::Prevented(message) => message,
        other => format!("unexpected result {other:?}"),
    }
}

#[cfg(test)]
pub(super) mod tests;
