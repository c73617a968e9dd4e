//! A simulated member: its clock, disk and server, and the process that drives its [`MemberLoop`].
//!
//! That process is the controller, or the voter while the server rejoins. It works through its round task by task, and
//! stands still while it waits for the disk.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use pg_ha_failover::member::{
    Admission, Identity, LostCommits, MemberLoop, Observation, Options, Output, Stale,
};
use pg_ha_failover::packet::{self, PeerReport, Rejection, Response};
use pg_ha_failover::rejoin::source::{SourceAdvice, SourceWatch};
use pg_ha_failover::request::Requests;
use pg_ha_failover::stop::protocol::StopRequest;
use pg_ha_failover::{Impairment, Order, Probe, Upstream};
use pg_ha_model::group::{Command, GroupState, MemberId};
use pg_ha_model::{Epoch, Lsn, Millis, NodeId, PgTimestamp};

use super::breakage::Breakage;
use super::check::{Ack, Checks};
use super::disk::Disk;
use super::links::{Link, Port};
use super::network::{Exchange, Network, Packet, Payload};
use super::partial::{Failure, Fault};
use super::reports::Report;
use super::server::{Role, Server};
use super::sessions::Session;
use super::slots::server::SlotServer;
use crate::random::Random;

/// A write that takes no longer than this ends within the step.
const QUICK_WRITE: u64 = 3;
/// A request that waits this long for the controller is given up.
const MAILBOX_TIMEOUT: u64 = 2_000;
/// A shutdown ends the controller this long after it was ordered.
const SHUTDOWN_DELAY: u64 = 30;

/// A member's access to the rest of the world.
pub(super) struct Environment<'a> {
    pub(super) now: u64,
    pub(super) random: &'a mut Random,
    pub(super) net: &'a mut Network,
    pub(super) checks: &'a mut Checks,
    pub(super) broken: Breakage,
    /// The connected standbys and their upstreams.
    pub(super) streams: &'a BTreeSet<(NodeId, NodeId)>,
    pub(super) ports: &'a BTreeMap<NodeId, Port>,
    pub(super) next_id: &'a mut u64,
}

/// A part of a round.
pub(super) enum Task {
    Connected(MemberId),
    /// With what that says of the peer, and since when it has been so.
    Failed(MemberId, Option<Probe>, Millis),
    /// With the time of its arrival.
    Receive(Packet, u64),
    /// Without a rejection, the response has the loop's next packet.
    Respond(MemberId, Exchange, Option<Rejection>),
    Propose(Command),
    Iterate,
    StepRequests,
    Send,
    StepSlots,
}

