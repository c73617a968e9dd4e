//! Tests of the coordinator, with the expiries that it schedules.

use super::*;
use crate::config::{Driver, Repository};
use crate::plan::tests::backup;
use crate::registry::Mark;
use crate::registry::summary::tests::record;
use crate::time::SECOND;

pub(in crate::registry) fn config(schedule: Option<&str>) -> Config {
    Config {
        repository: Repository {
            driver: Driver::Directory,
            location: "/b".to_owned(),
            repo: None,
            key_file: None,
        },
        public_key: None,
        on_standby: true,
        schedule: schedule.map(str::to_owned),
        verify_schedule: None,
        retention: 0,
        configured_at: 0,
        repos: vec![1],
    }
}

struct Group {
    config: Config,
    queue: Queue,
    records: Vec<Record>,
    facts: Facts,
}

impl Group {
    fn new(schedule: Option<&str>) -> Group {
        let standbys = vec!["n2".to_owned(), "n3".to_owned()];
        Group {
            config: config(schedule),
            queue: Queue::default(),
            records: Vec::new(),
            facts: Facts {
                now: SECOND,
                primary: "n1".to_owned(),
                healthy: standbys.clone(),
                reachable: standbys,
                history: History::parse(1, ""),
                archived: 0,
                archive_error: None,
                archives_here: true,
                has_gap: false,
                audits: BTreeMap::new(),
                restored: 0,
            },
        }
    }

    /// Steps for some seconds. Returns the runner of the first job.
    fn run(&mut self, seconds: i64) -> Option<&str> {
        for _ in 0..seconds {
            self.facts.now += SECOND;
            let step = step(&self.config, &self.queue, &self.records, &self.facts);
            self.queue = step.queue;
            for record in step.records {
                self.records.retain(|known| known.id != record.id);
                self.records.push(record);
            }
            if step.mark {
                self.queue.jobs[0].mark = Some(Mark {
                    timeline: self.facts.history.timeline,
                    lsn: 90,
                    end: 100,
                    at: self.facts.now,
                });
            }
        }
        Some(&self.queue.jobs.first()?.runner.as_ref()?.0)
    }

    fn finish(&mut self, outcome: Outcome) {
        self.queue.jobs[0].outcome = Some(outcome);
    }
}

#[test]
fn a_backup_counts_once_its_wal_is_archived() {
    let mut group = Group::new(Some("@hourly"));
    assert_eq!(group.run(1), Some("n2"));
    group.finish(Outcome::Copied(backup(1, 50, None)));
    group.run(100);
    assert_eq!(group.records, []);
    group.facts.archived = 100;
    assert_eq!(group.run(2), Some("n1"));
    assert!(group.records[0].is_good() && group.queue.jobs[0].task == Task::Expire);
    group.finish(Outcome::Expired {
        oldest: Some(50),
        wal_start: 49,
    });
    assert_eq!(group.run(3), None);
    assert!(group.records[0].is_good());
    // Missed periods yield one backup.
    group.facts.now += 5 * 3600 * SECOND;
    group.run(3);
    assert_eq!((group.queue.last_id, group.queue.jobs.len()), (2, 1));
}

#[test]
fn a_dead_archive_fails_the_backup() {
    let mut group = Group::new(Some("@daily"));
    group.run(1);
    group.finish(Outcome::Copied(backup(1, 50, None)));
    group.facts.archive_error = Some("disk full".to_owned());
    group.run(65);
    assert_eq!(tasks(&group), [(Task::Expire, 1, 1)]);
    assert_eq!(group.records[0].state, State::Failed);
    assert_eq!(crate::registry::unusable(&group.records), ["50"]);
}

#[test]
fn a_job_moves_on_after_a_loss_a_failover_or_a_failure() {
    let mut group = Group::new(None);
    assert_eq!(
        (group.queue.request_backup(&[1]), group.queue.request_backup(&[1])),
        (Some(1), Some(1))
    );
    assert_eq!(group.run(1), Some("n2"));
    group.facts.healthy.remove(0);
    assert_eq!(group.run(2), Some("n2"));
    group.facts.reachable.remove(0);
    assert_eq!(group.run(2), Some("n3"));
    group.finish(Outcome::Copied(backup(1, 50, None)));
    group.facts.history = History::parse(2, "1 0/10");
    for runner in ["n3", "n1", "n1"] {
        assert_eq!(group.run(4), Some(runner));
        assert_eq!(
            (&group.queue.jobs[0].outcome, &group.records[..]),
            (&None, &[][..])
        );
        group.finish(failure());
    }
    assert_eq!(group.run(1), None);
    assert_eq!(group.records[0].error.as_deref(), Some("no space"));
}

