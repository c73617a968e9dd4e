//! The controller: the worker that runs Raft and the failover rules. Every server has one, from postmaster start and
//! also during recovery. It connects to no database.
//!
//! It renews or grants the lease, monitors the other members, and performs the actions of `pg_ha_failover` on its
//! server. Each iteration waits for an event, receives input, steps the rules and performs their actions. It never
//! blocks on the network, name resolution, a lock or a session. It blocks only on the disk, because the group's state
//! must be durable before anything relies on it.
//!
//! Without other members the fence stays open, `synchronous_standby_names` belongs to the administrator, and the
//! controller polls once a second.

mod access;
mod application_name;
mod applied_events;
mod bootstrap;
mod cancel_queries;
mod certificate;
mod dsn;
mod entries;
mod exchange;
mod execute;
mod force_promote;

mod impairment;
mod join;
mod late_rules;
mod listeners;
mod log_throttle;
mod maintenance;
mod observe;
mod parameters;
mod planned_restart;
mod planned_stop;
mod port_probes;
mod raft;
mod recovery_commands;
mod report;
mod requests;
mod restore;
mod returning;
mod role_change;
mod roll_call;
mod routers;
mod rpc;
mod self_check;
mod session_probe;
mod shards;
mod slot_sync;
mod stalled_processes;
mod standalone_routers;
mod status;
mod streams;
mod superusers;
mod surveys;
mod sync_standby_names;
mod transport;
pub(super) mod voter;

use std::collections::BTreeMap;
use std::sync::atomic::Ordering::Release;
use std::time::{Duration, Instant};

use pg_ha_consensus::Applied;
use pg_ha_failover::member::{HURRY_TIME, MemberLoop, Observation};
use pg_ha_failover::rejoin::nearby::CloneQueue;
use pg_ha_failover::sync_set::governs_commits;
use pg_ha_failover::{ServerRole, ServerStatus};
use pg_ha_model::group::{Command, GroupSettings, GroupState};
use pg_ha_model::{Millis, NodeId, PgTimestamp};
use pgrx::prelude::*;

use super::{fence as commit_fence, membership, restart, run_id, settings};
use crate::guc;
use crate::node::peer::dns::DnsResolver;
use crate::node::{identity, state_dir};
use crate::pg::error::SqlResult;
use crate::pg::{bgworker, boottime, server, wait_event_set};
use crate::shmem::fence::{self, ClosedReason};
use crate::shmem::{self, mailbox};
use exchange::LocalMember;
use execute::{FenceReported, Promotion};
use log_throttle::log_once;
use observe::Observer;
use requests::Sessions;
use status::ReceivedStatus;
use sync_standby_names::SyncStandbyNames;
use transport::{Peer, PeerEvent};

/// The poll interval in a group of one.
const IDLE_INTERVAL: Duration = Duration::from_secs(1);
/// The poll interval while something is about to take effect.
const FAST_POLL_INTERVAL: Duration = Duration::from_millis(5);

/// The retry delay after the controller failed to load or create its state.
const RETRY_DELAY: Duration = Duration::from_secs(5);

/// What the controller knows of its server and group. A task reads it, and owns the rest of its state.
struct View {
    local: Option<LocalMember>,
    status: ServerStatus,
    peer_status: BTreeMap<NodeId, ReceivedStatus>,
}

impl View {
    fn state(&self) -> Option<&GroupState> {
        self.local.as_ref()?.state()
    }

    /// What the failover rules know.
    fn rules(&self) -> Option<&pg_ha_failover::MemberView> {
        Some(self.local.as_ref()?.core.view())
    }

    /// The heartbeat interval.
    fn heartbeat(&self) -> Duration {
        let local = self.local.as_ref();
        let default = || Duration::from_millis(GroupSettings::default().heartbeat_interval.0);
        local.map_or_else(default, LocalMember::heartbeat)
    }

    /// Whether this server is about to shut down.
    fn is_stopping(&self) -> bool {
        self.status.role == ServerRole::Stopping
    }

    /// Whether a member sent a packet within the last lease. A shutdown would wait for a standby that has gone silent.
    fn is_responsive(&self, node: NodeId) -> bool {
        self.peer_status
            .get(&node)
            .is_some_and(|peer| peer.at.elapsed() < self.lease())
    }

