//! Port probes: the controller begins a TCP connection to each other member with data, and ends it at once.
//!
//! A firewall may block new connections while the open ones go on working. The other host's kernel answers a probe, so a
//! server that is merely busy passes it. The results travel with every packet. [`pg_ha_failover::port_check`] says when
//! a probe is due.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use pg_ha_failover::port_check::{Connection, OVERDUE, PortCheck, UNANSWERED_AFTER};
use pg_ha_failover::{MemberView, Upstream};
use pg_ha_model::group::MemberKind;
use pg_ha_model::{Millis, NodeId};

use super::transport::{Peer, PeerHealth};
use super::{View, now};
use crate::pg::thread::Job;
use crate::pg::{peek, tcp, wal};

/// Long enough for the kernel to repeat a lost SYN once.
const TIMEOUT: Duration = Duration::from_millis(1500);

/// The probes of all other members with data.
#[derive(Default)]
pub(super) struct PortProbes(BTreeMap<NodeId, PortProber>);

/// The probes of one member.
#[derive(Default)]
struct PortProber {
    dsn: String,
    /// Where the control connection last led. It is not known for a Unix socket.
    address: Option<SocketAddr>,
    /// When that connection was made.
    connected_at: Option<Instant>,
    /// The running probe, and when it began.
    running: Option<(Job<bool>, Millis)>,
    check: PortCheck,
}

impl PortProber {
    /// Takes the last probe's result, and starts the next one if that is due.
    fn poll(&mut self, rules: &MemberView, peer: &Peer, lacks_stream: bool) {
        if self.dsn != peer.dsn {
            *self = PortProber {
                dsn: peer.dsn.clone(),
                ..PortProber::default()
            };
        }
        let before = self.check.result();
        if let Some((probe, _)) = self.running.take_if(|(probe, _)| probe.is_finished()) {
            probe
                .result()
                .into_iter()
                .for_each(|has_connected| self.check.note(has_connected));
        } else if self
            .running
            .as_ref()
            .is_some_and(|(_, at)| now().since(*at) >= OVERDUE)
        {
            self.check.note(false);
        }
        if let Some((socket, _)) = peer
            .socket()
            .filter(|_| self.connected_at != Some(peer.health_since))
            && peer.health == PeerHealth::Accepting
        {
            (self.address, self.connected_at) = (
                peek::peer_address(socket).or(self.address),
                Some(peer.health_since),
            );
        }
        let Some(address) = self.address else { return };
        let connection = match peer.health {
            PeerHealth::Refused => Connection::Retrying(false),
            PeerHealth::Starting => Connection::Retrying(true),
            PeerHealth::Silent => Connection::Unanswered,
            _ if peer.has_waited(Duration::from_millis(UNANSWERED_AFTER.0)) => Connection::Unanswered,
            _ => Connection::Working,
        };
        if self
            .check
            .step(rules, peer.id.node, connection, self.running.is_some())
        {
            let probe = Job::start(move || tcp::probe(address, TIMEOUT).is_ok());
            self.running = probe.ok().map(|probe| (probe, now()));
        }
        if lacks_stream && (before, self.check.result()) == (Some(false), Some(true)) {
            // The startup process would wait for seconds before it tries the stream again.
            wal::wake_recovery();
        }
    }
}

impl PortProbes {
    /// Advances the probes, and returns their last results.
    pub(super) fn step(&mut self, view: &View, peers: &BTreeMap<NodeId, Peer>) -> BTreeMap<NodeId, bool> {
        let (Some(state), Some(rules)) = (view.state(), view.rules()) else {
            return BTreeMap::new();
        };
        let has_data = |node: &NodeId| {
            state
                .members
                .get(node)
                .is_some_and(|member| member.kind == MemberKind::Data)
        };
        self.0.retain(|node, _| has_data(node));
        for (node, peer) in peers.iter().filter(|(node, _)| has_data(node)) {
            let lacks_stream = view.status.upstream == Upstream::Node(*node) && !view.status.streams;
            self.0.entry(*node).or_default().poll(rules, peer, lacks_stream);
        }
        self.0
            .iter()
            .filter_map(|(node, probe)| Some((*node, probe.check.result()?)))
            .collect()
    }
}
