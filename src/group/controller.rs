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
mod bootstrap;
mod cancel_queries;
mod dsn;
mod execute;
mod force_promote;
mod impairment;
mod join;
mod log_throttle;
mod maintenance;
mod observe;
mod raft;
mod requests;
mod rpc;
mod self_check;
mod slot_sync;
mod status;
mod streams;
mod sync_standby_names;
mod transport;

use std::collections::{BTreeMap, VecDeque};
use std::sync::atomic::Ordering::Release;
use std::time::{Duration, Instant};

use pg_ha_consensus::Applied;
use pg_ha_failover::clone_detection::Lives;
use pg_ha_failover::{Action, Controller as Rules, Input, Probe, ServerRole, ServerStatus};
use pg_ha_model::group::{Command, GroupState, MemberId, Standing};
use pg_ha_model::{Millis, NodeId, PgTimestamp};
use pgrx::prelude::*;

use super::membership::{self, Membership};
use super::{fence as commit_fence, restart, run_id, settings};
use crate::guc;
use crate::node::events::{self, Severity};
use crate::node::peer::dns::Resolver;
use crate::node::{identity, state_dir};
use crate::pg::{bgworker, boottime, random, server, wait_event_set};
use crate::shmem::fence::{self, Reason};
use crate::shmem::{self, mailbox};
use execute::{FenceTold, Promotion};
use log_throttle::Complaints;
use observe::Observer;
use raft::Core;
use requests::Requests;
use status::Heard;
use sync_standby_names::Names;
use transport::{Event, Health, Peer};

/// The poll interval in a group of one.
const ALONE: Duration = Duration::from_secs(1);
/// The fast poll interval, and how long it applies.
const HURRIED: Duration = Duration::from_millis(5);
const HURRYING: Duration = Duration::from_millis(500);
/// The retry delay after the controller failed to load or create its state.
const TROUBLE: Duration = Duration::from_secs(5);

/// This server as a member of its group.
struct Part {
    membership: Membership,
    me: MemberId,
    group_name: String,
    /// This member's uid in the catalog.
    node_uid: String,
    core: Core,
    rules: Rules,
    /// The applied index and the leader flag that were last passed to the rules.
    told: Option<(u64, bool)>,
    /// The member is of a stale generation, and `ha.rejoin` was called on it.
    wants_back: bool,
}

impl Part {
    fn state(&self) -> Option<&GroupState> {
        self.core.state()
    }

    /// Whether the group has other members. True while its state is unknown.
    fn has_others(&self) -> bool {
        self.state().is_none_or(|state| state.members.len() > 1)
    }
}

/// The controller's in-memory state.
struct Controller {
    part: Option<Part>,
    peers: BTreeMap<NodeId, Peer>,
    /// Failover messages queued for each peer.
    outbox: BTreeMap<NodeId, VecDeque<Vec<u8>>>,
    heard: BTreeMap<NodeId, Heard>,
    asked: BTreeMap<NodeId, Instant>,
    resolver: Resolver,
    requests: Requests,
    observer: Observer,
    names: Names,
    streams: streams::StreamWatch,
    status: ServerStatus,
    /// A promotion that is under way.
    promoting: Option<Promotion>,
    held_up: cancel_queries::HeldUp,
    fence_told: FenceTold,
    last_tick: Instant,
    hurry_until: Instant,
    /// When to shut the server down.
    leave_at: Option<Instant>,
    /// `ha.restart_command`, while it runs.
    restarting: Option<(std::process::Child, Instant)>,
    upkeep: maintenance::Upkeep,
    slots: slot_sync::Slots,
    /// The stored state of a group of one was damaged, so the next bootstrap starts a new generation.
    lost_state: bool,
    /// Identifies this run of the controller.
    life: u64,
    /// The boot ids received from each other member.
    lives: BTreeMap<MemberId, Lives>,
    complaints: Complaints,
    monitor: impairment::Monitor,
    repairs: dsn::Repairs,
}

