//! A network that loses, repeats, delays and reorders packets, with partitions that may be one-way.

use std::collections::{BTreeMap, BTreeSet};

use pg_ha_failover::packet::{self, PeerReport, Response};
use pg_ha_model::NodeId;
use pg_ha_model::group::MemberId;

use crate::random::Random;

/// Identifies a request and its response.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Exchange {
    /// The number of the sender's loop, and the member that it has connected to.
    pub(super) sender: u64,
    pub(super) addressee: MemberId,
    /// The boot id of the process at the other end of the connection.
    pub(super) receiver: u64,
    pub(super) sent: u64,
}

/// The content of a packet.
#[derive(Debug, Clone)]
pub(super) enum Payload {
    Request(Exchange, Box<packet::Packet>, PeerReport),
    Response(Exchange, Response),
    /// A standby's flush position, on its stream.
    Flushed(usize),
}

#[derive(Debug, Clone)]
pub(super) struct Packet {
    pub(super) from: NodeId,
    pub(super) to: NodeId,
    pub(super) payload: Payload,
}

#[derive(Debug, Default)]
pub(super) struct Network {
    queue: BTreeMap<(u64, u64), Packet>,
    sequence: u64,
    /// From, to.
    pub(super) partitions: BTreeSet<(NodeId, NodeId)>,
    pub(super) loss: usize,
    pub(super) twice: usize,
    pub(super) delay: u64,
}

impl Network {
    pub(super) fn passes(&self, from: NodeId, to: NodeId) -> bool {
        !self.partitions.contains(&(from, to))
    }

    /// Whether a connection lives, which needs both directions.
    pub(super) fn connects(&self, one: NodeId, other: NodeId) -> bool {
        self.passes(one, other) && self.passes(other, one)
    }

    pub(super) fn send(&mut self, now: u64, packet: Packet, random: &mut Random) {
        if !self.passes(packet.from, packet.to) || random.percent(self.loss) {
            return;
        }
        let copies = if random.percent(self.twice) { 2 } else { 1 };
        for _ in 0..copies {
            let mut due = now + 1 + random.below(self.delay as usize + 1) as u64;
            if self.loss > 0 && random.percent(1) {
                // An occasional long delay.
                due += random.below(4_000) as u64;
            }
            self.sequence += 1;
            self.queue.insert((due, self.sequence), packet.clone());
        }
    }

    pub(super) fn new(loss: usize, twice: usize, delay: u64) -> Network {
        Network {
            loss,
            twice,
            delay,
            ..Network::default()
        }
    }

    /// Takes the packets whose recipient `is_elsewhere`, each with the time of its arrival.
    pub(super) fn take_packets(&mut self, is_elsewhere: impl Fn(NodeId) -> bool) -> Vec<(u64, Packet)> {
        let taken = self.queue.extract_if(.., |_, packet| is_elsewhere(packet.to));
        taken.map(|((due, _), packet)| (due, packet)).collect()
    }

    /// Adds a packet that arrives at this time.
    pub(super) fn insert(&mut self, until: u64, packet: Packet) {
        self.sequence += 1;
        self.queue.insert((until, self.sequence), packet);
    }

    /// The next packet that has arrived at a listening member.
    pub(super) fn arrived(&mut self, now: u64, listens: impl Fn(NodeId) -> bool) -> Option<Packet> {
        let key = self
            .queue
            .range(..=(now, u64::MAX))
            .find(|(_, packet)| listens(packet.to))
            .map(|(key, _)| *key)?;
        self.queue.remove(&key)
    }

    /// Drops the packets in flight to a crashed host.
    pub(super) fn drop_packets_to(&mut self, node: NodeId) {
        self.queue.retain(|_, packet| packet.to != node);
    }
}
