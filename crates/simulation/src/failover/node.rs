//! A simulated member: its clock, disk, server, Raft state and policy. It performs actions as the controller does.

use std::collections::{BTreeSet, VecDeque};

use pg_ha_consensus::{Consensus, ConsensusError, Options, Output, Persist};
use pg_ha_failover::{
    Action, Controller, Impairments, Input, Message, Order, Probe, ServerRole, ServerStatus, Standby,
    Upstream,
};
use pg_ha_model::group::{
    Command, GroupState, MemberId, PrimaryState, RaftRole, SyncPolicy, SyncRule, WalEnd,
};
use pg_ha_model::{Epoch, Lsn, Millis, NodeId, PgTimestamp};

use super::breakage::{Breakage, apply_without_sync_condition};
use super::check::{Ack, Checks};
use super::disk::Disk;
use super::network::{Network, Packet, Payload};
use super::partial::{Failure, Fault};
use super::server::{Role, Server};
use crate::random::Random;

/// The time on a member's clock between two of its ticks in Raft.
const RAFT_TICK: Millis = Millis(100);
/// The time between two observations of its server.
const OBSERVE_INTERVAL: Millis = Millis(40);

/// A member's access to the rest of the world.
pub(super) struct Environment<'a> {
    pub(super) now: u64,
    pub(super) random: &'a mut Random,
    pub(super) net: &'a mut Network,
    pub(super) checks: &'a mut Checks,
    pub(super) broken: Breakage,
    /// The connected standbys and their upstreams.
    pub(super) streams: &'a BTreeSet<(NodeId, NodeId)>,
    /// The result that a probe of the primary would have.
    pub(super) probe: Option<(NodeId, Probe)>,
    pub(super) next_id: &'a mut u64,
}

pub(super) struct Node {
    pub(super) id: NodeId,
    pub(super) member: MemberId,
    pub(super) rate: i64,
    pub(super) offset: u64,
    pub(super) down_until: Option<u64>,
    pub(super) paused_until: u64,
    pub(super) controller_paused_until: u64,
    pub(super) disk: Disk,
    /// It has lost its state and waits for a new incarnation.
    pub(super) stateless: bool,
    pub(super) consensus: Option<Consensus>,
    pub(super) controller: Option<Controller>,
    pub(super) server: Option<Server>,
    /// In shared memory: it survives the controller.
    pub(super) fence: Option<(Epoch, u64)>,
    pub(super) pending: Option<(u64, Persist)>,
    mailbox: VecDeque<Vec<u8>>,
    proposals: VecDeque<Command>,
    /// The target of a pending leadership transfer.
    transfer_target: Option<NodeId>,
    next_tick: u64,
    next_observation: u64,
    next_probe: u64,
    seen: (u64, bool),
    boot_count: u64,
    booted: u64,
    last_step: u64,
    /// Its stream moves slowly until then.
    pub(super) slow_until: u64,
    /// Its postmaster is gone and its backends are not, until then.
    pub(super) orphaned_until: Option<u64>,
    /// The last checkpoint, and when the next one is there.
    checkpoint: (Lsn, Option<u64>),
    options: Options,
    /// The last epoch in which its fence opened, so that each epoch is checked once.
    claimed_epoch: Option<Epoch>,
    /// A failure that lasts.
    pub(super) fault: Option<Fault>,
    /// What it has last heard of each member's own checks.
    pub(super) impairments: Impairments,
    /// The number of its planned restarts, and since when it has been shutting down for the next.
    pub(super) run: u32,
    pub(super) stopping_since: Option<u64>,
}

impl Node {
    pub(super) fn new(member: MemberId, disk: Disk, server: Option<Server>, compact_after: u64) -> Node {
        Node {
            id: member.node,
            member,
            rate: 0,
            offset: 0,
            down_until: None,
            paused_until: 0,
            controller_paused_until: 0,
            disk,
            stateless: false,
            consensus: None,
            controller: None,
            server,
            fence: None,
            pending: None,
            mailbox: VecDeque::new(),
            proposals: VecDeque::new(),
            transfer_target: None,
            next_tick: 0,
            next_observation: 0,
            next_probe: 0,
            seen: (0, false),
            boot_count: 0,
            booted: 0,
            last_step: 0,
            slow_until: 0,
            orphaned_until: None,
            checkpoint: (Lsn(0), None),
            options: Options {
                compact_after,
                ..Options::default()
            },
            claimed_epoch: None,
            fault: None,
            impairments: Impairments::new(),
            run: 0,
            stopping_since: None,
        }
    }

