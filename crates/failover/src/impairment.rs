//! Impairments: faults that a member finds in itself while it still answers its peers.
//!
//! They never stop an automatic failover, which has nothing to lose by trying. An impaired member is chosen last, is
//! rejected as the target of a switchover, and is shown as not eligible.

use std::collections::BTreeMap;

use pg_ha_model::NodeId;

/// Why a member may fail to take over.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Impairment {
    /// A clause for messages, such as "its WAL replay is paused".
    pub reason: String,
    /// The member cannot persist Raft's log, so it does not count towards the majority that a failover needs.
    pub cannot_vote: bool,
    /// The server cannot store data or start sessions.
    pub cannot_serve: bool,
    /// One of the server's processes does not advance, so a promotion or a shutdown may not finish.
    pub stalled: bool,
}

/// The impaired members.
pub type Impairments = BTreeMap<NodeId, Impairment>;
