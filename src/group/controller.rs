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
mod group_settings;
mod impairment;
mod join;
mod listeners;
mod log_throttle;
mod maintenance;
mod observe;
mod parameters;
mod planned_restart;
mod port_probes;
mod raft;
mod recovery_commands;
mod requests;
mod returning;
mod role_change;
mod routers;
mod rpc;
mod self_check;
mod session_probe;
mod shards;
mod slot_sync;
mod stalled_processes;
mod status;
mod streams;
mod sync_standby_names;
mod transport;
pub(super) mod voter;

use std::collections::BTreeMap;
use std::sync::atomic::Ordering::Release;
use std::time::{Duration, Instant};

use pg_ha_failover::clone_detection::CloneDetector;
use pg_ha_failover::rejoin::nearby::CloneQueue;
use pg_ha_failover::{Action, Controller as Rules, Input, ServerRole, ServerStatus};
use pg_ha_model::group::{Command, GroupState, MemberId};
use pg_ha_model::{Millis, NodeId, PgTimestamp};
use pgrx::prelude::*;

use super::membership::{self, Membership};
use super::{fence as commit_fence, restart, run_id, settings};
use crate::guc;
use crate::node::peer::dns::DnsResolver;
use crate::node::{identity, state_dir};
use crate::pg::error::{Report, SqlResult};
use crate::pg::{bgworker, boottime, server, wait_event_set};
use crate::shmem::fence::{self, ClosedReason};
use crate::shmem::{self, mailbox};
use execute::{FenceReported, Promotion};
use log_throttle::log_once;
use observe::Observer;
use raft::RaftDriver;
use requests::Requests;
use status::ReceivedStatus;
use sync_standby_names::SyncStandbyNames;
use transport::{Peer, PeerEvent};

/// The poll interval in a group of one.
const IDLE_INTERVAL: Duration = Duration::from_secs(1);
/// The fast poll interval, and how long it applies.
const FAST_POLL_INTERVAL: Duration = Duration::from_millis(5);
const FAST_POLL_DURATION: Duration = Duration::from_millis(500);
/// The retry delay after the controller failed to load or create its state.
const RETRY_DELAY: Duration = Duration::from_secs(5);

/// This server as a member of its group.
struct LocalMember {
    membership: Membership,
    me: MemberId,
    group_name: String,
    /// This member's uid in the catalog.
    node_uid: String,
    core: RaftDriver,
    rules: Rules,
    /// The applied index and the leader flag that were last passed to the rules.
    last_input: Option<(u64, bool)>,
    /// The member is of a stale generation, and `ha.rejoin` was called on it.
    wants_rejoin: bool,
}

impl LocalMember {
    fn state(&self) -> Option<&GroupState> {
        self.core.state()
    }

    /// Whether the group has other members. True while its state is unknown.
    fn has_others(&self) -> bool {
        self.state().is_none_or(|state| state.members.len() > 1)
    }
}

/// What the controller knows of its server and group. A task reads it, and owns the rest of its state.
struct View {
    local: Option<LocalMember>,
    status: ServerStatus,
    peer_status: BTreeMap<NodeId, ReceivedStatus>,
    /// The boot ids received from each other member.
    clone_detectors: BTreeMap<MemberId, CloneDetector>,
}

impl View {
    fn state(&self) -> Option<&GroupState> {
        self.local.as_ref()?.state()
    }

    /// What the failover rules know.
    fn rules(&self) -> Option<&pg_ha_failover::MemberView> {
        Some(self.local.as_ref()?.rules.view())
    }

    /// Whether a member sent a packet within the last lease. A shutdown would wait for a standby that has gone silent.
    fn is_responsive(&self, node: NodeId) -> bool {
        let lease = self.state().map_or(2000, |state| state.settings.lease_duration.0);
        self.peer_status
            .get(&node)
            .is_some_and(|peer| peer.at.elapsed() < Duration::from_millis(lease))
    }
}