    /// The reading of this member's clock.
    pub(super) fn clock(&self, now: u64) -> u64 {
        let drift = now as i64 * self.rate / 1_000_000;
        (now as i64 + drift) as u64 + self.offset
    }

    pub(super) fn up(&self) -> bool {
        self.down_until.is_none()
    }

    pub(super) fn runs(&self, now: u64) -> bool {
        self.up() && self.paused_until <= now
    }

    pub(super) fn state(&self) -> Option<&GroupState> {
        self.consensus.as_ref()?.state()
    }

    /// The true time for which a lease that it granted may still be in use, as it would report. None if it will assume
    /// the longest lease before it reports: when its controller starts, or when it learns that it votes.
    pub(super) fn granted_for(&self, now: u64) -> Option<u64> {
        let controller = self.controller.as_ref()?;
        let mut voters = self.state()?.voters();
        voters.find(|voter| voter.id == self.member)?;
        let passed = self.clock(now).saturating_sub(self.last_step);
        let left = controller.lease_left().0.saturating_sub(passed).min(1 << 32);
        Some((left as i64 * 1_000_000 / (1_000_000 + self.rate)) as u64)
    }

    /// For how much true time shared memory lets backends commit.
    pub(super) fn open_for(&self, now: u64) -> Option<u64> {
        let (_, until) = self.fence?;
        let left = until.saturating_sub(self.clock(now));
        (left < 1 << 32).then(|| (left as i64 * 1_000_000 / (1_000_000 + self.rate)) as u64)
    }

    /// Whether a backend may commit now, as shared memory says.
    pub(super) fn open(&self, now: u64) -> Option<Epoch> {
        let (epoch, until) = self.fence?;
        (self.clock(now) < until).then_some(epoch)
    }

    /// Starts the controller and its part in Raft from what is on the disk.
    pub(super) fn boot_controller(&mut self, env: &mut Environment<'_>) {
        self.boot_count += 1;
        self.booted = env.now;
        self.mailbox.clear();
        self.proposals.clear();
        self.pending = None;
        if self.stateless {
            return;
        }
        if env.broken == Breakage::DemotesSyncStandby {
            self.options.apply = apply_without_sync_condition;
        }
        let started = self.disk.read().and_then(|records| {
            Consensus::start(self.member, self.options, records).map_err(|error| error.to_string())
        });
        let (consensus, output) = match started {
            Ok(started) => started,
            Err(why) => {
                env.checks
                    .violated(format!("{} cannot start: {why}", self.member));
                return;
            }
        };
        let clock = self.clock(env.now);
        self.next_tick = clock;
        self.next_observation = 0;
        self.seen = (0, false);
        self.consensus = Some(consensus);
        let instance = self.boot_count << 16 | u64::from(self.id.get());
        let controller = self
            .controller
            .insert(Controller::new(self.id, instance, Millis(clock)));
        // Members with and without an adaptive lease meet in one group.
        controller.set_shortest_lease(clock.is_multiple_of(2).then_some(Millis(700)));
        if let Some(server) = &mut self.server {
            // Tickets and orders end with their controller. Only a promotion continues, in the postmaster.
            server.orders.clear();
            server.done = 0;
            server.current = server
                .current
                .take()
                .filter(|(_, _, order)| matches!(order, Order::Promote { .. }))
                .map(|(due, _, order)| (due, 0, order));
        }
        self.perform(output, env);
        self.observe_group(env);
    }

    /// Loses the state directory, so the server starts as a standby. `unnoticed`: it keeps its incarnation.
    pub(super) fn lose_state(&mut self, unnoticed: bool) {
        self.disk = Disk::default();
        self.stateless = !unnoticed;
        if let Some(server) = &mut self.server
            && let Role::Down { primary, .. } = &mut server.role
            && *primary
        {
            *primary = false;
            server.upstream = Upstream::Detached;
        }
    }

    /// The controller's process ends; the server goes on.
    pub(super) fn end_controller(&mut self) {
        self.consensus = None;
        self.controller = None;
        self.pending = None;
        self.mailbox.clear();
        self.proposals.clear();
    }

