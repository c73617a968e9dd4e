//! The sync set: which standbys commits wait for, and the steps that change it.
//!
//! The log always holds every rule under which commits may have been acknowledged. A change therefore has the same
//! order whether it weakens or strengthens the guarantee. First the new rule is planned in the log. Then
//! `synchronous_standby_names` is set and seen in force. The old rule is removed when standbys that satisfy the new one
//! have all earlier commits. For a rule without standbys, that last step does not wait.

use std::collections::BTreeSet;

use pg_ha_model::group::{
    FailoverScope, GroupState, Member, PrimaryState, RestoreAttempt, SyncPolicy, SyncRegion, SyncRule,
};
use pg_ha_model::marker::COMMITS_STOP;
use pg_ha_model::report::Shortfall;
use pg_ha_model::{Lsn, NodeId, text};

use crate::lease::is_sole_voter;
use crate::retirement::is_retired;
use crate::strictness::{Strictness, could_confirm, last_resort};

/// A primary's next step in changing its sync set.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum SyncStep {
    /// Nothing.
    Done,
    /// Plan this rule through the log.
    Plan(SyncRule),
    /// Set `synchronous_standby_names` to this rule, which is in the log.
    Publish(SyncRule),
    /// Standbys must flush up to here first.
    Await(Lsn),
    /// Remove all other rules.
    Finish(SyncRule),
}

/// The rule that fits: all standbys that stream and may be waited for, and as many of them as the group asks for.
/// Under `sync_strict` those that do not stream are named too, where there would be too few; under `auto`, none.
///
/// Under `sync_region = other`, standbys in the primary's region only fill in for missing ones, and not at all under
/// `sync_strict`. Under `failover_scope = region`, only they count, also while another region votes for a switch.
pub fn desired(state: &GroupState, primary: NodeId, streaming: &BTreeSet<NodeId>) -> SyncRule {
    let settings = &state.settings;
    let (able, misplaced): (Vec<NodeId>, Vec<NodeId>) = state
        .members
        .values()
        .filter(|member| member.data_voter() && !member.nosync && member.id.node != primary)
        .map(|member| member.id.node)
        // After a restart or a failover it neither streams nor reports until its delay has passed.
        .filter(|node| !state.is_delayed(*node))
        .filter(|node| !state.is_reporting(*node))
        .partition(|node| is_well_placed(state, primary, *node));
    let streams = |node: &NodeId| streaming.contains(node);
    let mut named: Vec<NodeId> = able.iter().copied().filter(streams).collect();
    let missing = (settings.sync_count as usize).saturating_sub(named.len());
    if missing > 0 && settings.sync_strict {
        named = able;
    } else if missing > 0 && state.sync_region() == SyncRegion::Other {
        // With more of them than are missing, a commit could do without the standbys in other regions.
        let most = if named.is_empty() { usize::MAX } else { missing };
        named.extend(misplaced.into_iter().filter(streams).take(most));
    }
    if named.is_empty() {
        let mut absent = last_resort(state, primary);
        absent.retain(|node| state.members.get(node).is_some_and(Member::data_voter));
        return SyncRule::of(settings.sync_policy, primary, &absent, 1);
    }
    SyncRule::of(settings.sync_policy, primary, &named, settings.sync_count)
}

/// Whether a standby is in a region in which the group's settings want commits to be confirmed.
pub(crate) fn is_well_placed(state: &GroupState, primary: NodeId, standby: NodeId) -> bool {
    let is_nearby = state.region_of(standby) == state.region_of(primary);
    match (state.failover_scope(), state.sync_region()) {
        (FailoverScope::Region, _) => is_nearby,
        (_, SyncRegion::Other) => !is_nearby,
        _ => true,
    }
}

/// Whether a standby that streams belongs into a rule, beside those that the rule names.
pub(crate) fn belongs_in(state: &GroupState, rule: &SyncRule, standby: NodeId) -> bool {
    let streaming = rule.standbys.iter().copied().chain([standby]).collect();
    desired(state, rule.primary, &streaming)
        .standbys
        .contains(&standby)
}

