//! The member loop: one member's Raft core, rules and message queues, and what it knows of its peers.
//!
//! The controller, the voter of a rejoining member and the simulator all drive it. In each round a driver
//!
//! 1. passes in what has arrived: [`MemberLoop::admit`] and [`MemberLoop::receive`] for a request, which it answers with
//!    [`MemberLoop::packet_to`]; [`MemberLoop::receive_response`]; [`MemberLoop::connection_failed`];
//! 2. calls [`MemberLoop::iterate`] with what it has observed on its server;
//! 3. steps the [requests of its sessions](crate::request::Requests), if it has any;
//! 4. sends [`MemberLoop::request_to`] each of the [`MemberLoop::due_peers`];
//! 5. calls [`MemberLoop::step_slots`] if that is due, and performs its commands.
//!
//! After each input it calls [`MemberLoop::poll`] and performs the outputs, until there is none. The loop stands still
//! while it has a [`MemberLoop::pending_write`], so nothing relies on a record before that is durable.

mod admission;

use std::collections::{BTreeMap, VecDeque};

use pg_ha_consensus::fragment::Reassembler;
use pg_ha_consensus::{Applied, Consensus, ConsensusError, Persist, Record};
use pg_ha_model::group::{Command, Generation, GroupState, MemberId, RaftRole};
use pg_ha_model::{Epoch, Millis, NodeId, PgTimestamp};

use crate::blocked_port::PortProbe;
use crate::clone_detection::CloneDetector;
use crate::controller::Controller;
use crate::event::{Action, FenceReason, Input, Order};
use crate::health::Probe;
use crate::impairment::Impairment;
use crate::message::{Message, ServerRole, ServerStatus};
use crate::pacing::{is_steady, request_interval};
use crate::packet::{GenerationReport, Packet, PeerReport};
use crate::queues::{FailoverQueues, RaftQueues};
use crate::rejoin::source::better_leader;
use crate::slots::protocol::SlotReports;
use crate::slots::server::{SlotCommand, SlotObservation};
use crate::slots::sync::SlotSync;
use crate::stop::protocol::StopRequest;
use crate::view::MemberView;
use admission::Return;
pub use admission::{AWAITS_REJOIN, Admission, LostCommits, Stale};

/// For how long after a change no message waits for the next packet.
pub const HURRY_TIME: Millis = Millis(500);
/// Nobody can connect to a rejoining member. It asks each peer this often in a heartbeat, so that a lease request waits
/// only briefly for its turn.
pub const POLLS_PER_HEARTBEAT: u64 = 4;
/// The most bytes of messages in a packet that also carries reports on slots.
pub const MAX_BYTES_WITH_SLOTS: usize = 4 * 1024;

/// Which member a loop runs.
#[derive(Debug, Clone)]
pub struct Identity {
    /// Its node and incarnation.
    pub id: MemberId,
    /// Its name.
    pub name: String,
    /// It has no data.
    pub is_witness: bool,
    /// Identifies the driver's process to its peers.
    pub boot_id: u64,
    /// Differs at each start of a loop, so that a grant to an earlier one does not count.
    pub instance: u64,
    /// What the driver has stored of the last [`Output::Stale`].
    pub stale: Option<Stale>,
}

/// The options of a loop.
#[derive(Debug, Clone, Copy)]
pub struct Options {
    /// Raft's.
    pub raft: pg_ha_consensus::Options,
    /// Changes the state that the rules see. Only the simulation sets it, to break one of them.
    pub distort: fn(&mut GroupState),
}

impl Default for Options {
    fn default() -> Options {
        Options {
            raft: pg_ha_consensus::Options::default(),
            distort: |_| {},
        }
    }
}

/// What a driver has observed on its server.
#[derive(Debug, Clone)]
pub struct Observation {
    /// The wall-clock time.
    pub wall: PgTimestamp,
    /// The server's status.
    pub server: ServerStatus,
    /// The fault that this member has found in itself.
    pub impairment: Option<Impairment>,
    /// It has damaged pages, or would lack something as the primary.
    pub is_damaged: bool,
    /// Whether it could connect to each other member's port.
    pub port_probes: BTreeMap<NodeId, bool>,
    /// Whether a switchover need not wait for routers.
    pub routers_drained: bool,
    /// A primary may shorten its lease down to this while renewals are punctual.
    pub shortest_lease: Option<Millis>,
}

