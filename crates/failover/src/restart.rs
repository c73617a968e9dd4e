//! Planned restarts: the order of the members, when each may stop, and how long the group waits for it.
//!
//! The plan is in the Raft log. Each member performs its own step; the leader ends a plan that cannot continue.

use std::collections::{BTreeMap, BTreeSet};

use pg_ha_model::group::{GroupState, MemberKind, RestartPlan, StepState};
use pg_ha_model::{Millis, NodeId, PgTimestamp};

use crate::candidate::member_names;
use crate::health::PrimaryHealth;
use crate::state_table::Condition;
use crate::stop::protocol::StopStage;
use crate::sync_set::{belongs_in, desired};
use crate::turn;
use crate::view::{MemberView, SeenStep};

/// How long a member may wait for its turn, and drain. Both include a checkpoint or open transactions.
const WAIT_TIMEOUT: Millis = Millis(180_000);
/// How long a member may take to return. A new base backup has no limit.
const RETURN_TIMEOUT: Millis = Millis(600_000);
/// How long a restarting primary that answers "shutting down" or "starting up" is not replaced.
const PRIMARY_GRACE: Millis = Millis(120_000);
/// How long a restarting primary may give no sign of life, and commits wait for a standby that is expected back.
const ABSENCE_GRACE: Millis = Millis(10_000);
/// The time that the requesting session gets to finish before its server stops.
const RESPONSE_GRACE: Millis = Millis(300);
/// How long a Raft leader tries to hand over before it stops.
const TRANSFER_TIMEOUT: Millis = Millis(2_000);
/// An obstacle is published when it has lasted this long.
const PUBLISH_AFTER: Millis = Millis(1_000);

/// A member's values of the five parameters that a standby must have at least as high as its primary.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Limits {
    /// The values that the server runs with.
    pub running: [i32; 5],
    /// The values in its configuration files.
    pub next: [i32; 5],
}

fn exceeds(one: &[i32; 5], other: &[i32; 5]) -> bool {
    one.iter().zip(other).any(|(one, other)| one > other)
}

/// The standbys that would stop replaying if the primary restarted now.
pub fn too_low(primary: NodeId, limits: &BTreeMap<NodeId, Limits>) -> Vec<NodeId> {
    let Some(own) = limits.get(&primary) else {
        return Vec::new();
    };
    let low = limits
        .iter()
        .filter(|(node, standby)| **node != primary && exceeds(&own.next, &standby.running));
    low.map(|(node, _)| *node).collect()
}

/// The order in which `members` restart. The primary is last, so that it never writes WAL that an older server or lower
/// limits cannot replay. A standby can take lower limits only after the primary has, so it goes after the primary, or
/// twice if other limits rise.
pub fn order(primary: NodeId, members: &[NodeId], limits: &BTreeMap<NodeId, Limits>) -> Vec<NodeId> {
    let lowers = |node: &NodeId| {
        let both = limits.get(&primary).zip(limits.get(node));
        both.is_some_and(|(own, standby)| {
            let mut values = own.running.iter().zip(own.next).zip(standby.next);
            values.any(|((now, next), theirs)| *now > next.max(theirs))
        })
    };
    let too_low = too_low(primary, limits);
    let others = || members.iter().copied().filter(|node| *node != primary);
    let before = others().filter(|node| !lowers(node) || too_low.contains(node));
    before.chain([primary]).chain(others().filter(lowers)).collect()
}

/// What the caller knows about its own server.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct RestartFacts {
    /// The run id of the postmaster.
    pub run: u32,
    /// A number that changes when the data is replaced.
    pub data: u64,
    /// The outcome of [`RestartAction::Prepare`], once it has one.
    pub prepared: Option<Result<(), String>>,
    /// Whether [`RestartAction::Drain`] is complete.
    pub drained: bool,
    /// [`RestartAction::Stop`] has failed.
    pub stop_error: Option<String>,
}

/// What a member does next for the plan.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum RestartAction {
    /// Check that the server would start, and make its shutdown short.
    Prepare,
    /// Have the routers hold new transactions.
    Drain,
    /// Keep draining, and restart the server.
    Stop,
    /// Replace the plan in the log.
    Update(RestartPlan),
}

