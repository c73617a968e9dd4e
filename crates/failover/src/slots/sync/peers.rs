//! The other members' reports on their copies.

use std::collections::BTreeMap;

use pg_ha_model::group::{GroupState, MemberKind};
use pg_ha_model::{Lsn, Millis, NodeId};

use crate::slots::protocol::SlotCopies;
use crate::slots::registry::Registry;
use crate::state_table::Condition;
use crate::view::MemberView;

/// After this silence a member's copies do not count, and subscribers wait for it only if it may decide a failover.
pub const SILENCE: Millis = Millis(10_000);

#[derive(Debug, Default)]
struct Peer {
    /// The boot id in its last packet, and when that came.
    heard: Option<(u64, Millis)>,
    report: Option<SlotCopies>,
    /// It has lost its WAL since its last report.
    is_released: bool,
}

#[derive(Debug, Default)]
pub(super) struct Peers(BTreeMap<NodeId, Peer>);

impl Peers {
    /// Takes a member's packet. Returns whether it has other copies than before.
    pub(super) fn receive(
        &mut self,
        now: Millis,
        from: NodeId,
        boot_id: u64,
        report: Option<SlotCopies>,
    ) -> bool {
        let peer = self.0.entry(from).or_default();
        let before = peer.heard.replace((boot_id, now));
        let has_restarted = before.is_some_and(|(before, _)| before != boot_id);
        match (report, &mut peer.report) {
            (Some(report), last) => {
                let has_news = last.as_ref().is_none_or(|last| last.names != report.names);
                *last = Some(report);
                peer.is_released = false;
                has_news
            }
            // A member that has started again may have other data, and sends no report at first.
            (None, Some(last)) if has_restarted => {
                last.names.clear();
                true
            }
            (None, _) => false,
        }
    }

    pub(super) fn release(&mut self, node: NodeId) {
        let peer = self.0.entry(node).or_default();
        peer.report = Some(SlotCopies::default());
        peer.is_released = true;
    }

    pub(super) fn forget_reports(&mut self) {
        self.0.retain(|_, peer| peer.is_released);
    }

    fn report(&self, node: NodeId) -> Option<&SlotCopies> {
        self.0.get(&node)?.report.as_ref()
    }

    /// A member's report, unless it has been silent for long or is being rebuilt.
    pub(super) fn current_report(&self, view: &MemberView, node: NodeId) -> Option<&SlotCopies> {
        let (_, at) = self.0.get(&node)?.heard?;
        let status = view.status(node, SILENCE);
        let is_rejoining = status.is_some_and(|status| status.condition == Condition::Rejoining);
        self.report(node)
            .filter(|_| view.now.since(at) < SILENCE && !is_rejoining)
    }

    /// Whether a member could continue a slot. It may have judged that by an older registry.
    pub(super) fn has_copy(&self, view: &MemberView, registry: &Registry, node: NodeId, slot: &str) -> bool {
        let Some(report) = self.current_report(view, node) else {
            return false;
        };
        report
            .names
            .iter()
            .position(|name| name == slot)
            .and_then(|index| report.starts.get(index))
            .is_some_and(|(restart, catalog_xmin)| registry.covers(slot, Lsn(*restart), *catalog_xmin))
    }

    /// The catalog xmin that each other member with data needs; None if it has not reported.
    pub(super) fn needs(&self, state: &GroupState, me: NodeId) -> BTreeMap<NodeId, Option<u32>> {
        let others = state
            .members
            .iter()
            .filter(|(node, member)| member.kind == MemberKind::Data && **node != me);
        others
            .map(|(node, _)| (*node, self.report(*node).map(|report| report.needs)))
            .collect()
    }

    pub(super) fn any_lacks_wal(&self) -> bool {
        self.0
            .values()
            .flat_map(|peer| &peer.report)
            .any(|report| report.lacks_wal)
    }

    pub(super) fn wants_snapshot(&self, node: NodeId) -> bool {
        self.report(node).is_some_and(|report| report.wants.is_some())
    }

    pub(super) fn take_snapshot_request(&mut self, node: NodeId) -> Option<(Lsn, u64)> {
        let (lsn, offset) = self.0.get_mut(&node)?.report.as_mut()?.wants.take()?;
        Some((Lsn(lsn), offset))
    }
}