    fn lease(&self) -> Duration {
        Duration::from_millis(self.state().map_or(2000, |state| state.settings.lease_duration.0))
    }
}

/// The controller's in-memory state.
struct Controller {
    view: View,
    peers: BTreeMap<NodeId, Peer>,

    names: applied_events::MemberNames,

    resolver: DnsResolver,
    sessions: Sessions,
    listing: returning::Listing,
    observer: Observer,
    standby_names: SyncStandbyNames,
    streams: streams::StreamWatch,
    /// A promotion that is under way.
    promoting: Option<Promotion>,
    blocked_replay: cancel_queries::BlockedReplay,
    recovery_commands: recovery_commands::RecoveryCommands,
    fence_reported: FenceReported,

    fast_poll_until: Instant,
    /// When to shut the server down.
    stop_at: Option<Instant>,
    /// That shutdown is for a planned stop, so no start follows it.
    stays_down: bool,
    stop_socket: planned_stop::StopSocket,
    /// `ha.restart_command`, while it runs.
    restarting: Option<(std::process::Child, Instant)>,
    maintenance: maintenance::Maintenance,
    clone_queue: CloneQueue,
    slots: slot_sync::SlotTask,
    /// The stored state of a group of one was damaged, so the next bootstrap starts a new generation.
    lost_state: bool,
    /// Identifies this run of the controller.
    boot_id: u64,
    monitor: impairment::Monitor,
    ports: port_probes::PortProbes,
    roll_call: crate::node::peer::roll_call::RollCall,
    repairs: dsn::Repairs,
    parameters: parameters::ParameterTask,
    access: access::AccessTask,
    routers: routers::Routers,
    surveys: surveys::Surveys,
    restart: planned_restart::RestartTask,
    role: role_change::RoleWatch,
    renewal: certificate::RenewalTask,
    superusers: superusers::SuperuserTask,
    upkeep: super::upkeep::Upkeep,
    /// This member's last proposal for each entry.
    proposed_entries: BTreeMap<String, (Command, Instant)>,
}

/// The worker's main function.
pub(crate) fn run() {
    let Some(area) = shmem::area() else {
        bgworker::exit(0)
    };
    commit_fence::exempt_this_process();
    transport::use_english_messages();
    mailbox::reset();
    area.controller_latch.own();
    area.controller_pid.store(bgworker::process_id(), Release);
    bgworker::at_exit(clear_pid, 0);
    let mut controller = Controller::new();
    loop {
        bgworker::handle_interrupts(1);
        controller.iterate();
    }
}

fn clear_pid(_: usize) {
    if let Some(area) = shmem::area() {
        area.controller_pid.store(0, Release);
    }
}

impl Controller {
    fn new() -> Controller {
        Controller {
            view: View {
                local: None,
                status: ServerStatus::unknown(),
                peer_status: BTreeMap::new(),
            },
            peers: BTreeMap::new(),

            names: applied_events::MemberNames::default(),

            resolver: DnsResolver::default(),
            sessions: Sessions::default(),
            listing: returning::Listing::default(),
            observer: Observer::new(),
            standby_names: SyncStandbyNames::default(),
            streams: streams::StreamWatch::default(),
            promoting: None,
            blocked_replay: cancel_queries::BlockedReplay::default(),
            recovery_commands: recovery_commands::RecoveryCommands::default(),
            fence_reported: FenceReported::default(),

            fast_poll_until: Instant::now(),
            stop_at: None,
            stays_down: false,
            stop_socket: planned_stop::StopSocket::default(),
            restarting: None,
            maintenance: maintenance::Maintenance::default(),
            clone_queue: CloneQueue::default(),
            slots: slot_sync::SlotTask::default(),
            lost_state: false,
            boot_id: run_id::new_boot_id(),
            monitor: impairment::Monitor::default(),
            ports: port_probes::PortProbes::default(),
            roll_call: Default::default(),
            repairs: dsn::Repairs::load(),
            parameters: parameters::ParameterTask::default(),
            access: access::AccessTask::default(),
            routers: routers::Routers::default(),
            surveys: surveys::Surveys::default(),
            restart: planned_restart::RestartTask::default(),
            role: role_change::RoleWatch::load(),
            renewal: certificate::RenewalTask::default(),
            superusers: superusers::SuperuserTask::default(),
            upkeep: super::upkeep::Upkeep::default(),
            proposed_entries: BTreeMap::new(),
        }
    }