/// The controller's in-memory state.
struct Controller {
    view: View,
    peers: BTreeMap<NodeId, Peer>,
    outbox: exchange::FailoverQueues,
    names: applied_events::MemberNames,
    last_request: BTreeMap<NodeId, Instant>,
    resolver: DnsResolver,
    requests: Requests,
    /// The session that waits for this member's claim to a takeover.
    takeover: Option<mailbox::Taken>,
    listing: returning::Listing,
    observer: Observer,
    standby_names: SyncStandbyNames,
    streams: streams::StreamWatch,
    /// A promotion that is under way.
    promoting: Option<Promotion>,
    blocked_replay: cancel_queries::BlockedReplay,
    recovery_commands: recovery_commands::RecoveryCommands,
    fence_reported: FenceReported,
    last_tick: Instant,
    fast_poll_until: Instant,
    /// When to shut the server down.
    stop_at: Option<Instant>,
    /// `ha.restart_command`, while it runs.
    restarting: Option<(std::process::Child, Instant)>,
    maintenance: maintenance::Maintenance,
    clone_queue: CloneQueue,
    slots: slot_sync::SlotSync,
    /// The stored state of a group of one was damaged, so the next bootstrap starts a new generation.
    lost_state: bool,
    /// Identifies this run of the controller.
    boot_id: u64,
    monitor: impairment::Monitor,
    repairs: dsn::Repairs,
    parameters: parameters::ParameterTask,
    routers: routers::Routers,
    restart: planned_restart::RestartTask,
    role: role_change::RoleWatch,
    renewal: certificate::RenewalTask,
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
                clone_detectors: BTreeMap::new(),
            },
            peers: BTreeMap::new(),
            outbox: exchange::FailoverQueues::default(),
            names: applied_events::MemberNames::default(),
            last_request: BTreeMap::new(),
            resolver: DnsResolver::default(),
            requests: Requests::default(),
            takeover: None,
            listing: returning::Listing::default(),
            observer: Observer::new(),
            standby_names: SyncStandbyNames::default(),
            streams: streams::StreamWatch::default(),
            promoting: None,
            blocked_replay: cancel_queries::BlockedReplay::default(),
            recovery_commands: recovery_commands::RecoveryCommands::default(),
            fence_reported: FenceReported::default(),
            last_tick: Instant::now(),
            fast_poll_until: Instant::now(),
            stop_at: None,
            restarting: None,
            maintenance: maintenance::Maintenance::default(),
            clone_queue: CloneQueue::default(),
            slots: slot_sync::SlotSync::default(),
            lost_state: false,
            boot_id: run_id::new_boot_id(),
            monitor: impairment::Monitor::default(),
            repairs: dsn::Repairs::load(),
            parameters: parameters::ParameterTask::default(),
            routers: routers::Routers::default(),
            restart: planned_restart::RestartTask::default(),
            role: role_change::RoleWatch::load(),
            renewal: certificate::RenewalTask::default(),
            proposed_entries: BTreeMap::new(),
        }
    }

    /// The heartbeat interval.
    fn heartbeat(&self) -> Duration {
        let local = self.view.local.as_ref();
        local.map_or(exchange::DEFAULT_HEARTBEAT, LocalMember::heartbeat)
    }

    /// Polls fast for a while, because an action that others wait for will take effect soon.
    fn poll_fast(&mut self) {
        self.fast_poll_until = Instant::now() + FAST_POLL_DURATION;
    }

    /// Whether the primary has stopped accepting commits for a switchover, and its epoch has not ended yet.
    fn is_switchover_fenced(&self) -> bool {
        let state = self.view.state();
        state.and_then(|state| state.switchover?.fenced).is_some()
    }

    /// How long to wait for an event.
    fn poll_timeout(&self) -> Duration {
        if Instant::now() < self.fast_poll_until || self.is_switchover_fenced() {
            return FAST_POLL_INTERVAL;
        }
        let others = self.view.local.as_ref().is_some_and(LocalMember::has_others);
        let interval = if others || self.requests.is_waiting() {
            self.heartbeat() / 3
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
        let mut actions = Vec::new();
        self.step_peers(&ready, &mut actions);
        self.probe_sessions(woken.sockets.contains(&order.len()));
        self.leave_if_dropped();
        if self.view.local.is_none() {
            self.load_or_bootstrap();
        }
        self.handle_mailbox(&mut actions);
        self.tick(&mut actions);
        self.step_rules(&mut actions);
        self.perform(actions);
        self.watch_recovery_commands();
        self.advance_takeover();
        self.listing.step(self.view.local.as_ref());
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

    fn step_peers(&mut self, ready: &[NodeId], actions: &mut Vec<Action>) {
        let mut received = Vec::new();
        for (node, peer) in &mut self.peers {
            peer.step(&mut self.resolver, ready.contains(node), &mut received);
        }
        for event in received {
            match event {
                PeerEvent::Connected(id) => {
                    // The response tells a member that has restarted from a copy of it.
                    self.last_request.remove(&id.node);
                }
                PeerEvent::Response(id, answer) => self.handle_response(id, &answer, actions),
                PeerEvent::Down(id, health) => {
                    let polls = self.is_polled_by(id.node);
                    if let Some(local) = &mut self.view.local {
                        if !polls {
                            local.core.unreachable(id);
                        }
                        local.note_probe(id.node, health, actions);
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
            return Err(Report::new(
                PgSqlErrorCode::ERRCODE_OBJECT_NOT_IN_PREREQUISITE_STATE,
                format!(
                    "the state directory belongs to member \"{}\" of another group, with system identifier {}",
                    membership.node_name, membership.system_identifier
                ),
            ));
        }
        if let Some(name) = guc::node_name().filter(|name| {
            membership.several && !crate::pg::encoding::is_spelling_of(name, &membership.node_name)
        }) {
            return Err(Report::new(
                PgSqlErrorCode::ERRCODE_OBJECT_NOT_IN_PREREQUISITE_STATE,
                format!(
                    "the state directory belongs to member \"{}\", but \"ha.node_name\" is \"{name}\"; if this server \
                     is a copy of that member, remove the state directory and register it as a new member",
                    membership.node_name
                ),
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
        let core = match RaftDriver::start(me, membership.group) {
            Err(error) if error.is_state_loss() => return self.lose_state(&error.to_string()),
            started => started.map_err(raft::RaftError::into_report)?,
        };
        // Bootstrap writes the log before the membership. An invited member that has received nothing is invited again.
        if !core.has_records() {
            return self.lose_state("the Raft log is missing");
        }
        if let Some(state) = core.state()
            && state.founder.node == me.node
            && state.founder.incarnation > me.incarnation
        {
            // A forced promotion was interrupted between its two files.
            membership::save(&membership.as_founder(state.founder))
                .map_err(state_dir::Error::into_brief_report)?;
            return self.load_local_member();
        }
        if let Some(state) = core.state()
            && let Some(again) = self.bootstrap_after_restore(state, me)
        {
            return self.bootstrap_group(membership, again);
        }
        Ok(Some(LocalMember::new(membership, me, core)))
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
        let stale_generation = local.membership.left_behind.clone();
        self.view.local = Some(local);
        if let Some(why) = stale_generation {
            self.mark_stale_generation(&why);
        }
        self.observer.files_changed();
        self.members_changed();
        self.mirror_entries();
    }

    /// Forgets what was exchanged under an earlier incarnation. A late response to that must not reach the new one.
    fn forget_peers(&mut self) {
        self.peers.clear();
        self.view.peer_status.clear();
        self.outbox = exchange::FailoverQueues::default();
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
        self.outbox.retain_members(state);
        self.view
            .clone_detectors
            .retain(|id, _| state.members.contains_key(&id.node));
    }

    /// Advances Raft's logical clock.
    fn tick(&mut self, actions: &mut Vec<Action>) {
        let pause = self.heartbeat();
        if let Some(local) = &mut self.view.local
            && self.last_tick.elapsed() >= pause
        {
            self.last_tick = Instant::now();
            if let Err(error) = local.core.tick() {
                self.handle_raft_error(&error);
            }
        }
        self.process_applied(actions);
    }

    /// Handles a Raft error. After a storage error the process exits, and its successor starts from the log file.
    fn handle_raft_error(&mut self, error: &raft::RaftError) {
        if error.is_state_loss() {
            if let Err(why) = self.lose_state(&error.to_string()) {
                log!("pg_ha controller: exiting after an error: {why}");
                bgworker::exit(1)
            }
        } else if error.is_fatal() {
            log!("pg_ha controller: exiting after an error: {error}");
            bgworker::exit(1)
        } else if !error.is_expected() {
            log_once(error.to_string());
        }
    }

    /// Processes the entries that Raft has applied.
    fn process_applied(&mut self, actions: &mut Vec<Action>) {
        let Some(local) = &mut self.view.local else { return };
        let applied = local.core.take_applied();
        if !applied.is_empty() {
            for decided in &applied {
                applied_events::record_event(decided, &mut self.names);
            }
            self.fast_poll_until = Instant::now() + FAST_POLL_DURATION;
            // A removed member sees a group without itself.
            let several = local.core.state().and_then(|state| {
                // A forced promotion must also complete after a restart.
                let several = state.members.len() > 1 || state.confirmed().is_none();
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
        if let Some(local) = &mut self.view.local {
            local.pass_state_to_rules(actions);
        }
    }

    /// Observes the local server and steps the rules.
    fn step_rules(&mut self, actions: &mut Vec<Action>) {
        self.finish_promotion();
        self.blocked_replay.step(&self.view, self.promoting.is_some());
        self.streams.step(&self.view);
        let port_probes = self.probe_ports();
        let impairments = self.check_impairments();
        let drained = self.routers.allow_switchover(&self.view);
        let Some(local) = &mut self.view.local else {
            self.view.status = self.observer.observe(None, &mut self.standby_names);
            return;
        };
        let known = local.core.state().map(|state| (state, local.me));
        self.view.status = self.observer.observe(known, &mut self.standby_names);
        self.view.status.has_slot_copies = self.slots.has_all();
        let mut inputs = vec![
            Input::Wall(PgTimestamp(crate::pg::now())),
            Input::Server(Box::new(self.view.status.clone())),
            Input::PortProbes(port_probes),
            Input::Impaired(impairments),
            Input::RoutersDrained(drained),
        ];
        inputs.extend(local.caught_up_learners());
        inputs.push(Input::Tick);
        local.rules.set_shortest_lease(crate::guc::min_lease_duration());
        for input in inputs {
            actions.extend(local.rules.step(now(), input));
        }
    }

    /// Whether this server is about to shut down.
    fn is_stopping(&self) -> bool {
        self.observer.stopping || self.view.status.role == ServerRole::Stopping
    }
}

/// The clock of leases.
fn now() -> Millis {
    Millis(boottime::now_ms())
}
