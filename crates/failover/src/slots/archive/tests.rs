//! The tracker against a model of `pg_wal`, the archiver and the archive.

use std::collections::BTreeSet;

use pg_ha_model::Lsn;
use pg_ha_model::group::WalEnd;
use proptest::prelude::*;

use super::*;

const SIZE: u64 = 16 << 20;

fn segment(timeline: u32, number: u64) -> WalFile {
    let timeline = Timeline(timeline);
    WalFile::Segment { timeline, number }
}

fn history(timeline: u32) -> WalFile {
    WalFile::History(Timeline(timeline))
}

/// A server whose `archive_command` rejects files that the archive has.
struct Server {
    tracker: Tracker,
    now: u64,
    primary: bool,
    always: bool,
    history: TimelineHistory,
    end: u64,
    files: BTreeMap<WalFile, FileStatus>,
    stats: ArchiverStats,
    backup_timeline: Option<Timeline>,
    archive: Vec<WalFile>,
    truncated: BTreeSet<WalFile>,
    archive_is_up: bool,
    can_probe: bool,
    reports: Vec<Task>,
}

impl Server {
    /// A standby on timeline 1 with the segments from `first` to 20. The primary has reported those before `next`.
    fn standby(first: u64, next: u64) -> Server {
        let mut server = Server {
            tracker: Tracker::default(),
            now: 0,
            primary: false,
            always: false,
            history: TimelineHistory {
                current: Timeline(1),
                past: Vec::new(),
                segment_size: SIZE,
            },
            end: 20,
            files: (first..20)
                .map(|number| (segment(1, number), FileStatus::Done))
                .collect(),
            stats: ArchiverStats::default(),
            backup_timeline: None,
            archive: (1..next).map(|number| segment(1, number)).collect(),
            truncated: BTreeSet::new(),
            archive_is_up: true,
            can_probe: false,
            reports: Vec::new(),
        };
        let watermark = Watermark {
            timeline: Timeline(1),
            next,
            history: Timeline(1),
        };
        let primary = Progress {
            watermark: Some(watermark),
            ..Progress::default()
        };
        server.tracker.follow(&primary, &server.history);
        server.run(1);
        server
    }

    fn promote(&mut self, timeline: u32) {
        for skipped in self.history.current.0 + 1..timeline {
            self.files.insert(history(skipped), FileStatus::Unmarked);
        }
        self.history.past.push(WalEnd {
            timeline: self.history.current,
            lsn: Lsn(self.end * SIZE + 100),
        });
        self.history.current = Timeline(timeline);
        self.files.insert(history(timeline), FileStatus::Ready);
        self.primary = true;
    }

    fn switch(&mut self) {
        self.files
            .insert(self.history.segment(self.end), FileStatus::Ready);
        self.end += 1;
    }

    fn presence(&self, file: WalFile) -> Presence {
        match () {
            () if !self.can_probe || !self.archive_is_up => Presence::Unknown,
            () if self.truncated.contains(&file) => Presence::Damaged,
            () if self.archive.contains(&file) => Presence::Archived,
            () => Presence::Absent,
        }
    }

    /// Steps of a tenth of a second, each with one attempt of the archiver.
    fn run(&mut self, steps: usize) {
        for _ in 0..steps {
            self.now += 100;
            let tasks = self.tracker.step(&Observation {
                now: Millis(self.now),
                primary: self.primary,
                always: self.always,
                history: &self.history,
                end: self.end,
                files: &self.files,
                stats: self.stats,
                backup_timeline: self.backup_timeline,
            });
            for task in tasks {
                match task {
                    Task::Mark(file, status) => drop(self.files.insert(file, status)),
                    Task::Probe(files) => {
                        let results: Vec<_> =
                            files.iter().map(|file| (*file, self.presence(*file))).collect();
                        self.tracker.probed(&results);
                    }
                    Task::GiveUp(file) => {
                        self.files.insert(file, FileStatus::Done);
                        self.reports.push(task);
                    }
                    Task::Fill(mut files) => {
                        files.retain(|_| self.archive_is_up);
                        self.archive.extend(&files);
                        self.tracker.filled(&files);
                    }
                    Task::SwitchWal => self.switch(),
                    Task::WakeArchiver | Task::ReportInherited(_) => {}
                    Task::ReportGap(_) | Task::ReportNoGaps => self.reports.push(task),
                }
            }
            let ready = self
                .files
                .iter()
                .find(|(_, status)| **status == FileStatus::Ready);
            let Some(file) = ready.map(|(file, _)| *file).filter(|_| self.primary) else {
                continue;
            };
            if self.archive_is_up && !self.archive.contains(&file) && !self.truncated.contains(&file) {
                self.archive.push(file);
                self.files.insert(file, FileStatus::Done);
                self.stats.archived += 1;
            } else {
                self.stats.failed += 1;
                self.stats.last_failed = Some(file);
            }
        }
    }