#[test]
fn a_gap_starts_one_backup_on_the_primary() {
    let mut group = Group::new(None);
    group.facts.has_gap = true;
    assert_eq!(group.run(5), Some("n1"));
    assert_eq!(group.queue.jobs.len(), 1);
}

#[test]
fn the_first_scheduled_backup_is_verified() {
    let mut group = Group::new(Some("@daily"));
    group.config.verify_schedule = Some("@daily".to_owned());
    group.facts.archived = 100;
    group.run(1);
    group.finish(Outcome::Copied(backup(1, 50, None)));
    group.run(3);
    group.finish(Outcome::Expired {
        oldest: Some(50),
        wal_start: 49,
    });
    assert_eq!(group.run(3), Some("n2"));
    group.finish(Outcome::Verified { restore_time: 7 });
    assert_eq!(group.run(1), None);
    assert_eq!(group.records[0].verified, Some((group.facts.now, 7)));
    // A full scratch disk neither condemns a backup nor clears a damaged one.
    let prevented = Outcome::Prevented("no space".to_owned());
    let damaged = Outcome::Failed {
        message: "checksum".to_owned(),
        hint: None,
    };
    for (outcome, is_good) in [(prevented.clone(), true), (damaged, false), (prevented, false)] {
        group.queue.request_verification(&[(1, 1)]);
        group.run(2);
        group.finish(outcome);
        group.run(1);
        assert_eq!(
            (group.records[0].is_good(), group.records[0].error.is_some()),
            (is_good, true)
        );
    }
}

fn failure() -> Outcome {
    Outcome::Failed {
        message: "no space".to_owned(),
        hint: None,
    }
}

fn expired(oldest: i64) -> Outcome {
    Outcome::Expired {
        oldest: Some(oldest),
        wal_start: 0,
    }
}

/// A group with the backups 1 to 3, and a retention of 100 s.
fn with_backups() -> Group {
    let mut group = Group::new(None);
    group.config.retention = 100 * SECOND;
    (group.records, group.queue.last_id) = ((1..=3).map(record).collect(), 3);
    group
}

fn tasks(group: &Group) -> Vec<(Task, i64, u32)> {
    let jobs = group.queue.jobs.iter();
    jobs.map(|job| (job.task, job.backup_id, job.repo)).collect()
}

fn states(group: &Group) -> Vec<State> {
    group.records.iter().map(|record| record.state).collect()
}

#[test]
fn a_new_retention_applies_before_a_backup_that_waits_for_the_archive() {
    let mut group = with_backups();
    group.queue.request_backup(&[1]);
    group.run(1);
    group.config.configured_at = group.facts.now;
    group.run(2);
    assert_eq!(tasks(&group), [(Task::Backup, 4, 1), (Task::Expire, 0, 1)]);
    group.finish(Outcome::Copied(backup(1, 50, None)));
    assert_eq!(group.run(1), Some("n1"));
    group.finish(expired(30));
    group.run(5);
    assert_eq!(tasks(&group), [(Task::Backup, 4, 1)]);
    group.records.sort_by_key(|record| record.id);
    assert_eq!(states(&group), [State::Expired, State::Expired, State::Completed]);
}

#[test]
fn only_a_new_retention_interrupts_a_backup_while_the_archiver_fails() {
    let mut group = with_backups();
    group.queue.request_backup(&[1]);
    group.run(1);
    group.queue.jobs[0].progress = Some("copying".to_owned());
    group.facts.archive_error = Some("disk full".to_owned());
    group.run(110);
    assert_eq!(tasks(&group), [(Task::Backup, 4, 1), (Task::Expire, 0, 1)]);
    group.config.configured_at = group.facts.now;
    assert_eq!(group.run(1), Some("n1"));
    assert_eq!(tasks(&group), [(Task::Expire, 0, 1), (Task::Backup, 4, 1)]);
    group.finish(failure());
    assert_eq!(group.run(2), Some("n2"));
    group.queue.jobs[0].progress = Some("copying".to_owned());
    group.run(100);
    assert_eq!(tasks(&group), [(Task::Backup, 4, 1), (Task::Expire, 0, 1)]);
    assert_eq!(group.queue.jobs[0].failures, []);
}