/// What a driver must do, or may want to know.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Output {
    /// These entries are in the state now. The rules see them after this output.
    Applied(Vec<Applied>),
    /// The rules have proposed this command. It may be lost.
    Proposed(Command),
    /// Request a checkpoint.
    Checkpoint,
    /// Give an order to the server.
    Order {
        /// To be recorded in [`ServerStatus::done`] once the order is executed or abandoned.
        ticket: u64,
        /// The order.
        order: Order,
    },
    /// Permit commits.
    Open {
        /// In this epoch.
        epoch: Epoch,
        /// Until this time. `u64::MAX` means without an end.
        until: Millis,
    },
    /// Reject commits from now on.
    Fence {
        /// To be recorded in [`ServerStatus::done`].
        ticket: u64,
        /// Why.
        reason: FenceReason,
    },
    /// Write a message to the server log and `ha.events`.
    Event(String),
    /// Log a problem that may recur with every packet.
    Warning(String),
    /// A forced promotion has left this member behind. Store this for the next [`Identity`].
    Stale(Stale),
    /// A peer says, with this message, that the group has dropped this member.
    Dropped(String),
    /// This member's log lacks what it has acknowledged. The loop must not go on in this incarnation.
    Damaged(ConsensusError),
}

/// One step of the loop. None needs more than one write.
enum Work {
    Raft(NodeId, Vec<u8>),
    Failover(NodeId, Vec<u8>),
    Tick,
    /// Hand out the applied entries, and then show the state to the rules.
    Apply,
    Observe(Box<Observation>),
    /// Turn the actions that the rules have decided into work.
    Release,
    Act(Action),
}

/// What is known of another member from its packets.
#[derive(Default)]
struct Peer {
    /// Its last report, and when that came.
    report: Option<(Millis, PeerReport)>,
    requested_at: Option<Millis>,
    fragments: Reassembler,
}

/// One member.
pub struct MemberLoop {
    id: MemberId,
    name: String,
    is_witness: bool,
    boot_id: u64,
    distort: fn(&mut GroupState),
    consensus: Consensus,
    rules: Controller,
    slots: SlotSync,
    raft_queues: RaftQueues,
    failover_queues: FailoverQueues,
    /// Nodes that have left the group are removed when that is applied.
    peers: BTreeMap<NodeId, Peer>,
    /// The boot ids that each other member has sent.
    clones: BTreeMap<MemberId, CloneDetector>,
    /// Set if this member is of a stale generation.
    returning: Option<Return>,
    /// Until it has a state: the latest generation that has spoken to it.
    inviter: Option<Generation>,
    /// What is left to do, in order. It waits while `write` is set.
    work: VecDeque<Work>,
    write: Option<Persist>,
    /// The entries that no [`Output::Applied`] has had yet.
    applied: Vec<Applied>,
    /// The rules' actions other than messages. They wait for the next iteration, so that no response waits for them.
    decided: Vec<Action>,
    outputs: VecDeque<Output>,
    /// The applied index and the leader flag that the rules have last seen.
    shown: Option<(u64, bool)>,
    ticked_at: Millis,
    hurry_until: Millis,
    stop_request: Option<StopRequest>,
}

impl MemberLoop {
    /// Starts a member from the records of its log. Without any, it waits for the leader's snapshot.
    pub fn start(
        now: Millis,
        identity: Identity,
        options: Options,
        records: Vec<Record>,
    ) -> Result<MemberLoop, ConsensusError> {
        let (consensus, output) = Consensus::start(identity.id, options.raft, records)?;
        let mut member = MemberLoop {
            id: identity.id,
            name: identity.name,
            is_witness: identity.is_witness,
            boot_id: identity.boot_id,
            distort: options.distort,
            consensus,
            rules: Controller::new(identity.id.node, identity.instance, now),
            slots: SlotSync::default(),
            raft_queues: RaftQueues::default(),
            failover_queues: FailoverQueues::default(),
            peers: BTreeMap::new(),
            clones: BTreeMap::new(),
            returning: identity.stale.map(Return::new),
            inviter: None,
            work: VecDeque::from([Work::Apply]),
            write: None,
            applied: Vec::new(),
            decided: Vec::new(),
            outputs: VecDeque::new(),
            shown: None,
            ticked_at: now,
            hurry_until: now,
            stop_request: None,
        };
        member.absorb(Ok(output));
        if member.returning.is_some() {
            member.supersede(now);
        }
        Ok(member)
    }

