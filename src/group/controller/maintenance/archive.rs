//! The archive task: observes `pg_wal`, steps the [`Tracker`], and performs its tasks. It never waits for the archive.

use std::collections::BTreeMap;
use std::io;
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use pg_ha_failover::ServerRole;
use pg_ha_failover::slots::archive::{
    FileStatus, Observation, Presence, Task, TimelineHistory, Tracker, WalFile,
};
use pg_ha_model::group::MemberKind;
use pg_ha_model::{Lsn, NodeId, Timeline};
use pgrx::prelude::*;
use serde_json::{Value, json};

use super::super::log_throttle::log_once;
use crate::group::archive::partial::PartialSegment;
use crate::group::archive::state::{ArchiveReport, ArchiveState};
use crate::group::archive::{ARCHIVE_SLOT, CLONE_LABEL, fill, probe, rejected, retention_limit};
use crate::group::controller::{LocalMember, View, now};
use crate::group::wal_space;
use crate::node::events::{self, Severity};
use crate::node::state_dir;
use crate::pg::error::{Report, SqlResult};
use crate::pg::slot::physical;
use crate::pg::wal;
use crate::pg::wal::files::archiver;

/// Between two steps, and while inherited files wait.
const INTERVAL: Duration = Duration::from_millis(200);
const BUSY_INTERVAL: Duration = Duration::from_millis(30);
/// Steps take at most one part in this many of the controller's time: `pg_wal` is large behind a dead archive.
const TIME_SHARE: u32 = 50;
const BUSY_TIME_SHARE: u32 = 10;
/// The longest pause that follows from it, and the pause after an error.
const MAX_INTERVAL: Duration = Duration::from_secs(2);
/// A probe that takes longer has no result. No other one starts until it has ended.
const PROBE_TIMEOUT: Duration = Duration::from_secs(20);

/// The controller's state for the archive.
#[derive(Debug, Default)]
pub(super) struct ArchiveTask {
    /// None until the state file is read.
    tracker: Option<Tracker>,
    /// The contents of the state file.
    saved: Option<ArchiveState>,
    /// The role and timeline of the last step, and when the next one is due.
    stepped: Option<(ServerRole, Timeline, Instant)>,
    /// The result of the last step.
    report: Option<ArchiveReport>,
    /// The last report of each member.
    reports: BTreeMap<NodeId, ArchiveReport>,
    probe: Option<JoinHandle<Vec<(WalFile, Presence)>>>,
    /// When the probe started whose result the tracker awaits.
    probe_started: Option<Instant>,
    fill: Option<JoinHandle<Vec<WalFile>>>,
    copies: Vec<(WalFile, JoinHandle<io::Result<()>>)>,
    partial: PartialSegment,
    /// Whether the retention limit was reported.
    at_limit: bool,
}

impl ArchiveTask {
    fn is_busy(&self) -> bool {
        self.tracker.as_ref().is_some_and(Tracker::is_busy)
    }

    /// The report for the other members.
    pub(super) fn report(&self) -> ArchiveReport {
        self.report.clone().unwrap_or_else(ArchiveReport::pending)
    }

    /// The members that would not archive as a primary, although another would. `me` is this member.
    pub(super) fn not_archiving(&self, me: NodeId) -> Vec<NodeId> {
        let others = self.reports.iter().map(|(node, report)| (*node, report));
        let reports = others.chain(self.report.as_ref().map(|report| (me, report)));
        let (with, without): (Vec<_>, Vec<_>) = reports
            .map(|(node, report)| (node, report.configured))
            .partition(|(_, configured)| *configured);
        let without = without.into_iter().map(|(node, _)| node);
        without.filter(|_| !with.is_empty()).collect()
    }

    /// Takes what another member has sent.
    pub(super) fn receive(&mut self, from: NodeId, report: Option<&ArchiveReport>) {
        match report.filter(|report| !report.pending) {
            Some(report) => self.reports.insert(from, report.clone()),
            None => self.reports.remove(&from),
        };
    }

    /// Removes the slot and the state: this server does not archive, or is not a member any more.
    pub(super) fn clear(&mut self) -> SqlResult<()> {
        self.tracker = None;
        self.saved = None;
        ArchiveState::remove().map_err(state_dir::Error::into_brief_report)?;
        wal::drop_slot(ARCHIVE_SLOT)
    }