    pub(super) fn receive(&mut self, packet: Packet, env: &mut Environment<'_>) {
        match packet.payload {
            Payload::Raft(to, bytes) => {
                if self.stateless && to.incarnation > self.member.incarnation {
                    self.member = to;
                    self.stateless = false;
                    self.boot_controller(env);
                }
                if self.consensus.is_some() && to == self.member {
                    self.mailbox.push_back(bytes);
                }
            }
            Payload::Stateless(id) => self.step(Input::Stateless(id), env),
            // It answers every message with its lost state.
            Payload::Policy(_) if self.stateless => {
                let packet = Packet {
                    from: self.id,
                    to: packet.from,
                    payload: Payload::Stateless(self.member),
                };
                env.net.send(env.now, packet, env.random);
            }
            Payload::Policy(bytes) => {
                let Ok(message) = Message::decode(&bytes) else {
                    env.checks.violated("a message cannot be read".to_owned());
                    return;
                };
                let input = Input::Message {
                    from: packet.from,
                    message,
                };
                self.step(input, env);
            }
            Payload::Flushed(position) => {
                if let Some(server) = &mut self.server
                    && env.streams.contains(&(packet.from, self.id))
                {
                    let known = server.flush_of.entry(packet.from).or_insert(0);
                    *known = (*known).max(position);
                }
            }
        }
    }

    pub(super) fn propose(&mut self, command: Command) {
        if self.proposals.len() < 20 {
            self.proposals.push_back(command);
        }
    }

    /// One iteration of the controller.
    pub(super) fn iterate(&mut self, env: &mut Environment<'_>) {
        if self.consensus.is_none() || self.controller_paused_until > env.now {
            return;
        }
        if let Some((due, _)) = &self.pending {
            if *due > env.now || !self.disk_works(env.now) {
                return;
            }
            self.finish_persisting(env);
        }
        let clock = self.clock(env.now);
        // A backlog takes several iterations.
        for _ in 0..6 {
            if self.pending.is_some() {
                break;
            }
            let Some(consensus) = &mut self.consensus else {
                return;
            };
            let result = if let Some(bytes) = self.mailbox.pop_front() {
                consensus.receive(&bytes)
            } else if self.next_tick <= clock {
                // Ticks that were missed are not made up for.
                self.next_tick = clock + RAFT_TICK.0;
                consensus.tick()
            } else if let Some(command) = self.proposals.pop_front() {
                consensus.propose(&command)
            } else if let Some(node) = self.transfer_target.take() {
                consensus.transfer_leadership(node)
            } else {
                break;
            };
            match result {
                Ok(output) => self.perform(output, env),
                Err(
                    ConsensusError::NoLeader | ConsensusError::Rejected(_) | ConsensusError::OtherMember(_),
                ) => {}
                Err(error) => {
                    env.checks.violated(format!("{}: {error}", self.member));
                    return;
                }
            }
        }
        self.observe_group(env);
        if self.next_observation <= clock {
            self.next_observation = clock + OBSERVE_INTERVAL.0;
            let is_able = self.disk_works(env.now) && !self.fails(&[Failure::Checkpointer]);
            if self.checkpoint.1.is_some_and(|due| due <= env.now) && is_able {
                let end = self.server.as_ref().map(Server::end);
                self.checkpoint = (end.unwrap_or_default().lsn, None);
            }
            let status = self.observe(env);
            self.step(Input::Server(Box::new(status)), env);
            self.step(Input::Wall(PgTimestamp(env.now as i64 * 1000)), env);
            self.report_learners(env);
        }
        if self.next_probe <= clock
            && let Some((node, probe)) = env.probe.filter(|(node, _)| *node != self.id)
        {
            self.next_probe = clock + 200;
            self.step(Input::Probed { node, probe }, env);
        }
    }

    fn report_learners(&mut self, env: &mut Environment<'_>) {
        let Some(consensus) = &self.consensus else { return };
        let learners: Vec<NodeId> = consensus
            .state()
            .into_iter()
            .flat_map(|state| state.members.values())
            .filter(|member| member.raft_role == RaftRole::Learner && consensus.has_caught_up(member.id))
            .map(|member| member.id.node)
            .collect();
        for node in learners {
            self.step(Input::LearnerCaughtUp(node), env);
        }
    }

