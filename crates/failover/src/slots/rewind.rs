//! The WAL that a member keeps for its own next rewind, which reads from the last checkpoint before the fork. If a remote
//! region takes over, the fork is where that region's WAL ends.

use std::collections::VecDeque;

use pg_ha_model::Lsn;

use crate::readiness::{data_members, region_end, region_names};
use crate::view::MemberView;

/// The most checkpoints that are remembered. Leaving one out only retains more WAL.
const MAX_CHECKPOINTS: usize = 256;

/// The checkpoints that the home region shares, oldest first: the position of each record, and its redo position.
#[derive(Debug, Default)]
pub struct Checkpoints(VecDeque<(Lsn, Lsn)>);

impl Checkpoints {
    /// Adds the latest checkpoint.
    pub fn note(&mut self, record: Lsn, redo: Lsn) {
        if self.0.back().is_none_or(|(last, _)| *last < record) {
            self.0.truncate(MAX_CHECKPOINTS - 1);
            self.0.push_back((record, redo));
        }
    }

    /// The redo position of the last checkpoint before `fork`. Earlier ones are forgotten.
    pub fn redo_before(&mut self, fork: Lsn) -> Option<Lsn> {
        while self.0.get(1).is_some_and(|(record, _)| *record < fork) {
            self.0.pop_front();
        }
        let first = self.0.front().filter(|(record, _)| *record < fork);
        first.map(|(_, redo)| *redo)
    }
}

/// The earliest position at which another, remote region would fork off if it took over now.
pub fn earliest_remote_fork(view: &MemberView) -> Lsn {
    let Some(state) = &view.state else { return Lsn(0) };
    let may_take_over = |region: &&str| {
        state.region_of(view.me) != Some(*region)
            && data_members(state, region).any(|member| state.is_remote(member.id.node))
    };
    let regions = region_names(state).into_iter().filter(may_take_over);
    let ends = regions.map(|region| region_end(view, region).unwrap_or(Lsn(0)));
    ends.min().unwrap_or(Lsn(u64::MAX))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::readiness::tests::{two_sites, write};

    #[test]
    fn the_last_checkpoint_that_the_remote_region_has_is_kept() {
        let mut checkpoints = Checkpoints::default();
        for record in 1..=1000 {
            checkpoints.note(Lsn(record * 100), Lsn(record * 100 - 10));
        }
        let redo =
            [100, 301, 99_999, u64::MAX].map(|fork| checkpoints.redo_before(Lsn(fork)).map(|lsn| lsn.0));
        assert_eq!(redo, [None, Some(290), Some(25_490), Some(99_990)]);
        let mut view = two_sites(2);
        write(&mut view, 100, &[1, 2, 3]);
        assert_eq!(earliest_remote_fork(&view), Lsn(500));
        assert_eq!(earliest_remote_fork(&two_sites(5)), Lsn(u64::MAX));
    }
}
