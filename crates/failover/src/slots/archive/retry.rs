//! Queueing of inherited files, and what to do when the archiver fails on one.
//!
//! The old primary may have archived a file after its last report. A command such as `test ! -f … && cp …` then fails on
//! that file for ever, and the archiver sends nothing else. The exit code does not distinguish this from an archive that
//! is down. So the file is looked up in the archive. If that is not possible, the file is deferred: an archive that
//! repeatedly accepts other files and rejects this one is taken to have it.

use std::collections::BTreeMap;

use pg_ha_model::{Millis, Timeline};

use super::{ArchiverStats, FileStatus, MAX_PROBED, Observation, Task, WalFile};

/// The archiver tries a file this often, then sleeps for a minute.
const ATTEMPTS: u64 = 3;
/// A file is given up after it was rejected this often, with an accepted file after each time.
const MAX_REJECTIONS: u32 = 3;
/// How long inherited files wait for their first probe. They should reach the archive before the new timeline's.
const FIRST_PROBE: Millis = Millis(500);
/// How long a segment of the current timeline may lack a status file. A crash can lose one.
const UNMARKED: Millis = Millis(5_000);
/// Between two attempts on an archive that is down, or that has a damaged copy.
const RETRY_INTERVAL: Millis = Millis(10_000);
/// Between two forced segment switches.
const SWITCH_INTERVAL: Millis = Millis(2_000);

/// The result of looking for a file in the archive.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Presence {
    /// The archive has it.
    Archived,
    /// The archive has a truncated or different file of that name.
    Damaged,
    /// The archive can be read and does not have it.
    Absent,
    /// The archive cannot be read from here.
    Unknown,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Phase {
    /// Without a status file, and not probed yet, since this time.
    New(Millis),
    /// The archiver has it, and has failed this often.
    Queued(u64),
    /// The archiver has failed on it; a probe decides.
    Failed,
    /// Removed from the archiver's queue, at this time and this count of archived files.
    Deferred(Millis, u64),
    /// Rejected too often; a last probe decides.
    Rejected,
}

#[derive(Debug)]
struct Entry {
    phase: Phase,
    /// The result of a probe that started in this phase.
    presence: Option<Presence>,
    rejections: u32,
    damaged: bool,
}

impl Entry {
    fn enter(&mut self, phase: Phase) {
        self.phase = phase;
        self.presence = None;
    }

    fn needs_probe(&self) -> bool {
        self.presence.is_none() && matches!(self.phase, Phase::New(_) | Phase::Failed | Phase::Rejected)
    }
}

/// The files that are not left to PostgreSQL alone.
#[derive(Debug, Default)]
pub(super) struct Retries {
    entries: BTreeMap<WalFile, Entry>,
    stats: Option<ArchiverStats>,
    /// The file that the archiver was working on at the start. A crash may have come between its copy and its `.done`.
    interrupted: Option<WalFile>,
    /// The files of the running probe.
    probing: Option<Vec<WalFile>>,
    /// The oldest segment of the current timeline without a status file, and since when.
    unmarked: Option<(WalFile, Millis)>,
    /// When the archiver last did something or was woken.
    active: Millis,
    switched: Option<Millis>,
    /// Whether placeholders wait for the current timeline's history file.
    placeholders_wait: bool,
}

impl Retries {
    pub(super) fn start(&mut self, seen: &Observation<'_>) {
        *self = Retries {
            stats: Some(seen.stats),
            interrupted: seen.ready().find(|file| seen.history.number_of(*file).is_some()),
            active: seen.now,
            ..Retries::default()
        };
    }

    pub(super) fn is_busy(&self) -> bool {
        self.placeholders_wait || !self.entries.is_empty()
    }

    pub(super) fn damaged(&self) -> Vec<WalFile> {
        let damaged = self.entries.iter().filter(|(_, entry)| entry.damaged);
        damaged.map(|(file, _)| *file).collect()
    }