    /// Hands the results of finished threads to the tracker.
    fn collect_threads(&mut self, tracker: &mut Tracker) -> SqlResult<()> {
        let results = self
            .probe
            .take_if(|probe| probe.is_finished())
            .and_then(|probe| probe.join().ok());
        let ended = |started: &mut Instant| self.probe.is_none() || started.elapsed() > PROBE_TIMEOUT;
        if self.probe_started.take_if(ended).is_some() {
            tracker.probed(&results.unwrap_or_default());
        }
        if let Some(fill) = self.fill.take_if(|fill| fill.is_finished()) {
            tracker.filled(&fill.join().unwrap_or_default());
        }
        for (file, copy) in self.copies.extract_if(.., |(_, copy)| copy.is_finished()) {
            let name = file.name(wal::segment_size());
            copy.join()
                .unwrap_or_else(|_| Err(io::Error::other("the thread panicked")))
                .and_then(|()| archiver::set_status(file, FileStatus::Unmarked, FileStatus::Done))
                .map_err(|error| {
                    Report::io(error).prefixed(&format!("could not keep a copy of \"{name}\""))
                })?;
            let text = format!(
                "the archive rejects \"{name}\" and accepts other files, so it is taken to be archived by the previous \
                 primary; a copy is in \"{}\"",
                rejected::directory().display()
            );
            emit(
                "archive_file_skipped",
                Severity::Warning,
                &text,
                json!({ "file": name }),
            );
        }
        Ok(())
    }

    fn perform(&mut self, task: Task, observation: &Observation<'_>) -> SqlResult<()> {
        let name = |number| {
            observation
                .history
                .segment(number)
                .name(observation.history.segment_size)
        };
        match task {
            Task::Mark(file, status) => {
                let before = observation
                    .files
                    .get(&file)
                    .copied()
                    .unwrap_or(FileStatus::Unmarked);
                archiver::set_status(file, before, status).map_err(Report::io)?;
            }
            Task::Probe(_) if self.probe.is_some() => {
                // The last probe still hangs, so this one has timed out already.
                self.probe_started = Instant::now().checked_sub(PROBE_TIMEOUT).or(Some(Instant::now()));
            }
            Task::Probe(files) => {
                let own = WalFile::History(observation.history.current);
                let known = (observation.files.get(&own) == Some(&FileStatus::Done)).then_some(own);
                self.probe = Some(probe::start(files, known, observation.history).map_err(Report::io)?);
                self.probe_started = Some(Instant::now());
            }
            // After an error, a new tracker does not know of the one that runs.
            Task::Fill(_) if self.fill.is_some() => {}
            Task::Fill(files) => {
                self.fill = Some(fill::start(files, observation.history).map_err(Report::io)?)
            }
            Task::GiveUp(file) => self
                .copies
                .push((file, rejected::start_copy(file).map_err(Report::io)?)),
            Task::SwitchWal => archiver::switch_segment()?,
            Task::WakeArchiver => archiver::wake(),
            Task::ReportInherited(count) => {
                let text = format!(
                    "archiving {count} WAL segments that the previous primary did not report as archived"
                );
                emit(
                    "archive_inherited",
                    Severity::Info,
                    &text,
                    json!({ "segments": count }),
                );
            }
            Task::ReportGap(gap) => {
                let (first, last) = (name(gap.first), name(gap.last));
                let text = format!(
                    "the archive has a gap: the previous primary did not report WAL segments {first} to {last} as \
                     archived, and this server does not have them; unless another member does, take a new base backup"
                );
                emit(
                    "archive_gap",
                    Severity::Error,
                    &text,
                    json!({ "first": first, "last": last }),
                );
            }
            Task::ReportNoGaps => {
                let text = "the gap in the archive was filled, or is older than the newest base backup";
                emit("archive_gap_closed", Severity::Info, text, json!({}));
            }
        }
        Ok(())
    }