    /// Polls fast for a while, because an action that others wait for will take effect soon.
    fn poll_fast(&mut self) {
        self.fast_poll_until = Instant::now() + Duration::from_millis(HURRY_TIME.0);
        if let Some(local) = &mut self.view.local {
            local.core.hurry(now());
        }
    }

    /// Whether the primary has stopped accepting commits for a switchover, and its epoch has not ended yet.
    fn is_switchover_fenced(&self) -> bool {
        let state = self.view.state();
        state.and_then(|state| state.switchover?.fenced).is_some()
    }

    /// How long to wait for an event.
    fn poll_timeout(&self) -> Duration {
        let is_hurried = |local: &LocalMember| local.core.is_hurried(now());
        if Instant::now() < self.fast_poll_until || self.view.local.as_ref().is_some_and(is_hurried) {
            return FAST_POLL_INTERVAL;
        }
        let others = self.view.local.as_ref().is_some_and(LocalMember::has_others);
        let interval = if others || self.sessions.is_waiting() {
            self.view.heartbeat() / 3
        } else {
            IDLE_INTERVAL
        };
        let now = Instant::now();
        let next = self.peers.values().map(Peer::deadline).min();
        next.map_or(interval, |next| interval.min(next.saturating_duration_since(now)))
            .max(Duration::from_millis(1))
    }

    fn iterate(&mut self) {
        let order: Vec<NodeId> = self
            .peers
            .iter()
            .filter(|(_, peer)| peer.socket().is_some())
            .map(|(node, _)| *node)
            .collect();
        let sockets: Vec<_> = order
            .iter()
            .filter_map(|node| self.peers.get(node)?.socket())
            .chain(self.monitor.sessions.socket())
            .collect();
        let woken = wait_event_set::wait(&sockets, self.poll_timeout());
        if woken.postmaster_gone {
            self.on_postmaster_death();
        }
        let ready: Vec<NodeId> = woken
            .sockets
            .iter()
            .filter_map(|index| order.get(*index).copied())
            .collect();
        self.step_peers(&ready);
        let is_ready = woken.sockets.contains(&order.len());
        self.monitor
            .sessions
            .step(&self.view, &self.repairs, &mut self.resolver, is_ready);
        self.leave_if_dropped();
        if self.view.local.is_none() {
            self.load_or_bootstrap();
        }
        self.handle_mailbox();
        let observation = self.observe();
        self.with_core(|core| core.iterate(observation));
        let must_restart = self.recovery_commands.step(&self.view);
        self.restart_if(must_restart);
        if let Some(lost) = self.listing.step(&self.view) {
            self.with_core(|core| core.note_lost_commits(lost));
        }
        self.catch_up_password();
        for command in self.repairs.step(&self.view) {
            self.with_core(|core| core.propose(command));
        }
        self.advance_requests();
        self.stop_if_due();
        self.maintain_routers();
        self.send_pending();
        self.maintain();
    }

    /// Closes the fence and exits. The postmaster is gone, and its backends may go on without it: they must not commit.
    fn on_postmaster_death(&self) -> ! {
        if let Some(area) = shmem::area()
            && self.view.local.as_ref().is_some_and(LocalMember::has_others)
        {
            fence::close(&area.fence, ClosedReason::PostmasterGone);
        }
        bgworker::exit(1)
    }

    /// Gives the member loop an input, and performs what follows from it.
    fn with_core(&mut self, input: impl FnOnce(&mut MemberLoop)) {
        if let Some(local) = &mut self.view.local {
            input(&mut local.core);
        }
        self.drive();
    }

    /// Performs the loop's outputs, until it has none or the membership has ended.
    fn drive(&mut self) {
        while let Some(local) = &mut self.view.local {
            match local.poll() {
                Ok(Some(output)) => self.perform(output),
                Ok(None) => return,
                Err(error) => self.handle_raft_error(&error),
            }
        }
    }

