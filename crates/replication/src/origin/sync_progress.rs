//! Table sync progress: the origin LSNs that a table copy already covers.
//!
//! The copy includes changes that its provider had applied from other nodes. These arrive here a second time, in the
//! stream of their origin or of a forwarder; a forwarder also repeats the provider's own changes. For most rows the
//! version identifies such a repeat. It does not for rows without a key, or for counters, which would be added twice.

use pg_ha_model::{Lsn, NodeId};

/// For each node, the position in its WAL up to which the copy includes its commits.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct SyncProgress(pub Vec<(NodeId, Lsn)>);

impl SyncProgress {
    /// Whether the copy includes the node's transaction that ends at this position.
    pub fn covers(&self, origin: NodeId, position: Lsn) -> bool {
        self.0
            .iter()
            .any(|(node, up_to)| *node == origin && position <= *up_to)
    }
}

/// A remote transaction that the provider applied after the copy's snapshot.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct AppliedAfter {
    /// It was received directly from its origin, and therefore in order, rather than from a forwarder.
    pub direct: bool,
    /// Its end position at the origin.
    pub position: Lsn,
}

/// How far the provider had applied an origin at the snapshot. `before` and `now`: its progress some time before and
/// some time after the snapshot. `applied_after`: the transactions that it applied after the snapshot.
pub fn applied_at_snapshot(
    before: Option<Lsn>,
    now: Lsn,
    applied_after: impl IntoIterator<Item = AppliedAfter>,
) -> Lsn {
    applied_after
        .into_iter()
        // A forwarded transaction may have been received directly long ago.
        .filter(|applied| applied.direct || before.is_none_or(|before| applied.position > before))
        .map(|applied| Lsn(applied.position.0.saturating_sub(1)))
        .fold(now, Lsn::min)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_copy_holds_what_was_applied_before_it() {
        let direct = |position| AppliedAfter {
            direct: true,
            position: Lsn(position),
        };
        let forwarded = |position| AppliedAfter {
            direct: false,
            position: Lsn(position),
        };
        let had = |applied_after: &[AppliedAfter]| {
            applied_at_snapshot(Some(Lsn(100)), Lsn(300), applied_after.iter().copied())
        };
        assert_eq!(had(&[]), Lsn(300));
        assert_eq!(had(&[direct(250), direct(280)]), Lsn(249));
        // Its position has moved on though nothing was committed for it.
        assert_eq!(had(&[direct(400)]), Lsn(300));
        // Forwarded a second time, and a first time before the node itself sent it.
        assert_eq!(had(&[forwarded(90), direct(250)]), Lsn(249));
        assert_eq!(had(&[forwarded(90), forwarded(200), direct(250)]), Lsn(199));
    }

    #[test]
    fn copied_changes_are_covered() {
        let (one, other) = (NodeId::new(1).unwrap(), NodeId::MAX);
        let progress = SyncProgress(vec![(one, Lsn(100))]);
        assert!(
            progress.covers(one, Lsn(99))
                && progress.covers(one, Lsn(100))
                && !progress.covers(one, Lsn(101))
        );
        assert!(
            !progress.covers(other, Lsn(99)),
            "positions are of one node's WAL"
        );
        assert!(
            !SyncProgress::default().covers(one, Lsn(1)),
            "without a copy everything comes"
        );
    }
}
