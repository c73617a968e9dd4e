//! Pacing: how often two members exchange packets while nothing changes.
//!
//! A packet costs both members far more than the messages in it. So in a steady group, a message that only repeats the
//! last one waits for the next packet. A lease request never waits.

use pg_ha_model::group::RaftRole;
use pg_ha_model::{Millis, NodeId};

use crate::health::PrimaryHealth;
use crate::state_table::Condition;
use crate::view::MemberView;

/// The longest interval between two regions. A member that is silent for three seconds is shown as unreachable.
const MAX_DISTANT_INTERVAL: Millis = Millis(1_000);

/// Whether a primary writes, this member does its part, and nobody plans a change.
pub(crate) fn is_steady(view: &MemberView) -> bool {
    let Some(state) = &view.state else { return false };
    let works = match view.condition() {
        Condition::Primary | Condition::NoData => true,
        Condition::Attached => view.server.streams,
        _ => false,
    };
    works
        && state.confirmed().is_some()
        && state.switchover.is_none()
        && state.switch_target().is_none()
        && view.restart.is_none()
        && view.primary_health() == PrimaryHealth::Writing
}

/// The longest time between two requests to a peer in a steady group. It is longer than a heartbeat between two
/// regions if one of the two members has no vote, since no failover depends on what they know of each other.
pub(crate) fn request_interval(view: &MemberView, peer: NodeId) -> Millis {
    let heartbeat = view.heartbeat();
    let Some(state) = &view.state else {
        return heartbeat;
    };
    let is_remote_learner = |node: NodeId| {
        let member = state.members.get(&node);
        state.is_remote(node) && member.is_some_and(|member| member.raft_role == RaftRole::Learner)
    };
    let is_distant = state.region_of(view.me) != state.region_of(peer)
        && (is_remote_learner(view.me) || is_remote_learner(peer));
    if is_distant {
        // A status counts for one lease.

        heartbeat.max(MAX_DISTANT_INTERVAL.min(Millis(state.settings.lease_duration.0 / 2)))
    } else {
        heartbeat
    }
}

#[cfg(test)]
mod tests {
    use pg_ha_model::Timeline;
    use pg_ha_model::group::{FailoverScope, GroupState, PrimaryState, SWITCH_TARGET};

    use super::*;
    use crate::candidate::tests::{member, node, with_view};
    use crate::message::{ServerRole, Upstream};

    /// The view of a streaming standby. n1 to n3 vote in the east, where n1 is primary; n4 and n5 are in the west.
    fn view_of(me: u32, change: impl Fn(&mut GroupState)) -> MemberView {
        let group: Vec<_> = (1..=5)
            .map(|n| member(n, if n <= 3 { "east" } else { "west" }, 100))
            .collect();
        let primary = PrimaryState::Confirmed {
            node: node(1),
            timeline: Timeline(1),
        };
        let mut state = with_view(&group, primary, &[], |view| view.state.clone());
        state.settings.failover_scope = FailoverScope::Region;
        for member in state
            .members
            .values_mut()
            .filter(|member| member.region == "west")
        {
            member.raft_role = RaftRole::Learner;
        }
        change(&mut state);
        let mut view = MemberView::new(node(me), Millis(0));
        view.state = Some(state);
        view.server.role = ServerRole::Standby;
        (view.server.end.timeline, view.server.comparable) = (Timeline(1), true);
        (view.server.upstream, view.server.streams) = (Upstream::Node(node(1)), true);
        view
    }

    #[test]
    fn only_a_remote_learner_is_asked_less_often_and_only_across_the_link() {
        let interval = |me, peer| request_interval(&view_of(me, |_| {}), node(peer)).0;
        assert_eq!([interval(2, 4), interval(4, 2)], [1000, 1000]);
        assert_eq!([interval(2, 3), interval(4, 5)], [200, 200]);
        let after = |change: fn(&mut GroupState)| request_interval(&view_of(2, change), node(4)).0;
        assert_eq!(after(|state| state.settings.lease_duration = Millis(800)), 400);
        assert_eq!(
            after(|state| state.settings.lease_duration = Millis(30_000)),
            1000
        );
        assert_eq!(
            after(|state| state.settings.failover_scope = FailoverScope::Group),
            200
        );
        let all_vote = |state: &mut GroupState| {
            for member in state.members.values_mut() {
                member.raft_role = RaftRole::Voter;
            }
        };
        assert_eq!(after(all_vote), 200);
    }

    #[test]
    fn a_fault_or_a_planned_change_ends_the_steady_state() {
        assert!(is_steady(&view_of(2, |_| {})));
        let switching = view_of(2, |state| {
            state.entries.replace(SWITCH_TARGET, None, Some("4")).unwrap();
        });
        assert!(!is_steady(&switching));
        let mut without_stream = view_of(2, |_| {});
        without_stream.server.streams = false;
        assert!(!is_steady(&without_stream));
        let mut without_lease_requests = view_of(2, |_| {});
        without_lease_requests.now = Millis(500);
        assert!(!is_steady(&without_lease_requests));
    }
}