    fn step_peers(&mut self, ready: &[NodeId]) {
        let mut received = Vec::new();
        for (node, peer) in &mut self.peers {
            peer.step(&mut self.resolver, ready.contains(node), &mut received);
        }
        for event in received {
            match event {
                PeerEvent::Connected(id) => self.with_core(|core| core.connected(id)),
                PeerEvent::Response(id, answer) => self.handle_response(id, &answer),
                PeerEvent::Down(id, health) => {
                    if let (Some(local), Some(peer)) = (&mut self.view.local, self.peers.get(&id.node)) {
                        local.connection_failed(peer, health);
                    }
                }
            }
        }
    }

    /// Leaves a group of one whose node was dropped. (Members of a larger group are removed through Raft.)
    fn leave_if_dropped(&mut self) {
        let Some(local) = self
            .view
            .local
            .as_ref()
            .filter(|local| local.state().is_some() && !local.has_others())
        else {
            return;
        };
        let dropped = match identity::on_disk() {
            Ok(Some(identity)) => {
                identity.node_name != local.membership.node_name
                    || identity.node_id != i32::from(local.me.node.get())
            }
            Ok(None) => true,
            Err(_) => false,
        };
        if !dropped {
            return;
        }
        if let Err(error) = membership::remove_files() {
            log_once(error.to_string());
            return;
        }
        self.end_membership();
    }

    /// Loads the membership from the state directory, or bootstraps a group of one.
    fn load_or_bootstrap(&mut self) {
        let joined = self.load_local_member().and_then(|local| match local {
            Some(local) => Ok(Some(local)),
            None => self.bootstrap_if_primary(),
        });
        match joined {
            Ok(Some(local)) => self.activate(local),
            Ok(None) => {}
            Err(error) => {
                log_once(error.to_string());
                self.maintenance.back_off(RETRY_DELAY);
            }
        }
    }

    fn load_local_member(&mut self) -> SqlResult<Option<LocalMember>> {
        if self.maintenance.is_backing_off() {
            return Ok(None);
        }
        let loaded = match membership::load() {
            Err(error @ state_dir::Error::Damaged { .. }) => return self.lose_state(&error.to_string()),
            loaded => loaded.map_err(state_dir::Error::into_brief_report)?,
        };
        let Some(membership) = loaded else {
            return self.without_membership();
        };
        if !membership.belongs_to(&server::system_identifier().to_string()) {
            return Err(report!(
                ERRCODE_OBJECT_NOT_IN_PREREQUISITE_STATE,
                "the state directory belongs to member \"{}\" of another group, with system identifier {}",
                membership.node_name,
                membership.system_identifier
            ));
        }
        if let Some(name) = guc::node_name().filter(|name| {
            membership.several && !crate::pg::encoding::is_spelling_of(name, &membership.node_name)
        }) {
            return Err(report!(
                ERRCODE_OBJECT_NOT_IN_PREREQUISITE_STATE,
                "the state directory belongs to member \"{}\", but \"ha.node_name\" is \"{name}\"; if this server \
                     is a copy of that member, remove the state directory and register it as a new member",
                membership.node_name
            ));
        }
        let Some(me) = membership.me() else {
            return Ok(None);
        };
        // In a group of one the administrator decides what the server recovers to. The result is checked after
        // recovery.
        if !membership.several && server::in_recovery() {
            return Ok(None);
        }
        let local = match LocalMember::start(membership, me, self.boot_id) {
            Err(error) if error.is_state_loss() => return self.lose_state(&error.to_string()),
            started => started.map_err(raft::RaftError::into_report)?,
        };
        // Bootstrap writes the log before the membership. An invited member that has received nothing is invited again.
        if !local.has_records {
            return self.lose_state("the Raft log is missing");
        }
        if let Some(state) = local.state()
            && state.founder.node == me.node
            && state.founder.incarnation > me.incarnation
        {
            // A forced promotion was interrupted between its two files.
            membership::save(&local.membership.as_founder(state.founder))
                .map_err(state_dir::Error::into_brief_report)?;
            return self.load_local_member();
        }
        if let Some(state) = local.state()
            && let Some(again) = self.bootstrap_after_restore(state, me)
        {
            return self.bootstrap_group(local.membership, again);
        }
        Ok(Some(local))
    }

