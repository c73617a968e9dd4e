//! The queues of messages that wait for the next packet to each peer.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use pg_ha_consensus::Envelope;
use pg_ha_consensus::fragment::{self, MESSAGE_MAX_BYTES};
use pg_ha_model::NodeId;
use pg_ha_model::group::{GroupState, MemberId};

use crate::message::{Message, Status};

/// The most Raft messages queued for one peer; the oldest are dropped. Raft resends lost messages.
const MAX_QUEUED_RAFT: usize = 128;
/// The most failover messages queued for one peer; the oldest are dropped.
const MAX_QUEUED: usize = 64;
/// Most bytes of those messages in a packet. The newest are sent, since they supersede the older ones.
const MAX_FAILOVER_BYTES: usize = 4 * 1024;

/// The failover messages that wait for each peer.
#[derive(Default)]
pub(crate) struct FailoverQueues(BTreeMap<NodeId, FailoverQueue>);

#[derive(Default)]
struct FailoverQueue {
    messages: VecDeque<Vec<u8>>,
    /// They are more than a repetition of the last status.
    is_urgent: bool,
    last_status: Option<Box<Status>>,
}

impl FailoverQueues {
    pub(crate) fn push(&mut self, to: NodeId, message: &Message) {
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

    pub(crate) fn has_messages(&self, to: NodeId) -> bool {
        self.0.get(&to).is_some_and(|queue| !queue.messages.is_empty())
    }

    pub(crate) fn has_urgent_messages(&self, to: NodeId) -> bool {
        self.0.get(&to).is_some_and(|queue| queue.is_urgent)
    }

    /// Empties a peer's queue, and returns the messages for its next packet.
    pub(crate) fn take(&mut self, to: NodeId) -> Vec<Vec<u8>> {
        let queue = self.0.entry(to).or_default();
        queue.is_urgent = false;
        let mut messages = std::mem::take(&mut queue.messages);
        while messages.len() > 1 && messages.iter().map(Vec::len).sum::<usize>() > MAX_FAILOVER_BYTES {
            messages.pop_front();
        }
        messages.into()
    }

    pub(crate) fn retain_members(&mut self, state: &GroupState) {
        self.0.retain(|node, _| state.members.contains_key(node));
    }
}

/// The Raft messages that wait for each peer.
#[derive(Default)]
pub(crate) struct RaftQueues {
    /// Oldest first.
    outbox: BTreeMap<MemberId, VecDeque<Vec<u8>>>,
    /// The peers whose queue has more than heartbeats.
    urgent: BTreeSet<MemberId>,
}

impl RaftQueues {
    pub(crate) fn push(&mut self, envelope: Envelope) {
        let waiting = self.outbox.entry(envelope.to).or_default();
        if waiting.len() >= MAX_QUEUED_RAFT {
            waiting.pop_front();
        }
        if !envelope.is_heartbeat {
            self.urgent.insert(envelope.to);
        }
        waiting.push_back(envelope.bytes);
    }

    /// Whether messages are queued for a peer.
    pub(crate) fn has_messages(&self, peer: MemberId) -> bool {
        self.outbox.get(&peer).is_some_and(|waiting| !waiting.is_empty())
    }

    /// Whether they are more than heartbeats.
    pub(crate) fn has_urgent_messages(&self, peer: MemberId) -> bool {
        self.urgent.contains(&peer) && self.has_messages(peer)
    }

    /// Takes the messages for a peer that fit into one packet.
    pub(crate) fn take(&mut self, peer: MemberId) -> Vec<Vec<u8>> {
        let Some(waiting) = self.outbox.get_mut(&peer) else {
            return Vec::new();
        };
        if let Some(large) = waiting.pop_front_if(|next| next.len() > MESSAGE_MAX_BYTES) {
            let parts = fragment::split(&large);
            parts.into_iter().rev().for_each(|part| waiting.push_front(part));
        }
        let mut taken = Vec::new();
        let mut bytes = 0;
        while let Some(next) = waiting.front() {
            bytes += next.len();
            if bytes > MESSAGE_MAX_BYTES {
                break;
            }
            taken.extend(waiting.pop_front());
        }
        if waiting.is_empty() {
            self.urgent.remove(&peer);
        }
        taken
    }

    pub(crate) fn clear(&mut self, peer: MemberId) {
        self.outbox.remove(&peer);
    }
}
