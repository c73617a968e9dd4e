//! Expiry: when retention is applied to a repository, and what that means for the records. It does not wait for a backup
//! to succeed, because none does in a full repository.

use pg_ha_model::Millis;

use super::audit::Audit;
use super::coordinator::{Facts, Step, describe, restart};
use super::{Job, Queue, Record, State, Task, in_repo};
use crate::config::Config;
use crate::job::Outcome;

const RETRY_DELAY: Millis = Millis(60_000);

/// The end of the newest good backup among one repository's records; 0 if there is none. An expiry relies on no later
/// one, which may still fail, or may have failed a verification of which the group has no record.
#[must_use]
pub fn newest_good(records: &[Record], audit: &Audit) -> i64 {
    let good = (records.iter()).filter(|record| record.is_good() && !audit.is_missing(record));
    good.map(|record| record.finished_at).max().unwrap_or(0)
}

/// Queues an expiry after a new configuration, when a backup has become old enough to replace an earlier one, and some
/// time after a failed expiry.
pub(super) fn schedule(config: &Config, queue: &mut Queue, records: &[Record], facts: &Facts) {
    let last = queue.expiry_at.unwrap_or(0);
    for &repo in &config.repos {
        let mut completed = in_repo(records, repo);
        completed.retain(|record| record.state == State::Completed);
        let has_aged = |record: &Record| {
            let at = record.finished_at.saturating_add(config.retention);
            last < at && at <= facts.now
        };
        let is_due = !completed.is_empty() && last < config.configured_at
            || completed.iter().skip(1).any(has_aged)
            || queue.expire_error(repo).is_some()
                && facts.now - last > RETRY_DELAY.micros()
                && facts.can_read(repo);
        if !is_due {
            continue;
        }
        // Another member's clock may have set the time of the configuration.
        queue.expiry_at = Some(facts.now.max(config.configured_at));
        let is_waiting = |job: &Job| job.task == Task::Expire && job.repo == repo && job.runner.is_none();
        if !queue.jobs.iter().any(is_waiting) {
            queue.jobs.push(Job::new(Task::Expire, 0, repo));
        }
    }
    // A backup of the primary does not end before its WAL is archived, so it would keep a new retention from applying.
    let is_stuck = |job: &&mut Job| {
        let is_older = |(_, since): &(String, i64)| *since < config.configured_at;
        job.task == Task::Backup && job.outcome.is_none() && job.runner.as_ref().is_some_and(is_older)
    };
    if facts.archive_error.is_some()
        && queue.jobs.iter().any(|job| job.task == Task::Expire)
        && let Some(job) = queue.jobs.first_mut().filter(is_stuck)
    {
        restart(job);
    }
    // The other jobs may be waiting for the space. A verification that has ended must be filed first.
    let can_wait = |job: &Job| match &job.outcome {
        None => job.runner.is_none(),
        Some(outcome) => matches!(outcome, Outcome::Copied(_)),
    };
    if queue.jobs.first().is_some_and(can_wait) {
        queue.jobs.sort_by_key(|job| job.task != Task::Expire);
    }
}

/// `records` are those of the job's repository.
pub(super) fn file(job: &Job, records: &[Record], outcome: Outcome, facts: &Facts, step: &mut Step) {
    step.ended = Some(Task::Expire);
    let Outcome::Expired { oldest, wal_start } = outcome else {
        step.queue.set_expire_error(job.repo, Some(describe(outcome)));
        step.queue.expiry_at = step.queue.expiry_at.max(Some(facts.now));
        return;
    };
    step.queue.set_expire_error(job.repo, None);
    step.queue.wal_start = step.queue.wal_start.max(wal_start);
    // A loss is reported until there is a new backup.
    let follows_backup = (records.iter()).any(|record| record.id == job.backup_id && record.is_good());
    let audit = facts.audit(job.repo);
    let is_gone = |record: &&Record| {
        record.state == State::Completed
            && oldest.map_or(follows_backup, |oldest| record.finished_at < oldest)
            && (follows_backup || !audit.is_missing(record))
    };
    step.records
        .extend(records.iter().filter(is_gone).map(|record| Record {
            state: State::Expired,
            ..record.clone()
        }));
}
