//! Periodic maintenance: slots, the first checkpoint of a new timeline, stalled streams and the status view.

mod archive;
mod disk_guard;
mod member_slots;
mod physical_slots;
mod position;
mod torn_record;
mod upstream;

use std::time::{Duration, Instant};

use pg_ha_failover::stale_data::is_complete;
use pg_ha_failover::{ServerRole, Upstream};
use pg_ha_model::NodeId;
use pgrx::prelude::*;

use super::Controller;
use super::log_throttle::log_once;
use super::observe::{self, Observer};
use super::status::{self, StatusInput};
use super::transport::PeerHealth;
use super::transport::packet::Packet;
use crate::group::archive::state::ArchiveReport;
use crate::group::rejoin::journal;
use crate::group::slot_sync::physical::SlotReport;
use crate::pg::error::SqlResult;
use crate::pg::wal;

/// Between two requests for a checkpoint.
const CHECKPOINT_INTERVAL: Duration = Duration::from_secs(2);
/// Between two checks that the backup worker runs.
const BACKUP_WORKER_INTERVAL: Duration = Duration::from_secs(1);
/// Between two updates of the status view.
const VIEW_INTERVAL: Duration = Duration::from_millis(100);

/// The periodic tasks, and when the smaller ones last ran.
#[derive(Debug, Default)]
pub(super) struct Maintenance {
    checkpoint: Option<Instant>,
    view: Option<Instant>,
    backup_worker: Option<Instant>,
    backoff_until: Option<Instant>,
    archive: archive::ArchiveTask,
    disk_guard: disk_guard::DiskGuardTask,
    member_slots: member_slots::MemberSlotTask,
    physical_slots: physical_slots::PhysicalSlotTask,
    position: position::PositionTask,
    reserve: crate::group::wal_reserve::Keeper,
    torn_record: torn_record::TornRecordTask,
    upstream: upstream::UpstreamTask,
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
        *self = Maintenance {
            position: core::mem::take(&mut self.position),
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
        self.upstream.stuck = None;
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
        self.access.step(&self.view, false);
        self.observer.access = self.access.checksum;
        self.maintain_restart();
        self.maintain_stop();
        self.role.step(&self.view);
        self.renewal.step(&self.view);
        self.superusers.step(&self.view);
        if let Some(command) = self.view.rules().and_then(|rules| self.upkeep.step(rules)) {
            self.with_core(|core| core.propose(command));
        }
        self.maintenance.reserve.step(&self.view.status);
        self.maintain_delayed_mark();
        self.maintain_strictness();
        super::restore::complete_last_segment(&self.view);
        if self.maintenance.archive.step(&self.view) {
            self.poll_fast();
        }
        self.maintain_checkpoint();
        if self.maintenance.torn_record.step(&self.view) {
            self.poll_fast();
        }
        self.maintenance.position.step(&self.view, &self.observer);
        self.reset_rejoin_failures();
        self.clear_incomplete_mark();
        let must_restart = self.maintenance.upstream.step(&self.view, &mut self.observer);
        self.restart_if(must_restart);
        let Maintenance {
            member_slots,
            disk_guard,
            ..
        } = &mut self.maintenance;
        member_slots.step(&self.view, &self.observer, &mut self.slots);
        let advance_slots = |observer: &Observer| member_slots.advance(&self.view, observer, &mut self.slots);
        if disk_guard.step(&self.view, &mut self.observer, advance_slots) {
            self.poll_fast();
        }
        self.slots.publish_holdback(&self.view);
        if self.slots.step(&mut self.view, self.observer.released) {
            self.poll_fast();
        }
        self.drive();
        self.maintenance
            .physical_slots
            .step(&self.view, &mut self.observer);
        if due(&mut self.maintenance.backup_worker, BACKUP_WORKER_INTERVAL) {
            crate::group::backup_launcher::launch_if_missing();
        }
        if due(&mut self.maintenance.view, VIEW_INTERVAL) {
            self.publish_status();
        }
    }

    /// Gives each member its slot now.
    pub(super) fn maintain_slots(&mut self) {
        self.maintenance
            .member_slots
            .maintain(&self.view, &self.observer, &mut self.slots);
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

    pub(super) fn publish_status(&mut self) {
        let local_status = observe::member_status(&self.view.status, &mut self.observer);
        let Some(local) = &self.view.local else { return };
        let Some(state) = local.state() else { return };
        let errors = state
            .members
            .iter()
            .filter_map(|(node, member)| {
                let peer = self.peers.get(node);
                let is_up = peer.is_some_and(|peer| peer.health == PeerHealth::Accepting);
                let refusal = local.too_old.get(&member.id).filter(|_| is_up);
                let error = refusal
                    .map(ToString::to_string)
                    .or_else(|| peer?.last_error.clone());
                Some((
                    *node,
                    error.or_else(|| local.core.slots().status_error(local.core.view(), *node))?,
                ))
            })
            .collect();
        let awaiting_rejoin = self.peers.iter().filter(|(_, peer)| peer.awaits_rejoin);
        status::publish(&StatusInput {
            state,
            errors: &errors,
            awaiting_rejoin: &Vec::from_iter(awaiting_rejoin.map(|(node, _)| *node)),
            too_old: &local.too_old,
            not_archiving: &self.maintenance.archive.not_archiving(local.me.node),
            me: local.me,
            local: &local_status,
            is_left_behind: local.membership.left_behind.is_some(),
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