/// The member that is stopping or starting as planned.
fn restarting(view: &MemberView) -> Option<SeenStep> {
    view.restart
        .filter(|seen| seen.key.2 == StepState::Restarting && !seen.reinit)
}

/// Whether the primary is away for a planned restart, and is still expected back.
pub(crate) fn expects_primary(view: &MemberView, primary: NodeId) -> bool {
    restarting(view).is_some_and(|seen| {
        let heard = view.peers.get(&primary).map_or(Millis(0), |peer| peer.at);
        let alive = seen.since.max(heard).max(view.primary_starting);
        seen.node == primary
            && view
                .failover_view()
                .is_some_and(|failover| !failover.is_out_of_order(primary))
            && view.now.since(seen.since) < PRIMARY_GRACE
            && view.now.since(alive) < ABSENCE_GRACE
    })
}

/// The standbys that stay in the sync set although they are not `present`, because a planned restart interrupts their
/// streams. Commits wait for them rather than continue on fewer copies.
pub(crate) fn expected_standbys(
    view: &MemberView,
    state: &GroupState,
    present: &BTreeSet<NodeId>,
) -> Vec<NodeId> {
    let seen = restarting(view).filter(|seen| view.now.since(seen.since) < ABSENCE_GRACE);
    let (Some(seen), Some(rule)) = (seen, state.coverage.last()) else {
        return Vec::new();
    };
    let mut expected = rule.standbys.clone();
    if seen.node != view.me {
        let is_replaced = rule.satisfied_by(|node| node != seen.node && present.contains(&node));
        expected.retain(|node| *node == seen.node && !is_replaced);
    }
    expected
}

/// Checks that the group can do without a member while it restarts, or takes a new base backup.
pub(crate) fn can_spare(view: &MemberView, node: NodeId, reinit: bool) -> Result<(), String> {
    let state = view.state.as_ref().ok_or("this server is not a member")?;
    let primary = state
        .confirmed()
        .filter(|_| state.switchover.is_none() && state.switch_target().is_none());
    let primary = primary.ok_or("the group is changing its primary")?;
    let mut voters: Vec<NodeId> = state.voters().map(|member| member.id.node).collect();
    let mut absent: Vec<NodeId> = voters
        .iter()
        .copied()
        .filter(|other| !view.is_up(*other))
        .collect();
    if !view.is_up(node) {
        absent = vec![node];
    }
    voters.retain(|other| *other != node && view.is_up(*other));
    // Two voters have no majority without either, and must be able to restart all the same.
    let lacks_majority = voters.len() < state.majority() && (reinit || !absent.is_empty());
    if absent.contains(&node) || absent.contains(&primary) || lacks_majority && !absent.is_empty() {
        return Err(format!(
            "there is no response from {}",
            member_names(state, &absent)
        ));
    }
    if lacks_majority {
        return Err(
            "a group of two voters has no majority while one of them restarts for a base backup".to_owned(),
        );
    }
    if node == primary {
        can_spare_primary(view, state, primary)?;
    }
    let all = state
        .members
        .keys()
        .copied()
        .filter(|other| *other != node)
        .collect();
    let mut others = desired(state, primary, &all).standbys;
    others.retain(|other| *other != node);
    let streams = |other: &NodeId| {
        let has_stream = view.peers.get(other).is_some_and(|peer| peer.status.streams);
        view.is_up(*other) && has_stream && view.stall(*other).is_none()
    };
    let (streaming, idle): (Vec<NodeId>, Vec<NodeId>) = others.into_iter().partition(streams);
    let is_named = state.coverage.iter().any(|rule| rule.standbys.contains(&node));
    if is_named && streaming.len() < state.settings.sync_count as usize {
        if !idle.is_empty() {
            return Err(format!(
                "commits need it as long as {} does not stream",
                member_names(state, &idle)
            ));
        }
        if reinit && state.settings.sync_strict {
            return Err("under sync_strict, commits would wait until its base backup is complete".to_owned());
        }
    }
    Ok(())
}

