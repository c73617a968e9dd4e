//! A blocked port: a member whose own connections work, but to which nobody can connect.
//!
//! Such a member has its vote and its lease, since messages flow both ways over any connection. Only the others can tell
//! that clients and standbys do not reach it. So each member probes the others' ports, and tells all of them the results.
//! Each draws its own conclusion, which therefore outlasts a restart of the blocked member.

use std::collections::{BTreeMap, BTreeSet};

use pg_ha_model::{Millis, NodeId};

/// For how long all probes must fail. Results from before a restart, or from during a partition, are replaced by then.
pub(crate) const BLOCKED_TIME: Millis = Millis(4_000);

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
    /// The last probes of the members that answer.
    pub(crate) probes: Vec<PortProbe>,
    /// Since when all probes of a member that answers have failed.
    pub(crate) failing: BTreeMap<NodeId, Millis>,
    /// A member stays here until a probe of it succeeds.
    pub(crate) blocked: BTreeSet<NodeId>,
}

impl Ports {
    pub(crate) fn is_blocked(&self, node: NodeId) -> bool {
        self.blocked.contains(&node)
    }

    /// Whether the last probes of a member have all failed, although that may not last.
    pub(crate) fn is_failing(&self, node: NodeId) -> bool {
        self.failing.contains_key(&node)
    }

    /// Whether one member could not connect to another at its last attempt.
    pub(crate) fn has_failed(&self, from: NodeId, to: NodeId) -> bool {
        let mut probes = self.probes.iter();
        probes.any(|probe| (probe.from, probe.to) == (from, to) && !probe.has_connected)
    }
}
