//! Packets: what the member loop sends and receives. A request and its response have the same form, so messages flow
//! both ways over a connection, whichever side opened it. The extension adds its own reports and encodes them.

use std::collections::BTreeMap;

use pg_ha_model::group::{Generation, GroupState, MemberId, Readmission, WalEnd};
use pg_ha_model::{Lsn, NodeId, Timeline};
use serde::{Deserialize, Serialize};

use crate::impairment::Impairment;
use crate::returning::confirmed_history;
use crate::slots::protocol::SlotReports;
use crate::stop::protocol::StopStage;
use crate::view::MemberView;

/// A request or a response.
#[derive(Debug, Clone)]
pub struct Packet {
    /// The sender.
    pub from: MemberId,
    /// Its name.
    pub from_name: String,
    /// The receiver, as the sender's log has it.
    pub to: MemberId,
    /// Its name there.
    pub to_name: String,
    /// The boot id of the sender's process; 0: not sent.
    pub boot_id: u64,
    /// Raft's messages, or fragments of them.
    pub consensus: Vec<Vec<u8>>,
    /// Encoded [`Message`](crate::Message)s.
    pub failover: Vec<Vec<u8>>,
    /// The reports on logical slots, if they are due.
    pub slots: SlotReports,
    /// Absent in the first generation.
    pub generation: Option<GenerationReport>,
    /// The receiver is a new learner. A server without a membership may become that member.
    pub invites: bool,
    /// The sender is of a stale generation, and its operator has requested its readmission.
    pub wants_back: bool,
}

/// What a member says of itself with every packet.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct PeerReport {
    /// The fault that it has found in itself.
    pub impairment: Option<Impairment>,
    /// It has damaged pages, or would lack something as the primary.
    pub is_damaged: bool,
    /// Whether it could connect to each other member's port.
    pub port_probes: BTreeMap<NodeId, bool>,
    /// How far its planned stop has come.
    pub stop: Option<StopStage>,
}

/// The answer to a request.
#[derive(Debug, Clone)]
pub enum Response {
    /// The receiver has accepted it.
    Accepted(Box<Packet>, PeerReport),
    /// It has not.
    Rejected(Rejection),
}

/// Why a request was rejected.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Rejection {
    /// The message. It is empty if the cause is transient, and is not logged then.
    pub why: String,
    /// Set if the sender must act on it.
    pub reason: Option<RejectReason>,
    /// With [`RejectReason::LeftBehind`]: the generation that has left the sender behind.
    pub generation: Option<GenerationReport>,
    /// The receiver keeps lost commits until a user has decided on them.
    pub awaits_rejoin: bool,
}

impl Rejection {
    /// The answer of a server without a membership to a request that does not invite it.
    pub fn stateless() -> Rejection {
        Rejection {
            reason: Some(RejectReason::Stateless),
            .."this server has no membership state".into()
        }
    }
}

impl From<String> for Rejection {
    fn from(why: String) -> Rejection {
        Rejection {
            why,
            ..Rejection::default()
        }
    }
}

impl From<&str> for Rejection {
    fn from(why: &str) -> Rejection {
        why.to_owned().into()
    }
}

/// The machine-readable reason for a rejected request.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum RejectReason {
    /// The receiver could be the addressed member, but has no state.
    Stateless,
    /// The group has dropped the sender.
    Removed,
    /// The sender is of a stale generation, after a forced promotion.
    LeftBehind,
}

/// The most timelines in a report.
const MAX_TIMELINES: usize = 100;

/// A generation other than the first.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct GenerationReport {
    pub(crate) number: u32,
    founder: u32,
    /// The highest timeline that it has reserved.
    pub(crate) last_timeline: u32,
    /// Set if the receiver has not returned since a takeover: whether `ha.rejoin` was called for it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    ordered_back: Option<bool>,
    /// From a confirmed primary to a member of a stale generation: its timelines and their ends.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    history: Vec<(u32, u64)>,
}

impl GenerationReport {
    /// The report for a member, or, without one, for a sender that is rejected as stale.
    pub(crate) fn new(state: &GroupState, view: &MemberView, to: Option<NodeId>) -> Option<GenerationReport> {
        if state.epoch.generation < 2 {
            return None;
        }
        let terms = to.and_then(|node| state.readmission(node));
        let is_stale = to.is_none() || terms.is_some();
        let history = is_stale
            .then(|| confirmed_history(view))
            .flatten()
            .unwrap_or_default();
        let newest = history.iter().skip(history.len().saturating_sub(MAX_TIMELINES));
        Some(GenerationReport {
            number: state.epoch.generation,
            founder: u32::from(state.founder.node.get()),
            last_timeline: state.last_timeline.0,
            ordered_back: terms.map(|terms| terms == Readmission::Ordered),
            history: newest.map(|end| (end.timeline.0, end.lsn.0)).collect(),
        })
    }

    pub(crate) fn generation(&self) -> Option<Generation> {
        Some(Generation {
            number: self.number,
            founder: NodeId::new(self.founder).ok()?,
        })
    }

    pub(crate) fn terms(&self) -> Option<Readmission> {
        Some(if self.ordered_back? {
            Readmission::Ordered
        } else {
            Readmission::UnlessLastCopy
        })
    }

    pub(crate) fn history(&self) -> Option<Vec<WalEnd>> {
        let end = |&(timeline, lsn): &(u32, u64)| WalEnd {
            timeline: Timeline(timeline),
            lsn: Lsn(lsn),
        };
        (!self.history.is_empty()).then(|| self.history.iter().map(end).collect())
    }
}
