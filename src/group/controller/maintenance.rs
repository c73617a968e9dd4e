//! Periodic maintenance: slots, the first checkpoint of a new timeline, stalled streams and the status view.

mod archive;
mod physical_slots;

use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use pg_ha_failover::{ServerRole, Upstream};
use pg_ha_model::group::{Member, MemberKind, WalEnd};
use pg_ha_model::{NodeId, Timeline};
use pgrx::prelude::*;

use super::status::{self, Sight};
use super::transport::Health;
use super::transport::packet::Packet;
use super::{Controller, Part, application_name, observe};
use crate::group::rejoin::journal::{self, Reached, Written};
use crate::group::rejoin::{self, REWIND_SLOT};
use crate::group::restart;
use crate::group::slot_sync::archive::state::ArchiveReport;
use crate::group::slot_sync::physical::SlotReport;
use crate::node::state_dir;
use crate::pg::slot::logical;
use crate::pg::wal::{self, files};
use crate::pg::{server, thread};

/// Between two checks of the members' slots.
const SLOTS: Duration = Duration::from_secs(1);
/// Between two advances of those slots.
const ADVANCING: Duration = Duration::from_secs(10);
/// Between two writes of the data's position to the state directory.
const NOTES: Duration = Duration::from_millis(200);
/// Between two requests for a checkpoint.
const CHECKPOINTS: Duration = Duration::from_secs(2);
/// Between two reloads that make a standby retry its stream.
const NUDGES: Duration = Duration::from_secs(1);
/// A stream counts as established after this time.
const STEADY: Duration = Duration::from_millis(500);
/// A standby with an archive counts as stuck after this long without new WAL.
const ARCHIVE: Duration = Duration::from_secs(60);
/// A standby counts as stuck after this long without a stream; and the least time between its restarts.
const STUCK: Duration = Duration::from_secs(5);
const RESTARTS: Duration = Duration::from_secs(60);
/// Between two updates of the status view.
const VIEWS: Duration = Duration::from_millis(100);

/// The state of the periodic tasks, mostly the time at which each last ran.
#[derive(Debug, Default)]
pub(super) struct Upkeep {
    slots: Option<Instant>,
    advancing: Option<Instant>,
    checkpoint: Option<Instant>,
    view: Option<Instant>,
    /// Since when this standby has been streaming.
    streaming: Option<Instant>,
    /// Since when this standby should stream and does not, and where its WAL ended then.
    stuck: Option<(Instant, WalEnd)>,
    nudged: Option<Instant>,
    restarted: Option<Instant>,
    resting: Option<Instant>,
    /// The data's position as last recorded.
    reached: Option<Reached>,
    noted: Option<Instant>,
    /// The thread that is writing the position.
    note: Option<JoinHandle<Result<Reached, state_dir::Error>>>,
    archive: archive::ArchiveTask,
    physical_slots: physical_slots::PhysicalSlotTask,
}

fn due(last: &mut Option<Instant>, pause: Duration) -> bool {
    let due = last.is_none_or(|at| at.elapsed() >= pause);
    if due {
        *last = Some(Instant::now());
    }
    due
}

impl Upkeep {
    /// Delays the next attempt after an error.
    pub(super) fn rest(&mut self, time: Duration) {
        self.resting = Some(Instant::now() + time);
    }

    /// Makes every task due at once.
    pub(super) fn try_now(&mut self) {
        let note = self.note.take();
        *self = Upkeep {
            note,
            archive: core::mem::take(&mut self.archive),
            ..Upkeep::default()
        };
    }

    /// The archive report for a packet.
    pub(super) fn archive_report(&self) -> ArchiveReport {
        self.archive.report()
    }

    /// The report on other tools' physical slots for a packet.
    pub(super) fn slot_report(&self) -> Option<SlotReport> {
        self.physical_slots.report.clone()
    }

    /// Takes both from another member's packet.
    pub(super) fn receive_reports(&mut self, from: NodeId, packet: &Packet) {
        self.archive.receive(from, packet.archive.as_ref());
        if let Some(report) = &packet.physical_slots {
            self.physical_slots.received.insert(from, report.clone());
        }
    }

    /// This server is not a member any more: releases the WAL that it retains for the archive and for other tools.
    pub(super) fn release_wal(&mut self) -> Result<(), String> {
        self.archive.clear().and(self.physical_slots.clear())
    }

