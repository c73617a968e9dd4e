//! The lease: the primary's time-limited permission to commit.
//!
//! A lease counts from the moment when the request was *sent*, and only if a majority of the voters granted that very
//! request. Each voter records until when, by its own clock, its grants may be in use. A voter that has just started
//! assumes the longest lease. Before a promotion, the leader waits out the grants that a majority reports. Any majority
//! that granted shares a member with it, and each voter stops granting before it reports.

use std::collections::{BTreeMap, BTreeSet};

use pg_ha_model::group::GroupState;
use pg_ha_model::{Epoch, Millis, NodeId};

/// The most that the clock rates of two servers may differ, in percent.
pub const CLOCK_RATE_MARGIN_PERCENT: u64 = 5;

/// A duration by one clock, as it may seem by another.
pub const fn with_margin(duration: Millis) -> Millis {
    Millis(
        duration
            .0
            .saturating_add(duration.0.saturating_mul(CLOCK_RATE_MARGIN_PERCENT) / 100 + 1),
    )
}

/// The primary's side.
#[derive(Debug, Clone, Default)]
pub struct Holder {
    epoch: Epoch,
    /// The number of the newest request.
    sequence: u64,
    /// By number. Several are open if a round trip takes longer than the heartbeat interval.
    open: BTreeMap<u64, Request>,
    until: Millis,
}

#[derive(Debug, Clone)]
struct Request {
    sent: Millis,
    until: Millis,
    granted: BTreeSet<NodeId>,
}

impl Holder {
    /// Starts a request whose lease counts from `now`, and returns its number.
    pub fn request(&mut self, epoch: Epoch, duration: Millis, now: Millis) -> u64 {
        if self.epoch != epoch {
            // Grants for another epoch are void.
            self.release();
            self.epoch = epoch;
        }
        self.open.retain(|_, request| request.until > now);
        self.sequence += 1;
        let request = Request {
            sent: now,
            until: now.saturating_add(duration),
            granted: BTreeSet::new(),
        };
        self.open.insert(self.sequence, request);
        self.sequence
    }

    /// Counts a voter's answer. If that completes a majority, returns when the request was sent.
    pub fn granted(
        &mut self,
        epoch: Epoch,
        sequence: u64,
        voter: NodeId,
        state: &GroupState,
    ) -> Option<Millis> {
        let request = self.open.get_mut(&sequence).filter(|_| epoch == self.epoch)?;
        request.granted.insert(voter);
        let votes = state
            .voters()
            .filter(|member| request.granted.contains(&member.id.node))
            .count();
        if votes < state.majority() {
            return None;
        }
        let sent = request.sent;
        self.until = self.until.max(request.until);
        self.open.retain(|number, _| *number > sequence);
        Some(sent)
    }

    /// Until when commits are permitted in `epoch`; 0 where they are not.
    pub fn until(&self, epoch: Epoch) -> Millis {
        if epoch == self.epoch {
            self.until
        } else {
            Millis(0)
        }
    }

    /// Releases the lease.
    pub fn release(&mut self) {
        self.until = Millis(0);
        // Grants that are in flight no longer count.
        self.open.clear();
    }
}

/// A voter's side.
#[derive(Debug, Clone, Copy)]
pub struct Grantor {
    /// Until when its grants may be in use, by this voter's clock and with the margin for its rate.
    until: Millis,
}

impl Grantor {
    /// A voter that starts: it may have granted the longest lease a moment ago.
    pub fn started(now: Millis, longest: Millis) -> Grantor {
        Grantor {
            until: now.saturating_add(with_margin(longest)),
        }
    }

    /// Records a grant.
    pub fn grant(&mut self, now: Millis, duration: Millis) {
        self.until = self.until.max(now.saturating_add(with_margin(duration)));
    }

    /// For how long its grants may still be in use.
    pub fn left(&self, now: Millis) -> Millis {
        self.until.since(now)
    }
}

/// Whether a voter grants: the log gives this epoch to this node. A node that is chosen but not confirmed may have its
/// lease already, so that it waits for nothing more when it is.
pub fn grants(state: &GroupState, epoch: Epoch, node: NodeId, voter: NodeId) -> bool {
    state.epoch == epoch
        && state.primary() == Some(node)
        && state.voters().any(|member| member.id.node == voter)
}

/// Whether no other member votes, so that this one needs no lease.
pub(crate) fn is_sole_voter(state: &GroupState, node: NodeId) -> bool {
    state.voters().all(|member| member.id.node == node)
}

#[cfg(test)]
mod tests {
    use pg_ha_model::Timeline;
    use pg_ha_model::group::PrimaryState;

    use super::*;
    use crate::candidate::tests::{member, node, with_view};

    #[test]
    fn late_grants_count_for_their_own_request() {
        let members = [1, 2, 3, 4, 5].map(|number| member(number, "", 100));
        let primary = PrimaryState::Confirmed {
            node: node(1),
            timeline: Timeline(1),
        };
        with_view(&members, primary, &[], |view| {
            let (epoch, mut holder) = (view.state.epoch, Holder::default());
            let grant =
                |holder: &mut Holder, request, voter| holder.granted(epoch, request, node(voter), view.state);
            let [first, second] = [0, 200].map(|sent| holder.request(epoch, Millis(2000), Millis(sent)));
            // Three voters have answered, but no request has a majority.
            for (request, voter) in [(first, 1), (second, 1), (first, 2), (second, 3)] {
                assert_eq!(grant(&mut holder, request, voter), None);
            }
            assert_eq!(grant(&mut holder, first, 3), Some(Millis(0)));
            assert_eq!(holder.until(epoch), Millis(2000));
            holder.release();
            assert_eq!(grant(&mut holder, second, 2), None);
            assert_eq!(holder.until(epoch), Millis(0));
        });
    }

    #[test]
    fn a_grant_outlasts_the_lease_on_a_clock_that_runs_faster() {
        let mut grantor = Grantor { until: Millis(0) };
        grantor.grant(Millis(1000), Millis(2000));
        assert_eq!(grantor.left(Millis(1000)), Millis(2101));
        assert_eq!(grantor.left(Millis(9000)), Millis(0));
        // A shorter grant does not shorten an earlier one.
        grantor.grant(Millis(1001), Millis(500));
        assert_eq!(grantor.left(Millis(1001)), Millis(2100));
    }
}