    fn activate(&mut self, local: LocalMember) {
        log_throttle::clear();
        self.observer.witness = local.is_witness();
        // The new rules number their orders from the start.
        self.observer.done = 0;
        self.promoting = None;
        if local.state().and_then(GroupState::primary) != Some(local.me.node) {
            // An earlier controller may have requested a promotion, and another node may have been chosen since.
            restart::withdraw_promotion();
        }

        self.view.local = Some(local);

        self.observer.files_changed();
        self.members_changed();
        self.mirror_entries();
        self.drive();
    }

    /// Forgets what was exchanged under an earlier incarnation. A late response to that must not reach the new one.
    fn forget_peers(&mut self) {
        self.peers.clear();
        self.view.peer_status.clear();
    }

    /// Keeps one peer connection for each other member in the group's state.
    fn members_changed(&mut self) {
        let Some(local) = &self.view.local else { return };
        let Some(state) = local.state() else { return };
        self.names.update(state);
        self.observer.members_changed();
        local.update_peers(&mut self.peers, &self.repairs);
        self.view
            .peer_status
            .retain(|node, _| state.members.contains_key(node));
    }

    /// Handles a Raft error. After a storage error the process exits, and its successor starts from the log file.
    fn handle_raft_error(&mut self, error: &raft::RaftError) {
        if error.is_state_loss() {
            if let Err(why) = self.lose_state(&error.to_string()) {
                log!("pg_ha controller: exiting after an error: {why}");
                bgworker::exit(1)
            }
        } else {
            log!("pg_ha controller: exiting after an error: {error}");
            bgworker::exit(1)
        }
    }

    /// Processes the entries that Raft has applied.
    fn process_applied(&mut self, applied: &[Applied]) {
        self.publish_majority();
        let Some(local) = &mut self.view.local else { return };
        applied_events::record(applied, &mut self.names);
        // A removed member sees a group without itself.
        let several = local.state().and_then(|state| {
            // A forced promotion must also complete after a restart.
            let several = governs_commits(state) || state.confirmed().is_none();
            (several || state.members.contains_key(&local.me.node)).then_some(several)
        });
        if let Some(several) = several
            && several != local.membership.several
        {
            // Whether the server starts fenced from now on.
            local.membership.several = several;
            let released = if several { Ok(()) } else { settings::release() };
            if let Err(error) = released.and_then(|()| membership::save(&local.membership)) {
                log!("pg_ha controller: exiting after an error: {error}");
                bgworker::exit(1)
            }
        }
        self.members_changed();
        self.mirror_entries();
        // Create slots before the request for a new member is answered: its base backup may begin at once, and the
        // checkpoint of a later backup must not remove WAL that it needs.
        self.maintain_slots();
    }

    /// Observes the local server.
    fn observe(&mut self) -> Observation {
        self.finish_promotion();
        self.blocked_replay.step(&self.view);
        self.streams.step(&self.view);
        roll_call::step(&mut self.roll_call, &self.view, &self.peers);
        let port_probes = self.ports.step(&self.view, &self.peers);
        self.observer.port_probes = port_probes
            .iter()
            .map(|(node, result)| (node.get(), *result))
            .collect();
        let must_restart = self.monitor.step(&self.view, &mut self.observer);
        self.restart_if(Ok(must_restart));
        let routers_drained = self.routers.allow_switchover(&self.view);
        let local = self.view.local.as_ref();
        let known = local.and_then(|local| Some((local.state()?, local.me)));
        self.view.status = self.observer.observe(known, &mut self.standby_names);
        if let Some(core) = local.map(|local| &local.core) {
            self.view.status.has_slot_copies = core.slots().has_all();
            self.view.status.lacking_slots = core.slots().members_lacking_copies(core.view());
        }
        self.view.status.restored_copy = restore::ready_copy(&self.view);
        Observation {
            wall: PgTimestamp(crate::pg::now()),
            server: self.view.status.clone(),
            impairment: self.observer.fault.clone().map(Into::into),
            is_damaged: super::concerns::current().comes_last(),
            port_probes,
            routers_drained,
            shortest_lease: guc::min_lease_duration(),
        }
    }
}

/// The clock of leases.
fn now() -> Millis {
    Millis(boottime::now_ms())
}