    /// Moves the slot. Returns how many segments that wait for the archive it does not retain.
    fn retain(&mut self, view: &View, tracker: &Tracker, observation: &Observation<'_>) -> SqlResult<u64> {
        let size = observation.history.segment_size;
        let (mut limit, mut setting) = retention_limit();
        if !observation.primary {
            let oldest = tracker.retain_from(observation, u64::MAX).unwrap_or(0);
            if !primary_has(view, Lsn(oldest * size)) {
                limit = u64::MAX;
            } else if wal_space::space().is_some_and(|space| wal_space::guard_of_standby(space).is_low()) {
                (limit, setting) = (0, "ha.min_free_space");
            }
        }
        let Some((needed, from)) = tracker
            .needed_from(observation)
            .zip(tracker.retain_from(observation, limit / size))
        else {
            return wal::drop_slot(ARCHIVE_SLOT).map(|()| 0);
        };
        physical::set_position(ARCHIVE_SLOT, Lsn(from.max(1) * size))?;
        // An archiver that runs here keeps its own queue.
        if observation.primary || observation.always {
            return Ok(0);
        }
        // The segment that was just completed always waits for a moment.
        let at_limit = observation.end - needed > (limit / size).max(1);
        if at_limit && !self.at_limit {
            let text = format!(
                "more WAL waits for the primary's archiver than \"{setting}\" lets this standby retain; its promotion \
                 would leave a gap in the archive"
            );
            emit(
                "archive_retention_exceeded",
                Severity::Warning,
                &text,
                json!({ "limit": limit }),
            );
        }
        self.at_limit = at_limit;
        Ok(from.saturating_sub(needed))
    }

    /// Runs a step if one is due. The first one after a promotion comes before the fence opens. Returns whether
    /// the next should follow soon.
    pub(super) fn step(&mut self, view: &View) -> bool {
        let (role, timeline) = (view.status.role, view.status.end.timeline);
        let not_due = |(was, on, due): (ServerRole, Timeline, Instant)| {
            (was, on) == (role, timeline) && Instant::now() < due
        };
        let member = view.state().is_some();
        if !member
            || !matches!(role, ServerRole::Primary | ServerRole::Standby)
            || self.stepped.is_some_and(not_due)
        {
            return false;
        }
        let (started, mut is_urgent) = (Instant::now(), false);
        let pause = match self.track(view, &mut is_urgent) {
            Ok(()) if self.is_busy() => {
                (started.elapsed() * BUSY_TIME_SHARE).clamp(BUSY_INTERVAL, MAX_INTERVAL)
            }
            Ok(()) => (started.elapsed() * TIME_SHARE).clamp(INTERVAL, MAX_INTERVAL),
            Err(error) => {
                log_once(format!("could not track the WAL archive: {error}"));
                MAX_INTERVAL
            }
        };
        self.stepped = Some((role, timeline, Instant::now() + pause));
        is_urgent
    }

    fn track(&mut self, view: &View, is_urgent: &mut bool) -> SqlResult<()> {
        if !archiver::is_enabled() {
            // archive_mode changes only with a restart.
            let first = self.report.replace(ArchiveReport::default()).is_none();
            return if first { self.clear() } else { Ok(()) };
        }
        let primary = view.status.role == ServerRole::Primary;
        let has_others = view.local.as_ref().is_some_and(LocalMember::has_others);
        let mut tracker = match self.tracker.take() {
            Some(tracker) => tracker,
            None => {
                self.saved = ArchiveState::load();
                // A server that was never in a group of several inherits nothing.
                if self.saved.is_none() && !has_others {
                    return Ok(());
                }
                Tracker::new(
                    self.saved
                        .as_ref()
                        .map(ArchiveState::progress)
                        .unwrap_or_default(),
                )
            }
        };
        let history = TimelineHistory {
            current: view.status.end.timeline,
            past: view.status.timelines.clone(),
            segment_size: wal::segment_size(),
        };
        if let Some(report) = self.primary_report(view).filter(|_| !primary) {
            tracker.follow(&report.progress(), &history);
        }
        // After an error the next step starts from here.
        self.tracker = Some(Tracker::new(tracker.progress().clone()));
        self.collect_threads(&mut tracker)?;
        let stats = archiver::stats();
        let files = archiver::files().map_err(Report::io)?;
        let observation = Observation {
            now: now(),
            primary,
            always: archiver::runs_always(),
            history: &history,
            end: view.status.end.lsn.0 / history.segment_size,
            files: &files,
            stats,
            backup_timeline: (!tracker.progress().gaps.is_empty())
                .then(|| backup_timeline(&files))
                .flatten(),
        };
        if let Err(error) = self.partial.step(&observation) {
            log_once(format!(
                "could not copy the previous timeline's partial segment: {error}"
            ));
        }
        let role = tracker.progress().role;
        for task in tracker.step(&observation) {
            *is_urgent = true;
            self.perform(task, &observation)?;
        }
        if role != tracker.progress().role {
            archiver::sync_statuses().map_err(Report::io)?;
        }
        if tracker.is_busy() && !has_others {
            // A group of one, as after a forced promotion, would sleep for a second before the next step.
            *is_urgent = true;
        }
        let stored = self.store(view, &tracker, &observation, has_others);
        self.tracker = Some(tracker);
        stored
    }