/// Checks that the primary would stop, and would then get back the standbys that commits wait for.
fn can_spare_primary(view: &MemberView, state: &GroupState, primary: NodeId) -> Result<(), String> {
    let Some(failover) = view.failover_view() else {
        return Ok(());
    };
    let reason = |node: NodeId| failover.handicap(node).unwrap_or_default();
    if failover.has_stalled_process(primary) {
        return Err(format!(
            "the primary's shutdown would not finish, because {}",
            reason(primary)
        ));
    }
    let is_stalled = |node: NodeId| failover.has_stalled_process(node) || view.stall(node).is_some();
    let rule = state
        .coverage
        .last()
        .filter(|rule| !rule.satisfied_by(|node| !is_stalled(node)));
    match rule.and_then(|rule| rule.standbys.iter().find(|node| is_stalled(**node))) {
        Some(node) => Err(format!(
            "commits would wait for {}, but {}",
            member_names(state, &[*node]),
            reason(*node)
        )),
        None => Ok(()),
    }
}

/// Checks that this member can stop now.
fn can_stop(view: &MemberView, state: &GroupState, plan: &RestartPlan, seen: SeenStep) -> Result<(), String> {
    can_spare(view, view.me, plan.reinit)?;
    if state.coverage.len() > 1 {
        return Err("the sync set is changing".to_owned());
    }
    // Recovery requires the primary's old limits until it has replayed their change.
    let follows_primary = plan
        .steps
        .iter()
        .any(|step| Some(step.node) == state.primary() && step.state == StepState::Done);
    let is_standby = view.condition() == Condition::Attached && !state.is_delayed(view.me);
    if seen.key.2 == StepState::Waiting
        && follows_primary
        && is_standby
        && view.server.replayed < seen.primary_end
    {
        return Err("it has not replayed the primary's restart yet".to_owned());
    }
    Ok(())
}

/// If this member should take the group's turn for its step now: when the plan was requested.
pub(crate) fn wants_turn(view: &MemberView, state: &GroupState) -> Option<PgTimestamp> {
    let seen = view
        .restart
        .filter(|seen| seen.node == view.me && seen.key.2 == StepState::Waiting)?;
    let plan = state.restart_plan()?;
    let is_free = turn::prepares_stops(view, state) && turn::obstacle(view, state).is_none();
    (is_free && can_stop(view, state, &plan, seen).is_ok()).then_some(plan.requested_at)
}

/// Checks that this member has the group's turn, or needs none. It does not lose its place once it drains.
fn has_turn(view: &MemberView, state: &GroupState, step: StepState) -> Result<(), String> {
    let is_own = turn::current(view, state).is_some_and(|turn| turn.node == view.me);
    if is_own || step != StepState::Waiting || !turn::prepares_stops(view, state) {
        return Ok(());
    }
    Err(turn::obstacle(view, state).unwrap_or_else(|| "taking the group's turn".to_owned()))
}

/// The voter that should lead Raft instead of this member, which has been about to stop for `waited`.
pub fn next_leader(view: &MemberView, waited: Millis) -> Option<NodeId> {
    let state = view
        .state
        .as_ref()
        .filter(|_| view.leading && waited < TRANSFER_TIMEOUT)?;
    state.voters().map(|voter| voter.id.node).find(|node| {
        let stays = view.stops.get(node) != Some(&StopStage::Leaving);
        *node != view.me && Some(*node) != state.primary() && view.is_up(*node) && stays
    })
}

/// Whether the other voters have noticed that this primary writes again. The leader stops waiting for it when its
/// step is done, and would replace it on reports from the time of the restart.
fn is_seen_writing(view: &MemberView, state: &GroupState) -> bool {
    let reports: Vec<PrimaryHealth> = state
        .voters()
        .filter(|member| member.id.node != view.me && view.is_up(member.id.node))
        .filter_map(|member| view.peers.get(&member.id.node))
        .map(|peer| peer.status.primary_health)
        .collect();
    reports.len() + 1 >= state.majority() && reports.iter().all(|health| *health == PrimaryHealth::Writing)
}