/// The worker's main function.
pub(crate) fn run() {
    let Some(area) = shmem::area() else {
        bgworker::exit(0)
    };
    commit_fence::exempt_this_process();
    transport::speak_plainly();
    mailbox::reset();
    area.controller_pid.store(bgworker::process_id(), Release);
    bgworker::at_exit(forget, 0);
    let mut controller = Controller::new();
    loop {
        bgworker::heed_signals(1);
        controller.turn();
    }
}

fn forget(_: usize) {
    if let Some(area) = shmem::area() {
        area.controller_pid.store(0, Release);
    }
}

impl Controller {
    fn new() -> Controller {
        Controller {
            part: None,
            peers: BTreeMap::new(),
            outbox: BTreeMap::new(),
            heard: BTreeMap::new(),
            asked: BTreeMap::new(),
            resolver: Resolver::default(),
            requests: Requests::default(),
            observer: Observer::new(),
            names: Names::default(),
            streams: streams::StreamWatch::default(),
            status: ServerStatus::unknown(),
            promoting: None,
            held_up: None,
            fence_told: FenceTold::default(),
            last_tick: Instant::now(),
            hurry_until: Instant::now(),
            leave_at: None,
            restarting: None,
            upkeep: maintenance::Upkeep::default(),
            slots: slot_sync::Slots::default(),
            lost_state: false,
            life: run_id::new_boot_id(),
            lives: BTreeMap::new(),
            complaints: Complaints::default(),
            monitor: impairment::Monitor::default(),
            repairs: dsn::Repairs::load(),
        }
    }

    /// The heartbeat interval.
    fn heartbeat(&self) -> Duration {
        let known = self.part.as_ref().and_then(Part::state);
        Duration::from_millis(known.map_or(200, |state| state.settings.heartbeat_interval.0))
    }

    /// Polls fast for a while, because an action that others wait for will take effect soon.
    fn hurry(&mut self) {
        self.hurry_until = Instant::now() + HURRYING;
    }

    /// How long to wait for an event.
    fn patience(&self) -> Duration {
        if Instant::now() < self.hurry_until {
            return HURRIED;
        }
        let others = self.part.as_ref().is_some_and(Part::has_others);
        let turn = if others || self.requests.is_waiting() {
            self.heartbeat() / 3
        } else {
            ALONE
        };
        let now = Instant::now();
        let next = self.peers.values().map(Peer::deadline).min();
        next.map_or(turn, |next| turn.min(next.saturating_duration_since(now)))
            .max(Duration::from_millis(1))
    }

    fn turn(&mut self) {
        let order: Vec<NodeId> = self
            .peers
            .iter()
            .filter(|(_, peer)| peer.socket().is_some())
            .map(|(node, _)| *node)
            .collect();
        let sockets: Vec<_> = order
            .iter()
            .filter_map(|node| self.peers.get(node)?.socket())
            .collect();
        let woken = wait_event_set::wait(&sockets, self.patience());
        if woken.postmaster_gone {
            self.outlive_postmaster();
        }
        let ready: Vec<NodeId> = woken
            .sockets
            .iter()
            .filter_map(|index| order.get(*index).copied())
            .collect();
        let mut actions = Vec::new();
        self.step_peers(&ready, &mut actions);
        self.leave_if_dropped();
        if self.part.is_none() {
            self.join_or_found();
        }
        self.take_mail(&mut actions);
        self.tick(&mut actions);
        self.decide(&mut actions);
        self.perform(actions);
        self.pursue_requests();
        self.leave();
        self.speak();
        self.look_after();
    }

    /// The postmaster is gone, and its backends may go on without it: they must not commit.
    fn outlive_postmaster(&self) -> ! {
        if let Some(area) = shmem::area()
            && self.part.as_ref().is_some_and(Part::has_others)
        {
            fence::close(&area.fence, Reason::PostmasterGone);
        }
        bgworker::exit(1)
    }

