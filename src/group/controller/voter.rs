//! The voter: stands in for the controller while the server is rewound or re-cloned. It runs Raft and the failover rules
//! as a witness does, so it votes, grants leases and judges the primary, and reports no WAL.
//!
//! It runs before the server is up, and must not use shared memory. The other members cannot connect to it, so it polls
//! them, and their messages arrive in the responses. It can be killed at any moment, like the controller: the Raft log
//! is durable before anything relies on it, and its successor assumes that the longest lease was just granted.

use std::collections::BTreeMap;
use std::os::fd::AsRawFd;
use std::time::{Duration, Instant};

use pg_ha_failover::member::{Observation, Output, POLLS_PER_HEARTBEAT, Stale};
use pg_ha_failover::rejoin::nearby::nearby_source_after;
use pg_ha_failover::rejoin::source::{SourceAdvice, SourceWatch};
use pg_ha_failover::{ServerRole, ServerStatus};
use pg_ha_model::{NodeId, PgTimestamp};
use serde_json::json;

use super::applied_events::{self, MemberNames};
use super::dsn::Repairs;

use super::log_throttle::log_once;
use super::raft::RaftError;
use super::transport::packet::{MemberStatus, Packet};
use super::transport::{self, Peer, PeerEvent};
use super::{LocalMember, application_name, now};
use crate::group::archive::state::ArchiveReport;
use crate::group::rejoin::journal::Source;
use crate::group::rejoin::voter_process::{Advice, Channel, Update};
use crate::group::{membership, run_id};
use crate::guc;
use crate::node::events::{self, Severity};
use crate::node::peer::dns::DnsResolver;
use crate::pg::libpq::nonblocking::SocketInterest;
use crate::pg::{self, encoding, fork, server, wal};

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

    resolver: DnsResolver,
    repairs: Repairs,
    names: MemberNames,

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
    let local = LocalMember::start(membership, me, run_id::new_boot_id()).map_err(end_of)?;
    if !local.has_records {
        return Err(no_vote("the Raft log is missing"));
    }
    Ok(local)
}

fn end_of(error: RaftError) -> End {
    if error.is_state_loss() {
        End::NoVote(error.to_string())
    } else {
        End::Failed(error.to_string())
    }
}

impl Voter {
    fn new(local: LocalMember, channel: Channel) -> Voter {
        let mut voter = Voter {
            local,
            peers: BTreeMap::new(),
            peer_status: BTreeMap::new(),

            resolver: DnsResolver::default(),
            repairs: Repairs::load(),
            names: MemberNames::default(),

            done: 0,
            channel,
            update: (Update::default(), Instant::now()),
            source: SourceWatch::default(),
        };
        voter.members_changed();
        voter
    }

    fn iterate(&mut self) -> Result<(), End> {
        self.drive()?;
        let interval = Duration::from_millis(self.local.core.heartbeat().0 / POLLS_PER_HEARTBEAT);
        for event in self.await_events(interval / 2) {
            match event {
                PeerEvent::Connected(id) => self.local.core.connected(id),
                PeerEvent::Response(id, bytes) => {
                    let packet = self.local.receive_response(id, &bytes, &self.names);
                    let accepted = packet.filter(|packet| packet.refused.is_none());
                    self.peer_status
                        .extend(accepted.map(|packet| (id.node, packet.vitals)));
                }
                PeerEvent::Down(id, health) => {
                    if let Some(peer) = self.peers.get(&id.node) {
                        self.local.connection_failed(peer, health);
                    }
                }
            }
            self.drive()?;
        }
        self.local.core.iterate(Observation {
            wall: PgTimestamp(pg::now()),
            server: ServerStatus {
                done: self.done,
                role: ServerRole::Rejoining,
                ..ServerStatus::unknown()
            },
            impairment: None,
            is_damaged: false,
            port_probes: BTreeMap::new(),
            routers_drained: true,
            shortest_lease: None,
        });
        self.drive()?;
        self.answer_rejoin();
        self.send_pending();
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

    fn members_changed(&mut self) {
        let Some(state) = self.local.state() else { return };
        self.names.update(state);
        self.local.update_peers(&mut self.peers, &self.repairs);
        self.peer_status
            .retain(|node, _| state.members.contains_key(node));
    }

    /// Performs the loop's outputs.
    fn drive(&mut self) -> Result<(), End> {
        while let Some(output) = self.local.poll().map_err(end_of)? {
            match output {
                Output::Applied(applied) => {
                    applied_events::record(&applied, &mut self.names);
                    self.members_changed();
                }
                Output::Order { ticket, .. } | Output::Fence { ticket, .. } => {
                    self.done = self.done.max(ticket)
                }
                Output::Event(text) => {
                    pgrx::log!("pg_ha controller: {text}");
                    events::record("failover", Severity::Warning, &text, json!({}));
                }
                Output::Warning(text) => log_once(text),
                Output::Stale(Stale { why, .. }) | Output::Dropped(why) => return Err(End::NoVote(why)),
                Output::Damaged(error) => return Err(end_of(error.into())),
                Output::Proposed(_) | Output::Checkpoint | Output::Open { .. } => {}
            }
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
            .advise(self.local.core.view(), update.is_intact, is_ready)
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
        let node = nearby_source_after(self.local.core.view(), named(&update.source), may_use)?;
        application_name::rejoin_source(state, self.local.me, node)
    }

    /// Sends the requests that are due.
    fn send_pending(&mut self) {
        for id in self.local.due_peers(&self.peers) {
            let contents = self.local.core.request_to(now(), id);
            let packet = Packet {
                archive: Some(ArchiveReport::pending()),
                ..self.local.wrap(contents, self.status())
            };
            if let Some(peer) = self.peers.get_mut(&id.node) {
                peer.send_request(&packet.encode());
            }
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
            state: "starting".to_owned(),
            rejoin: Some(report),
            server_version_num: server::running_version(),
            extension_version: env!("CARGO_PKG_VERSION").to_owned(),
            ..MemberStatus::default()
        }
    }
}
