//! Clones in a remote region: a member copies from a neighbour, so that at most one base backup crosses the link. So
//! does any member while the primary has damaged pages.

use std::collections::BTreeMap;

use pg_ha_model::group::GroupState;
use pg_ha_model::{Lsn, Millis, NodeId};

use crate::readiness::data_members;
use crate::relay::sound_standby;
use crate::state_table::Condition;
use crate::view::MemberView;

/// A clone stops waiting for a neighbour that is silent for the first time, or does not advance for the second.
const SILENCE_TIMEOUT: Millis = Millis(10_000);
const PROGRESS_TIMEOUT: Millis = Millis(60_000);

/// The other members of a remote region that a member could copy from.
fn neighbours(state: &GroupState, node: NodeId) -> impl Iterator<Item = NodeId> {
    standbys_beside(state, node, state.is_remote(node))
}

/// The sound members that a member would rather copy from than from the primary.
fn sources<'a>(view: &'a MemberView, state: &'a GroupState, node: NodeId) -> impl Iterator<Item = NodeId> {
    let is_primary_damaged = state
        .primary()
        .is_some_and(|primary| view.damaged.contains(&primary));
    standbys_beside(state, node, state.is_remote(node) || is_primary_damaged)
        .filter(|other| !view.damaged.contains(other))
}

fn standbys_beside(state: &GroupState, node: NodeId, are_wanted: bool) -> impl Iterator<Item = NodeId> {
    // Members without a region are beside each other too.
    let region = are_wanted.then(|| state.region_of(node).unwrap_or_default());
    let members = region.into_iter().flat_map(|region| data_members(state, region));
    let others = members
        .map(|member| member.id.node)
        .filter(move |other| *other != node);
    others.filter(|other| !state.is_delayed(*other) && state.primary() != Some(*other))
}

/// The neighbour from which a member should take a base backup: the relay if possible. None: the primary.
pub fn nearby_source(view: &MemberView, node: NodeId, may_use: impl Fn(NodeId) -> bool) -> Option<NodeId> {
    let state = view.state.as_ref().filter(|state| state.confirmed().is_some())?;
    let relay = state.region_of(node).and_then(|region| state.relay_of(region));
    let is_fit = |other: &NodeId| {
        sound_standby(view, *other).is_some() && !view.impairments.contains_key(other) && may_use(*other)
    };
    sources(view, state, node)
        .filter(is_fit)
        .min_by_key(|other| Some(*other) != relay)
}

/// The same for this member's running clone. That stays with a neighbour whatever happens to the link, until the copy
/// fails or the neighbour turns out to have diverged.
pub fn nearby_source_after(
    view: &MemberView,
    current: Option<NodeId>,
    may_use: impl Fn(NodeId) -> bool,
) -> Option<NodeId> {
    let has_diverged = |node| {
        view.peer_status(node)
            .is_some_and(|(_, status)| status.condition == Condition::Diverged)
    };
    let kept = sources(view, view.state.as_ref()?, view.me)
        .find(|node| Some(*node) == current && may_use(*node) && !has_diverged(*node));
    kept.or_else(|| nearby_source(view, view.me, may_use))
}

/// Lets a member whose whole region needs new data wait until one neighbour has them.
#[derive(Debug, Default)]
pub struct CloneQueue {
    /// The most that each neighbour has copied and replayed, and when that last grew.
    progress: BTreeMap<NodeId, (u64, Lsn, Millis)>,
}

impl CloneQueue {
    /// The neighbour that this member should wait for instead of copying from the primary. `copied`: the bytes of a
    /// member's running rejoin.
    pub fn awaited(&mut self, view: &MemberView, copied: impl Fn(NodeId) -> u64) -> Option<NodeId> {
        let state = view
            .state
            .as_ref()
            .filter(|_| nearby_source(view, view.me, |_| true).is_none())?;
        neighbours(state, view.me).find(|node| {
            let Some((at, status)) = view.peer_status(*node) else {
                return false;
            };
            let (bytes, replayed, advanced_at) = self.progress.entry(*node).or_insert((0, Lsn(0), view.now));
            // Only a new maximum counts, so a copy that keeps failing makes no progress.
            let is_catching_up = status.end.is_none() || !status.streams;
            if copied(*node) > *bytes || is_catching_up && status.replayed > *replayed {
                (*bytes, *replayed) = (copied(*node).max(*bytes), status.replayed.max(*replayed));
                *advanced_at = view.now;
            }
            // Of those that wait, the lowest id goes first.
            let waits_for_me = status.condition == Condition::Diverged && *node > view.me;
            !waits_for_me
                && view.now.since(at) < SILENCE_TIMEOUT
                && view.now.since(*advanced_at) < PROGRESS_TIMEOUT
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::candidate::tests::node;
    use crate::readiness::tests::{pass, status};
    use crate::relay::tests::cascading;

    #[test]
    fn a_remote_member_copies_from_the_relay_or_another_neighbour() {
        let mut view = cascading(6);
        let source = |view: &MemberView, of| nearby_source(view, node(of), |_| true);
        assert_eq!(
            [2, 4, 6].map(|of| source(&view, of)),
            [None, Some(node(5)), Some(node(4))]
        );
        assert_eq!(
            nearby_source_after(&view, Some(node(4)), |other| other != node(4)),
            Some(node(5))
        );
        pass(&mut view, 5_000, &[4, 5, 6]);
        assert_eq!(
            nearby_source_after(&view, Some(node(5)), |_| true),
            Some(node(5)),
            "the link is cut"
        );
    }

    #[test]
    fn a_damaged_member_is_the_last_source() {
        let mut view = cascading(2);
        view.damaged = [node(1), node(4)].into();
        let source = |of| nearby_source(&view, node(of), |_| true);
        assert_eq!([2, 6].map(source), [Some(node(3)), Some(node(5))]);
    }

    #[test]
    fn one_member_of_a_region_goes_first_as_long_as_it_advances() {
        let diverged = |me| {
            let mut view = cascading(me);
            for number in 4..=6 {
                status(&mut view, number).condition = Condition::Diverged;
            }
            view
        };
        let awaited = [4, 5, 6].map(|me| CloneQueue::default().awaited(&diverged(me), |_| 0));
        assert_eq!(awaited, [None, Some(node(4)), Some(node(4))]);
        let (mut view, mut queue) = (diverged(4), CloneQueue::default());
        status(&mut view, 6).condition = Condition::Rejoining;
        let given_up = (1..1000_u64).find(|second| {
            pass(&mut view, 1000, &[1, 4, 5, 6]);
            queue.awaited(&view, |_| *second.min(&300)).is_none()
        });
        assert_eq!(given_up, Some(360));
    }
}