    /// This member.
    pub fn id(&self) -> MemberId {
        self.id
    }

    /// The replicated state; None on a member that has received nothing yet.
    pub fn state(&self) -> Option<&GroupState> {
        self.consensus.state()
    }

    /// The Raft core.
    pub fn consensus(&self) -> &Consensus {
        &self.consensus
    }

    /// The rules.
    pub fn rules(&self) -> &Controller {
        &self.rules
    }

    /// What the rules know.
    pub fn view(&self) -> &MemberView {
        self.rules.view()
    }

    /// The machine that synchronizes logical slots.
    pub fn slots(&self) -> &SlotSync {
        &self.slots
    }

    /// The same, to tell it what a command has done, and to pass snapshots on.
    pub fn slots_mut(&mut self) -> &mut SlotSync {
        &mut self.slots
    }

    /// Steps that machine, and proposes what it wants in the registry. Returns the commands for the server, in order.
    pub fn step_slots(&mut self, observation: &SlotObservation<'_>) -> Vec<SlotCommand> {
        let (commands, proposals) = self.slots.step(self.rules.view(), observation);
        proposals.into_iter().for_each(|command| self.propose(command));
        commands
    }

    /// The interval of heartbeats, and of Raft's ticks.
    pub fn heartbeat(&self) -> Millis {
        self.view().heartbeat()
    }

    /// What another member has last said of itself.
    fn peer_report(&self, node: NodeId) -> Option<&PeerReport> {
        self.peers.get(&node)?.report.as_ref().map(|(_, report)| report)
    }

    /// The boot id that last answered at a member's address, and when.
    pub fn last_answer(&self, id: MemberId) -> Option<(u64, Millis)> {
        self.clones.get(&id)?.last_answer()
    }

    pub(crate) fn name(&self) -> &str {
        &self.name
    }

    pub(crate) fn is_witness(&self) -> bool {
        self.is_witness
    }

    pub(crate) fn rules_mut(&mut self) -> &mut Controller {
        &mut self.rules
    }

    /// Notes that this member has just started its generation, so that no other can have replaced it yet.
    pub fn skip_start_delay(&mut self) {
        self.rules.skip_start_delay();
    }

    /// Takes a request that was admitted.
    pub fn receive(&mut self, now: Millis, packet: Packet, report: PeerReport) {
        if self.is_from_earlier_inviter(&packet) {
            return;
        }
        let from = packet.from.node;
        self.peers.entry(from).or_default().report = Some((now, report));
        self.slots
            .receive(now, self.rules.view(), from, packet.boot_id, packet.slots);
        self.work
            .extend(packet.consensus.into_iter().map(|bytes| Work::Raft(from, bytes)));
        // The failover messages may refer to these entries.
        self.work.push_back(Work::Apply);
        self.work.extend(
            packet
                .failover
                .into_iter()
                .map(|bytes| Work::Failover(from, bytes)),
        );
    }

    /// Notes a new connection. Its first request is due at once: the response tells a member that has restarted from a
    /// copy of it.
    pub fn connected(&mut self, id: MemberId) {
        if let Some(peer) = self.peers.get_mut(&id.node) {
            peer.requested_at = None;
        }
    }

    /// Notes that a request or an attempt to connect has failed, as all have `since` that time. `probe`: what that says of
    /// the peer's server.
    pub fn connection_failed(&mut self, now: Millis, id: MemberId, probe: Option<Probe>, since: Millis) {
        // A peer that recovers or rejoins takes no connections, but still sends requests. Its Raft messages must be kept
        // for the next response.
        let heard = self.peers.get(&id.node).and_then(|peer| peer.report.as_ref());
        if !heard.is_some_and(|(at, _)| *at > since && now.since(*at).0 < self.heartbeat().0 * 2) {
            self.consensus.unreachable(id);
            self.raft_queues.clear(id);
        }
        if let Some(probe) = probe {
            self.step_rules(now, Input::Probed { node: id.node, probe });
        }
    }

    /// One round: advances Raft's clock if that is due, steps the rules, and releases all that they have decided.
    pub fn iterate(&mut self, observation: Observation) {
        let observe = Work::Observe(Box::new(observation));
        self.work
            .extend([Work::Tick, Work::Apply, observe, Work::Release]);
    }