    /// Starts a probe, unless one is running.
    pub(super) fn probe(&mut self, files: impl Iterator<Item = WalFile>, tasks: &mut Vec<Task>) -> bool {
        if self.probing.is_some() {
            return false;
        }
        let files: Vec<WalFile> = files.take(MAX_PROBED).collect();
        self.probing = Some(files.clone());
        tasks.push(Task::Probe(files));
        true
    }

    pub(super) fn probed(&mut self, results: &[(WalFile, Presence)]) {
        for file in self.probing.take().unwrap_or_default() {
            let found = results.iter().find(|(probed, _)| *probed == file);
            let presence = found.map_or(Presence::Unknown, |(_, presence)| *presence);
            if let Some(entry) = self.entries.get_mut(&file)
                && (entry.needs_probe() || presence == Presence::Archived)
            {
                entry.presence = Some(presence);
            }
        }
    }

    /// `next` and `history` are those of the watermark.
    pub(super) fn step(
        &mut self,
        seen: &Observation<'_>,
        next: u64,
        history: Timeline,
        tasks: &mut Vec<Task>,
    ) {
        if self.stats.is_none() {
            self.start(seen);
        }
        self.collect(seen, next, history);
        self.count_failures(seen);
        let before = tasks.len();
        for (file, entry) in &mut self.entries {
            tasks.extend(decide(*file, entry, seen));
        }
        self.mark_own(seen, next, tasks);
        if tasks.len() > before || self.is_busy() && seen.now.since(self.active) >= RETRY_INTERVAL {
            self.active = seen.now;
            tasks.push(Task::WakeArchiver);
        } else if self.needs_new_file(seen) {
            self.switched = Some(seen.now);
            tasks.push(Task::SwitchWal);
        }
        // Duplicates come in runs, so the files after the first one are probed with it.
        let files: Vec<WalFile> = self
            .entries
            .iter()
            .skip_while(|(_, entry)| !entry.needs_probe())
            .map(|(file, _)| *file)
            .take(MAX_PROBED)
            .collect();
        if !files.is_empty() {
            self.probe(files.into_iter(), tasks);
        }
    }

    /// Adds the inherited files that are due, and removes the archived ones.
    fn collect(&mut self, seen: &Observation<'_>, next: u64, history: Timeline) {
        let waits = |file: WalFile| seen.status(file).is_some_and(|status| status != FileStatus::Done);
        self.entries.retain(|file, _| waits(*file));
        let current = seen.history.current;
        self.placeholders_wait = false;
        for (file, status) in seen.files {
            let due = match (file, status) {
                (_, FileStatus::Done) => false,
                _ if file.timeline() >= current => {
                    *status == FileStatus::Ready && self.interrupted == Some(*file)
                }
                (_, FileStatus::Ready) => !seen.history.is_discarded(*file),
                // As the newest history file in the archive, a placeholder would lead a recovery nowhere.
                _ if seen.history.is_skipped(*file) && waits(WalFile::History(current)) => {
                    self.placeholders_wait = true;
                    false
                }
                (WalFile::History(timeline), _) => *timeline > history,
                _ => seen.history.number_of(*file).is_some_and(|number| number >= next),
            };
            if due {
                self.entries.entry(*file).or_insert(Entry {
                    phase: match status {
                        FileStatus::Ready => Phase::Queued(0),
                        _ => Phase::New(seen.now),
                    },
                    presence: None,
                    rejections: 0,
                    damaged: false,
                });
            }
        }
    }

    fn count_failures(&mut self, seen: &Observation<'_>) {
        let last = self.stats.replace(seen.stats).unwrap_or_default();
        if last != seen.stats {
            self.active = seen.now;
        }
        let failures = seen.stats.failed.saturating_sub(last.failed);
        if let Some(entry) = seen
            .stats
            .last_failed
            .and_then(|file| self.entries.get_mut(&file))
            && let Phase::Queued(count) = &mut entry.phase
        {
            *count += failures;
        }
    }