/// Which process the server's state calls for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Phase {
    Running,
    /// Since this time.
    Stopping(u64),
    Rejoining,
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
    /// It has no membership, and waits for an invitation.
    pub(super) stateless: bool,
    /// Stored with the membership.
    pub(super) stale: Option<Stale>,
    /// The boot id of its process, while that runs.
    pub(super) boot_id: Option<u64>,
    pub(super) core: Option<MemberLoop>,
    pub(super) server: Option<Server>,
    /// Only the histories of [`super::slots`] have logical slots.
    pub(super) slots: Option<Box<SlotServer>>,
    /// In shared memory: it survives the controller.
    pub(super) fence: Option<(Epoch, u64)>,
    /// When the write that the process waits for ends.
    pub(super) writing_until: Option<u64>,
    pub(super) links: BTreeMap<NodeId, Link>,
    pub(super) requests: Requests,
    /// All that operators have asked of it.
    pub(super) sessions: Vec<Session>,
    inbox: VecDeque<(Packet, u64)>,
    proposals: VecDeque<Command>,
    /// What is left of the present round.
    pub(super) round: VecDeque<Task>,
    last_round: u64,
    phase: Phase,
    /// The applied index and the leader flag that were last checked.
    seen: (u64, bool),
    /// The number of loops that it has started.
    pub(super) starts: u64,
    booted: u64,
    /// Its stream moves slowly until then.
    pub(super) slow_until: u64,
    /// Its postmaster is gone and its backends are not, until then.
    pub(super) orphaned_until: Option<u64>,
    /// The last checkpoint, and when the next one is there.
    pub(super) checkpoint: (Lsn, Option<u64>),
    compact_after: u64,
    /// The last epoch in which its fence opened, so that each epoch is checked once.
    claimed_epoch: Option<Epoch>,
    /// A failure that lasts.
    pub(super) fault: Option<Fault>,
    pub(super) report: Option<Report>,
    /// What its checks of itself have last found.
    pub(super) impairment: Option<Impairment>,

    /// It finds no lost commits in its WAL, whatever that has.
    pub(super) overlooks_lost_commits: bool,
    /// Only the histories of [`super::drain`] have routers.
    pub(super) routers_drained: bool,
    /// The voter's choice of a source.
    source: SourceWatch,
    /// The number of its server's restarts, and since when it has been shutting down for a planned one.
    pub(super) run: u32,
    pub(super) stopping_since: Option<u64>,
    /// The planned stop that a command is asking for.
    pub(super) stop_request: Option<StopRequest>,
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
            stale: None,
            boot_id: None,
            core: None,
            server,
            slots: None,
            fence: None,
            writing_until: None,
            links: BTreeMap::new(),
            requests: Requests::default(),
            sessions: Vec::new(),
            inbox: VecDeque::new(),
            proposals: VecDeque::new(),
            round: VecDeque::new(),
            last_round: 0,
            phase: Phase::Running,
            seen: (0, false),
            starts: 0,
            booted: 0,
            slow_until: 0,
            orphaned_until: None,
            checkpoint: (Lsn(0), None),
            compact_after,
            claimed_epoch: None,
            fault: None,
            report: None,
            impairment: None,
            overlooks_lost_commits: false,
            routers_drained: true,
            source: SourceWatch::default(),
            run: 0,
            stopping_since: None,
            stop_request: None,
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

    /// Loses the state directory, so the server starts as a standby. `unnoticed`: it keeps its incarnation.
    pub(super) fn lose_state(&mut self, unnoticed: bool) {
        self.disk = Disk::default();
        (self.stateless, self.stale) = (!unnoticed, None);
        if let Some(server) = &mut self.server
            && let Role::Down { primary, .. } = &mut server.role
            && *primary
        {
            *primary = false;
            server.upstream = Upstream::Detached;
        }
    }

    pub(super) fn propose(&mut self, command: Command) {
        if self.proposals.len() < 20 {
            self.proposals.push_back(command);
        }
    }

    /// The group's state, as its rules have seen it.
    pub(super) fn state(&self) -> Option<&GroupState> {
        self.core.as_ref()?.view().state()
    }

    /// The true time for which a lease that it granted may still be in use, as it would report. None if it will assume
    /// the longest lease before it reports: when its controller starts, or when it learns that it votes.
    pub(super) fn granted_for(&self, now: u64) -> Option<u64> {
        self.state()?.voters().find(|voter| voter.id == self.member)?;
        let left = self
            .core
            .as_ref()?
            .rules()
            .lease_left(Millis(self.clock(now)))
            .0
            .min(1 << 32);
        Some((left as i64 * 1_000_000 / (1_000_000 + self.rate)) as u64)
    }

    /// Whether its process runs, and waits for nothing.
    pub(super) fn is_responsive(&self, now: u64) -> bool {
        self.runs(now)
            && self.boot_id.is_some()
            && self.controller_paused_until <= now
            && self.writing_until.is_none()
    }

    /// Starts its process, and the loop from what is on the disk.
    pub(super) fn boot_controller(&mut self, env: &mut Environment<'_>) {
        self.end_controller();
        self.starts += 1;
        (self.boot_id, self.booted) = (Some(self.starts << 16 | u64::from(self.id.get())), env.now);
        // An invited member that has received nothing is invited again.
        self.stateless |= self.disk.is_empty() && env.broken != Breakage::OldVote;
        if !self.stateless {
            self.start_loop(env);
        }
    }

    /// Starts the loop of the present incarnation.
    pub(super) fn start_loop(&mut self, env: &mut Environment<'_>) {
        self.starts += 1;
        self.links.clear();
        env.checks.steps += 1;
        self.seen = (0, false);
        let identity = Identity {
            id: self.member,
            name: format!("n{}", self.id),
            is_witness: self.server.is_none(),
            boot_id: self.boot_id.unwrap_or_default(),
            instance: self.starts,
            stale: self.stale.clone(),
        };
        let mut options = Options::default();
        options.raft.compact_after = self.compact_after;
        env.broken.configure(&mut options);
        let now = Millis(self.clock(env.now));
        let started = self.disk.read().and_then(|records| {
            MemberLoop::start(now, identity, options, records).map_err(|error| error.to_string())
        });
        match started {
            Ok(core) => self.core = Some(core),
            Err(why) => {
                return env
                    .checks
                    .violated(format!("{} cannot start: {why}", self.member));
            }
        }
        if let Some(server) = &mut self.server {
            // Tickets and orders end with their loop. Only a promotion continues, in the postmaster.
            server.orders.clear();
            server.done = 0;
            server.current = server
                .current
                .take()
                .filter(|(_, _, order)| matches!(order, Order::Promote { .. }))
                .map(|(due, _, order)| (due, 0, order));
        }
    }

    /// The process ends; the server goes on.
    pub(super) fn end_controller(&mut self) {
        (self.boot_id, self.core, self.writing_until) = (None, None, None);
        self.inbox.clear();
        self.proposals.clear();
        self.round.clear();
        self.end_sessions();
    }

    /// Ends and starts the process as the server stops, rejoins and starts.
    pub(super) fn follow_server(&mut self, env: &mut Environment<'_>) {
        let phase = match (self.server.as_ref().map(|server| server.role), self.phase) {
            (Some(Role::Stopping { .. }), Phase::Stopping(since)) => Phase::Stopping(since),
            (Some(Role::Stopping { .. }), _) => Phase::Stopping(env.now),
            (Some(Role::Rejoining { .. }), _) => Phase::Rejoining,
            _ => Phase::Running,
        };
        let has_changed = std::mem::replace(&mut self.phase, phase) != phase;
        match phase {
            Phase::Stopping(since)
                if env.now - since >= SHUTDOWN_DELAY && !self.fails(&[Failure::Postmaster]) =>
            {
                self.end_controller();
            }
            Phase::Running | Phase::Rejoining if has_changed && self.orphaned_until.is_none() => {
                self.run += 1;
                self.source = SourceWatch::default();
                self.boot_controller(env);
            }
            _ => {}
        }
    }

    pub(super) fn receive(&mut self, packet: Packet, env: &mut Environment<'_>) {
        match &packet.payload {
            Payload::Request(exchange, ..) if Some(exchange.receiver) != self.boot_id => {}
            Payload::Request(..) | Payload::Response(..) => self.inbox.push_back((packet, env.now)),
            Payload::Flushed(position) => {
                if let Some(server) = &mut self.server
                    && env.streams.contains(&(packet.from, self.id))
                {
                    let known = server.flush_of.entry(packet.from).or_insert(0);
                    *known = (*known).max(*position);
                }
            }
        }
    }

    /// Begins a round if there is an event or the timer is due, and goes on with it until it must wait for the disk.
    pub(super) fn iterate(&mut self, env: &mut Environment<'_>) {
        if self.boot_id.is_none() || self.controller_paused_until > env.now {
            return;
        }
        if self.round.is_empty() {
            self.begin_round(env);
        }
        while self.drive(env)
            && let Some(task) = self.round.pop_front()
        {
            self.run_task(task, env);
        }
    }

    fn begin_round(&mut self, env: &mut Environment<'_>) {
        self.step_links(env);
        self.round
            .extend(self.inbox.drain(..).map(|(packet, at)| Task::Receive(packet, at)));
        self.round.extend(self.proposals.drain(..).map(Task::Propose));
        let clock = self.clock(env.now);
        let is_due = |core: &MemberLoop| {
            let timer = if self.phase == Phase::Rejoining { 8 } else { 3 };
            core.is_hurried(Millis(clock)) || clock - self.last_round >= core.heartbeat().0 / timer
        };
        if !self.round.is_empty() || self.has_new_session() || self.core.as_ref().is_some_and(is_due) {
            self.last_round = clock;
            self.round
                .extend([Task::Iterate, Task::StepRequests, Task::Send, Task::StepSlots]);
        }
    }

    fn run_task(&mut self, task: Task, env: &mut Environment<'_>) {
        let now = Millis(self.clock(env.now));
        match (task, &mut self.core) {
            (Task::Receive(packet, at), _) => match packet.payload {
                Payload::Request(exchange, packet, report) if env.now - at < MAILBOX_TIMEOUT => {
                    self.handle_request(exchange, *packet, report, env);
                }
                Payload::Response(exchange, response) => {
                    self.handle_response(now, packet.from, exchange, response)
                }
                Payload::Request(..) | Payload::Flushed(_) => {}
            },
            (Task::Respond(to, exchange, rejection), core) => {
                let response = match (rejection, core.as_mut()) {
                    (None, Some(core)) => {
                        let packet = core.packet_to(to);
                        Response::Accepted(self.seal(packet, env), self.peer_report())
                    }
                    (rejection, _) => Response::Rejected(rejection.unwrap_or_default()),
                };
                self.send(to.node, Payload::Response(exchange, response), env);
            }
            (_, None) => {}
            (Task::Connected(id), Some(core)) => core.connected(id),
            (Task::Failed(id, probe, since), Some(core)) => core.connection_failed(now, id, probe, since),
            (Task::Propose(command), Some(core)) => core.propose(command),
            (Task::Iterate, Some(_)) => {
                self.take_sessions(env);
                self.observe(env);
            }
            (Task::StepRequests, Some(_)) if self.phase == Phase::Rejoining => self.advise_rejoin(env.now),
            (Task::StepRequests, Some(_)) => self.step_requests(env),
            (Task::Send, Some(_)) => self.send_requests(env),
            (Task::StepSlots, Some(core)) => {
                if let (Some(slots), Some(server)) = (&mut self.slots, &self.server) {
                    slots.drive(now, core, server, env.random);
                }
            }
        }
    }

    fn handle_request(
        &mut self,
        exchange: Exchange,
        packet: packet::Packet,
        report: PeerReport,
        env: &mut Environment<'_>,
    ) {
        let (now, from) = (Millis(self.clock(env.now)), packet.from);
        let admitted = match self.core.as_mut().map(|core| core.admit(now, &packet)) {
            Some(Ok(Admission::Member)) => Ok(()),
            Some(Ok(Admission::Invited)) | None => self.accept_invitation(&packet, env),
            Some(Err(rejection)) => Err(rejection),
        };
        if let (Ok(()), Some(core)) = (&admitted, &mut self.core) {
            core.receive(now, packet, report);
        }
        self.round
            .push_front(Task::Respond(from, exchange, admitted.err()));
    }

    fn accept_invitation(
        &mut self,
        packet: &packet::Packet,
        env: &mut Environment<'_>,
    ) -> Result<(), Rejection> {
        let role = self.server.as_ref().map(|server| server.role);
        if !matches!(
            role,
            None | Some(Role::Standby | Role::Down { primary: false, .. })
        ) {
            return Err("this server is not a standby".into());
        }
        if !packet.invites {
            return Err(Rejection::stateless());
        }
        (self.member, self.disk, self.stateless, self.stale) = (packet.to, Disk::default(), false, None);
        env.checks.invited(self.member);
        self.start_loop(env);
        Ok(())
    }

    /// The voter tells the rejoin where to copy from, and when to give up.
    fn advise_rejoin(&mut self, now: u64) {
        let (Some(core), Some(server)) = (&self.core, &mut self.server) else {
            return;
        };
        let advice = self.source.advise(core.view(), server.comparable, |_| true);
        // A rejoin without an end is a fault that lasts.
        if let Role::Rejoining { until, source, .. } = &mut server.role
            && *until < u64::MAX
        {
            match advice {
                SourceAdvice::Primary(node) => *source = node,
                SourceAdvice::Wait => *until = (*until).max(now + 200),
                SourceAdvice::NoPrimary { .. } => *until = now,
            }
        }
    }

    /// What it says of itself with every packet.
    pub(super) fn peer_report(&self) -> PeerReport {
        let is_voter = self.phase == Phase::Rejoining;
        PeerReport {
            impairment: self.impairment.clone().filter(|_| !is_voter),
            // Damage changes only the order of the candidates, so any member may claim it.
            is_damaged: self.clock(self.booted).is_multiple_of(5),
            port_probes: if is_voter {
                BTreeMap::new()
            } else {
                self.port_probes()
            },
            stop: self
                .core
                .as_ref()
                .and_then(|core| Some(core.rules().stop()?.stage())),
        }
    }

    fn observe(&mut self, env: &Environment<'_>) {
        let is_able = self.disk_works(env.now) && !self.fails(&[Failure::Checkpointer]);
        if self.checkpoint.1.is_some_and(|due| due <= env.now) && is_able {
            let end = self.server.as_ref().map(Server::end);
            self.checkpoint = (end.unwrap_or_default().lsn, None);
        }
        let PeerReport {
            impairment,
            is_damaged,
            port_probes,
            ..
        } = self.peer_report();
        let observation = Observation {
            wall: PgTimestamp(env.now as i64 * 1000),
            server: self.server_status(env),
            impairment,
            is_damaged,
            port_probes,
            routers_drained: self.routers_drained,
            // Members with and without an adaptive lease meet in one group.
            shortest_lease: self.clock(self.booted).is_multiple_of(2).then_some(Millis(700)),
        };
        let lost = self
            .lost_commits()
            .map(|lost| !lost.is_empty() && !self.overlooks_lost_commits);
        let Some(core) = &mut self.core else { return };
        if let Some((wal, has_any)) = core.divergence().zip(lost) {
            core.note_lost_commits(LostCommits {
                wal,
                count: has_any.then(|| "some commits".to_owned()),
            });
        }
        core.request_stop(self.stop_request.filter(|_| self.phase != Phase::Rejoining));
        core.iterate(observation);
    }

    /// The ids of a stale member's records beyond the fork, once it can tell.
    pub(super) fn lost_commits(&self) -> Option<Vec<u64>> {
        let wal = self.core.as_ref()?.divergence()?;
        let records = self
            .server
            .as_ref()?
            .wal
            .get(wal.fork.lsn.0 as usize..wal.end.lsn.0 as usize)?;
        Some(
            records
                .iter()
                .filter(|record| !record.shutdown)
                .map(|record| record.id)
                .collect(),
        )
    }

    /// Performs the loop's outputs and writes. Returns false if a write is not durable yet.
    fn drive(&mut self, env: &mut Environment<'_>) -> bool {
        let (now, disk_works) = (Millis(self.clock(env.now)), self.disk_works(env.now));
        while let Some(core) = &mut self.core {
            if let Some(output) = core.poll(now) {
                self.perform(output, env);
                continue;
            }
            let Some(persist) = core.pending_write() else {
                break;
            };
            let due = *self.writing_until.get_or_insert_with(|| {
                self.disk.write(persist);
                let longest = if env.random.percent(15) { 100 } else { 8 };
                env.now + (env.random.below(longest) as u64).saturating_sub(QUICK_WRITE)
            });
            if due > env.now || !disk_works {
                self.check_state(env);
                return false;
            }
            if env.broken != Breakage::LyingDisk {
                self.disk.flush();
            }
            env.checks.durable(self.member, &persist.records);
            self.writing_until = None;
            core.written();
        }
        self.check_state(env);
        true
    }

    /// Makes the next check of its state due, because it has moved to the checks of another generation.
    pub(super) fn check_again(&mut self) {
        self.seen = (0, false);
    }

    /// Checks what it has applied, and that it reports only while it is detached.
    fn check_state(&mut self, env: &mut Environment<'_>) {
        let Some(core) = &self.core else { return };
        let report = core
            .view()
            .peer_status(self.id)
            .and_then(|(_, status)| status.report);
        if let (Some(report), Some(server)) = (report, &self.server)
            && (server.connected.is_some() || server.lingering.is_some())
        {
            env.checks.violated(format!(
                "{} reports for epoch {} at {} ms and still streams from {:?}",
                self.id, report.epoch, env.now, server.connected
            ));
        }
        let current = (core.consensus().applied(), core.consensus().is_leader());
        if let Some(state) = core.state().filter(|_| current != self.seen) {
            self.seen = current;
            env.checks.applied(self.member, current.0, state);
            if let Some(command) = env.broken.premature_proposal(state).filter(|_| current.1) {
                self.propose(command);
            }
        }
    }

    fn perform(&mut self, output: Output, env: &mut Environment<'_>) {
        if !matches!(output, Output::Applied(_)) {
            env.checks.trace(env.now, self.id, format!("{output:?}"));
        }
        env.checks.steps += u64::from(matches!(
            output,
            Output::Order { .. } | Output::Fence { .. } | Output::Stale(_)
        ));
        match output {
            Output::Proposed(Command::PlanSync { rule, .. }) if env.broken == Breakage::NamesBeforeLog => {
                if let Some(server) = &mut self.server {
                    server.effective = rule;
                }
            }
            Output::Applied(_) | Output::Proposed(_) | Output::Event(_) => {}
            Output::Warning(text) if text.contains("Raft message") || text.starts_with("raft:") => {
                env.checks.violated(format!("{}: {text}", self.member));
            }
            Output::Warning(_) => {}
            Output::Checkpoint => {
                let slow = if env.random.percent(15) { 8_000 } else { 500 };
                self.checkpoint.1 = Some(env.now + env.random.below(slow) as u64);
            }
            Output::Order { ticket, order } => {
                if let Some(server) = &mut self.server {
                    server.orders.push_back((ticket, Some(order)));
                }
            }
            Output::Open { epoch, until } => self.open_fence(epoch, until, env),
            Output::Fence { ticket, .. } => {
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
            Output::Stale(_) | Output::Dropped(_) if self.phase == Phase::Rejoining => self.end_controller(),
            Output::Stale(stale) => self.stale = Some(stale),
            Output::Dropped(_) => {
                let now = Millis(self.clock(env.now));
                match &mut self.core {
                    Some(core)
                        if self
                            .server
                            .as_ref()
                            .is_some_and(|server| server.role == Role::Primary) =>
                    {
                        core.supersede(now)
                    }
                    _ => {
                        self.core = None;
                        self.lose_state(false);
                    }
                }
            }
            Output::Damaged(error) => env.checks.violated(format!("{}: {error}", self.member)),
        }
    }

    fn open_fence(&mut self, epoch: Epoch, until: Millis, env: &mut Environment<'_>) {
        let until = if env.broken == Breakage::LeaseFromAnswer {
            let duration = self.state().map_or(0, |state| state.settings.lease_duration.0);
            until.0.max(self.clock(env.now) + duration)
        } else {
            until.0
        };
        self.fence = Some((epoch, until));
        let Some(server) = &mut self.server else { return };
        if self.claimed_epoch.replace(epoch) != Some(epoch) {
            env.checks.check_new_primary(self.id, epoch, server, env.now);
        }
        if let Some(commit) = server.recovered.take()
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
    }
}
