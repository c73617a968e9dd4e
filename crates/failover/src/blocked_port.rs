//! A blocked port: a member whose own connections work, but to which nobody can connect.
//!
//! Such a member has its vote and its lease, since messages flow both ways over any connection. Only the others can tell
//! that clients and standbys do not reach it. So each member probes the others' ports, and tells all of them the results.
//! Each draws its own conclusion, which therefore outlasts a restart of the blocked member.

use std::collections::{BTreeMap, BTreeSet};

use pg_ha_model::{Millis, NodeId};

use crate::impairment::Impairment;
use crate::state_table::Condition;
use crate::view::MemberView;

/// For how long all probes must fail. Results from before a restart, or from during a partition, are replaced by then.
const BLOCKED_TIME: Millis = Millis(4_000);

/// The reason in messages.
pub const BLOCKED_PORT: &str = "no other member can connect to its port";

/// The result of one member's last probe of another's port.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PortProbe {
    /// The member that has probed.
    pub from: NodeId,
    /// The member whose port it is.
    pub to: NodeId,
    /// Whether a connection was made.
    pub has_connected: bool,
}

/// What is known of the members' ports.
#[derive(Debug, Default)]
pub(crate) struct Ports {
    probes: Vec<PortProbe>,
    /// Since when all probes of a member that answers have failed.
    failing: BTreeMap<NodeId, Millis>,
    /// A member stays here until a probe of it succeeds.
    blocked: BTreeSet<NodeId>,
}

impl Ports {
    pub(crate) fn is_blocked(&self, node: NodeId) -> bool {
        self.blocked.contains(&node)
    }

    /// Whether the last probes of a member have all failed, although that may not last.
    pub(crate) fn is_failing(&self, node: NodeId) -> bool {
        self.failing.contains_key(&node)
    }
}

impl MemberView {
    pub(crate) fn note_port_probes(&mut self, mut probes: Vec<PortProbe>) {
        let Some(view) = self.failover_view() else { return };
        probes.retain(|probe| view.is_fresh(probe.from));
        let (mut failing, mut blocked) = (BTreeMap::new(), self.ports.blocked.clone());
        blocked.retain(|node| view.state.members.contains_key(node));
        for node in probes.iter().map(|probe| probe.to) {
            if probes.iter().any(|probe| probe.to == node && probe.has_connected) {
                blocked.remove(&node);
                continue;
            }
            let peer = self.peers.get(&node).filter(|_| view.is_fresh(node));
            let listens = peer.is_some_and(|peer| peer.status.condition != Condition::Rejoining);
            // A single other member may have a fault of its own.
            let voters = view.state.voters().map(|member| member.id.node);
            let others = voters.filter(|other| *other != node && view.is_fresh(*other));
            if listens && others.count() >= view.state.majority() {
                let since = self.ports.failing.get(&node).copied().unwrap_or(self.now);
                failing.insert(node, since);
                blocked.extend((self.now.since(since) >= BLOCKED_TIME).then_some(node));
            }
        }
        self.ports = Ports {
            probes,
            failing,
            blocked,
        };
    }

    /// Adds the members with a blocked port to those that cannot serve.
    pub(crate) fn impair_blocked_members(&mut self) {
        for node in &self.ports.blocked {
            let impairment = self.impairments.entry(*node).or_insert_with(|| Impairment {
                reason: BLOCKED_PORT.to_owned(),
                cannot_vote: false,
                cannot_serve: true,
                stalled: false,
            });
            impairment.cannot_serve = true;
        }
    }

    /// Whether no other member has been able to connect to this one for a while, although a majority answers it.
    pub fn is_port_blocked(&self) -> bool {
        self.has_blocked_port(self.me)
    }

    /// The same for any member.
    pub fn has_blocked_port(&self, node: NodeId) -> bool {
        self.ports.is_blocked(node)
    }

    /// Whether that member could not connect to this one at its last attempt.
    pub(crate) fn is_port_closed_to(&self, node: NodeId) -> bool {
        let mut probes = self.ports.probes.iter();
        probes.any(|probe| (probe.from, probe.to) == (node, self.me) && !probe.has_connected)
    }
}