    pub(super) fn rests(&self) -> bool {
        self.resting.is_some_and(|until| Instant::now() < until)
    }

    /// Makes a checkpoint due: other members cannot rewind to a new timeline before its first checkpoint.
    pub(super) fn checkpoint_wanted(&mut self) {
        self.checkpoint = None;
    }
}

impl Controller {
    pub(super) fn look_after(&mut self) {
        self.maintain_archive();
        self.tend_checkpoint();
        self.note_reached();
        self.tend_failures();
        self.tend_completeness();
        self.tend_stream();
        if due(&mut self.upkeep.slots, SLOTS) {
            self.tend_slots();
        }
        self.hold_subscribers();
        self.tend_copies();
        self.maintain_physical_slots();
        if due(&mut self.upkeep.view, VIEWS) {
            self.show();
        }
    }

    /// Records the data's position, so that a later start can detect stale data.
    fn note_reached(&mut self) {
        if let Some(note) = self.upkeep.note.take_if(|note| note.is_finished()) {
            match note.join() {
                Ok(Ok(reached)) => self.upkeep.reached = Some(reached),
                Ok(Err(error)) => self.complain(error.to_string()),
                Err(_) => {
                    self.complain("could not record the WAL position in the state directory".to_owned())
                }
            }
        }
        let checkpoint = self.observer.checkpoint();
        let counts = self
            .part
            .as_ref()
            .is_some_and(|part| part.has_others() && !part.is_witness());
        let busy = self.upkeep.note.is_some();
        if busy || !counts || checkpoint.timeline.0 == 0 || !due(&mut self.upkeep.noted, NOTES) {
            return;
        }
        if self.upkeep.reached.is_none() {
            self.upkeep.reached = journal::reached().ok().flatten();
        }
        let last = self.upkeep.reached.as_ref();
        let mut reached = Reached {
            timeline: checkpoint.timeline.0,
            lsn: checkpoint.record.0,
            written: last.and_then(|last| last.written.clone()),
        };
        let end = self.end_to_note(reached.written.as_ref());
        if end.is_none() && last == Some(&reached) {
            return;
        }
        let (path, wal) = (journal::reached_path(), server::data_directory().join("pg_wal"));
        let size = wal::segment_size();
        let begun = thread::spawn(move || {
            if let Some(end) = end {
                reached.written = files::last_bytes(&wal, end, size).map(|bytes| Written {
                    timeline: end.timeline.0,
                    lsn: end.lsn.0,
                    bytes: bytes.to_vec(),
                });
            }
            journal::note_reached(&path, &reached).map(|()| reached)
        });
        match begun {
            Ok(note) => self.upkeep.note = Some(note),
            Err(error) => self.complain(error.to_string()),
        }
    }

    /// The end of the WAL, if it can be recorded and has changed.
    fn end_to_note(&self, last: Option<&Written>) -> Option<WalEnd> {
        let end = self.status.end;
        // During initial recovery the end is only the replay position.
        let knows = matches!(self.status.role, ServerRole::Primary | ServerRole::Standby);
        // After a segment switch the bytes before the end are padding, which may not be written yet.
        let switched = end.lsn.0.is_multiple_of(wal::segment_size());
        let news = last.is_none_or(|last| last.end() != end);
        (knows && end.lsn.is_valid() && !switched && news).then_some(end)
    }

    fn tend_checkpoint(&mut self) {
        let behind = self.status.role == ServerRole::Primary
            && self.observer.checkpoint().timeline.0 != 0
            && self.observer.checkpoint().timeline != self.status.end.timeline;
        if behind && due(&mut self.upkeep.checkpoint, CHECKPOINTS) {
            wal::request_checkpoint();
        }
    }

    /// Resets the count of failed rejoins once the standby streams again.
    fn tend_failures(&mut self) {
        let follows = self.status.role == ServerRole::Standby
            && matches!(self.status.upstream, Upstream::Node(_))
            && wal::receiver_streams();
        if follows && self.observer.mend_failures() > 0 {
            if let Err(error) = journal::forget_failures() {
                self.complain(error.to_string());
            }
            self.observer.files_changed();
        }
    }

