//! Lost state: handles members that have their data but no Raft state. Commits stop waiting for such a member, since it
//! could not report its position. The group then gives it a new incarnation, as a learner.

use pg_ha_model::Millis;
use std::borrow::Cow;

use pg_ha_model::group::{GroupState, MemberId, RaftRole};

use crate::view::MemberView;

impl MemberView {
    /// Whether the member has recently reported lost state. It is asked at every heartbeat.
    fn is_stateless(&self, id: MemberId, state: &GroupState) -> bool {
        let max_age = Millis(state.settings.lease_duration.0.saturating_mul(2));
        self.stateless
            .get(&id)
            .is_some_and(|reported_at| self.now.since(*reported_at) < max_age)
    }

    /// The group's state with such members marked `nosync`, for choosing the sync set.
    pub(crate) fn without_stateless<'s>(&self, state: &'s GroupState) -> Cow<'s, GroupState> {
        if self.stateless.is_empty() {
            return Cow::Borrowed(state);
        }
        let mut seen = state.clone();
        for member in seen.members.values_mut() {
            member.nosync |= self.is_stateless(member.id, state);
        }
        Cow::Owned(seen)
    }

    /// Forgets the reports of incarnations that are not members.
    pub(crate) fn prune_stateless(&mut self) {
        if let Some(state) = &self.state {
            let is_member =
                |id: &MemberId| state.members.get(&id.node).is_some_and(|member| member.id == *id);
            self.stateless.retain(|id, _| is_member(id));
        }
    }

    /// The next member to renew. A new learner needs no renewal and is simply invited again.
    pub(crate) fn member_to_renew(&self, state: &GroupState) -> Option<MemberId> {
        state
            .members
            .values()
            .filter(|member| self.is_stateless(member.id, state) && !state.is_in_sync_rule(member.id.node))
            .find(|member| match member.raft_role {
                RaftRole::Voter => state.may_move_vote(),
                RaftRole::Learner => state.has_held_log(member.id),
            })
            .map(|member| member.id)
    }
}