    /// Lets the rules see the latest state and act on it, without waiting for the next round.
    pub fn settle(&mut self) {
        self.work.extend([Work::Apply, Work::Release]);
    }

    /// Proposes a command. It may be lost.
    pub fn propose(&mut self, command: Command) {
        self.work.push_back(Work::Act(Action::Propose(command)));
    }

    /// Transfers Raft's leadership to a voter, if this member leads.
    pub fn transfer_leadership(&mut self, node: NodeId) {
        self.work.push_back(Work::Act(Action::TransferLeadership(node)));
    }

    /// Asks for a planned stop of this member from the next round on, or withdraws it.
    pub fn request_stop(&mut self, request: Option<StopRequest>) {
        self.stop_request = request;
    }

    /// Tells the rules that the group's state no longer counts here. They close the fence and demote a primary.
    pub fn supersede(&mut self, now: Millis) {
        self.step_rules(now, Input::Superseded);
        self.work.push_back(Work::Release);
    }

    /// The next thing to do. None if there is nothing, or until the pending write is durable.
    pub fn poll(&mut self, now: Millis) -> Option<Output> {
        loop {
            if let Some(output) = self.outputs.pop_front() {
                return Some(output);
            }
            if self.write.is_some() {
                return None;
            }
            let work = self.work.pop_front()?;
            self.run(now, work);
        }
    }

    /// The records that the driver must make durable before it calls [`MemberLoop::written`].
    pub fn pending_write(&self) -> Option<&Persist> {
        self.write.as_ref()
    }

    /// The pending write is durable. Another may follow at once.
    pub fn written(&mut self) {
        if let Some(persist) = self.write.take() {
            let outcome = self.consensus.persisted(persist.number);
            self.absorb(outcome);
        }
    }

    /// Sends every message at once for a while, because others wait for something to take effect.
    pub fn hurry(&mut self, now: Millis) {
        self.hurry_until = now.saturating_add(HURRY_TIME);
    }

    /// Whether the driver should iterate every few milliseconds.
    pub fn is_hurried(&self, now: Millis) -> bool {
        let is_fenced = |state: &GroupState| state.switchover.is_some_and(|running| running.fenced.is_some());
        now < self.hurry_until || self.state().is_some_and(is_fenced)
    }

    /// Makes a request to every peer due, because the driver has news to add.
    pub fn announce(&mut self) {
        self.peers.values_mut().for_each(|peer| peer.requested_at = None);
    }

    /// The peers with an `idle` connection that have queued messages or are due for a heartbeat. While the group
    /// is steady, repeated statuses and Raft's heartbeats wait for the next packet.
    pub fn due_peers(&self, now: Millis, idle: impl Iterator<Item = MemberId>) -> Vec<MemberId> {
        let (view, raft, failover) = (self.view(), &self.raft_queues, &self.failover_queues);
        let may_wait = now >= self.hurry_until && is_steady(view);
        let is_due = |id: &MemberId| {
            let has_messages = if may_wait {
                failover.has_urgent_messages(id.node) || raft.has_urgent_messages(*id)
            } else {
                failover.has_messages(id.node) || raft.has_messages(*id)
            };
            let interval = match view.server.role {
                ServerRole::Rejoining => Millis(view.heartbeat().0 / POLLS_PER_HEARTBEAT),
                _ if may_wait => request_interval(view, id.node),
                _ => view.heartbeat(),
            };
            let last = self.peers.get(&id.node).and_then(|peer| peer.requested_at);
            has_messages || last.is_none_or(|at| now.since(at) >= interval)
        };
        idle.filter(is_due).collect()
    }

    /// The next request to a peer.
    pub fn request_to(&mut self, now: Millis, to: MemberId) -> Packet {
        self.peers.entry(to.node).or_default().requested_at = Some(now);
        self.packet_to(to)
    }