    /// PostgreSQL repairs a lost status file only when it wants to remove the segment, which the watermark prevents.
    fn mark_own(&mut self, seen: &Observation<'_>, next: u64, tasks: &mut Vec<Task>) {
        let file = seen.history.segment(next);
        let own = (seen.history.first_own()..seen.end).contains(&next);
        if !own || seen.status(file) != Some(FileStatus::Unmarked) {
            self.unmarked = None;
        } else if let Some((_, since)) = self.unmarked.filter(|(known, _)| *known == file) {
            if seen.now.since(since) >= UNMARKED {
                tasks.push(Task::Mark(file, FileStatus::Ready));
            }
        } else {
            self.unmarked = Some((file, seen.now));
        }
    }

    /// Whether a deferred file waits for proof that the archive works, and the archiver has nothing to prove it with.
    fn needs_new_file(&self, seen: &Observation<'_>) -> bool {
        let waits = |entry: &Entry| matches!(entry.phase, Phase::Deferred(..)) && !entry.damaged;
        self.entries.values().any(waits)
            && seen.ready().next().is_none()
            && self
                .switched
                .is_none_or(|at| seen.now.since(at) >= SWITCH_INTERVAL)
    }
}

/// Moves one file to its next phase.
fn decide(file: WalFile, entry: &mut Entry, seen: &Observation<'_>) -> Option<Task> {
    let queue = |entry: &mut Entry| {
        entry.enter(Phase::Queued(0));
        Some(Task::Mark(file, FileStatus::Ready))
    };
    match (entry.phase, entry.presence) {
        (_, Some(Presence::Archived)) => Some(Task::Mark(file, FileStatus::Done)),
        // A placeholder must not overwrite the history file of a timeline that another member has used.
        (Phase::New(since), None) if seen.history.is_skipped(file) || seen.now.since(since) < FIRST_PROBE => {
            None
        }
        (Phase::New(_), _) => queue(entry),
        (Phase::Queued(_), _) if seen.status(file) == Some(FileStatus::Unmarked) => queue(entry),
        (Phase::Queued(failures), _) => {
            if failures >= ATTEMPTS {
                entry.enter(Phase::Failed);
            }
            None
        }
        (Phase::Failed | Phase::Rejected, None) => None,
        (Phase::Rejected, Some(Presence::Unknown)) => {
            entry.rejections = 0;
            entry.enter(Phase::Deferred(seen.now, seen.stats.archived));
            Some(Task::GiveUp(file))
        }
        (Phase::Rejected, Some(_)) => {
            entry.rejections = 0;
            queue(entry)
        }
        (Phase::Failed, Some(presence)) => {
            entry.damaged = presence == Presence::Damaged;
            if presence == Presence::Absent || file.timeline() >= seen.history.current {
                // An ordinary failure: the file keeps its place in the queue.
                entry.rejections = 0;
                entry.enter(Phase::Queued(0));
                return None;
            }
            entry.enter(Phase::Deferred(seen.now, seen.stats.archived));
            Some(Task::Mark(file, FileStatus::Unmarked))
        }
        (Phase::Deferred(since, _), _) if entry.damaged => {
            (seen.now.since(since) >= RETRY_INTERVAL).then(|| queue(entry))?
        }
        (Phase::Deferred(_, archived), _) if seen.stats.archived > archived => {
            entry.rejections += 1;
            if entry.rejections < MAX_REJECTIONS {
                return queue(entry);
            }
            entry.enter(Phase::Rejected);
            None
        }
        (Phase::Deferred(since, _), _) => {
            // The counters may have been reset, and a checkpoint restores `.ready` files.
            entry.phase = Phase::Deferred(since, seen.stats.archived);
            (seen.status(file) == Some(FileStatus::Ready)).then_some(Task::Mark(file, FileStatus::Unmarked))
        }
    }
}