/// Whether this member does its part again after a restart.
pub(crate) fn is_back(view: &MemberView, state: &GroupState) -> bool {
    let (Some(primary), Some(rule)) = (state.confirmed(), state.coverage.last()) else {
        return false;
    };
    if primary == view.me {
        let streams = |node: &NodeId| view.server.standbys.iter().any(|standby| standby.node == *node);
        return view.fence.opened.is_some()
            && rule.standbys.iter().all(streams)
            && is_seen_writing(view, state);
    }
    let is_witness = state
        .members
        .get(&view.me)
        .is_some_and(|member| member.kind == MemberKind::Witness);
    let is_able = belongs_in(state, rule, view.me);
    let follows = view.condition() == Condition::Attached && view.server.streams && !view.server.incomplete;
    // A delayed standby streams only when it has replayed the WAL that it has.
    let works =
        is_witness || state.is_delayed(view.me) || follows && (!is_able || rule.standbys.contains(&view.me));
    works
        && (view.primary_health() == PrimaryHealth::Writing || state.voters().count() == 1)
        && view.is_up(primary)
}

/// The plan after this member has started with its old data instead of a new base backup. If the primary was lost
/// meanwhile, the failover may have needed this member's WAL, and the step is repeated under the new primary.
fn after_failed_clone(view: &MemberView, state: &GroupState, plan: &RestartPlan) -> Option<RestartPlan> {
    let primary = state.confirmed()?;
    if primary == view.me {
        return Some(plan.with(StepState::Failed, "it has become the primary, with its old data"));
    }
    if state.epoch.number != plan.epoch {
        return Some(RestartPlan {
            epoch: state.epoch.number,
            ..plan.with(StepState::Waiting, "")
        });
    }
    let detail = "the base backup failed, and the old data is unchanged; see its ha.events";
    let primary_works = view.is_up(primary) && view.primary_health() == PrimaryHealth::Writing;
    primary_works.then(|| plan.with(StepState::Failed, detail))
}

/// This member's next action for the plan.
pub fn restart_action(view: &MemberView, facts: &RestartFacts) -> Option<RestartAction> {
    let (seen, state) = (view.restart?, view.state.as_ref()?);
    let plan = state.restart_plan()?;
    let step = plan.current()?;
    let age = view.now.since(seen.since);
    let update = |state, detail: &str| Some(RestartAction::Update(plan.with(state, detail)));
    // A base backup moves on to the new primary.
    let is_cloning = plan.reinit && step.state == StepState::Restarting;
    let problem = match step.state {
        _ if state.epoch.number != plan.epoch && !is_cloning => {
            Some("the primary changed meanwhile".to_owned())
        }
        _ if !state.members.contains_key(&step.node) => Some("it is no longer a member".to_owned()),
        StepState::Restarting => (age > RETURN_TIMEOUT && !plan.reinit)
            .then(|| "it did not return in time; see its server log".to_owned()),
        _ if age <= WAIT_TIMEOUT => None,
        _ if step.detail.is_empty() => Some("it did not begin to restart in time".to_owned()),
        _ => Some(format!("it could not stop in time: {}", step.detail)),
    };
    if let Some(problem) = problem {
        return update(StepState::Failed, &problem).filter(|_| view.leading);
    }
    if step.node != view.me {
        return None;
    }
    if step.state == StepState::Restarting {
        return match &facts.stop_error {
            Some(error) => update(StepState::Failed, error),
            None if step.run == facts.run => Some(RestartAction::Stop),
            None if plan.reinit && step.data == facts.data => {
                after_failed_clone(view, state, &plan).map(RestartAction::Update)
            }
            None => update(StepState::Done, "").filter(|_| is_back(view, state)),
        };
    }
    let may_stop = if view.stops.contains_key(&view.me) {
        Err("it is being stopped".to_owned())
    } else {
        can_stop(view, state, &plan, seen).and_then(|()| has_turn(view, state, step.state))
    };
    match (may_stop, step.state, &facts.prepared) {
        (Err(why), StepState::Waiting, _) if why == step.detail || age < PUBLISH_AFTER => None,
        (Err(why), ..) => update(StepState::Waiting, &why),
        (_, StepState::Waiting, None) => Some(RestartAction::Prepare),
        (_, StepState::Waiting, Some(Err(error))) => update(StepState::Failed, error),
        (_, StepState::Waiting, Some(Ok(()))) => update(StepState::Draining, ""),
        _ if facts.drained && age >= RESPONSE_GRACE => {
            Some(RestartAction::Update(plan.restarting(facts.run, facts.data)))
        }
        _ => Some(RestartAction::Drain),
    }
}

#[cfg(test)]
mod tests;