    /// A packet with the messages that wait for a peer.
    pub fn packet_to(&mut self, to: MemberId) -> Packet {
        debug_assert!(
            self.write.is_none(),
            "a packet would rely on records that are not durable"
        );
        let state = self.consensus.state();
        let receiver = state.and_then(|state| state.members.get(&to.node));
        let consensus = self.raft_queues.take(to);
        let failover = self.failover_queues.take(to.node);
        let bytes: usize = consensus.iter().chain(&failover).map(Vec::len).sum();
        let slots = if bytes <= MAX_BYTES_WITH_SLOTS {
            self.slots.reports_for(self.rules.view(), to.node)
        } else {
            SlotReports::default()
        };
        Packet {
            from: self.id,
            from_name: self.name.clone(),
            to,
            to_name: receiver.map(|member| member.name.clone()).unwrap_or_default(),
            boot_id: self.boot_id,
            consensus,
            failover,
            slots,
            generation: state
                .and_then(|state| GenerationReport::new(state, self.rules.view(), Some(to.node))),
            // A witness does not know the identity that a new member is given.
            invites: !self.is_witness
                && state.zip(receiver).is_some_and(|(state, member)| {
                    member.raft_role == RaftRole::Learner && !state.has_held_log(member.id)
                }),
            wants_back: self.returning.as_ref().is_some_and(Return::is_ordered),
        }
    }

    /// Proposes at once, and says whether the command is on its way. There must be no pending write.
    pub(crate) fn try_propose(&mut self, command: &Command) -> Result<(), ConsensusError> {
        let outcome = self.consensus.propose(command);
        let result = outcome.as_ref().map(drop).map_err(Clone::clone);
        self.absorb(outcome);
        result
    }

    fn run(&mut self, now: Millis, work: Work) {
        match work {
            Work::Raft(from, bytes) => self.receive_raft(now, from, bytes),
            Work::Failover(from, bytes) => {
                // A later release may send messages that this one does not know.
                if let Ok(message) = Message::decode(&bytes) {
                    self.step_rules(now, Input::Message { from, message });
                }
            }
            Work::Tick if now.since(self.ticked_at) >= self.heartbeat() => {
                self.ticked_at = now;
                let outcome = self.consensus.tick();
                self.absorb(outcome);
            }
            Work::Tick => {}
            Work::Apply if self.applied.is_empty() => self.show_state(now),
            Work::Apply => {
                self.forget_former_members();
                self.hurry(now);
                self.outputs
                    .push_back(Output::Applied(std::mem::take(&mut self.applied)));
                self.work.push_front(Work::Apply);
            }
            Work::Observe(observation) => self.observe(now, *observation),
            Work::Release => {
                for action in self.decided.drain(..).rev() {
                    self.work.push_front(Work::Act(action));
                }
            }
            Work::Act(action) => self.act(now, action),
        }
    }

    fn receive_raft(&mut self, now: Millis, from: NodeId, bytes: Vec<u8>) {
        let outcome = match self.peers.entry(from).or_default().fragments.accept(bytes) {
            Ok(None) => return,
            Ok(Some(message)) => self.consensus.receive(&message),
            Err(error) => Err(ConsensusError::Unreadable(error)),
        };
        if matches!(&outcome, Err(ConsensusError::OtherGeneration { found, ours, .. }) if found > ours) {
            self.step_rules(now, Input::Superseded);
        }
        self.absorb(outcome);
    }

    /// Takes what Raft has returned.
    fn absorb(&mut self, outcome: Result<pg_ha_consensus::Output, ConsensusError>) {
        debug_assert!(self.write.is_none(), "Raft was stepped during a write");
        match outcome {
            Ok(output) => {
                output
                    .send
                    .into_iter()
                    .for_each(|envelope| self.raft_queues.push(envelope));
                self.applied.extend(output.applied);
                self.write = output.persist;
            }
            // The rules propose again if the state still calls for it.
            Err(ConsensusError::NoLeader | ConsensusError::Rejected(_)) => {}
            Err(error @ ConsensusError::Damaged(_)) => {
                self.work.clear();
                self.outputs.push_back(Output::Damaged(error));
            }
            Err(error) => self.outputs.push_back(Output::Warning(error.to_string())),
        }
    }

    fn forget_former_members(&mut self) {
        let Some(state) = self.consensus.state() else {
            return;
        };
        self.peers.retain(|node, _| state.members.contains_key(node));
        self.clones.retain(|id, _| state.members.contains_key(&id.node));
        self.failover_queues.retain_members(state);
    }

