//! What a control packet says of its sender's generation.

use pg_ha_failover::MemberView;
use pg_ha_failover::returning::confirmed_history;
use pg_ha_model::group::{Generation, GroupState, Readmission, WalEnd};
use pg_ha_model::{Lsn, NodeId, Timeline};
use serde::{Deserialize, Serialize};

/// The most timelines in a report.
const MAX_TIMELINES: usize = 100;

/// A generation other than the first.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct GenerationReport {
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
        Some(match self.ordered_back? {
            true => Readmission::Ordered,
            false => Readmission::UnlessLastCopy,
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
