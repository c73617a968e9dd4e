//! The WAL archive across changes of primary: what a standby retains, and what a new primary archives for its
//! predecessors.
//!
//! PostgreSQL marks every file that a standby receives as archived. So the primary reports how far the archive really is
//! (the [`Watermark`]), standbys retain WAL from there, and a promoted standby queues these *inherited* files for its own
//! archiver. [`Tracker::step`] is that policy; `docs/internals/backups.md` explains it.

pub mod command;
mod file;
mod filler;
mod retry;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;

use pg_ha_model::{Millis, Timeline};

pub use file::TimelineHistory;
use filler::Filler;
pub use pg_ha_model::wal::WalFile;
pub use retry::Presence;
use retry::Retries;

/// The most gaps that are listed; older ones are merged.
const MAX_GAPS: usize = 8;
/// The most files in one probe.
const MAX_PROBED: usize = 64;
/// Between two checks whether a gap was filled, for example by the old primary.
const GAP_PROBE_INTERVAL: Millis = Millis(10_000);

/// How far the archive is complete.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Watermark {
    /// The timeline of the last archived segment.
    pub timeline: Timeline,
    /// The number of the first segment that is not known to be archived.
    pub next: u64,
    /// All history files up to this timeline are archived.
    pub history: Timeline,
}

/// Segments that an earlier primary did not report as archived and its successor did not have.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Gap {
    /// The number of the first segment.
    pub first: u64,
    /// The number of the last segment.
    pub last: u64,
    /// The timeline of the primary that found the gap. A base backup taken on it or later does not need these segments.
    pub found_on: Timeline,
}

/// This server's role at the last step.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum LastRole {
    /// It was never observed: its status files are taken as true.
    #[default]
    Unknown,
    /// A standby: its `.done` files mean nothing.
    Standby,
    /// The primary on this timeline, with the status of all inherited files reset.
    Primary(Timeline),
}

/// The part of the tracker that survives a restart.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Progress {
    /// None: no primary has reported one.
    pub watermark: Option<Watermark>,
    /// See [`LastRole`].
    pub role: LastRole,
    /// Oldest first.
    pub gaps: Vec<Gap>,
    /// The gaps that a later base backup does not need. Earlier ones do, so a member that has their segments fills them.
    pub superseded: Vec<Gap>,
}

/// The entry of a file in `pg_wal/archive_status`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FileStatus {
    /// None. The archiver skips the file, and a primary does not remove it.
    Unmarked,
    /// `.ready`
    Ready,
    /// `.done`
    Done,
}

/// The counters of `pg_stat_archiver`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct ArchiverStats {
    /// Files archived.
    pub archived: u64,
    /// Failed attempts.
    pub failed: u64,
    /// The file of the last failed attempt.
    pub last_failed: Option<WalFile>,
}

/// The input of a step.
#[derive(Debug, Clone, Copy)]
pub struct Observation<'a> {
    /// The time.
    pub now: Millis,
    /// Whether the server is out of recovery.
    pub primary: bool,
    /// Whether `archive_mode` is `always`.
    pub always: bool,
    /// The server's timelines.
    pub history: &'a TimelineHistory,
    /// The number of the segment that is being written. It is read before `files`.
    pub end: u64,
    /// The files in `pg_wal`.
    pub files: &'a BTreeMap<WalFile, FileStatus>,
    /// The archiver's counters.
    pub stats: ArchiverStats,
    /// The timeline of the newest base backup that a user took on this server.
    pub backup_timeline: Option<Timeline>,
}

impl Observation<'_> {
    fn status(&self, file: WalFile) -> Option<FileStatus> {
        self.files.get(&file).copied()
    }

    fn segment_status(&self, number: u64) -> Option<FileStatus> {
        self.status(self.history.segment(number))
    }

    /// The first segment from which `pg_wal` is complete up to the end.
    pub fn oldest(&self) -> u64 {
        (0..self.end)
            .rev()
            .find(|number| self.segment_status(*number).is_none())
            .map_or(0, |missing| missing + 1)
    }

    fn ready(&self) -> impl Iterator<Item = WalFile> {
        let ready = self
            .files
            .iter()
            .filter(|(_, status)| **status == FileStatus::Ready);
        ready.map(|(file, _)| *file)
    }

    fn first_ready_segment(&self) -> Option<u64> {
        self.ready().find_map(|file| self.history.number_of(file))
    }

    /// The timeline before the first history file above `from` that is not archived.
    fn archived_history(&self, from: Timeline) -> Timeline {
        let waiting = self.files.iter().find_map(|(file, status)| match file {
            WalFile::History(timeline) if *timeline > from && *status != FileStatus::Done => Some(*timeline),
            _ => None,
        });
        let before = waiting.map_or(u32::MAX, |timeline| timeline.0.saturating_sub(1));
        Timeline(before.min(self.history.current.0))
    }
}