    /// Gives the rules the group's state, if that or the leadership has changed.
    fn show_state(&mut self, now: Millis) {
        let leading = self.consensus.is_leader();
        let current = Some((self.consensus.applied(), leading));
        if self.shown != current
            && let Some(mut state) = self.state().cloned().map(Box::new)
        {
            self.shown = current;
            (self.distort)(&mut state);
            self.slots.note_state(&state);
            self.step_rules(now, Input::Group { state, leading });
        }
    }

    fn observe(&mut self, now: Millis, own: Observation) {
        let others = self.peers.iter().filter_map(|(node, peer)| {
            let (_, report) = peer.report.as_ref()?;
            Some((*node, &report.impairment, &report.port_probes))
        });
        let all = others.chain([(self.id.node, &own.impairment, &own.port_probes)]);
        let (mut impairments, mut probes) = (BTreeMap::new(), Vec::new());
        for (from, impairment, results) in all {
            impairments.extend(impairment.clone().map(|impairment| (from, impairment)));
            probes.extend(results.iter().map(|(&to, &has_connected)| PortProbe {
                from,
                to,
                has_connected,
            }));
        }
        let damaged = self.peers.iter().filter_map(|(node, peer)| {
            let (_, report) = peer.report.as_ref()?;
            report.is_damaged.then_some(*node)
        });
        let damaged = damaged.chain(own.is_damaged.then_some(self.id.node)).collect();
        let is_rejoining = own.server.role == ServerRole::Rejoining;
        let learners = self.caught_up_learners();
        self.rules.set_shortest_lease(own.shortest_lease);
        self.rules.observe(now, Input::Wall(own.wall));
        self.step_rules(now, Input::Server(Box::new(own.server)));
        let inputs = [
            self.stops(),
            Input::PortProbes(probes),
            Input::Impaired(impairments),
            Input::Damaged(damaged),
            Input::RoutersDrained(own.routers_drained),
        ];
        for input in inputs.into_iter().chain(learners) {
            self.rules.observe(now, input);
        }
        self.step_rules(now, Input::Tick);
        if is_rejoining {
            self.decided
                .extend(better_leader(self.rules.view()).map(Action::TransferLeadership));
        }
    }

    /// What this member knows of planned stops.
    fn stops(&self) -> Input {
        let others = self
            .peers
            .keys()
            .filter_map(|node| Some((*node, self.peer_report(*node)?.stop?)));
        Input::Stops {
            request: self.stop_request,
            others: others.collect(),
        }
    }

    /// On the leader: an input for each learner that has the whole log.
    fn caught_up_learners(&self) -> Vec<Input> {
        let Some(state) = self.state().filter(|_| self.consensus.is_leader()) else {
            return Vec::new();
        };
        state
            .members
            .values()
            .filter(|member| member.raft_role == RaftRole::Learner && self.consensus.has_caught_up(member.id))
            // Of a lasting learner the rules need to hear only once.
            .filter(|member| state.should_vote(member) || !state.has_held_log(member.id))
            .map(|member| Input::LearnerCaughtUp(member.id.node))
            .collect()
    }

    /// Messages are queued at once, so that a reply such as a lease grant goes into the response.
    fn step_rules(&mut self, now: Millis, input: Input) {
        for action in self.rules.step(now, input) {
            match action {
                Action::Send { .. } => self.act(now, action),
                _ => self.decided.push(action),
            }
        }
    }

    fn act(&mut self, now: Millis, action: Action) {
        let output = match action {
            Action::Send { to, message } => return self.failover_queues.push(to, &message),
            Action::Propose(command) => {
                let outcome = self.consensus.propose(&command);
                self.absorb(outcome);
                Output::Proposed(command)
            }
            Action::TransferLeadership(node) => {
                let outcome = self.consensus.transfer_leadership(node);
                return self.absorb(outcome);
            }
            Action::Checkpoint => Output::Checkpoint,
            Action::Order { ticket, order } => Output::Order { ticket, order },
            Action::Open { epoch, until } => Output::Open { epoch, until },
            Action::Fence { ticket, reason } => Output::Fence { ticket, reason },
            Action::Log(text) => Output::Event(text),
        };
        if matches!(
            output,
            Output::Checkpoint
                | Output::Order { .. }
                | Output::Fence {
                    reason: FenceReason::Switchover,
                    ..
                }
        ) {
            self.hurry(now);
        }
        self.outputs.push_back(output);
    }
}