    fn step_peers(&mut self, ready: &[NodeId], actions: &mut Vec<Action>) {
        let mut came = Vec::new();
        for (node, peer) in &mut self.peers {
            peer.step(&mut self.resolver, ready.contains(node), &mut came);
        }
        for event in came {
            match event {
                Event::Connected(_) => {}
                Event::Answer(id, answer) => self.take_answer(id, &answer, actions),
                Event::Down(id, health) => {
                    if let Some(part) = &mut self.part {
                        part.core.unreachable(id);
                        let probe = match health {
                            Health::Refused => Some(Probe::Refused),
                            Health::Silent => Some(Probe::Silent),
                            Health::Starting => Some(Probe::Starting),
                            Health::Accepting | Health::Rejected | Health::Unknown => None,
                        };
                        if let Some(probe) = probe {
                            let input = Input::Probed { node: id.node, probe };
                            actions.extend(part.rules.step(now(), input));
                        }
                    }
                }
            }
        }
    }

    /// Leaves a group of one whose node was dropped. (Members of a larger group are removed through Raft.)
    fn leave_if_dropped(&mut self) {
        let Some(part) = self
            .part
            .as_ref()
            .filter(|part| part.state().is_some() && !part.has_others())
        else {
            return;
        };
        let dropped = match identity::on_disk() {
            Ok(Some(identity)) => {
                identity.node_name != part.membership.node_name
                    || identity.node_id != i32::from(part.me.node.get())
            }
            Ok(None) => true,
            Err(_) => false,
        };
        if !dropped {
            return;
        }
        if let Err(error) = membership::forget() {
            self.complain(error.to_string());
            return;
        }
        self.be_nobody();
    }

    /// Loads the membership from the state directory, or bootstraps a group of one.
    fn join_or_found(&mut self) {
        let joined = self.load_part().and_then(|part| match part {
            Some(part) => Ok(Some(part)),
            None => self.found_part(),
        });
        match joined {
            Ok(Some(part)) => self.begin(part),
            Ok(None) => {}
            Err(error) => {
                self.complain(error);
                self.upkeep.rest(TROUBLE);
            }
        }
    }

