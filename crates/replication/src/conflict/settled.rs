//! Settled deletes: applied deletes that are so far behind all other nodes that no tombstone is needed.
//!
//! A tombstone in a table without merge columns serves two nodes. This one needs it while an older change of another
//! origin can arrive. A node that copies the table from here needs it while one of *its* streams can deliver such a
//! change, since it may never receive the delete. So each peer's watermark message must rule out both.

use std::collections::BTreeMap;

use pg_ha_model::{NodeId, PgTimestamp};

/// What a peer says of itself in its watermark message. Nodes are given by their ids.
#[derive(Debug, Clone, Copy)]
pub struct PeerReport<'r> {
    /// The peer.
    pub peer: NodeId,
    /// All its commits up to this time precede the message.
    pub floor: PgTimestamp,
    /// The newest commit that it has applied of each origin, if it knows.
    pub applied: &'r BTreeMap<u16, Option<i64>>,
    /// The nodes that have a slot on it. A slot that is created later begins after `floor`.
    pub subscribers: &'r [u16],
}

/// The time up to which a peer has no part in the need for tombstones at node `here`, whose providers are given;
/// [`PgTimestamp::BEGIN`] if the report proves nothing. A delete is settled if this holds for all providers but its
/// origin, which has a tombstone of its own.
///
/// `order_margin` is [`super::types::COMMIT_ORDER_MARGIN`], where commit times may be out of order.
pub fn settled_until(
    report: &PeerReport<'_>,
    here: NodeId,
    providers: &[NodeId],
    order_margin: i64,
) -> PgTimestamp {
    // Nothing is known of the streams of a node that does not report here, such as one that is being added.
    let is_heard = |node: &u16| *node == here.get() || providers.iter().any(|known| known.get() == *node);
    if !report.subscribers.iter().all(is_heard) {
        return PgTimestamp::BEGIN;
    }
    // With two providers, the other one is the delete's origin, whose older changes precede the delete in every stream.
    let margin = if providers.len() > 2 { order_margin } else { 0 };
    providers
        .iter()
        .filter(|origin| **origin != report.peer)
        .map(|origin| match report.applied.get(&origin.get()) {
            Some(Some(time)) => PgTimestamp(time.saturating_sub(margin)),
            _ => PgTimestamp::BEGIN,
        })
        .fold(report.floor, PgTimestamp::min)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// At node 1, of a report by node 2 with the floor 100.
    fn settled(providers: &[u32], applied: &[(u16, Option<i64>)], subscribers: &[u16]) -> PgTimestamp {
        let node = |id: &u32| NodeId::new(*id).unwrap();
        let report = PeerReport {
            peer: node(&2),
            floor: PgTimestamp(100),
            applied: &applied.iter().copied().collect(),
            subscribers,
        };
        let providers: Vec<NodeId> = providers.iter().map(node).collect();
        settled_until(&report, node(&1), &providers, 10)
    }

    #[test]
    fn the_peer_must_have_sent_and_applied_everything_older() {
        assert_eq!(settled(&[2, 3], &[(1, Some(5)), (3, Some(90))], &[1, 3]).0, 90);
        assert_eq!(settled(&[2, 3], &[(3, Some(120))], &[1, 3]).0, 100);
        let applied = [(3, Some(90)), (4, Some(80))];
        assert_eq!(settled(&[2, 3, 4], &applied, &[1, 3, 4]).0, 70);
    }

    #[test]
    fn an_unknown_origin_or_subscriber_proves_nothing() {
        assert_eq!(settled(&[2, 3], &[(3, None)], &[1, 3]), PgTimestamp::BEGIN);
        assert_eq!(settled(&[2, 3], &[(1, Some(90))], &[1]), PgTimestamp::BEGIN);
        assert_eq!(settled(&[2, 3], &[(3, Some(90))], &[1, 3, 4]), PgTimestamp::BEGIN);
    }
}
