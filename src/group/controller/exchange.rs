//! The exchange with other members, as far as it needs no running server: what the controller and the
//! [voter](super::voter) have in common.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use pg_ha_consensus::ConsensusError;
use pg_ha_failover::{Action, Controller as Rules, Input, Message, Probe, Status};
use pg_ha_model::NodeId;
use pg_ha_model::group::{GroupState, MemberId, MemberKind, RaftRole};

use super::dsn::Repairs;
use super::log_throttle::log_once;
use super::raft::{RaftDriver, RaftError};
use super::transport::generation::GenerationReport;
use super::transport::packet::{MemberStatus, Packet, VERSION, from_hex, to_hex};
use super::transport::{Peer, PeerHealth};
use super::{Controller, LocalMember, now};
use crate::group::membership::{self, Membership};
use crate::node::identity;
use crate::pg::{self, random};

/// The most failover messages queued for one peer; the oldest are dropped.
const MAX_QUEUED: usize = 64;
/// Most bytes of those messages in a packet. The newest are sent, since they supersede the older ones.
const MAX_FAILOVER_BYTES: usize = 4 * 1024;
/// The heartbeat interval while the group's settings are unknown.
pub(super) const DEFAULT_HEARTBEAT: Duration = Duration::from_millis(200);

/// The failover messages that wait for each peer.
#[derive(Default)]
pub(super) struct FailoverQueues(BTreeMap<NodeId, FailoverQueue>);

#[derive(Default)]
struct FailoverQueue {
    messages: VecDeque<Vec<u8>>,
    /// They are more than a repetition of the last status.
    is_urgent: bool,
    last_status: Option<Box<Status>>,
}

impl FailoverQueues {
    pub(super) fn push(&mut self, to: NodeId, message: &Message) {
        let queue = self.0.entry(to).or_default();
        let is_repetition = match message {
            Message::Status(status) => {
                let last = queue.last_status.replace(status.clone());
                last.is_some_and(|last| !status.has_news_since(&last))
            }
            _ => false,
        };
        queue.is_urgent |= !is_repetition;
        if !queue.is_urgent {
            // This status supersedes the one that waits.
            queue.messages.clear();
        } else if queue.messages.len() >= MAX_QUEUED {
            queue.messages.pop_front();
        }
        queue.messages.push_back(message.encode());
    }

    pub(super) fn has_messages(&self, to: NodeId) -> bool {
        self.0.get(&to).is_some_and(|queue| !queue.messages.is_empty())
    }

    pub(super) fn has_urgent_messages(&self, to: NodeId) -> bool {
        self.0.get(&to).is_some_and(|queue| queue.is_urgent)
    }

    /// Empties a peer's queue, and returns the messages for its next packet.
    pub(super) fn take(&mut self, to: NodeId) -> Vec<Vec<u8>> {
        let queue = self.0.entry(to).or_default();
        queue.is_urgent = false;
        let mut messages = std::mem::take(&mut queue.messages);
        while messages.len() > 1 && messages.iter().map(Vec::len).sum::<usize>() > MAX_FAILOVER_BYTES {
            messages.pop_front();
        }
        messages.into()
    }

    pub(super) fn retain_members(&mut self, state: &GroupState) {
        self.0.retain(|node, _| state.members.contains_key(node));
    }
}

impl LocalMember {
    pub(super) fn new(membership: Membership, me: MemberId, core: RaftDriver) -> LocalMember {
        // A witness is no node of its own database, and has no identity.
        let (group_name, node_uid) = identity::on_disk().ok().flatten().map_or_else(
            || (membership.group_name.clone(), membership.node_uid.clone()),
            |identity| (identity.group_name, identity.node_uid),
        );
        LocalMember {
            membership,
            me,
            group_name,
            node_uid,
            core,
            rules: Rules::new(me.node, random::number(), now()),
            last_input: None,
            wants_rejoin: false,
        }
    }

    pub(super) fn heartbeat(&self) -> Duration {
        let interval = |state: &GroupState| Duration::from_millis(state.settings.heartbeat_interval.0);
        self.state().map_or(DEFAULT_HEARTBEAT, interval)
    }

    /// Keeps one connection for each other member in the group's state.
    pub(super) fn update_peers(&self, peers: &mut BTreeMap<NodeId, Peer>, repairs: &Repairs) {
        let Some(state) = self.state() else { return };
        let wanted: BTreeMap<NodeId, (MemberId, String)> = state
            .members
            .values()
            .filter(|member| member.id.node != self.me.node && !member.dsn.is_empty())
            .map(|member| (member.id.node, (member.id, repairs.dsn_of(member))))
            .collect();
        for node in peers.keys() {
            let mut known = state.members.values().chain(&state.detached);
            if known.all(|member| member.id.node != *node)
                && let Err(error) = membership::forget_uid(*node)
            {
                log_once(error.to_string());
            }
        }
        peers.retain(|node, peer| {
            wanted
                .get(node)
                .is_some_and(|(id, dsn)| peer.id == *id && peer.dsn == *dsn)
        });
        for (node, (id, dsn)) in wanted {
            peers.entry(node).or_insert_with(|| Peer::new(id, &dsn));
        }
    }