    fn load_part(&mut self) -> Result<Option<Part>, String> {
        if self.upkeep.rests() {
            return Ok(None);
        }
        let loaded = match membership::load() {
            Err(error @ state_dir::Error::Damaged { .. }) => return self.lose_state(&error.to_string()),
            loaded => loaded.map_err(|error| error.to_string())?,
        };
        let Some(membership) = loaded else {
            return self.without_membership();
        };
        if !membership.is_of(&server::system_identifier().to_string()) {
            return Err(format!(
                "the state directory belongs to member \"{}\" of another group, with system identifier {}",
                membership.node_name, membership.system_identifier
            ));
        }
        if let Some(name) = guc::node_name().filter(|name| {
            membership.several && !crate::pg::encoding::is_spelling_of(name, &membership.node_name)
        }) {
            return Err(format!(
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
        let core = match Core::start(me, membership.group) {
            Err(error) if error.is_loss() => return self.lose_state(&error.to_string()),
            started => started.map_err(|error| error.to_string())?,
        };
        // Bootstrap writes the log before the membership. An invited member that has received nothing is invited again.
        if !core.has_begun() {
            return self.lose_state("the Raft log is missing");
        }
        if let Some(state) = core.state()
            && let Some(alone) = state.members.get(&me.node).filter(|_| state.members.len() == 1)
            && alone.id != me
        {
            // A forced promotion was interrupted between its two files.
            let again = alone.id;
            membership::save(&membership.as_incarnation(again)).map_err(|error| error.to_string())?;
            return self.load_part();
        }
        if let Some(state) = core.state()
            && let Some(again) = self.lost_history(state, me)
        {
            return self.refound(membership, again);
        }
        Ok(Some(self.part(membership, me, core)))
    }

    fn part(&self, membership: Membership, me: MemberId, core: Core) -> Part {
        // A witness is no node of its own database, and has no identity.
        let (group_name, node_uid) = identity::on_disk().ok().flatten().map_or_else(
            || (membership.group_name.clone(), membership.node_uid.clone()),
            |identity| (identity.group_name, identity.node_uid),
        );
        Part {
            membership,
            me,
            group_name,
            node_uid,
            core,
            rules: Rules::new(me.node, random::number(), now()),
            told: None,
            wants_back: false,
        }
    }

    fn begin(&mut self, part: Part) {
        self.complaints.clear();
        self.observer.witness = part.is_witness();
        // The new rules number their orders from the start.
        self.observer.done = 0;
        self.promoting = None;
        if part.state().and_then(GroupState::primary) != Some(part.me.node) {
            // An earlier controller may have requested a promotion, and another node may have been chosen since.
            restart::withdraw_promotion();
        }
        let left_behind = part.membership.left_behind.clone();
        self.part = Some(part);
        if let Some(why) = left_behind {
            self.be_left_behind(&why);
        }
        self.observer.files_changed();
        self.members_changed();
    }

    /// Keeps one peer connection for each other member in the group's state.
    fn members_changed(&mut self) {
        let Some(part) = &self.part else { return };
        let Some(state) = part.state() else { return };
        let me = part.me.node;
        let wanted: BTreeMap<NodeId, (MemberId, String)> = state
            .members
            .values()
            .filter(|member| member.id.node != me && !member.dsn.is_empty())
            .map(|member| (member.id.node, (member.id, self.repairs.dsn_of(member))))
            .collect();
        self.peers.retain(|node, peer| {
            wanted
                .get(node)
                .is_some_and(|(id, dsn)| peer.id == *id && peer.dsn == *dsn)
        });
        for (node, (id, dsn)) in wanted {
            self.peers.entry(node).or_insert_with(|| Peer::new(id, &dsn));
        }
        self.heard.retain(|node, _| state.members.contains_key(node));
        self.outbox.retain(|node, _| state.members.contains_key(node));
        self.lives.retain(|id, _| state.members.contains_key(&id.node));
    }

    /// Advances Raft's logical clock.
    fn tick(&mut self, actions: &mut Vec<Action>) {
        let pause = self.heartbeat();
        if let Some(part) = &mut self.part
            && self.last_tick.elapsed() >= pause
        {
            self.last_tick = Instant::now();
            if let Err(error) = part.core.tick() {
                self.broken(&error);
            }
        }
        self.take_decisions(actions);
    }

    /// Handles a Raft error. After a storage error the process exits, and its successor starts from the log file.
    fn broken(&mut self, error: &raft::Error) {
        match error {
            error if error.is_loss() => {
                if let Err(why) = self.lose_state(&error.to_string()) {
                    log!("pg_ha controller: exiting after an error: {why}");
                    bgworker::exit(1)
                }
            }
            raft::Error::Disk(_) | raft::Error::Record(_) => {
                log!("pg_ha controller: exiting after an error: {error}");
                bgworker::exit(1)
            }
            // The proposal came too late, or there is no leader.
            raft::Error::Fault(pg_ha_consensus::Fault::NoLeader | pg_ha_consensus::Fault::Refused(_)) => {}
            raft::Error::Fault(fault) => {
                let fault = fault.to_string();
                self.complain(fault);
            }
        }
    }

    /// Processes the entries that Raft has applied.
    fn take_decisions(&mut self, actions: &mut Vec<Action>) {
        let Some(part) = &mut self.part else { return };
        let applied = part.core.take_applied();
        if !applied.is_empty() {
            for decided in &applied {
                record(decided);
            }
            self.hurry_until = Instant::now() + HURRYING;
            // A removed member sees a group without itself.
            let several = part.core.state().and_then(|state| {
                // A forced promotion must also complete after a restart.
                let several = state.members.len() > 1 || state.confirmed().is_none();
                (several || state.members.contains_key(&part.me.node)).then_some(several)
            });
            if let Some(several) = several
                && several != part.membership.several
            {
                // Whether the server starts fenced from now on.
                part.membership.several = several;
                let released = if several { Ok(()) } else { settings::release() };
                if let Err(error) = released.and_then(|()| membership::save(&part.membership)) {
                    log!("pg_ha controller: exiting after an error: {error}");
                    bgworker::exit(1)
                }
            }
            self.members_changed();
            // Create slots before the request for a new member is answered: its base backup may begin at once, and the
            // checkpoint of a later backup must not remove WAL that it needs.
            self.tend_slots();
        }
        let Some(part) = &mut self.part else { return };
        let leading = part.core.consensus().is_leader();
        let news = (part.core.consensus().applied(), leading);
        if part.told != Some(news)
            && let Some(state) = part.core.state().cloned()
        {
            part.told = Some(news);
            let input = Input::Group {
                state: Box::new(state),
                leading,
            };
            actions.extend(part.rules.step(now(), input));
        }
    }

    /// Observes the local server and steps the rules.
    fn decide(&mut self, actions: &mut Vec<Action>) {
        self.finish_promotion();
        self.cancel_reads_in_the_way();
        self.verify_streams();
        let impairments = self.check_impairments();
        let Some(part) = &mut self.part else {
            self.status = self.observer.look(None, &mut self.names);
            return;
        };
        let known = part.core.state().map(|state| (state, part.me));
        self.status = self.observer.look(known, &mut self.names);
        self.status.copies = self.slots.has_all();
        let mut inputs = vec![
            Input::Wall(PgTimestamp(crate::pg::now())),
            Input::Server(Box::new(self.status.clone())),
            Input::Impaired(impairments),
        ];
        if part.core.consensus().is_leader()
            && let Some(state) = part.core.state()
        {
            inputs.extend(
                state
                    .members
                    .values()
                    .filter(|member| {
                        member.standing == Standing::Learner && part.core.consensus().has_caught_up(member.id)
                    })
                    .map(|member| Input::LearnerCaughtUp(member.id.node)),
            );
        }
        inputs.push(Input::Tick);
        for input in inputs {
            actions.extend(part.rules.step(now(), input));
        }
    }

    /// Whether this server is about to shut down.
    fn is_stopping(&self) -> bool {
        self.observer.stopping || self.status.role == ServerRole::Stopping
    }
}

/// The clock of leases.
fn now() -> Millis {
    Millis(boottime::now_ms())
}

/// Records the applied commands that matter to operators in `ha.events`.
fn record(decided: &Applied) {
    let Applied::Command {
        command,
        refused: None,
        ..
    } = decided
    else {
        return;
    };
    let (kind, message) = match command {
        Command::Depose { epoch, reason, .. } => (
            "primary_deposed",
            format!("the primary of epoch {} was deposed: {reason}", epoch.number),
        ),
        Command::Choose { epoch, node, .. } => (
            "primary_chosen",
            format!("node {node} was chosen as primary of epoch {}", epoch.number),
        ),
        Command::Confirm {
            epoch,
            node,
            timeline,
            ..
        } => (
            "primary_confirmed",
            format!(
                "node {node} is primary of epoch {} on timeline {timeline}",
                epoch.number
            ),
        ),
        Command::AddLearner(member) => ("member_added", format!("member \"{}\" was added", member.name)),
        Command::PromoteLearner(id) => ("member_votes", format!("node {} is now a voter", id.node)),
        Command::RemoveMember(id) => ("member_removed", format!("node {} was removed", id.node)),
        Command::RenewMember(id) => (
            "member_renewed",
            format!("node {} has lost its state and rejoins as a learner", id.node),
        ),
        Command::SettleSync { rule, .. } => (
            "sync_changed",
            format!(
                "commits wait for {} of {}",
                rule.required,
                pg_ha_model::text::count(rule.standbys.len(), "standby", "standbys")
            ),
        ),
        Command::SetSchedule(Some((target, at))) => (
            "switchover_scheduled",
            format!(
                "switchover is scheduled for {}{}",
                crate::pg::time_text(at.0),
                target.map_or_else(String::new, |node| format!(", to node {node}"))
            ),
        ),
        Command::SetSchedule(None) => (
            "switchover_scheduled",
            "the scheduled switchover was canceled".to_owned(),
        ),
        Command::BeginHandover { target, .. } => (
            "switchover",
            format!(
                "starting switchover {}",
                target.map_or_else(
                    || "to another member".to_owned(),
                    |node| format!("to node {node}")
                )
            ),
        ),
        Command::CancelHandover { .. } => ("switchover", "the switchover was canceled".to_owned()),
        Command::SetPaused(paused) => (
            "paused",
            format!("automatic failover is {}", if *paused { "off" } else { "on" }),
        ),
        Command::SetSetting { name, value } => ("setting_changed", format!("{name} is {value}")),
        _ => return,
    };
    events::record(kind, Severity::Info, &message, serde_json::json!({}));
}
