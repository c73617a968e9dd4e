//! The horizon of a join: a time up to which every group had applied every other one before the new node had a slot.
//!
//! The new node's streams bring no change that old, and the writer of each change that they bring had seen all those. So
//! the version of a copied row that is no newer decides nothing.

use serde::{Deserialize, Serialize};

use crate::checks;
use crate::request::Description;

/// The transactions of a group whose ids are below `before` have no commit timestamp later than `by`. Zero says nothing.
#[derive(Debug, Default, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Finished {
    pub before: u64,
    pub by: i64,
}

#[derive(Debug, Default, Clone, Copy, PartialEq, Eq)]
pub struct Horizon {
    /// The node id of the group that is copied.
    pub source: i32,
    pub time: i64,
    /// No transaction of the source with a lower id is later than `time`. Zero if no such id is known.
    pub transaction: u64,
}

impl Horizon {
    /// The first member is the source. All were described before the new node's first slot.
    pub fn of(members: &[&Description]) -> Option<Horizon> {
        let source = members.first()?;
        checks::require_mesh(members).ok()?;
        // `None` is the least, so one group that does not know is enough.
        let time = members.iter().map(|member| member.applied_until).min()??;
        let Finished { before, by } = source.finished;
        Some(Horizon {
            source: source.group.node_id,
            time,
            transaction: if by <= time { before } else { 0 },
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn horizon(applied: &[Option<i64>]) -> Option<(i64, u64)> {
        let member = |applied_until: &Option<i64>| Description {
            applied_until: *applied_until,
            finished: Finished { before: 700, by: 20 },
            ..Description::default()
        };
        let members: Vec<Description> = applied.iter().map(member).collect();
        Horizon::of(&members.iter().collect::<Vec<_>>()).map(|found| (found.time, found.transaction))
    }

    #[test]
    fn the_group_that_lags_most_decides() {
        assert_eq!(horizon(&[Some(50), Some(20), Some(40)]), Some((20, 700)));
        assert_eq!(horizon(&[Some(50), None]), None);
        assert_eq!(horizon(&[]), None);
    }

    #[test]
    fn transactions_that_may_be_newer_are_not_skipped() {
        assert_eq!(horizon(&[Some(50), Some(19)]), Some((19, 0)));
    }
}
