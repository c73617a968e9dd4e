//! Port probes: the controller begins a TCP connection to each other member with data, and ends it at once.
//!
//! A firewall may block new connections while the open ones go on working. The other host's kernel answers a probe, so a
//! server that is merely busy passes it. The results travel with every packet.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use pg_ha_failover::Upstream;
use pg_ha_model::NodeId;
use pg_ha_model::group::MemberKind;

use super::View;
use super::transport::{Peer, PeerHealth};
use crate::pg::thread::Job;
use crate::pg::{peek, tcp, wal};

/// Between two probes of the primary, of a standby, and of a member that may be unreachable.
const PRIMARY_INTERVAL: Duration = Duration::from_secs(2);
const STANDBY_INTERVAL: Duration = Duration::from_secs(5);
const RETRY_INTERVAL: Duration = Duration::from_millis(500);
/// Long enough for the kernel to repeat a lost SYN once.
const TIMEOUT: Duration = Duration::from_millis(1500);
/// A probe that has taken this long counts as failed until it succeeds.
const OVERDUE: Duration = Duration::from_millis(500);

/// The probes of all other members with data.
#[derive(Default)]
pub(super) struct PortProbes(BTreeMap<NodeId, PortProber>);

/// The probes of one member.
#[derive(Default)]
struct PortProber {
    dsn: String,
    /// Where the control connection last led. It is not known for a Unix socket.
    address: Option<SocketAddr>,
    running: Option<Job<bool>>,
    started_at: Option<Instant>,
    has_connected: Option<bool>,
}

impl PortProber {
    /// Takes the last probe's result, and starts the next one if that is due. `lacks_stream`: this member should
    /// stream from the peer, and does not.
    fn poll(&mut self, peer: &Peer, is_primary: bool, lacks_stream: bool) {
        if self.dsn != peer.dsn {
            *self = PortProber {
                dsn: peer.dsn.clone(),
                ..PortProber::default()
            };
        }
        if let Some(probe) = self.running.take_if(|probe| probe.is_finished()) {
            let before = std::mem::replace(&mut self.has_connected, probe.result());
            if lacks_stream && before == Some(false) && self.has_connected == Some(true) {
                // The startup process would wait for seconds before it tries the stream again.
                wal::wake_recovery();
            }
        }
        if self.running.is_some() && self.started_at.is_some_and(|at| at.elapsed() >= OVERDUE) {
            self.has_connected = Some(false);
        }
        let is_connected = peer.health == PeerHealth::Accepting;
        let interval = match is_connected && self.has_connected == Some(true) && !lacks_stream {
            true if is_primary => PRIMARY_INTERVAL,
            true => STANDBY_INTERVAL,
            false => RETRY_INTERVAL,
        };
        if self.running.is_some() || self.started_at.is_some_and(|at| at.elapsed() < interval) {
            return;
        }
        if let Some((socket, _)) = peer.socket().filter(|_| is_connected) {
            self.address = peek::peer_address(socket).or(self.address);
        }
        self.started_at = Some(Instant::now());
        self.running = self
            .address
            .and_then(|address| Job::start(move || tcp::probe(address, TIMEOUT).is_ok()).ok());
    }
}

impl PortProbes {
    /// Advances the probes, and returns their last results.
    pub(super) fn step(&mut self, view: &View, peers: &BTreeMap<NodeId, Peer>) -> BTreeMap<NodeId, bool> {
        let Some(state) = view.state() else {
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
            let is_primary = state.primary() == Some(*node);
            let lacks_stream = view.status.upstream == Upstream::Node(*node) && !view.status.streams;
            self.0
                .entry(*node)
                .or_default()
                .poll(peer, is_primary, lacks_stream);
        }
        self.0
            .iter()
            .filter_map(|(node, probe)| Some((*node, probe.has_connected?)))
            .collect()
    }
}
