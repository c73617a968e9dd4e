//! Comparison of two nodes' rows: which are suspect, when a difference is confirmed, and which row wins a repair.
//!
//! `docs/internals/compare.md` has the reasoning.

mod hash;
mod throttle;

use std::cmp::Ordering;
use std::collections::BTreeSet;

pub use hash::hash_expression;
pub use throttle::Throttle;

/// A difference is confirmed when this many reads in a row, with barriers between them, find the same on both nodes.
/// Two are too few: a row may arrive on one node and be deleted there between them.
const CONFIRMING_READS: u32 = 3;
/// After this many reads, a row that keeps changing is undecided.
pub const MAX_READS: u32 = 8;
/// The limit on reads in a worker, where each read of a hot row would only prolong a join.
pub const BACKGROUND_READS: u32 = CONFIRMING_READS + 1;

/// The hashes of a row's key and of its values. Each node lists its rows in this order.
pub type RowHash = (i64, i64);

/// The buckets whose sums differ, given each node's `bucket:sum` entries between spaces. `None` if one is malformed.
pub fn differing_buckets(sums: [&str; 2]) -> Option<Vec<u32>> {
    if sums[0] == sums[1] {
        return Some(Vec::new());
    }
    let [one, other] = sums.map(|sums| sums.split_terminator(' ').collect::<BTreeSet<_>>());
    let bucket = |entry: &&str| entry.split_once(':')?.0.parse().ok();
    let buckets: Option<BTreeSet<u32>> = one.symmetric_difference(&other).map(bucket).collect();
    Some(buckets?.into_iter().collect())
}

/// Which of two ordered listings advance, given their next rows. A row that advances alone is suspect.
pub fn advance(next: [Option<RowHash>; 2]) -> [bool; 2] {
    match next {
        [Some(one), Some(other)] => [one <= other, other <= one],
        [one, other] => [one.is_some(), other.is_some()],
    }
}

/// A row as one read found it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Sighting {
    /// Changes with every write of the row on this node.
    pub writer: String,
    /// The hash of its values. In a table without a key: the number of such rows.
    pub content: i64,
}

/// What is known about a suspect row.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Finding {
    /// The nodes agreed at some moment.
    Equal,
    /// They differ, and no change in flight explains it.
    Confirmed,
    /// It must be read again after a barrier.
    Open,
}

/// The reads of a suspect row.
#[derive(Debug, Clone, Default)]
pub struct Suspect {
    last: [Option<Sighting>; 2],
    unchanged: u32,
}

impl Suspect {
    /// Takes a read of both nodes. Between two calls, both must have applied all that any node had committed.
    pub fn observe(&mut self, seen: [Option<Sighting>; 2]) -> Finding {
        let [one, other] = seen.each_ref().map(|row| row.as_ref().map(|row| row.content));
        if one == other {
            return Finding::Equal;
        }
        self.unchanged = if seen == self.last { self.unchanged + 1 } else { 1 };
        self.last = seen;
        if self.unchanged >= CONFIRMING_READS {
            Finding::Confirmed
        } else {
            Finding::Open
        }
    }
}

/// Which of two different rows wins if no source is named, given their commit times and origins. A missing row or an
/// unknown version decides nothing: its delete may have been pruned.
pub fn newer(versions: [Option<(i64, u16)>; 2]) -> Option<usize> {
    match versions[0]?.cmp(&versions[1]?) {
        Ordering::Greater => Some(0),
        Ordering::Less => Some(1),
        Ordering::Equal => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The findings for a series of reads, each the (writer, content) on both nodes; writer 0 is no row.
    fn findings(reads: &[[(u32, i64); 2]]) -> Vec<Finding> {
        let mut suspect = Suspect::default();
        let sighting = |(writer, content): (u32, i64)| {
            (writer != 0).then(|| Sighting {
                writer: writer.to_string(),
                content,
            })
        };
        reads
            .iter()
            .map(|read| suspect.observe(read.map(sighting)))
            .collect()
    }

    #[test]
    fn only_a_difference_that_rests_is_confirmed() {
        use Finding::{Confirmed, Equal, Open};
        let missing = [(0, 0), (5, 1)];
        assert_eq!(findings(&[missing; 3]), [Open, Open, Confirmed]);
        assert_eq!(findings(&[missing, missing, [(0, 0); 2]]), [Open, Open, Equal]);
        assert_eq!(findings(&[missing, [(9, 1), (5, 1)]]), [Open, Equal]);
        let rewritten = [(0, 0), (6, 1)];
        assert_eq!(findings(&[missing, missing, rewritten, rewritten]), [Open; 4]);
    }

    #[test]
    fn a_bucket_differs_by_its_sum_or_its_absence() {
        assert_eq!(
            differing_buckets(["1:5 2:-7 10:3", "2:-7 3:0 10:4"]),
            Some(vec![1, 3, 10])
        );
        assert_eq!(differing_buckets(["", "2:1"]), Some(vec![2]));
        assert_eq!(differing_buckets(["2:1", "2:1"]), Some(vec![]));
        assert_eq!(differing_buckets(["", "x"]), None);
    }

    #[test]
    fn the_lesser_row_advances_alone() {
        assert_eq!(advance([Some((1, 5)), Some((1, 5))]), [true, true]);
        assert_eq!(advance([Some((1, 5)), Some((1, 4))]), [false, true]);
        assert_eq!(advance([Some((-1, 5)), Some((1, 4))]), [true, false]);
        assert_eq!(advance([None, Some((1, 4))]), [false, true]);
    }

    #[test]
    fn only_two_known_versions_decide() {
        assert_eq!(newer([Some((2, 1)), Some((1, 9))]), Some(0));
        assert_eq!(newer([Some((2, 1)), Some((2, 2))]), Some(1));
        assert_eq!(newer([Some((2, 1)), Some((2, 1))]), None);
        assert_eq!(newer([Some((2, 1)), None]), None);
    }
}