    fn next(&self) -> u64 {
        self.tracker.progress().watermark.unwrap().next
    }

    fn assert_complete(&self) {
        let histories = (2..=self.history.current.0).map(history);
        for file in (1..self.end)
            .map(|number| self.history.segment(number))
            .chain(histories)
        {
            assert!(self.archive.contains(&file), "{file:?} is not archived");
        }
        assert_eq!(self.next(), self.end);
        assert!(!self.tracker.is_busy());
    }
}

#[test]
fn a_promoted_standby_archives_what_the_primary_had_not() {
    let mut server = Server::standby(5, 10);
    server.promote(2);
    server.run(30);
    server.assert_complete();
    assert_eq!((server.stats.archived, server.stats.failed), (11, 0));
}

#[test]
fn a_duplicate_that_a_probe_finds_is_not_sent() {
    let mut server = Server::standby(5, 10);
    server.archive.extend([segment(1, 10), segment(1, 11)]);
    server.can_probe = true;
    server.promote(2);
    server.run(30);
    server.assert_complete();
    assert_eq!((server.stats.failed, server.reports), (0, vec![]));
}

#[test]
fn a_duplicate_that_cannot_be_probed_is_given_up() {
    let mut server = Server::standby(5, 19);
    server.archive.push(segment(1, 19));
    server.promote(2);
    server.run(200);
    server.assert_complete();
    assert_eq!(server.reports, [Task::GiveUp(segment(1, 19))]);
}

#[test]
fn an_archive_that_is_down_loses_nothing_and_causes_one_switch() {
    let mut server = Server::standby(5, 10);
    server.promote(2);
    server.run(6);
    server.archive_is_up = false;
    server.run(2000);
    assert_eq!(server.end, 21);
    server.archive_is_up = true;
    server.run(100);
    server.assert_complete();
    assert_eq!(server.reports, []);
}

#[test]
fn a_truncated_copy_is_reported_and_does_not_block_later_files() {
    let mut server = Server::standby(5, 10);
    server.truncated.insert(segment(1, 10));
    server.can_probe = true;
    server.promote(2);
    server.run(1000);
    assert_eq!(
        (server.tracker.damaged(), server.next()),
        (vec![segment(1, 10)], 10)
    );
    assert!(server.archive.contains(&segment(1, 19)));
    server.truncated.clear();
    server.run(150);
    server.assert_complete();
}

#[test]
fn placeholders_follow_the_real_history_file() {
    let mut server = Server::standby(5, 20);
    server.archive_is_up = false;
    server.promote(5);
    server.run(100);
    server.archive.push(history(2));
    (server.archive_is_up, server.can_probe) = (true, true);
    server.run(30);
    assert_eq!(server.archive[19..], [2, 5, 3, 4].map(history));
    assert_eq!(server.tracker.progress().watermark.unwrap().history, Timeline(5));
}

#[test]
fn missing_segments_are_a_gap_until_they_are_found_or_a_backup_is_taken() {
    let gap = Gap {
        first: 10,
        last: 11,
        found_on: Timeline(2),
    };
    for filled in [true, false] {
        let mut server = Server::standby(12, 10);
        (server.can_probe, server.backup_timeline) = (true, Some(Timeline(1)));
        server.promote(2);
        server.run(200);
        assert_eq!(
            (server.tracker.progress().gaps.as_slice(), server.next()),
            (&[gap][..], 20)
        );
        if filled {
            server.archive.extend([segment(1, 10), segment(1, 11)]);
        } else {
            server.backup_timeline = Some(Timeline(2));
        }
        server.run(200);
        assert_eq!(server.reports, [Task::ReportGap(gap), Task::ReportNoGaps]);
    }
}

