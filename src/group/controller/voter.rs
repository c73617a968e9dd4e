//! The voter: stands in for the controller while the server is rewound or re-cloned. It runs Raft and the failover rules
//! as a witness does, so it votes, grants leases and judges the primary, and reports no WAL.
//!
//! It runs before the server is up, and must not use shared memory. The other members cannot connect to it, so it polls
//! them, and their messages arrive in the responses. It can be killed at any moment, like the controller: the Raft log
//! is durable before anything relies on it, and its successor assumes that the longest lease was just granted.

use std::collections::BTreeMap;
use std::os::fd::AsRawFd;
use std::time::{Duration, Instant};

use pg_ha_failover::rejoin::nearby::nearby_source_after;
use pg_ha_failover::rejoin::source::{SourceAdvice, SourceWatch, better_leader};
use pg_ha_failover::{Action, Impairment, Input, ServerRole, ServerStatus};
use pg_ha_model::group::MemberId;
use pg_ha_model::{NodeId, PgTimestamp};
use serde_json::json;

use super::applied_events::{self, MemberNames};
use super::dsn::Repairs;
use super::exchange::FailoverQueues;
use super::log_throttle::log_once;
use super::raft::{RaftDriver, RaftError};
use super::transport::packet::{MemberStatus, Packet, RejectReason};
use super::transport::{self, Peer, PeerEvent};
use super::{LocalMember, application_name, now};
use crate::group::rejoin::journal::Source;
use crate::group::rejoin::voter_process::{Advice, Channel, Update};
use crate::group::slot_sync::archive::state::ArchiveReport;
use crate::group::{membership, run_id};
use crate::guc;
use crate::node::events::{self, Severity};
use crate::node::peer::dns::DnsResolver;
use crate::pg::libpq::nonblocking::SocketInterest;
use crate::pg::{self, encoding, fork, server, wal};

/// Each member is polled this often per heartbeat, so that a lease request waits only briefly for its turn.
const POLLS_PER_HEARTBEAT: u32 = 4;

/// Why the voter ends.
#[derive(Debug, thiserror::Error)]
enum End {
    /// The controller deals with the cause when the server is up.
    #[error("{0}")]
    NoVote(String),
    /// Another voter starts from the log file.
    #[error("{0}")]
    Failed(String),
}

struct Voter {
    local: LocalMember,
    peers: BTreeMap<NodeId, Peer>,
    peer_status: BTreeMap<NodeId, MemberStatus>,
    outbox: FailoverQueues,
    last_request: BTreeMap<NodeId, Instant>,
    last_tick: Instant,
    resolver: DnsResolver,
    repairs: Repairs,
    names: MemberNames,
    boot_id: u64,
    /// The ticket of the last order. There is no server to carry it out on.
    done: u64,
    channel: Channel,
    /// The rejoin's last message, and when it arrived.
    update: (Update, Instant),
    source: SourceWatch,
}

/// The process's main function. Returns its exit code, which is 0 if it must not be started again.
pub(crate) fn run(channel: Channel) -> i32 {
    transport::use_english_messages();
    let vote = || -> Result<std::convert::Infallible, End> {
        let mut voter = Voter::new(load_member()?, channel);
        loop {
            voter.iterate()?;
        }
    };
    let Err(end) = vote();
    pgrx::log!("pg_ha: this member does not vote during its rejoin: {end}");
    i32::from(matches!(end, End::Failed(_)))
}

/// Loads the member under the controller's conditions: a copy of another member's state must not vote.
fn load_member() -> Result<LocalMember, End> {
    let no_vote = |why: &str| End::NoVote(why.to_owned());
    let membership = membership::load().map_err(|error| End::NoVote(error.to_string()))?;
    let (me, membership) = membership
        .filter(|membership| membership.several && membership.left_behind.is_none())
        .and_then(|membership| Some((membership.me()?, membership)))
        .ok_or_else(|| no_vote("it is not a member of a group of several"))?;
    let is_own = wal::system_identifier().is_some_and(|own| membership.belongs_to(&own.to_string()))
        && guc::node_name().is_none_or(|name| encoding::is_spelling_of(&name, &membership.node_name));
    if !is_own {
        return Err(no_vote("the state directory belongs to another server"));
    }
    let core = RaftDriver::start(me, membership.group).map_err(end_of)?;
    if !core.has_records() {
        return Err(no_vote("the Raft log is missing"));
    }
    Ok(LocalMember::new(membership, me, core))
}

fn end_of(error: RaftError) -> End {
    match error.is_state_loss() {
        true => End::NoVote(error.to_string()),
        false => End::Failed(error.to_string()),
    }
}

