//! Tests of the moves of votes, of a switch of regions, and of the sync rules under both settings.

use pg_ha_model::group::{FailoverScope, PrimaryState, SWITCH_TARGET, SyncPolicy, SyncRegion, SyncRule};
use pg_ha_model::{Millis, Timeline};

use super::switch::Widening;
use super::*;
use crate::candidate::tests::{member, node, with_view};
use crate::event::Action;
use crate::sync_set::{belongs_in, desired};

/// What n2 knows as leader of n1 to n3 in the east and n4 to n6 in the west. n1 is primary, all stream, and `voters` vote.
fn two_sites(voters: &[u32]) -> (MemberView, GroupState) {
    let group: Vec<_> = (1..=6)
        .map(|n| member(n, if n <= 3 { "east" } else { "west" }, 100))
        .collect();
    let primary = PrimaryState::Confirmed {
        node: node(1),
        timeline: Timeline(1),
    };
    with_view(&group, primary, &[], |known| {
        let (mut view, mut state) = (MemberView::new(node(2), Millis(5000)), known.state.clone());
        view.peers = known.peers.clone();
        for (_, peer) in view.peers.iter_mut().skip(1) {
            (peer.status.condition, peer.status.streams) = (Condition::Attached, true);
        }
        for (id, member) in &mut state.members {
            if !voters.contains(&id.get().into()) {
                member.raft_role = RaftRole::Learner;
            }
        }
        state.settings.failover_scope = FailoverScope::Region;
        state.coverage = vec![rule(&[2, 3], 1)];
        confirm(&mut state);
        (view, state)
    })
}

fn rule(standbys: &[u32], required: u32) -> SyncRule {
    let standbys: Vec<NodeId> = standbys.iter().copied().map(node).collect();
    SyncRule::of(SyncPolicy::Quorum, node(1), &standbys, required)
}

fn confirm(state: &mut GroupState) {
    if let Some(Command::SetEntry { key, expected, value }) = state.confirm_voters() {
        state
            .entries
            .replace(&key, expected.as_deref(), value.as_deref())
            .unwrap();
    }
}

fn proposed(mut outbox: Outbox) -> Vec<Command> {
    let commands = outbox.take().into_iter().filter_map(|action| match action {
        Action::Propose(command) => Some(command),
        _ => None,
    });
    commands.collect()
}

/// The leader's proposals when all learners have the log.
fn moves(view: &MemberView, state: &GroupState) -> Vec<Command> {
    let mut votes = Votes {
        caught_up: state.members.keys().copied().collect(),
    };
    let mut outbox = Outbox::default();
    votes.step(view, state, &mut outbox);
    proposed(outbox)
}

fn demote(number: u32) -> [Command; 1] {
    [Command::DemoteVoter(member(number, "", 0).1.id)]
}

#[test]
fn a_remote_voter_is_demoted_when_no_rule_names_it_and_the_primary_keeps_up() {
    let (view, mut state) = two_sites(&[1, 2, 3, 4, 5, 6]);
    assert_eq!(moves(&view, &state), demote(4));
    state.coverage.insert(0, rule(&[4, 5], 1));
    assert_eq!(moves(&view, &state), demote(6));
    state.members.remove(&node(6));
    state.coverage.remove(0);
    assert_eq!(moves(&view, &state), []);
    confirm(&mut state);
    assert_eq!(moves(&view, &state), demote(4));
}

#[test]
fn a_demotion_never_costs_the_majority() {
    let (mut view, state) = two_sites(&[1, 2, 3, 4, 5, 6]);
    view.peers.remove(&node(6));
    assert_eq!(moves(&view, &state), demote(6), "the silent one goes first");
    let (mut view, mut state) = two_sites(&[1, 2, 3, 4, 5]);
    state.members.remove(&node(6));
    view.peers.retain(|id, _| ![1, 3].contains(&id.get()));
    assert_eq!(moves(&view, &state), []);
}