    fn finish_persisting(&mut self, env: &mut Environment<'_>) {
        let Some((_, persist)) = self.pending.take() else {
            return;
        };
        if env.broken != Breakage::LyingDisk {
            self.disk.flush();
        }
        env.checks.durable(self.member, &persist.records);
        let Some(consensus) = &mut self.consensus else {
            return;
        };
        match consensus.persisted(persist.number) {
            Ok(output) => self.perform(output, env),
            Err(error) => env.checks.violated(format!("{}: {error}", self.member)),
        }
    }

    fn perform(&mut self, output: Output, env: &mut Environment<'_>) {
        for envelope in output.send {
            let packet = Packet {
                from: self.id,
                to: envelope.to.node,
                payload: Payload::Raft(envelope.to, envelope.bytes),
            };
            env.net.send(env.now, packet, env.random);
        }
        if let Some(persist) = output.persist {
            self.disk.write(&persist);
            let slow = if env.random.percent(15) { 100 } else { 8 };
            let due = env.now + env.random.below(slow) as u64;
            self.pending = Some((due, persist));
        }
    }

    /// Passes the group's state to the policy if it has changed.
    fn observe_group(&mut self, env: &mut Environment<'_>) {
        let Some(consensus) = &self.consensus else { return };
        let now_seen = (consensus.applied(), consensus.is_leader());
        let Some(state) = consensus.state() else { return };
        if now_seen == self.seen {
            return;
        }
        if now_seen.0 != self.seen.0 {
            env.checks.applied(self.member, now_seen.0, state);
        }
        self.seen = now_seen;
        let mut state = state.clone();
        let vacant = matches!(state.primary_state, PrimaryState::Vacant { .. });
        if env.broken == Breakage::AnyReport && vacant {
            for rule in &mut state.coverage {
                *rule = SyncRule::alone(SyncPolicy::Async, rule.primary);
            }
        }
        if env.broken == Breakage::UnconfirmedVotes
            && let Some(command) = state.confirm_voters().filter(|_| now_seen.1)
        {
            self.propose(command);
        }
        if env.broken == Breakage::DemotesSyncStandby && now_seen.1 {
            let mut surplus = state.voters().filter(|member| !state.should_vote(member));
            if let Some(member) = surplus.find(|member| state.is_in_sync_rule(member.id.node)) {
                self.propose(Command::DemoteVoter(member.id));
            }
        }
        let input = Input::Group {
            state: Box::new(state),
            leading: now_seen.1,
        };
        self.step(input, env);
    }

    fn observe(&self, env: &Environment<'_>) -> ServerStatus {
        let Some(server) = &self.server else {
            return ServerStatus {
                role: ServerRole::Absent,
                done: u64::MAX,
                ..ServerStatus::unknown()
            };
        };
        let role = match server.role {
            Role::Down { primary: true, .. } => ServerRole::Down,
            Role::Down { primary: false, .. } => ServerRole::Recovering,
            Role::Stopping { .. } => ServerRole::Stopping,
            Role::Rejoining { .. } => ServerRole::Rejoining,
            Role::Standby => ServerRole::Standby,
            Role::Primary => ServerRole::Primary,
        };
        let standbys = env
            .streams
            .iter()
            .filter(|(_, upstream)| *upstream == self.id)
            .map(|(standby, _)| Standby {
                node: *standby,
                flushed: Lsn(match env.broken {
                    Breakage::NoCatchingUp => server.flushed,
                    _ => server.flush_of.get(standby).copied().unwrap_or(0),
                } as u64),
            })
            .collect();
        ServerStatus {
            done: server.done,
            role,
            end: server.end(),
            segment: Lsn(0),
            replayed: self.replay_stands_at().unwrap_or(server.end().lsn),
            ends_in_shutdown: server.ends_in_shutdown() && self.replay_stands_at().is_none()
                || env.broken == Breakage::AlwaysDrained,
            upstream: server.upstream,
            working: self.is_working(env.now),
            standbys,
            names: server.names.clone(),
            foreign_names: false,
            streams: env.streams.iter().any(|(standby, _)| *standby == self.id),
            timelines: server.timelines(),
            rejoin_failures: server.rejoin_failures,
            has_slot_copies: true,
            comparable: server.comparable,
            is_stuck: false,
            wal_gone: None,
            incomplete: false,
            checkpoint: self.checkpoint.0,
        }
    }