    /// Stores the progress, then releases the WAL before it.
    fn store(
        &mut self,
        view: &View,
        tracker: &Tracker,
        observation: &Observation<'_>,
        has_others: bool,
    ) -> SqlResult<()> {
        let unretained = self.report.as_ref().map_or(0, |report| report.unretained);
        let report = ArchiveReport::new(tracker.progress(), archiver::is_configured(), unretained);
        let mut state = ArchiveState::new(report.clone(), tracker.progress().role);
        self.report = Some(report);
        let name = |file: WalFile| file.name(observation.history.segment_size);
        state.damaged = tracker.damaged().into_iter().map(name).collect();
        if observation.primary {
            state.unconfigured = self.standbys_where(view, |report| !report.configured);
            state.incomplete = self.standbys_where(view, |report| report.unretained > 0);
        }
        let mut saved = Ok(());
        if self.saved.as_ref() != Some(&state) {
            saved = state.save().map_err(state_dir::Error::into_brief_report);
            self.saved = saved.is_ok().then_some(state);
        }
        // Also after a failed write: on a full disk the slot must not stay behind.
        let unretained = if has_others || !observation.primary {
            self.retain(view, tracker, observation)?
        } else {
            wal::drop_slot(ARCHIVE_SLOT).map(|()| 0)?
        };
        if let Some(report) = &mut self.report {
            report.unretained = unretained;
        }
        saved
    }

    /// The last report of the confirmed primary, if that is another member.
    fn primary_report(&self, view: &View) -> Option<ArchiveReport> {
        let primary = view.local.as_ref()?.state()?.confirmed()?;
        view.peer_status
            .get(&primary)
            .filter(|peer| !peer.member_status.in_recovery)?;
        self.reports.get(&primary).cloned()
    }

    fn standbys_where(&self, view: &View, matches: impl Fn(&ArchiveReport) -> bool) -> Vec<String> {
        let members = view.state().map(|state| state.members.values());
        let report = |node: NodeId| self.reports.get(&node);
        members
            .into_iter()
            .flatten()
            .filter(|member| member.kind == MemberKind::Data && report(member.id.node).is_some_and(&matches))
            .map(|member| member.name.clone())
            .collect()
    }
}

/// Whether the primary is known to have the WAL from this position on, so that a standby's copy is not the last.
fn primary_has(view: &View, position: Lsn) -> bool {
    let primary = view.state().and_then(|state| state.confirmed());
    let peer = primary
        .filter(|node| view.is_responsive(*node))
        .and_then(|node| view.peer_status.get(&node));
    peer.is_some_and(|peer| (1..=position.0).contains(&peer.member_status.oldest_wal))
}

/// The timeline of the newest base backup that a user took on this server.
fn backup_timeline(files: &BTreeMap<WalFile, FileStatus>) -> Option<Timeline> {
    let label = format!("LABEL: {CLONE_LABEL}\n");
    let by_user = |file: &&WalFile| {
        matches!(file, WalFile::Backup { .. })
            && std::fs::read(archiver::wal_path(**file))
                .is_ok_and(|text| !String::from_utf8_lossy(&text).contains(&label))
    };
    files.keys().filter(by_user).map(|file| file.timeline()).max()
}

fn emit(kind: &str, severity: Severity, text: &str, details: Value) {
    log!("pg_ha controller: {text}");
    events::record(kind, severity, text, details);
}