    /// Clears the incomplete mark once this member has all WAL that it may have acknowledged.
    fn tend_completeness(&mut self) {
        let complete = self.part.as_ref().is_some_and(|part| part.rules.is_complete());
        if self.observer.incomplete.is_none() || !complete {
            return;
        }
        match journal::forget_incomplete() {
            Ok(()) => {
                log!("pg_ha controller: this member has caught up, and may become primary again");
                self.observer.incomplete = None;
            }
            Err(error) => self.complain(error.to_string()),
        }
    }

    /// Handles a standby that does not stream although its primary is reachable. PostgreSQL waits long between
    /// attempts, and a reload makes it retry at once. A standby that has once targeted an abandoned timeline (whose
    /// primary failed before it was confirmed) never targets another. It must restart without that timeline's history
    /// file.
    fn tend_stream(&mut self) {
        // A rewound server can replay all its WAL before it is consistent.
        let asks = self.status.role == ServerRole::Standby
            || self.status.role == ServerRole::Recovering && wal::end_is_known();
        let source = match self.status.upstream {
            Upstream::Node(node) if asks => Some(node),
            _ => None,
        };
        let reigns = |node: &NodeId| {
            self.part
                .as_ref()
                .and_then(Part::state)
                .is_some_and(|state| state.confirmed() == Some(*node))
        };
        let recent = NUDGES.max(self.heartbeat() * 3);
        let is_there = |node: &NodeId| {
            self.heard
                .get(node)
                .is_some_and(|heard| !heard.vitals.in_recovery && heard.at.elapsed() < recent)
        };
        let should = source.filter(reigns).filter(is_there).is_some();
        // A stream that the primary terminates at once keeps restarting, and does not count.
        let streams = wal::receiver_streams() && {
            let since = *self.upkeep.streaming.get_or_insert_with(Instant::now);
            since.elapsed() >= STEADY
        };
        if !wal::receiver_streams() {
            self.upkeep.streaming = None;
        }
        if streams || !should {
            self.upkeep.stuck = None;
            if streams {
                self.observer.wal_gone = None;
            }
            return;
        }
        // WAL may still arrive from the archive.
        let end = self.status.end;
        let since = match self.upkeep.stuck {
            Some((since, at)) if at == end => since,
            _ => Instant::now(),
        };
        self.upkeep.stuck = Some((since, end));
        if since.elapsed() < STUCK {
            if since.elapsed() >= NUDGES && due(&mut self.upkeep.nudged, NUDGES) {
                restart::reload();
            }
        } else if source.is_some_and(|node| self.lacks_wal(node, since.elapsed())) {
            if self.observer.wal_gone != source {
                log!(
                    "pg_ha controller: WAL at {} has already been removed from the primary; this standby will be \
                     re-created from a new base backup",
                    end.lsn
                );
            }
            self.observer.wal_gone = source;
        } else if source.is_some_and(|node| self.aims_elsewhere(node))
            && due(&mut self.upkeep.restarted, RESTARTS)
        {
            log!("pg_ha controller: restarting the server because recovery targets an abandoned timeline");
            let restarted = rejoin::forget_foreign_timelines().and_then(|()| self.restart_server(&[]));
            if let Err(report) = restarted {
                self.complain(report.message().to_owned());
            }
        }
    }

    /// Whether the primary has removed the WAL that this standby needs next.
    fn lacks_wal(&self, primary: NodeId, waited: Duration) -> bool {
        let archive = server::setting("restore_command").is_some_and(|command| !command.is_empty());
        (!archive || waited > ARCHIVE)
            && self
                .heard
                .get(&primary)
                .is_some_and(|heard| heard.vitals.oldest_wal > self.status.end.lsn.0)
    }

    /// Whether this server has the history file of a later timeline that is not in the primary's history. A restart
    /// does not fix the other obstacles to streaming, such as a missing pg_hba.conf entry or removed WAL.
    fn aims_elsewhere(&self, primary: NodeId) -> bool {
        let Some((_, told)) = self.part.as_ref().and_then(|part| part.rules.heard(primary)) else {
            return false;
        };
        let own = self.status.end.timeline;
        let theirs = |timeline: Timeline| {
            told.end.is_some_and(|end| end.timeline == timeline)
                || told.timelines.iter().any(|past| past.timeline == timeline)
        };
        files::known_timelines(&server::data_directory().join("pg_wal"))
            .into_iter()
            .any(|timeline| timeline > own && !theirs(timeline))
    }