    /// Tells the rules how a connection to a peer has failed.
    pub(super) fn note_probe(&mut self, node: NodeId, health: PeerHealth, actions: &mut Vec<Action>) {
        let probe = match health {
            PeerHealth::Refused => Probe::Refused,
            PeerHealth::Silent => Probe::Silent,
            PeerHealth::Starting => Probe::Starting,
            PeerHealth::Accepting | PeerHealth::Rejected | PeerHealth::Failing | PeerHealth::Unknown => {
                return;
            }
        };
        actions.extend(self.rules.step(now(), Input::Probed { node, probe }));
    }

    /// Gives the rules the group's state, if that or the leadership has changed.
    pub(super) fn pass_state_to_rules(&mut self, actions: &mut Vec<Action>) {
        let leading = self.core.consensus().is_leader();
        let current = (self.core.consensus().applied(), leading);
        if self.last_input != Some(current)
            && let Some(state) = self.core.state().cloned()
        {
            self.last_input = Some(current);
            let state = Box::new(state);
            actions.extend(self.rules.step(now(), Input::Group { state, leading }));
        }
    }

    /// On the leader: an input for each learner that has the whole log.
    pub(super) fn caught_up_learners(&self) -> Vec<Input> {
        let consensus = self.core.consensus();
        let state = self.state().filter(|_| consensus.is_leader());
        state
            .into_iter()
            .flat_map(|state| state.members.values())
            .filter(|member| member.raft_role == RaftRole::Learner && consensus.has_caught_up(member.id))
            // Of a lasting learner the rules need to hear only once.
            .filter(|member| {
                state.is_some_and(|state| state.should_vote(member) || !state.has_held_log(member.id))
            })
            .map(|member| Input::LearnerCaughtUp(member.id.node))
            .collect()
    }

    /// A packet with these messages, without a boot id and without reports on slots and the archive.
    pub(super) fn packet_to(
        &self,
        to: MemberId,
        consensus: &[Vec<u8>],
        failover: &[Vec<u8>],
        status: MemberStatus,
    ) -> Packet {
        let receiver = self.state().and_then(|state| state.members.get(&to.node));
        Packet {
            version: VERSION,
            group: self.membership.group,
            system_identifier: self.membership.system_identifier.clone(),
            from: self.me.to_u64(),
            from_name: self.membership.node_name.clone(),
            from_uid: self.node_uid.clone(),
            to: to.to_u64(),
            to_name: receiver.map(|member| member.name.clone()).unwrap_or_default(),
            to_witness: receiver.is_some_and(|member| member.kind == MemberKind::Witness),
            invitation: Controller::invitation(self, to),
            consensus: consensus.iter().map(|bytes| to_hex(bytes)).collect(),
            failover: failover.iter().map(|bytes| to_hex(bytes)).collect(),
            vitals: status,
            wants_back: self.wants_rejoin,
            generation: self.generation_report(Some(to.node)),
            sent_at: pg::now(),
            ..Packet::default()
        }
    }

    /// What a member, or a sender that is rejected as stale, learns of this generation.
    pub(super) fn generation_report(&self, to: Option<NodeId>) -> Option<GenerationReport> {
        GenerationReport::new(self.state()?, self.rules.view(), to)
    }

    /// Passes a packet's Raft messages to Raft, up to a fatal error. Returns the errors.
    pub(super) fn receive_consensus(
        &mut self,
        from: NodeId,
        packet: &Packet,
        actions: &mut Vec<Action>,
    ) -> Vec<RaftError> {
        let mut errors = Vec::new();
        for bytes in packet.consensus.iter().filter_map(|text| from_hex(text)) {
            let Err(error) = self.core.receive(from, bytes) else {
                continue;
            };
            if matches!(
                &error,
                RaftError::Fault(ConsensusError::OtherGeneration { found, ours, .. }) if found > ours
            ) {
                actions.extend(self.rules.step(now(), Input::Superseded));
            }
            errors.push(error);
            if errors.last().is_some_and(RaftError::is_fatal) {
                break;
            }
        }
        errors
    }

    /// Passes a packet's failover messages to the rules.
    pub(super) fn receive_failover(&mut self, from: NodeId, packet: &Packet, actions: &mut Vec<Action>) {
        let decoded = |text: &String| Message::decode(&from_hex(text)?).ok();
        for message in packet.failover.iter().filter_map(decoded) {
            actions.extend(self.rules.step(now(), Input::Message { from, message }));
        }
    }
}