    pub(super) fn step(&mut self, input: Input, env: &mut Environment<'_>) {
        let clock = self.clock(env.now);
        let Some(controller) = &mut self.controller else {
            return;
        };
        self.last_step = clock;
        let actions = controller.step(Millis(clock), input);
        for action in actions {
            self.act(action, env);
        }
    }

    fn act(&mut self, action: Action, env: &mut Environment<'_>) {
        let traced = match &action {
            Action::Send { message, .. } => message.encode(),
            other => format!("{other:?}").into_bytes(),
        };
        env.checks.trace(env.now, self.id, &traced);
        match action {
            Action::Send { to, mut message } => {
                if let Message::Status(status) = &mut message {
                    self.check_report(status.report.map(|report| report.epoch), env);
                    if env.broken == Breakage::NoLeaseWait {
                        status.lease_left = Millis(0);
                    }
                }
                let packet = Packet {
                    from: self.id,
                    to,
                    payload: Payload::Policy(message.encode()),
                };
                env.net.send(env.now, packet, env.random);
            }
            Action::Propose(command) => {
                let command = self.tamper(command, env);
                self.propose(command);
            }
            Action::TransferLeadership(node) => self.transfer_target = Some(node),
            Action::Checkpoint => {
                let slow = if env.random.percent(15) { 8_000 } else { 500 };
                self.checkpoint.1 = Some(env.now + env.random.below(slow) as u64);
            }
            Action::Order { ticket, order } => {
                if let Some(server) = &mut self.server {
                    server.orders.push_back((ticket, Some(order)));
                }
            }
            Action::Open { epoch, until } => {
                let until = if env.broken == Breakage::LeaseFromAnswer {
                    let duration = self.state().map_or(0, |state| state.settings.lease_duration.0);
                    until.0.max(self.clock(env.now) + duration)
                } else {
                    until.0
                };
                if let Some(server) = &self.server
                    && self.claimed_epoch != Some(epoch)
                {
                    self.claimed_epoch = Some(epoch);
                    env.checks.check_new_primary(self.id, epoch, server, env.now);
                }
                if let Some(server) = &mut self.server
                    && let Some(commit) = server.recovered.take()
                    && server.has(commit.id, commit.position)
                {
                    env.checks.read.push(Ack {
                        id: commit.id,
                        position: commit.position,
                        epoch,
                        node: self.id,
                        at: env.now,
                        rule: server.effective.clone(),
                    });
                }
                self.fence = Some((epoch, until));
            }
            Action::Fence { ticket, .. } => {
                let kept = match env.broken {
                    Breakage::NoFence => true,
                    Breakage::StartsOpen => env.now < self.booted + 3_000,
                    _ => false,
                };
                if !kept {
                    self.fence = None;
                }
                if let Some(server) = &mut self.server {
                    server.orders.push_back((ticket, None));
                }
            }
            Action::Log(_) => {}
        }
    }

    /// Checks that only a detached member reports.
    fn check_report(&self, epoch: Option<Epoch>, env: &mut Environment<'_>) {
        if let (Some(epoch), Some(server)) = (epoch, &self.server)
            && (server.connected.is_some() || server.lingering.is_some())
        {
            env.checks.violated(format!(
                "{} reports for epoch {epoch} at {} ms and still streams from {:?}",
                self.id, env.now, server.connected
            ));
        }
    }

    fn tamper(&mut self, command: Command, env: &Environment<'_>) -> Command {
        match (env.broken, command) {
            (
                Breakage::NoFetching,
                Command::Choose {
                    epoch, node, rule, ..
                },
            ) => Command::Choose {
                epoch,
                node,
                at_least: WalEnd::default(),
                source: None,
                rule,
            },
            (Breakage::NamesBeforeLog, Command::PlanSync { epoch, plan, rule }) => {
                if let Some(server) = &mut self.server {
                    server.effective = rule.clone();
                }
                Command::PlanSync { epoch, plan, rule }
            }
            (Breakage::AlwaysDrained, Command::FenceSwitchover { epoch, end }) => Command::FenceSwitchover {
                epoch,
                end: WalEnd { lsn: Lsn(0), ..end },
            },
            (_, command) => command,
        }
    }