#[test]
fn a_failed_verification_is_filed_before_an_expiry_runs() {
    let mut group = with_backups();
    group.facts.archived = 100;
    group.queue.request_verification(&[(3, 1)]);
    group.run(2);
    group.finish(failure());
    group.config.configured_at = group.facts.now;
    assert_eq!(group.run(1), None);
    assert_eq!(crate::registry::unusable(&group.records), ["30"]);
    assert_eq!(tasks(&group), [(Task::Expire, 0, 1)]);
}

#[test]
fn backups_expire_as_they_age_and_a_failed_expiry_is_repeated() {
    let mut group = with_backups();
    assert_eq!(group.run(90), None);
    assert_eq!(group.run(20), Some("n1"));
    group.finish(failure());
    assert_eq!(
        (group.run(50).is_none(), group.queue.expire_error(1)),
        (true, Some("no space"))
    );
    assert_eq!(group.run(20), Some("n1"));
    group.finish(expired(30));
    assert_eq!(
        (group.run(500).is_none(), group.queue.expire_error(1)),
        (true, None)
    );
}

#[test]
fn an_expiry_neither_hides_a_loss_nor_relies_on_unknown_backups() {
    let mut group = with_backups();
    let lost = |missing: &[i64]| Audit {
        missing: missing.to_vec(),
        ..Audit::default()
    };
    group.facts.audits.insert(1, lost(&[1]));
    group.config.configured_at = 1;
    group.run(1);
    group.finish(expired(20));
    group.run(1);
    assert_eq!(states(&group), [State::Completed; 3]);
    let newest = |missing| crate::registry::newest_good(&group.records, &lost(missing));
    assert_eq!((newest(&[1]), newest(&[3]), newest(&[1, 2, 3])), (30, 20, 0));
}

#[test]
fn the_backup_after_a_failed_verification_runs_on_the_primary() {
    let mut group = with_backups();
    group.records[2].error = Some("the WAL creates a tablespace".to_owned());
    group.queue.request_backup(&[1]);
    assert_eq!(group.run(1), Some("n1"));
}

#[test]
fn a_repository_that_is_down_comes_last_and_fails_alone() {
    let mut group = Group::new(Some("@daily"));
    (group.config.repos, group.config.verify_schedule) = (vec![1, 2], Some("@daily".to_owned()));
    let down = Audit {
        error: Some("no route".to_owned()),
        ..Audit::default()
    };
    group.facts.audits.insert(1, down);
    group.facts.archived = 100;
    group.run(1);
    assert_eq!(
        tasks(&group),
        [
            (Task::Backup, 1, 2),
            (Task::Backup, 2, 1),
            (Task::Verify, 1, 2),
            (Task::Verify, 2, 1)
        ]
    );
    let verified = Outcome::Verified { restore_time: 7 };
    for outcome in [
        Outcome::Copied(backup(1, 50, None)),
        expired(50),
        failure(),
        verified,
    ] {
        group.finish(outcome);
        group.run(4);
    }
    assert_eq!(tasks(&group), []);
    group.records.sort_by_key(|record| record.id);
    assert_eq!(states(&group), [State::Completed, State::Failed]);
    assert!(group.records[0].verified.is_some() && group.records[0].companions == [2]);
}

#[test]
fn an_expiry_leaves_the_records_of_other_repositories() {
    let mut group = with_backups();
    (group.config.repos, group.records[0].repo) = (vec![1, 2], 2);
    group.run(110);
    assert_eq!(tasks(&group), [(Task::Expire, 0, 1)]);
    group.finish(expired(30));
    group.run(1);
    group.records.sort_by_key(|record| record.id);
    assert_eq!(
        states(&group),
        [State::Completed, State::Expired, State::Completed]
    );
}

#[test]
fn a_backup_can_follow_a_restore_to_before_the_archive_was_configured() {
    let mut group = Group::new(None);
    group.queue.wal_start = 0x900;
    group.facts.history = History::parse(9, "1 0/500");
    group.facts.restored = 9;
    group.run(1);
    assert_eq!(group.queue.wal_start, 0x500);
}

#[test]
fn a_restore_of_the_group_is_followed_by_one_backup() {
    let mut group = Group::new(None);
    group.records.push(record(1));
    group.queue.request_verification(&[(1, 1)]);
    group.queue.last_id = 1;
    group.facts.restored = 9;
    group.run(3);
    let jobs = Vec::from_iter(group.queue.jobs.iter().map(|job| (job.task, job.backup_id)));
    assert_eq!(jobs, [(Task::Backup, 2)]);
}
