//! The state machine's rules about regions: moving a vote, and the begin and end of a switch.

use pg_ha_model::group::{GroupSettings, GroupState, MemberId, MemberKind, RaftRole, SWITCH_TARGET};
use pg_ha_model::{Epoch, NodeId};

use super::{CommandError, apply, check_epoch, member_mut};

/// Checks that a member has a region, if the settings need one.
pub(super) fn check_region(settings: &GroupSettings, name: &str, region: &str) -> Result<(), CommandError> {
    match settings.region_setting() {
        Some(setting) if region.is_empty() => Err(CommandError::NoRegion {
            member: name.to_owned(),
            setting,
        }),
        _ => Ok(()),
    }
}

/// Checks that the group can change to these settings.
pub(super) fn check_settings(state: &GroupState, settings: &GroupSettings) -> Result<(), CommandError> {
    let is_switching = state.switchover.is_some() || state.switch_target().is_some();
    if is_switching && settings.failover_scope != state.failover_scope() {
        return Err(CommandError::WrongState(
            "cannot change failover_scope during a switchover",
        ));
    }
    let mut members = state.members.values();
    members.try_for_each(|member| check_region(settings, &member.name, &member.region))
}

/// Checks that the primary has applied the last move of a vote.
pub(super) fn check_last_move(state: &GroupState) -> Result<(), CommandError> {
    if state.may_move_vote() {
        Ok(())
    } else {
        Err(CommandError::WrongState(
            "the primary has not applied the last change of voters",
        ))
    }
}

pub(super) fn promote_learner(state: &mut GroupState, id: MemberId) -> Result<(), CommandError> {
    let member = member_mut(state, id)?.clone();
    if member.raft_role == RaftRole::Voter {
        return Err(CommandError::WrongState("member is already a voter"));
    }
    if !state.should_vote(&member) {
        return Err(CommandError::WrongState(
            "member is outside the regions that vote",
        ));
    }
    check_last_move(state)?;
    member_mut(state, id)?.raft_role = RaftRole::Voter;
    Ok(())
}

/// Takes a member's vote. Sync rules must go on naming only voters.
pub(super) fn demote_voter(state: &mut GroupState, id: MemberId) -> Result<(), CommandError> {
    let member = member_mut(state, id)?.clone();
    if member.raft_role != RaftRole::Voter {
        return Err(CommandError::WrongState("member is not a voter"));
    }
    if state.should_vote(&member) {
        return Err(CommandError::WrongState("member is in a region that votes"));
    }
    // The primary is in every rule, so a voter remains.
    if state.is_in_sync_rule(id.node) {
        return Err(CommandError::WrongState(
            "cannot demote the primary or a member of the sync set",
        ));
    }
    check_last_move(state)?;
    let note = state.note_held_log(id);
    apply(state, &note)?;
    member_mut(state, id)?.raft_role = RaftRole::Learner;
    Ok(())
}

/// Whether a member could become primary by a switch of regions.
pub(super) fn can_switch_to(state: &GroupState, target: NodeId) -> bool {
    let member = state.members.get(&target);
    member.is_some_and(|member| member.kind == MemberKind::Data) && state.is_remote(target)
}

pub(super) fn begin_switch(state: &mut GroupState, epoch: Epoch, target: NodeId) -> Result<(), CommandError> {
    check_epoch(state, epoch)?;
    if state.confirmed().is_none() {
        return Err(CommandError::WrongState(
            "cannot switch over without a confirmed primary",
        ));
    }
    if state.switchover.is_some() || state.switch_target().is_some() {
        return Err(CommandError::WrongState("a switchover is already in progress"));
    }
    if !can_switch_to(state, target) {
        return Err(CommandError::WrongState(
            "target is not a standby in another region",
        ));
    }
    Ok(state
        .entries
        .replace(SWITCH_TARGET, None, Some(&target.to_string()))?)
}

/// Ends a switch of regions, if there is one. Only the home region, old or new, is to vote from now on.
pub(super) fn end_switch(state: &mut GroupState) {
    state.entries.remove(SWITCH_TARGET);
}
