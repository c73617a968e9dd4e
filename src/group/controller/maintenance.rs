//! Periodic maintenance: slots, the first checkpoint of a new timeline, stalled streams and the status view.

mod archive;
mod disk_guard;
mod member_slots;
mod physical_slots;

use std::time::{Duration, Instant};

use pg_ha_failover::relay::delivers;
use pg_ha_failover::stale_data::is_complete;
use pg_ha_failover::{ServerRole, Upstream};
use pg_ha_model::group::WalEnd;
use pg_ha_model::{NodeId, Timeline};
use pgrx::prelude::*;

use super::log_throttle::log_once;
use super::status::{self, StatusInput};
use super::transport::PeerHealth;
use super::transport::packet::Packet;
use super::{Controller, observe};
use crate::group::rejoin;
use crate::group::rejoin::journal::{self, DataPosition, WalTail};
use crate::group::restart;
use crate::group::slot_sync::archive::state::ArchiveReport;
use crate::group::slot_sync::physical::SlotReport;
use crate::node::state_dir;
use crate::pg::error::SqlResult;
use crate::pg::thread::Job;
use crate::pg::wal::{self, files};
use crate::pg::{config, server};

/// Between two checks of the members' slots.
const SLOT_INTERVAL: Duration = Duration::from_secs(1);
/// Between two writes of the data's position to the state directory.
const POSITION_INTERVAL: Duration = Duration::from_millis(200);
/// Between two requests for a checkpoint.
const CHECKPOINT_INTERVAL: Duration = Duration::from_secs(2);
/// Between two reloads that make a standby retry its stream.
const RELOAD_INTERVAL: Duration = Duration::from_secs(1);
/// A stream counts as established after this time.
const STEADY: Duration = Duration::from_millis(500);
/// A standby with an archive counts as stuck after this long without new WAL.
const ARCHIVE_TIMEOUT: Duration = Duration::from_secs(60);
/// A standby counts as stuck after this long without a stream; and the least time between its restarts.
const STUCK_TIMEOUT: Duration = Duration::from_secs(5);
const RESTART_INTERVAL: Duration = Duration::from_secs(60);
/// Between two checks that the backup worker runs.
const BACKUP_WORKER_INTERVAL: Duration = Duration::from_secs(1);
/// Between two updates of the status view.
const VIEW_INTERVAL: Duration = Duration::from_millis(100);

/// The state of the periodic tasks, mostly the time at which each last ran.
#[derive(Debug, Default)]
pub(super) struct Maintenance {
    slots: Option<Instant>,
    advancing: Option<Instant>,
    checkpoint: Option<Instant>,
    view: Option<Instant>,
    backup_worker: Option<Instant>,
    /// Since when this standby has been streaming.
    streaming: Option<Instant>,
    /// Since when this standby should stream and does not, and where its WAL ended then.
    stuck: Option<(Instant, WalEnd)>,
    reloaded: Option<Instant>,
    restarted: Option<Instant>,
    backoff_until: Option<Instant>,
    /// The data's position as last recorded.
    reached: Option<DataPosition>,
    recorded_at: Option<Instant>,
    /// The thread that is writing the position.
    writer: Option<Job<Result<DataPosition, state_dir::Error>>>,
    archive: archive::ArchiveTask,
    disk_guard: disk_guard::DiskGuardTask,
    member_slots: member_slots::MemberSlotTask,
    physical_slots: physical_slots::PhysicalSlotTask,
}

fn due(last: &mut Option<Instant>, pause: Duration) -> bool {
    let due = last.is_none_or(|at| at.elapsed() >= pause);
    if due {
        *last = Some(Instant::now());
    }
    due
}

impl Maintenance {
    /// Delays the next attempt after an error.
    pub(super) fn back_off(&mut self, time: Duration) {
        self.backoff_until = Some(Instant::now() + time);
    }

