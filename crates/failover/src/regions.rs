//! Votes: the Raft leader moves them, one at a time, to the members that [`GroupState::should_vote`] names. All
//! progress is in the log, so any leader can continue.

pub(crate) mod switch;

use std::collections::BTreeSet;

use pg_ha_model::NodeId;
use pg_ha_model::group::{Command, GroupState, Member, MemberKind, RaftRole};

use crate::outbox::Outbox;
use crate::state_table::Condition;
use crate::view::MemberView;

/// What the leader remembers about learners.
#[derive(Debug, Default)]
pub(crate) struct Votes {
    /// The learners that have Raft's log.
    caught_up: BTreeSet<NodeId>,
}

impl Votes {
    pub(crate) fn learner_caught_up(&mut self, node: NodeId) {
        self.caught_up.insert(node);
    }

    pub(crate) fn step(&mut self, view: &MemberView, state: &GroupState, outbox: &mut Outbox) {
        self.caught_up.retain(|node| {
            let learner = state.members.get(node);
            let Some(learner) = learner.filter(|member| member.raft_role == RaftRole::Learner) else {
                return false;
            };
            // It stays a learner, and may have fallen behind again when it is to vote.
            let is_lasting = !state.should_vote(learner);
            if is_lasting && !state.has_held_log(learner.id) {
                outbox.propose(view, state.note_held_log(learner.id));
            }
            !is_lasting
        });
        if !state.may_move_vote() {
            return;
        }
        let promotion = self
            .next_voter(view, state)
            .map(|member| Command::PromoteLearner(member.id));
        let demotion = || next_learner(view, state).map(|member| Command::DemoteVoter(member.id));
        if let Some(command) = promotion.or_else(demotion) {
            outbox.propose(view, command);
        }
    }

    /// A learner gets its vote when it has the log and, unless it is a witness, streams.
    fn next_voter<'s>(&self, view: &MemberView, state: &'s GroupState) -> Option<&'s Member> {
        self.caught_up.iter().find_map(|node| {
            let member = state.members.get(node)?;
            let status = view.status(*node, state.settings.lease_duration)?;
            let is_useful = member.kind == MemberKind::Witness
                || status.condition == Condition::Attached && status.streams;
            is_useful.then_some(member)
        })
    }
}

/// The next voter to demote. The silent ones go first, and one that answers stays while the majority needs it. The
/// leader does not demote itself: `pg_ha_consensus` hands its office on.
fn next_learner<'s>(view: &MemberView, state: &'s GroupState) -> Option<&'s Member> {
    if state.confirmed().is_none() || state.switchover.is_some() {
        return None;
    }
    let answers = |member: &Member| {
        view.status(member.id.node, state.settings.lease_duration)
            .is_some()
    };
    let next = state
        .voters()
        .filter(|member| !state.should_vote(member))
        .filter(|member| member.id.node != view.me && !state.is_in_sync_rule(member.id.node))
        .min_by_key(|member| answers(member))?;
    let others = || state.voters().filter(|member| member.id != next.id);
    let present = others().filter(|member| answers(member)).count();
    (2 * present > others().count()).then_some(next)
}

/// On the primary, chosen or confirmed: tells the group which voters it has applied, so that the next vote can move.
pub(crate) fn confirm_voters(view: &MemberView, outbox: &mut Outbox) {
    let state = view.state.as_ref();
    let state = state.filter(|state| state.primary() == Some(view.me) && !view.removed);
    if let Some(command) = state.and_then(GroupState::confirm_voters) {
        outbox.propose(view, command);
    }
}

#[cfg(test)]
mod tests;