/// The output of a step.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Task {
    /// Sets the status of a file. It must be durable before the [`Progress`] is.
    Mark(WalFile, FileStatus),
    /// Looks for these files in the archive, then calls [`Tracker::probed`].
    Probe(Vec<WalFile>),
    /// Keeps a copy of a file that the archive rejects while it accepts others, then marks it as archived.
    GiveUp(WalFile),
    /// Archives these segments of gaps in this order, without the archiver, then calls [`Tracker::filled`].
    Fill(Vec<WalFile>),
    /// Completes the current segment, so that the archiver has a new file to try.
    SwitchWal,
    /// Makes the archiver try again.
    WakeArchiver,
    /// Reports that this many segments of earlier primaries are queued.
    ReportInherited(u64),
    /// Reports a new gap.
    ReportGap(Gap),
    /// Reports that the last gap was filled, or is older than a base backup.
    ReportNoGaps,
}

/// One member's knowledge of the archive.
#[derive(Debug, Default)]
pub struct Tracker {
    progress: Progress,
    /// With `archive_mode = always`: from this segment on, `.done` was written by this server's archiver.
    self_archived_from: Option<u64>,
    retries: Retries,
    gaps_probed: Option<Millis>,
    /// Segments of gaps that a probe has found since the last step.
    found: Vec<u64>,
    filler: Filler,
}

impl Tracker {
    /// Continues from stored progress.
    pub fn new(progress: Progress) -> Tracker {
        Tracker {
            progress,
            ..Tracker::default()
        }
    }

    /// The progress, which is stored and which a primary sends to its standbys.
    pub fn progress(&self) -> &Progress {
        &self.progress
    }

    /// On a standby: takes the primary's report. Without a watermark the primary does not archive.
    pub fn follow(&mut self, primary: &Progress, history: &TimelineHistory) {
        // A watermark on a timeline that this standby has not reached says nothing about its WAL yet.
        if primary
            .watermark
            .is_none_or(|watermark| history.locate(watermark).is_some())
        {
            self.progress.watermark = primary.watermark;
        }
        self.progress.gaps = primary.gaps.iter().take(MAX_GAPS).copied().collect();
        self.progress.superseded = primary.superseded.iter().take(MAX_GAPS).copied().collect();
    }

    /// Takes the result of [`Task::Fill`]: the segments that the archive has now.
    pub fn filled(&mut self, files: &[WalFile]) {
        self.filler.filled(files);
    }

    /// Takes the result of [`Task::Probe`]. Files that are not listed count as [`Presence::Unknown`].
    pub fn probed(&mut self, results: &[(WalFile, Presence)]) {
        self.retries.probed(results);
        self.found
            .extend(results.iter().filter_map(|result| match result {
                (WalFile::Segment { number, .. }, Presence::Archived) => Some(*number),
                _ => None,
            }));
    }

    /// Whether inherited files still wait for the archiver.
    pub fn is_busy(&self) -> bool {
        self.retries.is_busy()
    }

    /// The files that the archive has with other contents.
    pub fn damaged(&self) -> Vec<WalFile> {
        self.retries.damaged()
    }

    /// The first segment that the archive may still need from this server.
    pub fn needed_from(&self, seen: &Observation<'_>) -> Option<u64> {
        let next = seen.history.locate(self.progress.watermark?)?;
        Some(next.min(seen.end))
    }

    /// The first segment to retain, if at most `limit` complete segments may be. The segments of a gap are here already,
    /// so only those after it count.
    pub fn retain_from(&self, seen: &Observation<'_>, limit: u64) -> Option<u64> {
        let floor = seen.end.saturating_sub(limit);
        let waiting = self.needed_from(seen)?.max(seen.oldest()).max(floor);
        let missing = self.filler.missing(&self.progress, seen);
        let kept = missing
            .filter(|(_, gap)| gap.last >= floor)
            .map(|(number, _)| number);
        kept.chain([waiting]).min()
    }

    /// Decides what to do. If a task fails, the caller starts again with the progress from before this step.
    pub fn step(&mut self, seen: &Observation<'_>) -> Vec<Task> {
        let mut tasks = Vec::new();
        if seen.always {
            self.self_archived_from.get_or_insert(seen.end);
        }
        if !seen.primary {
            self.progress.role = LastRole::Standby;
            self.retries = Retries::default();
            self.found.clear();
            if !seen.always {
                self.clear_stale(seen, &mut tasks);
            }
        } else if self.progress.role == LastRole::Primary(seen.history.current) {
            self.advance(seen, &mut tasks);
        } else {
            self.take_over(seen, &mut tasks);
        }
        tasks.extend(self.filler.step(&self.progress, seen));
        tasks
    }

    /// A former primary keeps its `.ready` files, and a rewind copies those of its source. After a promotion the archiver
    /// would send them again, or send WAL that the group has discarded.
    fn clear_stale(&self, seen: &Observation<'_>, tasks: &mut Vec<Task>) {
        let next = self.needed_from(seen).unwrap_or(0);
        let history = self.progress.watermark.map(|watermark| watermark.history);
        let stale = seen.ready().filter(|file| match file {
            WalFile::History(timeline) => Some(*timeline) <= history,
            _ => {
                seen.history.is_discarded(*file)
                    || seen.history.number_of(*file).is_some_and(|number| number < next)
            }
        });
        tasks.extend(stale.map(|file| Task::Mark(file, FileStatus::Done)));
    }