    /// Keeps a slot for each other data member, on every member, so that a new primary has the WAL that the others
    /// need.
    pub(super) fn tend_slots(&mut self) {
        let ready = matches!(self.status.role, ServerRole::Primary | ServerRole::Standby);
        let Some(part) = self.part.as_ref().filter(|_| ready) else {
            return;
        };
        let Some(state) = part.state() else { return };
        let me = part.me.node;
        let others: Vec<NodeId> = state
            .members
            .values()
            .filter(|member| member.id.node != me && member.kind == MemberKind::Data)
            .map(|member| member.id.node)
            .collect();
        let advancing = due(&mut self.upkeep.advancing, ADVANCING);
        let mut trouble = None;
        for node in &others {
            let slot = application_name::slot_name(*node);
            if logical::is_lost(&slot) {
                self.slots.give_up(*node);
            }
            if let Err(error) = wal::ensure_slot(&slot) {
                trouble = Some(format!("could not create replication slot \"{slot}\": {error}"));
            }
            // The slot is inactive here, so it advances to the position that its member reports.
            if advancing
                && wal::slot_reader(&slot) == Some(0)
                && let Some(heard) = self.heard.get(node)
                && let Err(error) = wal::advance_slot(&slot, observe::flushed(&heard.vitals))
            {
                trouble = Some(format!("could not advance replication slot \"{slot}\": {error}"));
            }
        }
        for gone in wal::standby_slots() {
            let known = others
                .iter()
                .any(|node| application_name::slot_name(*node) == gone);
            if !known && let Err(error) = wal::drop_slot(&gone) {
                trouble = Some(format!("could not drop replication slot \"{gone}\": {error}"));
            }
        }
        if state.members.len() < 2 {
            if let Err(error) = wal::drop_slot(REWIND_SLOT) {
                trouble = Some(format!(
                    "could not drop replication slot \"{REWIND_SLOT}\": {error}"
                ));
            }
        } else if let Err(error) = self.keep_wal_for_rewinds(advancing) {
            trouble = Some(format!(
                "could not maintain replication slot \"{REWIND_SLOT}\": {error}"
            ));
        }
        if let Some(trouble) = trouble {
            self.complain(trouble);
        }
    }

    /// Retains the WAL that a rewind reads: from the last checkpoint shared with the next primary. Later checkpoints,
    /// made when this server starts as a standby, would remove it.
    fn keep_wal_for_rewinds(&mut self, advancing: bool) -> Result<(), String> {
        wal::ensure_slot(REWIND_SLOT)?;
        if !advancing {
            return Ok(());
        }
        let checkpoint = self.observer.checkpoint();
        let shared = match self.status.role {
            // Every standby that may become primary has it.
            ServerRole::Primary => {
                let standbys = &self.status.standbys;
                let alone = self.part.as_ref().and_then(Part::state).is_some_and(|state| {
                    let with_data = |member: &&Member| member.kind == MemberKind::Data;
                    state.members.values().filter(with_data).count() < 2
                });
                (alone || !standbys.is_empty())
                    && standbys
                        .iter()
                        .all(|standby| standby.flushed >= checkpoint.record)
            }
            // The checkpoint was received from the primary.
            _ => matches!(self.status.upstream, Upstream::Node(_)) && wal::receiver_streams(),
        };
        if shared && checkpoint.redo.is_valid() && wal::slot_reader(REWIND_SLOT) == Some(0) {
            wal::advance_slot(REWIND_SLOT, checkpoint.redo)?;
        }
        Ok(())
    }

    pub(super) fn show(&mut self) {
        let local = observe::vitals(&self.status, &mut self.observer);
        let Some(part) = &self.part else { return };
        let Some(state) = part.state() else { return };
        let troubles = self
            .peers
            .iter()
            .filter_map(|(node, peer)| Some((*node, peer.last_error.clone()?)))
            .collect();
        status::publish(&Sight {
            state,
            troubles: &troubles,
            me: part.me,
            local: &local,
            heard: &self.heard,
            refusing: &self
                .peers
                .iter()
                .filter(|(_, peer)| peer.health == Health::Refused)
                .map(|(node, peer)| (*node, peer.health_since))
                .collect(),
            group_name: &part.group_name,
            leader: part.core.consensus().leader(),
            rule: self.status.names.as_ref(),
        });
    }
}