/// Passes on the errors after which Raft cannot go on, and logs the others.
fn check(outcome: Result<(), RaftError>) -> Result<(), End> {
    match outcome {
        Err(error) if error.is_fatal() => return Err(end_of(error)),
        Err(error) if !error.is_expected() => log_once(error.to_string()),
        _ => {}
    }
    Ok(())
}

impl Voter {
    fn new(local: LocalMember, channel: Channel) -> Voter {
        let mut voter = Voter {
            local,
            peers: BTreeMap::new(),
            peer_status: BTreeMap::new(),
            outbox: FailoverQueues::default(),
            last_request: BTreeMap::new(),
            last_tick: Instant::now(),
            resolver: DnsResolver::default(),
            repairs: Repairs::load(),
            names: MemberNames::default(),
            boot_id: run_id::new_boot_id(),
            done: 0,
            channel,
            update: (Update::default(), Instant::now()),
            source: SourceWatch::default(),
        };
        voter.members_changed();
        voter
    }

    fn iterate(&mut self) -> Result<(), End> {
        let heartbeat = self.local.heartbeat();
        let interval = heartbeat / POLLS_PER_HEARTBEAT;
        let mut actions = Vec::new();
        self.process_applied(&mut actions);
        for event in self.await_events(interval / 2) {
            match event {
                PeerEvent::Connected(_) => {}
                PeerEvent::Response(id, bytes) => self.handle_response(id, &bytes, &mut actions)?,
                PeerEvent::Down(id, health) => {
                    self.local.core.unreachable(id);
                    self.local.note_probe(id.node, health, &mut actions);
                }
            }
        }
        if self.last_tick.elapsed() >= heartbeat {
            self.last_tick = Instant::now();
            check(self.local.core.tick())?;
            self.process_applied(&mut actions);
        }
        self.step_rules(&mut actions);
        for action in actions {
            self.perform(action)?;
        }
        self.answer_rejoin();
        self.send_pending(interval);
        Ok(())
    }

    /// Waits for the peers or the rejoin, and advances the connections.
    fn await_events(&mut self, timeout: Duration) -> Vec<PeerEvent> {
        // poll() ignores a negative descriptor.
        let socket = |peer: &Peer| peer.socket().unwrap_or((-1, SocketInterest::Read));
        let mut sockets: Vec<_> = self.peers.values().map(socket).collect();
        sockets.push((self.channel.socket.as_raw_fd(), SocketInterest::Read));
        let ready = fork::wait_for_sockets(&sockets, timeout);
        let mut events = Vec::new();
        for (peer, ready) in self.peers.values_mut().zip(ready) {
            peer.step(&mut self.resolver, ready, &mut events);
        }
        events
    }

    fn handle_response(&mut self, id: MemberId, bytes: &[u8], actions: &mut Vec<Action>) -> Result<(), End> {
        // The response is empty if that controller was restarted meanwhile.
        let Ok(packet) = Packet::decode(bytes) else {
            return Ok(());
        };
        if let Some(why) = packet.refused {
            match packet.verdict {
                Some(RejectReason::Removed | RejectReason::LeftBehind) => return Err(End::NoVote(why)),
                Some(RejectReason::Stateless) => {
                    actions.extend(self.local.rules.step(now(), Input::Stateless(id)))
                }
                None if why.is_empty() => {}
                None => log_once(format!(
                    "node {} rejected a request: {why}",
                    self.names.of(id.node)
                )),
            }
        } else if packet.sender() == Some(id) {
            for error in self.local.receive_consensus(id.node, &packet, actions) {
                check(Err(error))?;
            }
            // Apply Raft entries first: the failover messages may refer to them.
            self.process_applied(actions);
            self.local.receive_failover(id.node, &packet, actions);
            self.peer_status.insert(id.node, packet.vitals);
        }
        Ok(())
    }

    fn process_applied(&mut self, actions: &mut Vec<Action>) {
        let applied = self.local.core.take_applied();
        for decided in &applied {
            applied_events::record_event(decided, &mut self.names);
        }
        if !applied.is_empty() {
            self.members_changed();
        }
        self.local.pass_state_to_rules(actions);
    }

    fn members_changed(&mut self) {
        let Some(state) = self.local.state() else { return };
        self.names.update(state);
        self.local.update_peers(&mut self.peers, &self.repairs);
        self.peer_status
            .retain(|node, _| state.members.contains_key(node));
        self.outbox.retain_members(state);
    }

    fn step_rules(&mut self, actions: &mut Vec<Action>) {
        let server = ServerStatus {
            done: self.done,
            role: ServerRole::Rejoining,
            ..ServerStatus::unknown()
        };
        let impairments = self
            .peer_status
            .iter()
            .filter_map(|(node, status)| Some((*node, Impairment::from(status.fault.clone()?))));
        let mut inputs = vec![
            Input::Wall(PgTimestamp(pg::now())),
            Input::Server(Box::new(server)),
            Input::Impaired(impairments.collect()),
        ];
        inputs.extend(self.local.caught_up_learners());
        inputs.push(Input::Tick);
        for input in inputs {
            actions.extend(self.local.rules.step(now(), input));
        }
        actions.extend(better_leader(self.local.rules.view()).map(Action::TransferLeadership));
    }

