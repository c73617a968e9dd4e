//! Confirmations: what a group reports to an origin whose commits wait for other groups.

use std::ops::RangeInclusive;

use serde::{Deserialize, Serialize};

/// How many transactions that were not applied a confirmation can name.
pub const MAX_UNAPPLIED: usize = 16;

/// All zeros confirm nothing.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[repr(C)]
pub struct Confirmation {
    /// The origin's transactions up to here are processed.
    pub lsn: u64,
    /// The ends of the newest ones that were quarantined instead, newest first; then zeros.
    pub unapplied: [u64; MAX_UNAPPLIED],
}

impl Confirmation {
    /// Whether a transaction was applied whose commit record ends within this range.
    pub fn covers(&self, end: &RangeInclusive<u64>) -> bool {
        let may_be_unnamed = *end.start() < self.unapplied[MAX_UNAPPLIED - 1];
        *end.end() <= self.lsn && !may_be_unnamed && !self.unapplied.iter().any(|lsn| end.contains(lsn))
    }
}

/// The values of `ha.commit_groups`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CommitGroups {
    Local,
    One,
    Majority,
    All,
    /// The groups that hold a read lease.
    Live,
}

impl CommitGroups {
    /// How many of the other groups must confirm, whichever they are.
    pub fn needed(self, others: usize) -> usize {
        match self {
            CommitGroups::Local | CommitGroups::Live => 0,
            CommitGroups::One => others.min(1),
            CommitGroups::Majority => others.div_ceil(2),
            CommitGroups::All => others,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_majority_counts_the_local_group() {
        let needed: Vec<usize> = (0..5)
            .map(|others| CommitGroups::Majority.needed(others))
            .collect();
        assert_eq!(needed, [0, 1, 1, 2, 2]);
    }

    #[test]
    fn a_quarantined_transaction_is_not_confirmed() {
        let mut confirmation = Confirmation {
            lsn: 100,
            ..Confirmation::default()
        };
        confirmation.unapplied[0] = 50;
        assert_eq!(
            [49, 50, 100, 101].map(|end| confirmation.covers(&(end..=end))),
            [true, false, true, false]
        );
        // The list is full, so older ones may be missing from it.
        confirmation.unapplied = [50; MAX_UNAPPLIED];
        assert_eq!(
            [49, 51].map(|end| confirmation.covers(&(end..=end))),
            [false, true]
        );
    }
}