    /// The first step as primary on a timeline: resets the status of every inherited file.
    fn take_over(&mut self, seen: &Observation<'_>, tasks: &mut Vec<Task>) {
        let current = seen.history.current;
        let was = core::mem::replace(&mut self.progress.role, LastRole::Primary(current));
        self.retries.start(seen);
        let (mut next, mut history) = match (was, self.progress.watermark.zip(self.needed_from(seen))) {
            (LastRole::Unknown, _) => {
                let next = seen.first_ready_segment().unwrap_or(seen.end);
                self.set_watermark(seen, next, seen.archived_history(Timeline(1)));
                return;
            }
            (_, Some((watermark, next))) => (next, watermark.history),
            // Nothing is known, so everything that is here is sent.
            (_, None) => (seen.oldest(), Timeline(1)),
        };
        history = history.min(Timeline(current.0.saturating_sub(1)));
        if !seen.always {
            self.clear_stale(seen, tasks);
        }
        let received_to = self
            .self_archived_from
            .unwrap_or(u64::MAX)
            .min(seen.history.first_own());
        let oldest = seen.oldest().min(received_to);
        if next < oldest {
            let gap = Gap {
                first: next,
                last: oldest - 1,
                found_on: current,
            };
            self.add_gap(gap);
            tasks.push(Task::ReportGap(gap));
            next = oldest;
        }
        let inherited = seen.files.iter().filter(|(file, status)| match file {
            _ if **status != FileStatus::Done => false,
            WalFile::History(timeline) => history < *timeline && *timeline < current,
            _ => seen
                .history
                .number_of(**file)
                .is_some_and(|number| (next..received_to).contains(&number)),
        });
        tasks.extend(inherited.map(|(file, _)| Task::Mark(*file, FileStatus::Unmarked)));
        if next < received_to {
            tasks.push(Task::ReportInherited(received_to - next));
        }
        if seen.always {
            // Its own archive may be further behind than the old primary's.
            next = next.min(seen.first_ready_segment().unwrap_or(next));
        }
        self.set_watermark(seen, next, history);
    }

    /// Every later step as primary.
    fn advance(&mut self, seen: &Observation<'_>, tasks: &mut Vec<Task>) {
        let from = self.needed_from(seen).unwrap_or_else(|| seen.oldest());
        // A primary removes a segment only after it was archived.
        let waits = |number: &u64| {
            seen.segment_status(*number)
                .is_some_and(|status| status != FileStatus::Done)
        };
        let next = (from..seen.end).find(waits).unwrap_or(seen.end);
        let history = self
            .progress
            .watermark
            .map_or(Timeline(1), |watermark| watermark.history);
        let history = seen.archived_history(history);
        self.set_watermark(seen, next, history);
        let discarded = seen.ready().filter(|file| seen.history.is_discarded(*file));
        tasks.extend(discarded.map(|file| Task::Mark(file, FileStatus::Done)));
        self.retries.step(seen, next, history, tasks);
        self.review_gaps(seen, tasks);
    }

    fn set_watermark(&mut self, seen: &Observation<'_>, next: u64, history: Timeline) {
        self.progress.watermark = Some(Watermark {
            timeline: seen.history.owner(next.saturating_sub(1)),
            next,
            history,
        });
    }

    fn add_gap(&mut self, gap: Gap) {
        let gaps = &mut self.progress.gaps;
        gaps.push(gap);
        if gaps.len() > MAX_GAPS {
            let oldest = gaps.remove(0);
            gaps[0].first = gaps[0].first.min(oldest.first);
        }
    }

    fn review_gaps(&mut self, seen: &Observation<'_>, tasks: &mut Vec<Task>) {
        let found = core::mem::take(&mut self.found);
        let gaps = &mut self.progress.gaps;
        if gaps.is_empty() {
            return;
        }
        for gap in gaps.iter_mut() {
            while gap.first <= gap.last && found.contains(&gap.first) {
                gap.first += 1;
                self.gaps_probed = None;
            }
        }
        gaps.retain(|gap| gap.first <= gap.last);
        let superseded = &mut self.progress.superseded;
        superseded.extend(gaps.extract_if(.., |gap| seen.backup_timeline >= Some(gap.found_on)));
        superseded.drain(..superseded.len().saturating_sub(MAX_GAPS));
        let Some(gap) = gaps.first() else {
            tasks.push(Task::ReportNoGaps);
            return;
        };
        if self
            .gaps_probed
            .is_none_or(|at| seen.now.since(at) >= GAP_PROBE_INTERVAL)
        {
            let files = (gap.first..=gap.last).map(|number| seen.history.segment(number));
            if self.retries.probe(files, tasks) {
                self.gaps_probed = Some(seen.now);
            }
        }
    }
}
