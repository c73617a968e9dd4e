//! The summary of a registry: the recoverable window, and whether a backup or a verification is overdue.

use super::audit::Audit;
use super::{Queue, Record, State, Task, has_failed_verification};
use crate::config::{Config, next_run};
use crate::time::DAY;

/// What `ha.status_archive` and `ha.doctor()` say about the backups.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Summary {
    /// The first and last time that a restore can reach without meeting a gap.
    pub window: Option<(i64, i64)>,
    pub next_backup_at: Option<i64>,
    pub last_backup_at: Option<i64>,
    pub last_verified_at: Option<i64>,
    pub backup_overdue: bool,
    pub verification_overdue: bool,
}

impl Summary {
    /// The summary of two repositories: a restore can use the better one, and each must have its backups in time.
    #[must_use]
    pub fn merge(self, other: Summary) -> Summary {
        let windows = self.window.into_iter().chain(other.window);
        Summary {
            window: windows.max_by_key(|(from, to)| (*to, std::cmp::Reverse(*from))),
            next_backup_at: self.next_backup_at,
            last_backup_at: self.last_backup_at.max(other.last_backup_at),
            last_verified_at: self.last_verified_at.max(other.last_verified_at),
            backup_overdue: self.backup_overdue || other.backup_overdue,
            verification_overdue: self.verification_overdue || other.verification_overdue,
        }
    }
}

/// The summary of one repository, from its records and audit. `last_commit` is the time of the newest commit that is
/// known to be in it.
#[must_use]
pub fn summarize(
    config: &Config,
    queue: &Queue,
    records: &[Record],
    audit: &Audit,
    last_commit: Option<i64>,
    now: i64,
) -> Summary {
    let good = || {
        records
            .iter()
            .filter(|record| record.is_good() && !audit.is_missing(record))
    };
    let last_backup_at = good().map(|record| record.finished_at).max();
    let last_verified_at = good().filter_map(|record| Some(record.verified?.0)).max();
    let from = good()
        .filter(|record| Some(record.started_at) >= queue.gap_at && !audit.cut_off.contains(&record.id))
        .filter(|record| record.backup.as_ref().is_some_and(|backup| !backup.has_wal))
        .map(|record| record.finished_at)
        .min();
    // A recovery stops at the first commit after its target, so there has to be one.
    let to = last_backup_at.max(last_commit.map(|commit| commit - 1));
    // A job has until the next one is due.
    let is_late = |schedule: &Option<String>, last: i64| {
        let due = next_run(schedule.as_deref(), last.max(config.configured_at))?;
        Some(next_run(schedule.as_deref(), due)?.min(due + DAY) < now)
    };
    let newest_failed = records.last().is_some_and(|record| record.state == State::Failed);
    let backup_overdue = match last_backup_at {
        None => {
            queue.jobs.iter().all(|job| job.task != Task::Backup)
                || is_late(&config.schedule, 0) == Some(true)
        }
        Some(last) => is_late(&config.schedule, last).unwrap_or(now - last > config.retention.max(DAY)),
    };
    let completed = || records.iter().filter(|record| record.state == State::Completed);
    let verification_overdue = match last_verified_at {
        _ if has_failed_verification(records) => true,
        Some(last) => is_late(&config.verify_schedule, last) == Some(true),
        // The verified backup may have expired before the next verification is due.
        None => {
            let last = records.iter().filter_map(|record| Some(record.verified?.0)).max();
            let late = last.and_then(|last| is_late(&config.verify_schedule, last));
            completed().next().is_some()
                && late.unwrap_or(queue.jobs.iter().all(|job| job.task != Task::Verify))
        }
    };
    let since = queue.backup_scheduled_at.unwrap_or(0).max(config.configured_at);
    Summary {
        window: from.zip(to),
        next_backup_at: next_run(config.schedule.as_deref(), since),
        last_backup_at,
        last_verified_at,
        backup_overdue: backup_overdue || newest_failed,
        verification_overdue,
    }
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;
    use crate::plan::tests::backup;
    use crate::registry::coordinator::tests::config;
    use crate::registry::least_useful;

    pub(in crate::registry) fn record(id: i64) -> Record {
        Record {
            id,
            repo: 1,
            companions: Vec::new(),
            state: State::Completed,
            node: "n1".to_owned(),
            started_at: id * 10 - 5,
            finished_at: id * 10,
            backup: Some(backup(1, id.cast_unsigned() * 10, None)),
            verified: None,
            error: None,
            is_untested: false,
        }
    }

    #[test]
    fn the_window_begins_after_the_last_gap() {
        let records = [record(1), record(2)];
        let window = |gap_at| {
            let queue = Queue {
                gap_at,
                ..Queue::default()
            };
            summarize(&config(None), &queue, &records, &Audit::default(), Some(100), 200).window
        };
        assert_eq!(window(None), Some((10, 99)));
        assert_eq!(window(Some(12)), Some((20, 99)));
        assert_eq!(window(Some(18)), None);
    }

    #[test]
    fn stale_and_unverified_backups_are_overdue() {
        let overdue = |records: &[Record], now| {
            let summary = summarize(
                &config(Some("@daily")),
                &Queue::default(),
                records,
                &Audit::default(),
                None,
                now,
            );
            (summary.backup_overdue, summary.verification_overdue)
        };
        let verified = Record {
            verified: Some((11, 1)),
            ..record(1)
        };
        let damaged = Record {
            error: Some("checksum".to_owned()),
            ..record(2)
        };
        assert_eq!(overdue(&[], 1), (true, false));
        assert_eq!(overdue(&[record(1)], DAY + 1), (false, true));
        assert_eq!(
            overdue(&[verified.clone(), record(2)], 2 * DAY + 1),
            (true, false)
        );
        assert_eq!(overdue(&[verified, damaged], 30), (false, true));
    }

    #[test]
    fn the_records_behind_the_summary_are_dropped_last() {
        let mut records: Vec<Record> = (1..=15).map(record).collect();
        records[1].verified = Some((30, 1));
        assert_eq!(least_useful(&records), Some(3));
        records[3].state = State::Expired;
        assert_eq!(least_useful(&records), Some(4));
        records[3].state = State::Completed;
        records[2].repo = 2;
        assert_eq!(least_useful(&records), Some(4));
        records[0].state = State::Expired;
        assert_eq!(least_useful(&records), Some(4));
    }
}
