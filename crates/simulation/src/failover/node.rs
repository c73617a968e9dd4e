//! A simulated member: its clock, disk, server, Raft state and policy. It performs actions as the controller does.

use std::collections::{BTreeSet, VecDeque};

use pg_ha_consensus::{Consensus, Fault, Options, Output, Persist};
use pg_ha_failover::{
    Action, Controller, Input, Message, Order, Probe, ServerRole, ServerStatus, Standby, Upstream,
};
use pg_ha_model::group::{Command, GroupState, MemberId, Reign, Standing, SyncPolicy, SyncRule, WalEnd};
use pg_ha_model::{Epoch, Lsn, Millis, NodeId, PgTimestamp};

use super::breakage::Breakage;
use super::check::Checks;
use super::disk::Disk;
use super::network::{Network, Packet, Payload};
use super::server::{Role, Server};
use crate::random::Random;

/// Milliseconds of a member's clock between two of its ticks in Raft.
const RAFT_TICK: u64 = 100;
/// Milliseconds between two observations of its server.
const LOOK: u64 = 40;

/// A member's access to the rest of the world.
pub(super) struct Around<'a> {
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
    lets_lead: Option<NodeId>,
    next_tick: u64,
    next_look: u64,
    next_probe: u64,
    seen: (u64, bool),
    lives: u64,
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
            lets_lead: None,
            next_tick: 0,
            next_look: 0,
            next_probe: 0,
            seen: (0, false),
            lives: 0,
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
        }
    }

    /// What this member's clock shows.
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
    pub(super) fn vouches_for(&self, now: u64) -> Option<u64> {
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
    pub(super) fn boot_controller(&mut self, around: &mut Around<'_>) {
        self.lives += 1;
        self.booted = around.now;
        self.mailbox.clear();
        self.proposals.clear();
        self.pending = None;
        if self.stateless {
            return;
        }
        let started = self.disk.read().and_then(|records| {
            Consensus::start(self.member, self.options, records).map_err(|fault| fault.to_string())
        });
        let (consensus, output) = match started {
            Ok(started) => started,
            Err(why) => {
                around
                    .checks
                    .violated(format!("{} cannot start: {why}", self.member));
                return;
            }
        };
        let clock = self.clock(around.now);
        self.next_tick = clock;
        self.next_look = 0;
        self.seen = (0, false);
        self.consensus = Some(consensus);
        let instance = self.lives << 16 | u64::from(self.id.get());
        self.controller = Some(Controller::new(self.id, instance, Millis(clock)));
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
        self.perform(output, around);
        self.look_at_group(around);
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
            server.upstream = Upstream::Nobody;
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

    pub(super) fn receive(&mut self, packet: Packet, around: &mut Around<'_>) {
        match packet.payload {
            Payload::Raft(to, bytes) => {
                if self.stateless && to.incarnation > self.member.incarnation {
                    self.member = to;
                    self.stateless = false;
                    self.boot_controller(around);
                }
                if self.consensus.is_some() && to == self.member {
                    self.mailbox.push_back(bytes);
                }
            }
            Payload::Stateless(id) => self.step(Input::Stateless(id), around),
            // It answers every message with its lost state.
            Payload::Policy(_) if self.stateless => {
                let packet = Packet {
                    from: self.id,
                    to: packet.from,
                    payload: Payload::Stateless(self.member),
                };
                around.net.send(around.now, packet, around.random);
            }
            Payload::Policy(bytes) => {
                let Ok(message) = Message::decode(&bytes) else {
                    around.checks.violated("a message cannot be read".to_owned());
                    return;
                };
                let input = Input::Message {
                    from: packet.from,
                    message,
                };
                self.step(input, around);
            }
            Payload::Flushed(position) => {
                if let Some(server) = &mut self.server
                    && around.streams.contains(&(packet.from, self.id))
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
    pub(super) fn turn(&mut self, around: &mut Around<'_>) {
        if self.consensus.is_none() || self.controller_paused_until > around.now {
            return;
        }
        if let Some((due, _)) = &self.pending {
            if *due > around.now {
                return;
            }
            self.finish_persisting(around);
        }
        let clock = self.clock(around.now);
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
                self.next_tick = clock + RAFT_TICK;
                consensus.tick()
            } else if let Some(command) = self.proposals.pop_front() {
                consensus.propose(&command)
            } else if let Some(node) = self.lets_lead.take() {
                consensus.let_lead(node)
            } else {
                break;
            };
            match result {
                Ok(output) => self.perform(output, around),
                Err(Fault::NoLeader | Fault::Refused(_) | Fault::OtherMember(_)) => {}
                Err(fault) => {
                    around.checks.violated(format!("{}: {fault}", self.member));
                    return;
                }
            }
        }
        self.look_at_group(around);
        if self.next_look <= clock {
            self.next_look = clock + LOOK;
            if self.checkpoint.1.is_some_and(|due| due <= around.now) {
                let end = self.server.as_ref().map(Server::end);
                self.checkpoint = (end.unwrap_or_default().lsn, None);
            }
            let status = self.observe(around);
            self.step(Input::Server(Box::new(status)), around);
            self.step(Input::Wall(PgTimestamp(around.now as i64 * 1000)), around);
            self.report_learners(around);
        }
        if self.next_probe <= clock
            && let Some((node, probe)) = around.probe.filter(|(node, _)| *node != self.id)
        {
            self.next_probe = clock + 200;
            self.step(Input::Probed { node, probe }, around);
        }
    }

    fn report_learners(&mut self, around: &mut Around<'_>) {
        let Some(consensus) = &self.consensus else { return };
        let learners: Vec<NodeId> = consensus
            .state()
            .into_iter()
            .flat_map(|state| state.members.values())
            .filter(|member| member.standing == Standing::Learner && consensus.has_caught_up(member.id))
            .map(|member| member.id.node)
            .collect();
        for node in learners {
            self.step(Input::LearnerCaughtUp(node), around);
        }
    }

    fn finish_persisting(&mut self, around: &mut Around<'_>) {
        let Some((_, persist)) = self.pending.take() else {
            return;
        };
        if around.broken != Breakage::LyingDisk {
            self.disk.flush();
        }
        around.checks.durable(self.member, &persist.records);
        let Some(consensus) = &mut self.consensus else {
            return;
        };
        match consensus.persisted(persist.number) {
            Ok(output) => self.perform(output, around),
            Err(fault) => around.checks.violated(format!("{}: {fault}", self.member)),
        }
    }

    fn perform(&mut self, output: Output, around: &mut Around<'_>) {
        for envelope in output.send {
            let packet = Packet {
                from: self.id,
                to: envelope.to.node,
                payload: Payload::Raft(envelope.to, envelope.bytes),
            };
            around.net.send(around.now, packet, around.random);
        }
        if let Some(persist) = output.persist {
            self.disk.write(&persist);
            let slow = if around.random.percent(15) { 100 } else { 8 };
            let due = around.now + around.random.below(slow) as u64;
            self.pending = Some((due, persist));
        }
    }

    /// Passes the group's state to the policy if it has changed.
    fn look_at_group(&mut self, around: &mut Around<'_>) {
        let Some(consensus) = &self.consensus else { return };
        let now_seen = (consensus.applied(), consensus.is_leader());
        let Some(state) = consensus.state() else { return };
        if now_seen == self.seen {
            return;
        }
        if now_seen.0 != self.seen.0 {
            around.checks.applied(self.member, now_seen.0, state);
        }
        self.seen = now_seen;
        let mut state = state.clone();
        let vacant = matches!(state.reign, Reign::Vacant { .. });
        if around.broken == Breakage::AnyReport && vacant {
            for rule in &mut state.coverage {
                *rule = SyncRule::alone(SyncPolicy::Async, rule.primary);
            }
        }
        let input = Input::Group {
            state: Box::new(state),
            leading: now_seen.1,
        };
        self.step(input, around);
    }

    fn observe(&self, around: &Around<'_>) -> ServerStatus {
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
            Role::Mending { .. } => ServerRole::Mending,
            Role::Standby => ServerRole::Standby,
            Role::Primary => ServerRole::Primary,
        };
        let standbys = around
            .streams
            .iter()
            .filter(|(_, upstream)| *upstream == self.id)
            .map(|(standby, _)| Standby {
                node: *standby,
                flushed: Lsn(match around.broken {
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
            replayed: server.end().lsn,
            ends_in_shutdown: server.ends_in_shutdown() || around.broken == Breakage::AlwaysDrained,
            upstream: server.upstream,
            working: true,
            standbys,
            names: server.names.clone(),
            foreign_names: false,
            streams: around.streams.iter().any(|(standby, _)| *standby == self.id),
            timelines: server.timelines(),
            mend_failures: server.mend_failures,
            copies: true,
            comparable: server.comparable,
            wal_gone: None,
            incomplete: false,
            checkpoint: self.checkpoint.0,
        }
    }

    pub(super) fn step(&mut self, input: Input, around: &mut Around<'_>) {
        let clock = self.clock(around.now);
        let Some(controller) = &mut self.controller else {
            return;
        };
        self.last_step = clock;
        let actions = controller.step(Millis(clock), input);
        for action in actions {
            self.act(action, around);
        }
    }

    fn act(&mut self, action: Action, around: &mut Around<'_>) {
        match action {
            Action::Send { to, mut message } => {
                if let Message::Status(status) = &mut message {
                    self.check_report(status.report.map(|report| report.epoch), around);
                    if around.broken == Breakage::NoLeaseWait {
                        status.lease_left = Millis(0);
                    }
                }
                let packet = Packet {
                    from: self.id,
                    to,
                    payload: Payload::Policy(message.encode()),
                };
                around.net.send(around.now, packet, around.random);
            }
            Action::Propose(command) => {
                let command = self.tamper(command, around);
                self.propose(command);
            }
            Action::LetLead(node) => self.lets_lead = Some(node),
            Action::Checkpoint => {
                let slow = if around.random.percent(15) { 8_000 } else { 500 };
                self.checkpoint.1 = Some(around.now + around.random.below(slow) as u64);
            }
            Action::Order { ticket, order } => {
                if let Some(server) = &mut self.server {
                    server.orders.push_back((ticket, Some(order)));
                }
            }
            Action::Open { epoch, until } => {
                let until = if around.broken == Breakage::LeaseFromAnswer {
                    let duration = self.state().map_or(0, |state| state.settings.lease_duration.0);
                    until.0.max(self.clock(around.now) + duration)
                } else {
                    until.0
                };
                if let Some(server) = &self.server
                    && self.claimed_epoch != Some(epoch)
                {
                    self.claimed_epoch = Some(epoch);
                    around.checks.reigns(self.id, epoch, server, around.now);
                }
                self.fence = Some((epoch, until));
            }
            Action::Fence { ticket, .. } => {
                let kept = match around.broken {
                    Breakage::NoFence => true,
                    Breakage::StartsOpen => around.now < self.booted + 3_000,
                    _ => false,
                };
                if !kept {
                    self.fence = None;
                }
                if let Some(server) = &mut self.server {
                    server.orders.push_back((ticket, None));
                }
            }
            Action::Note(_) => {}
        }
    }

    /// Checks that only a detached member reports.
    fn check_report(&self, epoch: Option<Epoch>, around: &mut Around<'_>) {
        if let (Some(epoch), Some(server)) = (epoch, &self.server)
            && (server.connected.is_some() || server.lingering.is_some())
        {
            around.checks.violated(format!(
                "{} reports for epoch {epoch} at {} ms and still streams from {:?}",
                self.id, around.now, server.connected
            ));
        }
    }

    fn tamper(&mut self, command: Command, around: &Around<'_>) -> Command {
        match (around.broken, command) {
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
            (Breakage::AlwaysDrained, Command::FenceHandover { epoch, end }) => Command::FenceHandover {
                epoch,
                end: WalEnd { lsn: Lsn(0), ..end },
            },
            (_, command) => command,
        }
    }

    /// Carries orders out.
    pub(super) fn serve(&mut self, around: &mut Around<'_>) {
        let now = around.now;
        let Some(server) = &mut self.server else { return };
        if let Some((due, ticket, order)) = server.current.take() {
            if due > now {
                server.current = Some((due, ticket, order));
            } else {
                self.finish(ticket, order, around);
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
                Order::Cut => 100,
                Order::Follow(_) | Order::Publish(_) => 50,
                Order::Promote { .. } => 350,
                Order::Demote | Order::HandOver | Order::Mend { .. } => 1,
            };
            if let Order::Publish(_) = &order {
                server.names = None;
            }
            let due = now + 5 + around.random.below(longest) as u64;
            server.current = Some((due, ticket, order));
        }
    }

    fn finish(&mut self, ticket: u64, order: Order, around: &mut Around<'_>) {
        let now = around.now;
        let state = self.consensus.as_ref().and_then(Consensus::state).cloned();
        let Some(server) = &mut self.server else { return };
        server.done = server.done.max(ticket);
        let standby = matches!(server.role, Role::Standby | Role::Down { primary: false, .. });
        match order {
            Order::Cut if standby => {
                server.upstream = Upstream::Nobody;
                server.flushed = server.wal.len();
                let connected = server.connected.take();
                if around.broken == Breakage::ReportBeforeCut {
                    server.lingering = connected.map(|upstream| (upstream, now + 1500));
                }
            }
            Order::Follow(node) if standby => {
                server.upstream = Upstream::Node(node);
                server.connected = None;
            }
            Order::Promote { epoch, timeline } if server.role == Role::Standby => {
                let timeline = match around.broken {
                    Breakage::OwnTimeline => server.timeline() + 1,
                    _ => timeline.0,
                };
                *around.next_id += 1;
                server.wal.push(super::server::Rec {
                    timeline,
                    id: *around.next_id,
                    shutdown: false,
                });
                server.flushed = server.wal.len();
                server.role = Role::Primary;
                server.upstream = Upstream::Nobody;
                server.connected = None;
                server.names = None;
                server.flush_of.clear();
                around.checks.promoted(self.id, epoch, timeline);
                // If the choice was abandoned meanwhile, it accepts no commits.
                let still = state
                    .as_ref()
                    .is_some_and(|state| Checks::epoch_of(state) == Some((self.id, epoch)));
                if still {
                    around.checks.reigns(self.id, epoch, server, now);
                }
            }
            Order::Publish(rule) if server.role == Role::Primary => {
                if around.broken == Breakage::WrittenIsInForce {
                    server.written = Some((rule.clone(), now + 800));
                } else {
                    server.effective = rule.clone();
                }
                server.names = Some(rule);
            }
            Order::Demote if server.role == Role::Primary => {
                let until = now + 50 + around.random.below(400) as u64;
                server.commits.clear();
                server.role = Role::Stopping { until, drain: false };
                self.fence = None;
            }
            Order::HandOver if server.role == Role::Primary => {
                server.commits.clear();
                *around.next_id += 1;
                server.wal.push(super::server::Rec {
                    timeline: server.timeline(),
                    id: *around.next_id,
                    shutdown: true,
                });
                server.flushed = server.wal.len();
                let until = now + 100 + around.random.below(800) as u64;
                server.role = Role::Stopping { until, drain: true };
                self.fence = None;
            }
            Order::Mend { how, source } if server.role == Role::Standby => {
                let until = now + 200 + around.random.below(1500) as u64;
                let clone = how == pg_ha_failover::rejoin::Mend::Clone;
                server.connected = None;
                server.upstream = Upstream::Nobody;
                server.role = Role::Mending { until, source, clone };
            }
            _ => {}
        }
    }

    /// The primary according to this node's log, its epoch, and whether it is confirmed.
    pub(super) fn primary(&self) -> Option<(NodeId, Epoch, bool)> {
        let state = self.state()?;
        let confirmed = matches!(state.reign, Reign::Confirmed { .. });
        state.primary().map(|node| (node, state.epoch, confirmed))
    }
}