/// Whether commits wait, or are on fewer standbys than the group asks for, as long as this member does not stream.
/// `streams` says whether another one does.
pub(crate) fn needs_standby(state: &GroupState, standby: NodeId, streams: impl Fn(NodeId) -> bool) -> bool {
    let rule = match &state.primary_state {
        PrimaryState::Chosen { rule, .. } => Some(rule),
        _ => state.confirmed().and(state.coverage.last()),
    };
    rule.is_some_and(|rule| {
        // Under `sync_strict` the rule may name absent standbys.
        let others = rule
            .standbys
            .iter()
            .filter(|node| **node != standby && streams(**node));
        belongs_in(state, rule, standby) && others.count() < state.settings.sync_count as usize
    })
}

/// Whether a rule keeps what `sync_strict` promises, and a retired
/// group of one must start fenced too.
pub fn strict_enough(state: &GroupState, rule: &SyncRule) -> bool {
    rule.is_async() || !state.settings.sync_strict || rule.required >= state.settings.sync_count
}

/// The next step towards `wanted`. `since` is the end of the primary's WAL when `in_force` came into force. `flushed`
/// returns a standby's flush position.
///
/// Only the last rule in the log is ever published or finished. An earlier rule must be planned again first, or a
/// `FinishSync` that is still in flight could remove the rule that is in force.
pub fn step(
    coverage: &[SyncRule],
    in_force: Option<&SyncRule>,
    since: Lsn,
    flushed: impl Fn(NodeId) -> Lsn,
    wanted: &SyncRule,
) -> SyncStep {
    let Some(last) = coverage.last() else {
        return SyncStep::Done;
    };
    let has_capacity = coverage.len() < 7 || wanted.required == 0 || coverage.contains(wanted);
    if wanted != last && has_capacity && in_force.is_some() {
        return SyncStep::Plan(wanted.clone());
    }
    if in_force != Some(last) {
        return SyncStep::Publish(last.clone());
    }
    if coverage.len() < 2 {
        return SyncStep::Done;
    }
    if last.satisfied_by(|node| flushed(node) >= since) {
        SyncStep::Finish(last.clone())
    } else {
        SyncStep::Await(since)
    }
}

/// Whether commits must never do with fewer standbys than `sync_count`.
pub(crate) fn is_strict(state: &GroupState) -> bool {
    state.settings.sync_strict && state.settings.sync_policy != SyncPolicy::Async
}

/// With how few standbys this primary's commits go on.
pub fn least_standbys(state: &GroupState, primary: NodeId) -> usize {
    if is_strict(state) {
        state.settings.sync_count as usize
    } else {
        usize::from(!last_resort(state, primary).is_empty())
    }
}

/// Whether the group decides about this primary's commits. Otherwise it stands alone, and its administrator does. A
/// forced promotion that leaves it without standbys does not end what `sync_strict` promises.
pub fn governs_commits(state: &GroupState) -> bool {
    state.members.len() > 1
        || is_strict(state) && !state.detached.is_empty()
        || is_retired(state)
        || RestoreAttempt::last(state).stops_writes()
}

/// Whether the primary's standbys, if it has any, are still being added. That needs commits, also under `sync_strict`.
pub(crate) fn awaits_first_standby(state: &GroupState, primary: NodeId) -> bool {
    let mut others = state.members.keys().filter(|node| **node != primary);
    is_sole_voter(state, primary)
        && state.detached.is_empty()
        && others.all(|node| !state.is_remote(*node) && !state.is_reporting(*node))
}

/// What to do when commits stop.
pub(crate) const STRICT_ADVICE: &str =
    "Bring a standby back, or accept fewer copies with SELECT ha.config_set('sync_strict', 'off').";