    fn perform(&mut self, action: Action) -> Result<(), End> {
        match action {
            Action::Send { to, message } => self.outbox.push(to, &message),
            Action::Propose(command) => check(self.local.core.propose(&command))?,
            Action::TransferLeadership(node) => check(self.local.core.transfer_leadership(node))?,
            Action::Order { ticket, .. } | Action::Fence { ticket, .. } => self.done = self.done.max(ticket),
            Action::Log(text) => {
                pgrx::log!("pg_ha controller: {text}");
                events::record("failover", Severity::Warning, &text, json!({}));
            }
            // The others are a primary's.
            _ => {}
        }
        Ok(())
    }

    /// Takes the rejoin's progress, and tells it where to copy from.
    fn answer_rejoin(&mut self) {
        let Some(update) = self.channel.receive::<Update>() else {
            return;
        };
        let will_rewind = update.is_intact && !update.report.clone;
        let is_ready = |node: NodeId| {
            !will_rewind
                || self
                    .peer_status
                    .get(&node)
                    .is_some_and(MemberStatus::can_be_rewound_to)
        };
        let advice = match self
            .source
            .advise(self.local.rules.view(), update.is_intact, is_ready)
        {
            SourceAdvice::Primary(node) => self
                .local
                .state()
                .and_then(|state| application_name::rejoin_source(state, self.local.me, node))
                .map_or(Advice::NoPrimary { needs_wal: false }, Advice::Primary),
            SourceAdvice::Wait => Advice::Wait,
            SourceAdvice::NoPrimary { needs_wal } => Advice::NoPrimary { needs_wal },
        };
        self.channel
            .send(&self.nearby_source(&update).map_or(advice, Advice::Neighbour));
        self.update = (update, Instant::now());
    }

    /// In a remote region: the neighbour that a clone should copy from.
    fn nearby_source(&self, update: &Update) -> Option<Source> {
        let state = self
            .local
            .state()
            .filter(|_| update.report.clone && !update.has_failed_before)?;
        let named = |name: &String| {
            state
                .members
                .values()
                .find(|member| member.name == *name)
                .map(|member| member.id.node)
        };
        let may_use = |node: NodeId| !update.failed_sources.iter().any(|name| named(name) == Some(node));
        let node = nearby_source_after(self.local.rules.view(), named(&update.source), may_use)?;
        application_name::rejoin_source(state, self.local.me, node)
    }

    /// Sends a request to each idle peer that has queued messages, or was last polled `interval` ago.
    fn send_pending(&mut self, interval: Duration) {
        let status = self.status();
        for (node, peer) in self.peers.iter_mut().filter(|(_, peer)| peer.is_idle()) {
            let is_due = self
                .last_request
                .get(node)
                .is_none_or(|at| at.elapsed() >= interval);
            if !is_due && !self.outbox.has_messages(*node) && !self.local.core.has_messages(peer.id) {
                continue;
            }
            let known = self.peer_status.get(node);
            let reassembles = known.is_some_and(|status| status.reassembles);
            let can_read = known
                .zip(self.local.state())
                .is_none_or(|(status, state)| status.can_read(state));
            let consensus = self.local.core.take_messages(peer.id, reassembles);
            let consensus = consensus.filter(|_| can_read);
            let failover = self.outbox.take(*node);
            let packet = Packet {
                archive: Some(ArchiveReport::pending()),
                life: self.boot_id,
                ..self
                    .local
                    .packet_to(peer.id, &consensus.unwrap_or_default(), &failover, status.clone())
            };
            self.last_request.insert(*node, Instant::now());
            peer.send_request(&packet.encode());
        }
    }

    fn status(&self) -> MemberStatus {
        let (update, received) = &self.update;
        let mut report = update.report.clone();
        // The rejoin itself may have stopped.
        let age = u64::try_from(received.elapsed().as_millis()).unwrap_or(u64::MAX);
        report.idle = report.idle.map(|idle| idle.saturating_add(age));
        MemberStatus {
            in_recovery: true,
            // For releases that do not know the report.
            state: "starting".to_owned(),
            rejoin: Some(report),
            server_version_num: server::running_version(),
            extension_version: env!("CARGO_PKG_VERSION").to_owned(),
            reassembles: true,
            keeps_entries: true,
            knows_regions: true,
            ..MemberStatus::default()
        }
    }
}