    /// Makes every task due at once.
    pub(super) fn try_now(&mut self) {
        let writer = self.writer.take();
        *self = Maintenance {
            writer,
            archive: core::mem::take(&mut self.archive),
            ..Maintenance::default()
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
    pub(super) fn release_wal(&mut self) -> SqlResult<()> {
        self.archive.clear().and(self.physical_slots.clear())
    }

    pub(super) fn is_backing_off(&self) -> bool {
        self.backoff_until.is_some_and(|until| Instant::now() < until)
    }

    /// The standby has another upstream, which gets the full time to accept its stream.
    pub(super) fn upstream_changed(&mut self) {
        self.stuck = None;
    }

    /// Makes a checkpoint due: other members cannot rewind to a new timeline before its first checkpoint.
    pub(super) fn checkpoint_wanted(&mut self) {
        self.checkpoint = None;
    }
}

impl Controller {
    pub(super) fn maintain(&mut self) {
        if self.parameters.step(&self.view, &mut self.observer.limits) {
            self.poll_fast();
        }
        self.maintain_restart();
        self.role.step(&self.view);
        self.renewal.step(&self.view);
        self.maintain_delayed_mark();
        self.maintain_archive();
        self.maintain_checkpoint();
        self.record_position();
        self.reset_rejoin_failures();
        self.clear_incomplete_mark();
        self.maintain_stream();
        if due(&mut self.maintenance.slots, SLOT_INTERVAL) {
            self.maintain_slots();
        }
        self.guard_disk();
        self.slots.publish_holdback(&self.view);
        self.slots.step(&self.view, self.observer.released);
        self.maintain_physical_slots();
        if due(&mut self.maintenance.backup_worker, BACKUP_WORKER_INTERVAL) {
            crate::group::backup_launcher::launch_if_missing();
        }
        if due(&mut self.maintenance.view, VIEW_INTERVAL) {
            self.publish_status();
        }
    }

    /// Records the data's position, so that a later start can detect stale data.
    fn record_position(&mut self) {
        if let Some(writer) = self.maintenance.writer.take_if(|writer| writer.is_finished()) {
            match writer.result() {
                Some(Ok(reached)) => self.maintenance.reached = Some(reached),
                Some(Err(error)) => log_once(error.to_string()),
                None => log_once("could not record the WAL position in the state directory".to_owned()),
            }
        }
        let checkpoint = self.observer.checkpoint();
        let counts = self
            .view
            .local
            .as_ref()
            .is_some_and(|local| local.has_others() && !local.is_witness());
        let busy = self.maintenance.writer.is_some();
        if busy
            || !counts
            || checkpoint.timeline.0 == 0
            || !due(&mut self.maintenance.recorded_at, POSITION_INTERVAL)
        {
            return;
        }
        if self.maintenance.reached.is_none() {
            self.maintenance.reached = journal::reached().ok().flatten();
        }
        let last = self.maintenance.reached.as_ref();
        let mut reached = DataPosition {
            timeline: checkpoint.timeline.0,
            lsn: checkpoint.record.0,
            written: last.and_then(|last| last.written.clone()),
        };
        let end = self.end_to_record(reached.written.as_ref());
        if end.is_none() && last == Some(&reached) {
            return;
        }
        let (path, wal) = (journal::reached_path(), server::data_directory().join("pg_wal"));
        let size = wal::segment_size();
        let begun = Job::start(move || {
            if let Some(end) = end {
                reached.written = files::last_bytes(&wal, end, size).map(|bytes| WalTail {
                    timeline: end.timeline.0,
                    lsn: end.lsn.0,
                    bytes: bytes.to_vec(),
                });
            }
            journal::record_position(&path, &reached).map(|()| reached)
        });
        match begun {
            Ok(writer) => self.maintenance.writer = Some(writer),
            Err(error) => log_once(error.to_string()),
        }
    }

    /// The end of the WAL, if it can be recorded and has changed.
    fn end_to_record(&self, last: Option<&WalTail>) -> Option<WalEnd> {
        let end = self.view.status.end;
        // During initial recovery the end is only the replay position.
        let knows = matches!(self.view.status.role, ServerRole::Primary | ServerRole::Standby);
        // After a segment switch the bytes before the end are padding, which may not be written yet.
        let switched = end.lsn.0.is_multiple_of(wal::segment_size());
        let changed = last.is_none_or(|last| last.end() != end);
        (knows && end.lsn.is_valid() && !switched && changed).then_some(end)
    }

    fn maintain_checkpoint(&mut self) {
        let behind = self.view.status.role == ServerRole::Primary
            && self.observer.checkpoint().timeline.0 != 0
            && self.observer.checkpoint().timeline != self.view.status.end.timeline;
        if behind && due(&mut self.maintenance.checkpoint, CHECKPOINT_INTERVAL) {
            wal::request_checkpoint();
        }
    }

    /// Resets the count of failed rejoins once the standby streams again.
    fn reset_rejoin_failures(&mut self) {
        let follows = self.view.status.role == ServerRole::Standby
            && matches!(self.view.status.upstream, Upstream::Node(_))
            && wal::receiver_streams();
        if follows && self.observer.rejoin_failures() > 0 {
            if let Err(error) = journal::reset_failures() {
                log_once(error.to_string());
            }
            self.observer.files_changed();
        }
    }

    /// Clears the incomplete mark once this member has all WAL that it may have acknowledged.
    fn clear_incomplete_mark(&mut self) {
        let complete = self
            .view
            .local
            .as_ref()
            .is_some_and(|local| is_complete(local.core.view()));
        if self.observer.incomplete.is_none() || !complete {
            return;
        }
        match journal::clear_incomplete() {
            Ok(()) => {
                log!("pg_ha controller: this member has caught up, and may become primary again");
                self.observer.incomplete = None;
            }
            Err(error) => log_once(error.to_string()),
        }
    }

    /// Handles a standby that does not stream although its upstream works. PostgreSQL waits long between
    /// attempts, and a reload makes it retry at once. A standby that has once targeted an abandoned timeline (whose
    /// primary failed before it was confirmed) never targets another. It must restart without that timeline's history
    /// file.
    fn maintain_stream(&mut self) {
        // A rewound server can replay all its WAL before it is consistent.
        let asks = self.view.status.role == ServerRole::Standby
            || self.view.status.role == ServerRole::Recovering && wal::end_is_known();
        let source = match self.view.status.upstream {
            Upstream::Node(node) if asks => Some(node),
            _ => None,
        };
        let is_confirmed = |node: &NodeId| {
            self.view
                .state()
                .is_some_and(|state| state.confirmed() == Some(*node))
        };
        let recent = RELOAD_INTERVAL.max(self.heartbeat() * 3);
        let is_reachable = |node: &NodeId| {
            self.view
                .peer_status
                .get(node)
                .is_some_and(|peer| !peer.member_status.in_recovery && peer.at.elapsed() < recent)
        };
        let from_relay =
            source.is_some_and(|node| self.view.rules().is_some_and(|rules| delivers(rules, node)));
        let from_primary = source.filter(is_confirmed).filter(is_reachable).is_some();
        let should = (from_primary || from_relay) && !self.observer.is_delaying();
        self.observer.is_stuck = false;
        // A stream that the primary terminates at once keeps restarting, and does not count. Over a distant link such an
        // attempt takes long, so neither does one that asks for removed WAL.
        let is_futile = source.is_some_and(|node| self.is_before_oldest_wal(node));
        let streams = wal::receiver_streams() && !is_futile && {
            let since = *self.maintenance.streaming.get_or_insert_with(Instant::now);
            since.elapsed() >= STEADY
        };
        if !wal::receiver_streams() {
            self.maintenance.streaming = None;
        }
        if streams || !should {
            self.maintenance.stuck = None;
            if streams {
                self.observer.wal_gone = None;
            }
            return;
        }
        // WAL may still arrive from the archive.
        let end = self.view.status.end;
        let since = match self.maintenance.stuck {
            Some((since, at)) if at == end => since,
            _ => Instant::now(),
        };
        if self.maintenance.stuck.replace((since, end)).is_none() {
            // The primary has just come back, and opens only when it has standbys again.
            wal::wake_recovery();
        }
        if since.elapsed() < STUCK_TIMEOUT {
            if since.elapsed() >= RELOAD_INTERVAL && due(&mut self.maintenance.reloaded, RELOAD_INTERVAL) {
                restart::reload();
            }
        } else if from_relay {
            // The rules fall back on the primary, whose WAL and history decide whether more is needed.
            self.observer.is_stuck = true;
        } else if source.is_some_and(|node| self.lacks_wal(node, since.elapsed())) {
            if self.observer.wal_gone != source {
                log!(
                    "pg_ha controller: WAL at {} has already been removed from the primary; this standby will be \
                     re-created from a new base backup",
                    end.lsn
                );
            }
            self.observer.wal_gone = source;
        } else if source.is_some_and(|node| self.targets_foreign_timeline(node))
            && due(&mut self.maintenance.restarted, RESTART_INTERVAL)
        {
            log!("pg_ha controller: restarting the server because recovery targets an abandoned timeline");
            let restarted = rejoin::remove_foreign_timelines().and_then(|()| self.restart_server(&[]));
            if let Err(report) = restarted {
                log_once(report.message().to_owned());
            }
        }
    }

    /// Whether the primary has removed the WAL that this standby needs next.
    fn lacks_wal(&self, primary: NodeId, waited: Duration) -> bool {
        let archive = !config::configured_value(c"restore_command").is_empty();
        (!archive || waited > ARCHIVE_TIMEOUT) && self.is_before_oldest_wal(primary)
    }

    /// Whether this server's WAL ends before the oldest that a member still has.
    fn is_before_oldest_wal(&self, node: NodeId) -> bool {
        let peer = self.view.peer_status.get(&node);
        peer.is_some_and(|peer| peer.member_status.oldest_wal > self.view.status.end.lsn.0)
    }

    /// Whether this server has the history file of a later timeline that is not in the primary's history. A restart
    /// does not fix the other obstacles to streaming, such as a missing pg_hba.conf entry or removed WAL.
    fn targets_foreign_timeline(&self, primary: NodeId) -> bool {
        let Some((_, reported)) = self
            .view
            .local
            .as_ref()
            .and_then(|local| local.core.view().peer_status(primary))
        else {
            return false;
        };
        let own = self.view.status.end.timeline;
        let theirs = |timeline: Timeline| {
            reported.end.is_some_and(|end| end.timeline == timeline)
                || reported.timelines.iter().any(|past| past.timeline == timeline)
        };
        files::known_timelines(&server::data_directory().join("pg_wal"))
            .into_iter()
            .any(|timeline| timeline > own && !theirs(timeline))
    }

    pub(super) fn publish_status(&mut self) {
        let local_status = observe::member_status(&self.view.status, &mut self.observer);
        let Some(local) = &self.view.local else { return };
        let Some(state) = local.state() else { return };
        let errors = self
            .peers
            .iter()
            .filter_map(|(node, peer)| {
                Some((
                    *node,
                    peer.last_error.clone().or_else(|| self.version_error(*node))?,
                ))
            })
            .collect();
        status::publish(&StatusInput {
            state,
            errors: &errors,
            not_archiving: &self.maintenance.archive.not_archiving(local.me.node),
            me: local.me,
            local: &local_status,
            peers: &self.view.peer_status,
            refusing: &self
                .peers
                .iter()
                .filter(|(_, peer)| peer.health == PeerHealth::Refused)
                .map(|(node, peer)| (*node, peer.health_since))
                .collect(),
            group_name: &local.group_name,
            leader: local.core.consensus().leader(),
            rules: local.core.view(),
            rule: self.view.status.names.as_ref(),
        });
    }
}
