//! What came with the copy of a table. By most rows' versions it is known when it comes again; not where rows have no key to
//! be known by, nor where they have counters, to which a change that comes twice would be added twice.
//!
//! The copy's provider had applied changes of other nodes. These come here a second time, by the stream of the node that
//! made them or of one that forwards; by the latter its own do too.

use pg_ha_model::{Lsn, NodeId};

/// What a copy holds of each node's changes: everything that it committed up to this position of its WAL.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Came(pub Vec<(NodeId, Lsn)>);

impl Came {
    /// Whether the changes of a node's transaction that ends at this position came with the copy.
    pub fn has(&self, origin: NodeId, position: Lsn) -> bool {
        self.0
            .iter()
            .any(|(node, up_to)| *node == origin && position <= *up_to)
    }
}

/// A transaction of a node that another one has applied behind a moment.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct AppliedAfter {
    /// It came from the node itself, in order, and not by others that forward.
    pub itself: bool,
    /// Where it ended at that node.
    pub position: Lsn,
}

/// Up to where a node had applied another one at a moment, of which `behind` tells. `before`: up to where it had some time before,
/// `now`: up to where it has some time after.
pub fn had_applied(before: Option<Lsn>, now: Lsn, behind: impl IntoIterator<Item = AppliedAfter>) -> Lsn {
    behind
        .into_iter()
        // What others forward may have come from the node itself long ago.
        .filter(|applied| applied.itself || before.is_none_or(|before| applied.position > before))
        .map(|applied| Lsn(applied.position.0.saturating_sub(1)))
        .fold(now, Lsn::min)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_copy_holds_what_was_applied_before_it() {
        let itself = |position| AppliedAfter {
            itself: true,
            position: Lsn(position),
        };
        let forwarded = |position| AppliedAfter {
            itself: false,
            position: Lsn(position),
        };
        let had = |behind: &[AppliedAfter]| had_applied(Some(Lsn(100)), Lsn(300), behind.iter().copied());
        assert_eq!(had(&[]), Lsn(300));
        assert_eq!(had(&[itself(250), itself(280)]), Lsn(249));
        // Its position has moved on though nothing was committed for it.
        assert_eq!(had(&[itself(400)]), Lsn(300));
        // Forwarded a second time, and a first time before the node itself sent it.
        assert_eq!(had(&[forwarded(90), itself(250)]), Lsn(249));
        assert_eq!(had(&[forwarded(90), forwarded(200), itself(250)]), Lsn(199));
    }

    #[test]
    fn what_the_copy_holds_does_not_come_again() {
        let (one, other) = (NodeId::new(1).unwrap(), NodeId::MAX);
        let came = Came(vec![(one, Lsn(100))]);
        assert!(came.has(one, Lsn(99)) && came.has(one, Lsn(100)) && !came.has(one, Lsn(101)));
        assert!(!came.has(other, Lsn(99)), "positions are of one node's WAL");
        assert!(
            !Came::default().has(one, Lsn(1)),
            "without a copy everything comes"
        );
    }
}