#[test]
fn a_remote_learner_votes_only_for_a_switch() {
    let (view, mut state) = two_sites(&[1, 2, 3]);
    let id = |number| member(number, "", 0).1.id;
    assert_eq!(
        moves(&view, &state),
        [4, 5, 6].map(|n| state.note_held_log(id(n)))
    );
    state.entries.replace(SWITCH_TARGET, None, Some("5")).unwrap();
    assert_eq!(moves(&view, &state), [Command::PromoteLearner(id(4))]);
}

#[test]
fn a_switch_begins_its_switchover_with_all_votes_or_is_abandoned() {
    let after = |voters: &[u32], seconds: u64| {
        let (mut view, mut state) = two_sites(voters);
        state.entries.replace(SWITCH_TARGET, None, Some("4")).unwrap();
        view.state = Some(state.clone());
        let (mut widening, mut outbox) = (Widening::default(), Outbox::default());
        for _ in 0..=seconds {
            widening.step(&view, &state, &mut outbox);
            view.now.0 += 1000;
            view.peers.values_mut().for_each(|peer| peer.at = view.now);
        }
        proposed(outbox)
    };
    assert!(matches!(
        after(&[1, 2, 3, 4, 5, 6], 0)[..],
        [Command::BeginSwitchover { .. }]
    ));
    assert_eq!(after(&[1, 2, 3, 4, 5], 29), []);
    assert!(matches!(
        after(&[1, 2, 3, 4, 5], 30)[..],
        [Command::CancelSwitchover { .. }]
    ));
}

#[test]
fn commits_wait_in_the_region_that_the_settings_name() {
    let (_, mut state) = two_sites(&[1, 2, 3, 4, 5, 6]);
    let wanted = |state: &GroupState, streaming: &[u32]| {
        desired(state, node(1), &streaming.iter().copied().map(node).collect())
    };
    assert_eq!(wanted(&state, &[2, 3, 4, 5]), rule(&[2, 3], 1));
    assert_eq!(wanted(&state, &[4, 5]), rule(&[], 0));
    state.settings.failover_scope = FailoverScope::Group;
    state.settings.sync_region = SyncRegion::Other;
    assert_eq!(wanted(&state, &[2, 3, 4, 5]), rule(&[4, 5], 1));
    assert_eq!(wanted(&state, &[2, 3]), rule(&[2, 3], 1));
    assert!(!belongs_in(&state, &rule(&[4], 1), node(2)) && belongs_in(&state, &rule(&[2], 1), node(4)));
    state.settings.sync_count = 2;
    assert_eq!(
        wanted(&state, &[2, 3, 4]),
        rule(&[2, 4], 2),
        "every commit still reaches n4"
    );
    state.settings.sync_strict = true;
    assert_eq!(wanted(&state, &[2, 3, 4]), rule(&[4, 5, 6], 2));
}

#[test]
fn a_reporting_standby_leaves_the_sync_set_and_then_loses_its_vote() {
    let (view, mut state) = two_sites(&[1, 2, 3, 4, 5, 6]);
    state.settings.failover_scope = FailoverScope::Group;
    state.coverage = vec![rule(&[2, 3, 4], 1)];
    confirm(&mut state);
    let key = pg_ha_model::group::Entries::member_key(node(4), pg_ha_model::group::REPORTING);
    state.entries.replace(&key, None, Some("on")).unwrap();
    let all = state.members.keys().copied().collect();
    assert!(!desired(&state, node(1), &all).standbys.contains(&node(4)));
    assert!(!state.is_electable(&state.members[&node(4)]));
    confirm(&mut state);
    assert_eq!(moves(&view, &state), []);
    state.coverage = vec![rule(&[2, 3], 1)];
    assert_eq!(moves(&view, &state), demote(4));
    assert_eq!(state.confirm_voters(), None, "the voters' entry stays");

    // A forced promotion has made it the primary.
    state.coverage = vec![SyncRule::alone(SyncPolicy::Quorum, node(4))];
    assert!(state.should_vote(&state.members[&node(4)]));
}
