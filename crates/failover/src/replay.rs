//! Queries that hold up a standby's WAL replay. PostgreSQL allows them `max_standby_streaming_delay`. But a standby is
//! promoted, reports after a start, or begins a stream only when it has replayed all the WAL that it has.

use pg_ha_model::group::RaftRole;

use crate::message::ServerRole;
use crate::readiness::data_members;
use crate::relay::delivers;
use crate::state_table::AssignedRole;
use crate::switchover::is_awaited_by_switchover;
use crate::sync_set::needs_standby;
use crate::view::MemberView;

/// The reason in messages.
pub const HELD_BY_QUERY: &str = "a query holds up its WAL replay";

/// What the group cannot do until this standby has replayed its WAL, so that such queries must be canceled.
/// `must_fetch`: this member claims a takeover, and another has WAL for it.
pub(crate) fn awaited_by(view: &MemberView, must_fetch: bool) -> Option<&'static str> {
    let (failover, role) = (view.failover_view()?, view.assigned_role());
    let (state, own) = (failover.state, failover.state.members.get(&view.me)?);
    if must_fetch || role == AssignedRole::ChosenMe {
        return Some("the promotion");
    }
    if role == AssignedRole::Vacant && view.server.role == ServerRole::Recovering {
        return Some("the failover");
    }
    if is_awaited_by_switchover(view) {
        return Some("the switchover");
    }
    // The rest needs only a stream.
    let lacks_stream = !view.server.streams || view.stall(view.me).is_some();
    if !lacks_stream || view.removed || !state.primary().is_some_and(|primary| failover.is_fresh(primary)) {
        None
    } else if needs_standby(state, view.me, |node| view.streams(node)) {
        Some("synchronous replication")
    } else if own.raft_role == RaftRole::Learner && state.should_vote(own) {
        Some("this member's vote")
    } else {
        let mut neighbours = data_members(state, &own.region);
        (state.is_remote(view.me) && !neighbours.any(|member| delivers(view, member.id.node)))
            .then_some("this region's stream")
    }
}

#[cfg(test)]
mod tests {
    use pg_ha_model::Timeline;
    use pg_ha_model::group::{GroupState, PrimaryState, SyncPolicy, SyncRule, WalEnd};

    use super::*;
    use crate::candidate::tests::node;
    use crate::readiness::tests::{status, two_sites};

    /// For a member without a stream.
    fn awaited(me: u32, change: impl FnOnce(&mut GroupState)) -> Option<&'static str> {
        let mut view = two_sites(me);
        view.state.as_mut().unwrap().coverage =
            vec![SyncRule::of(SyncPolicy::Quorum, node(1), &[node(3)], 1)];
        change(view.state.as_mut().unwrap());
        status(&mut view, me).streams = false;
        awaited_by(&view, false)
    }

    #[test]
    fn a_query_is_canceled_only_if_the_group_needs_the_standby() {
        assert_eq!(awaited(2, |_| {}), None, "n3 confirms the commits");
        assert_eq!(
            awaited(2, |state| state.settings.sync_count = 2),
            Some("synchronous replication")
        );
        let as_learner =
            |state: &mut GroupState| state.members.get_mut(&node(2)).unwrap().raft_role = RaftRole::Learner;
        assert_eq!(
            awaited(2, as_learner),
            Some("this member's vote"),
            "as after a takeover"
        );
        assert_eq!(awaited(5, |_| {}), None, "its neighbours have a stream");
        let alone = |state: &mut GroupState| state.members.retain(|other, _| ![4, 6].contains(&other.get()));
        assert_eq!(awaited(5, alone), Some("this region's stream"));
    }

    #[test]
    fn a_member_that_must_fetch_wal_before_its_promotion_cancels_queries() {
        let chosen = PrimaryState::Chosen {
            node: node(2),
            timeline: Timeline(2),
            at_least: WalEnd::default(),
            source: Some(node(3)),
            rule: SyncRule::alone(SyncPolicy::Quorum, node(2)),
        };
        assert_eq!(
            awaited(2, |state| state.primary_state = chosen),
            Some("the promotion")
        );
        assert_eq!(awaited_by(&two_sites(5), true), Some("the promotion"));
    }
}
