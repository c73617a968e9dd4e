//! Lost state: handles members that have their data but no Raft state. Commits stop waiting for such a member, since it
//! could not report its position. The group then gives it a new incarnation, as a learner.

use std::borrow::Cow;

use pg_ha_model::Millis;

use pg_ha_model::group::{GroupState, MemberId, RaftRole};

use crate::view::MemberView;

/// Whether the member has recently reported lost state. It is asked at every heartbeat.
fn is_stateless(view: &MemberView, id: MemberId, state: &GroupState) -> bool {
    let max_age = Millis(state.settings.lease_duration.0.saturating_mul(2));
    view.stateless
        .get(&id)
        .is_some_and(|reported_at| view.now.since(*reported_at) < max_age)
}

/// The group's state with such members as the learners that they will be, for choosing the sync set.
pub(crate) fn without_stateless<'s>(view: &MemberView, state: &'s GroupState) -> Cow<'s, GroupState> {
    if view.stateless.is_empty() {
        return Cow::Borrowed(state);
    }
    let mut seen = state.clone();
    for member in seen.members.values_mut() {
        if is_stateless(view, member.id, state) {
            member.raft_role = RaftRole::Learner;
        }
    }
    Cow::Owned(seen)
}

/// The next member to renew. A new learner needs no renewal and is simply invited again.
pub(crate) fn member_to_renew(view: &MemberView, state: &GroupState) -> Option<MemberId> {
    state
        .members
        .values()
        .filter(|member| is_stateless(view, member.id, state) && !state.is_in_sync_rule(member.id.node))
        .find(|member| match member.raft_role {
            RaftRole::Voter => state.may_move_vote(),
            RaftRole::Learner => state.has_held_log(member.id),
        })
        .map(|member| member.id)
}