#[test]
fn a_watermark_beyond_the_fork_does_not_cover_the_new_timeline() {
    let mut server = Server::standby(5, 25);
    server.archive_is_up = false;
    server.promote(2);
    server.switch();
    server.run(5);
    assert_eq!(server.next(), 20);
}

#[test]
fn stale_and_discarded_files_are_not_sent() {
    let mut server = Server::standby(5, 20);
    server.history.past.push(WalEnd {
        timeline: Timeline(1),
        lsn: Lsn(20 * SIZE + 8),
    });
    server.history.current = Timeline(2);
    for number in [18, 20, 21] {
        server.files.insert(segment(1, number), FileStatus::Ready);
    }
    server.run(1);
    assert!(server.files.values().all(|status| *status == FileStatus::Done));
}

#[test]
fn a_standby_that_archives_by_itself_keeps_its_queue() {
    let mut server = Server::standby(5, 20);
    server.always = true;
    server.archive.pop();
    server.files.insert(segment(1, 19), FileStatus::Ready);
    server.run(5);
    server.promote(2);
    server.run(10);
    server.assert_complete();
}

#[test]
fn a_segment_archived_just_before_a_crash_does_not_block() {
    let mut server = Server::standby(5, 20);
    server.promote(2);
    server.run(5);
    server.switch();
    server.archive.push(segment(2, 20));
    server.can_probe = true;
    server.tracker = Tracker::new(server.tracker.progress().clone());
    server.run(20);
    server.assert_complete();
}

#[test]
fn retention_is_bounded_by_the_limit_and_by_the_files_present() {
    let server = Server::standby(8, 5);
    let seen = Observation {
        now: Millis(0),
        primary: false,
        always: false,
        history: &server.history,
        end: server.end,
        files: &server.files,
        stats: server.stats,
        backup_timeline: None,
    };
    assert_eq!(server.tracker.needed_from(&seen), Some(5));
    assert_eq!(server.tracker.retain_from(&seen, 100), Some(8));
    assert_eq!(server.tracker.retain_from(&seen, 4), Some(16));
}

#[test]
fn the_destination_is_the_one_plain_path_of_a_command() {
    for (text, path) in [
        ("test ! -f /a/%f && cp %p /a/%f", Some("/a/%f")),
        ("[ ! -e \"/a/%f.gz\" ] && gzip <%p >/a/%f.gz", Some("/a/%f.gz")),
        ("cp %p /a/%f && cp %p /b/%f", None),
        ("cp %p $HOME/%f", None),
        ("archive.sh %p %f", None),
        ("pgbackrest archive-push %p", None),
    ] {
        assert_eq!(command::destination(text), path, "{text}");
    }
    assert_eq!(command::expand("cp /a/%f %p %% %x", "n", "t"), "cp /a/n t % %x");
    assert_eq!(command::compare(16, 16, true), Presence::Archived);
    assert_eq!(command::compare(16, 0, true), Presence::Damaged);
    assert_eq!(command::compare(16, 16, false), Presence::Damaged);
    assert_eq!(command::compare(16, 3, false), Presence::Unknown);
}

proptest! {
    #![proptest_config(ProptestConfig { failure_persistence: None, ..ProptestConfig::default() })]

    /// Restarts, further promotions and one outage at any moment, with any number of unreported duplicates.
    #[test]
    fn the_archive_ends_complete(
        duplicates in 0_u64..4,
        can_probe in any::<bool>(),
        outage in (0_usize..12, 0_usize..12),
        events in prop::collection::vec((0_u8..4, 1_usize..30), 0..12),
    ) {
        let mut server = Server::standby(5, 10);
        server.archive.extend((10..10 + duplicates).map(|number| segment(1, number)));
        server.can_probe = can_probe;
        server.promote(2);
        for (index, (event, steps)) in events.into_iter().enumerate() {
            server.archive_is_up = !(outage.0..outage.1).contains(&index);
            server.run(steps);
            match event {
                0 => server.tracker = Tracker::new(server.tracker.progress().clone()),
                1 => server.switch(),
                _ => {
                    server.primary = false;
                    server.files.values_mut().for_each(|status| *status = FileStatus::Done);
                    server.run(1);
                    server.promote(server.history.current.0 + u32::from(event) - 1);
                }
            }
        }
        server.archive_is_up = true;
        server.run(1000);
        server.assert_complete();
    }
}