    /// Carries orders out.
    pub(super) fn serve(&mut self, env: &mut Environment<'_>) {
        let now = env.now;
        let Some(server) = &mut self.server else { return };
        if let Some((due, ticket, order)) = server.current.take() {
            if due > now {
                server.current = Some((due, ticket, order));
            } else {
                self.finish(ticket, order, env);
            }
        }
        let Some(server) = &mut self.server else { return };
        while server.current.is_none() {
            let Some((ticket, order)) = server.orders.pop_front() else {
                break;
            };
            let Some(order) = order else {
                server.done = server.done.max(ticket);
                continue;
            };
            let longest = match &order {
                Order::Detach => 100,
                Order::Follow(_) | Order::Publish(_) => 50,
                Order::Promote { .. } => 350,
                Order::Demote | Order::Switchover | Order::Rejoin { .. } => 1,
            };
            if let Order::Publish(_) = &order {
                server.names = None;
            }
            let due = now + 5 + env.random.below(longest) as u64;
            server.current = Some((due, ticket, order));
        }
    }

    fn finish(&mut self, ticket: u64, order: Order, env: &mut Environment<'_>) {
        let now = env.now;
        let state = self.consensus.as_ref().and_then(Consensus::state).cloned();
        let (is_ignored, can_stop) = (self.ignores(&order), !self.blocks_shutdown());
        let Some(server) = &mut self.server else { return };
        server.done = server.done.max(ticket);
        if is_ignored {
            return;
        }
        let standby = matches!(server.role, Role::Standby | Role::Down { primary: false, .. });
        match order {
            Order::Detach if standby => {
                server.upstream = Upstream::Detached;
                server.flushed = server.wal.len();
                let connected = server.connected.take();
                if env.broken == Breakage::ReportBeforeDetach {
                    server.lingering = connected.map(|upstream| (upstream, now + 1500));
                }
            }
            Order::Follow(node) if standby => {
                server.upstream = Upstream::Node(node);
                server.connected = None;
            }
            Order::Promote { epoch, timeline } if server.role == Role::Standby => {
                let timeline = match env.broken {
                    Breakage::OwnTimeline => server.timeline() + 1,
                    _ => timeline.0,
                };
                *env.next_id += 1;
                server.wal.push(super::server::Rec {
                    timeline,
                    id: *env.next_id,
                    shutdown: false,
                });
                server.flushed = server.wal.len();
                server.role = Role::Primary;
                server.upstream = Upstream::Detached;
                server.connected = None;
                server.names = None;
                server.flush_of.clear();
                env.checks.promoted(self.id, epoch, timeline);
                // If the choice was abandoned meanwhile, it accepts no commits.
                let still = state
                    .as_ref()
                    .is_some_and(|state| Checks::epoch_of(state) == Some((self.id, epoch)));
                if still {
                    env.checks.check_new_primary(self.id, epoch, server, now);
                }
            }
            Order::Publish(rule) if server.role == Role::Primary => {
                if env.broken == Breakage::WrittenIsInForce {
                    server.written = Some((rule.clone(), now + 800));
                } else {
                    server.effective = rule.clone();
                }
                server.names = Some(rule);
            }
            Order::Demote if server.role == Role::Primary => {
                let until = now + 50 + env.random.below(400) as u64;
                server.commits.clear();
                server.role = Role::Stopping { until, drain: false };
                self.fence = None;
            }
            Order::Switchover if server.role == Role::Primary => {
                server.commits.clear();
                if can_stop {
                    *env.next_id += 1;
                    server.wal.push(super::server::Rec {
                        timeline: server.timeline(),
                        id: *env.next_id,
                        shutdown: true,
                    });
                    server.flushed = server.wal.len();
                }
                let until = now + 100 + env.random.below(800) as u64;
                server.role = Role::Stopping { until, drain: true };
                self.fence = None;
            }
            Order::Rejoin { method: how, source } if server.role == Role::Standby => {
                let until = now + 200 + env.random.below(1500) as u64;
                let clone = how == pg_ha_failover::rejoin::RejoinMethod::Clone;
                server.connected = None;
                server.upstream = Upstream::Detached;
                server.role = Role::Rejoining { until, source, clone };
            }
            _ => {}
        }
    }

    /// The primary according to this node's log, its epoch, and whether it is confirmed.
    pub(super) fn primary(&self) -> Option<(NodeId, Epoch, bool)> {
        let state = self.state()?;
        let confirmed = matches!(state.primary_state, PrimaryState::Confirmed { .. });
        state.primary().map(|node| (node, state.epoch, confirmed))
    }
}