/// What the settings mean for the commits of `primary`, once the standbys that are `present` have their votes and stream.
pub(crate) fn shortfall(
    state: &GroupState,
    primary: NodeId,
    present: impl Fn(NodeId) -> bool,
) -> Option<Shortfall> {
    let settings = &state.settings;
    let able = state
        .members
        .values()
        .filter(|member| could_confirm(state, primary, member));
    let confirming = Vec::from_iter(able.map(|member| member.id.node).filter(|node| present(*node)));
    let available = confirming
        .iter()
        .filter(|node| is_well_placed(state, primary, **node))
        .count();
    if settings.sync_policy == SyncPolicy::Async || available >= settings.sync_count as usize {
        return None;
    }
    let stops = settings.sync_strict || confirming.is_empty() && !last_resort(state, primary).is_empty();
    let effect = if stops {
        COMMITS_STOP
    } else {
        "commits go on without the missing copies"
    };
    let strictness = Strictness::of(state).as_str();
    let place = match (state.failover_scope(), state.sync_region()) {
        (FailoverScope::Region, _) => " in the primary's region (failover_scope = region)",
        (_, SyncRegion::Other) => " outside the primary's region (sync_region = other)",
        _ => "",
    };
    let wanted = text::count(settings.sync_count, "standby", "standbys");
    let found = if available == 0 {
        "none".to_owned()
    } else {
        format!("only {available}")
    };
    Some(Shortfall {
        stops,
        text: format!(
            "{effect}, because sync_strict is {strictness}: sync_count asks for {wanted}{place}, and {found} can confirm them"
        ),
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::candidate::tests::{member, with_view};
    fn node(number: u32) -> NodeId {
        NodeId::new(number).unwrap()
    }

    fn rule(standbys: &[u32], required: u32) -> SyncRule {
        let standbys: Vec<NodeId> = standbys.iter().map(|number| node(*number)).collect();
        SyncRule::of(SyncPolicy::Quorum, node(1), &standbys, required)
    }

    #[test]
    fn a_change_goes_through_the_log_then_the_names_then_the_standbys() {
        let (old, new) = (rule(&[2], 1), rule(&[2, 3], 2));
        let at = |reached: u64| move |_: NodeId| Lsn(reached);
        let steps = [
            step(std::slice::from_ref(&old), Some(&old), Lsn(5), at(0), &new),
            step(&[old.clone(), new.clone()], Some(&old), Lsn(5), at(0), &new),
            step(&[old.clone(), new.clone()], Some(&new), Lsn(5), at(4), &new),
            step(&[old.clone(), new.clone()], Some(&new), Lsn(5), at(5), &new),
            step(std::slice::from_ref(&new), Some(&new), Lsn(5), at(5), &new),
        ];
        assert_eq!(
            steps,
            [
                SyncStep::Plan(new.clone()),
                SyncStep::Publish(new.clone()),
                SyncStep::Await(Lsn(5)),
                SyncStep::Finish(new),
                SyncStep::Done,
            ]
        );
    }

    #[test]
    fn a_standby_is_missed_where_the_others_are_too_few() {
        let group = [member(1, "", 100), member(2, "", 100), member(3, "", 100)];
        let primary_state = PrimaryState::Confirmed {
            node: node(1),
            timeline: pg_ha_model::Timeline(1),
        };
        with_view(&group, primary_state, &[], |view| {
            let missed = |standbys: &[u32], change: fn(&mut GroupState)| {
                let mut state = view.state.clone();
                state.coverage = vec![rule(standbys, 1)];
                change(&mut state);
                needs_standby(&state, node(2), |other| other == node(3))
            };
            assert!(missed(&[], |_| ()) && missed(&[2], |_| ()));
            assert!(!missed(&[3], |_| ()) && !missed(&[2, 3], |_| ()));
            assert!(missed(&[3], |state| state.settings.sync_count = 2));
            assert!(!missed(&[2, 3], |state| state.settings.sync_strict = true));
            assert!(missed(&[2, 4], |_| ()), "n4 is named, but absent");
            assert!(!missed(&[], |state| state.settings.sync_policy = SyncPolicy::Async));
            assert!(!missed(&[], |state| state
                .members
                .get_mut(&node(2))
                .unwrap()
                .nosync = true));
        });
    }

    #[test]
    fn weakening_does_not_wait() {
        let (old, alone) = (rule(&[2], 1), rule(&[], 0));
        let coverage = [old, alone.clone()];
        let next = step(&coverage, Some(&alone), Lsn(5), |_| Lsn(0), &alone);
        assert_eq!(next, SyncStep::Finish(alone));
    }
}
