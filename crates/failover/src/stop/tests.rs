//! Tests of planned stops and of the turn. The simulation has whole stops.

use pg_ha_model::Timeline;
use pg_ha_model::group::{Command, PrimaryState, RestartPlan};

use super::*;
use crate::candidate::tests::{member, node, with_view};
use crate::controller::observe::{impair_leaving_members, set_state};
use crate::restart::{RestartAction, RestartFacts, restart_action};
use crate::state_table::Condition;

const REQUEST: StopRequest = StopRequest {
    wait_ms: 60_000,
    turn_ms: 30_000,
};

/// Member `me` of a healthy group of three whose primary is n1, at time 5000.
fn view_of(me: u32, change: impl Fn(&mut GroupState)) -> MemberView {
    let group = [1, 2, 3].map(|n| member(n, "", 100));
    let confirmed = PrimaryState::Confirmed {
        node: node(1),
        timeline: Timeline(1),
    };
    with_view(&group, confirmed, &[], |view| {
        let mut own = MemberView::new(node(me), Millis(0));
        own.now = Millis(5000);
        own.peers = view.peers.clone();
        let mut primary = own.peers[&node(2)].clone();
        primary.status.condition = Condition::Primary;
        own.peers.insert(node(1), primary);
        own.peers.values_mut().for_each(|peer| peer.status.streams = true);
        let mut state = view.state.clone();
        change(&mut state);
        set_state(&mut own, state);
        own
    })
}

fn give_turn(state: &mut GroupState, to: u32) {
    let turn = format!("{to} 1 {}", REQUEST.turn_ms);
    state.entries.replace(Turn::KEY, None, Some(&turn)).unwrap();
}

/// Time passes, in which the members that respond go on doing so.
fn pass(view: &mut MemberView, time: u64) {
    view.now = Millis(view.now.0 + time);
    view.peers.values_mut().for_each(|peer| peer.at = view.now);
}

/// Takes a stop as far as it goes, and returns its proposals.
fn advance(stop: &mut PlannedStop, view: &mut MemberView) -> Vec<Command> {
    let mut outbox = Outbox::default();
    loop {
        let before = stop.step;
        view.stops.insert(view.me, stop.stage());
        stop.advance(view, &mut outbox);
        if stop.step == before {
            return proposals(outbox);
        }
    }
}

fn proposals(mut outbox: Outbox) -> Vec<Command> {
    let commands = outbox.take().into_iter().filter_map(|action| match action {
        Action::Propose(command) => Some(command),
        _ => None,
    });
    commands.collect()
}

fn begin(view: &mut MemberView, request: StopRequest) -> (PlannedStop, Vec<Command>) {
    let mut stop = PlannedStop::new(view, request);
    let proposed = advance(&mut stop, view);
    (stop, proposed)
}

fn takes_turn(proposed: &[Command]) -> bool {
    matches!(proposed, [Command::SetEntry { key, value: Some(_), .. }] if key == Turn::KEY)
}

#[test]
fn a_member_waits_until_the_turn_of_another_expires() {
    let mut view = view_of(2, |state| give_turn(state, 3));
    view.peers.remove(&node(3));
    let (mut stop, proposed) = begin(&mut view, REQUEST);
    assert_eq!(stop.activity, "waiting until \"n3\" is back, whose turn it is");
    assert_eq!((stop.stage(), proposed), (StopStage::Waiting, vec![]));
    pass(&mut view, REQUEST.turn_ms - 1);
    assert_eq!(advance(&mut stop, &mut view), []);
    pass(&mut view, 1);
    assert!(takes_turn(&advance(&mut stop, &mut view)));
    pass(&mut view, DECISION_TIMEOUT.0);
    advance(&mut stop, &mut view);
    assert_eq!(stop.step, StopStep::Drain, "the log has not taken it");
}

#[test]
fn the_next_member_waits_a_moment_to_hear_from_the_last() {
    let mut view = view_of(1, |state| give_turn(state, 3));
    view.peers.get_mut(&node(3)).unwrap().status.condition = Condition::Stopping;
    let mut state = view.state.clone().unwrap();
    state.entries.remove(Turn::KEY);
    set_state(&mut view, state);
    let (mut stop, proposed) = begin(&mut view, REQUEST);
    assert_eq!(
        (stop.activity.as_str(), proposed),
        ("waiting for news from \"n3\"", vec![])
    );
    view.peers.get_mut(&node(3)).unwrap().status.condition = Condition::Attached;
    assert!(takes_turn(&advance(&mut stop, &mut view)));
}

#[test]
fn the_whole_wait_has_an_end() {
    let mut view = view_of(2, |state| give_turn(state, 3));
    let (mut stop, _) = begin(
        &mut view,
        StopRequest {
            wait_ms: 1000,
            ..REQUEST
        },
    );
    pass(&mut view, 1000);
    advance(&mut stop, &mut view);
    assert_eq!((stop.stage(), stop.warnings.len()), (StopStage::Leaving, 1));
}

#[test]
fn the_primary_goes_after_the_members_that_wait_and_respond() {
    let mut view = view_of(1, |_| {});
    view.stops.insert(node(2), StopStage::Waiting);
    let (mut stop, proposed) = begin(&mut view, REQUEST);
    assert_eq!(stop.activity, "waiting for \"n2\" to go before the primary");
    assert_eq!(proposed, []);
    view.peers.remove(&node(2));
    assert!(takes_turn(&advance(&mut stop, &mut view)));
}

#[test]
fn nothing_waits_without_a_majority() {
    let mut view = view_of(1, |state| give_turn(state, 3));
    let (mut waiting, _) = begin(&mut view, REQUEST);
    view.peers.retain(|other, _| *other == node(1));
    assert_eq!(begin(&mut view, REQUEST).0.step, StopStep::Drain);
    advance(&mut waiting, &mut view);
    assert_eq!(waiting.step, StopStep::Turn, "they may only be slow");
    pass(&mut view, MAJORITY_GRACE.0);
    assert_eq!(advance(&mut waiting, &mut view), []);
    assert_eq!(waiting.step, StopStep::Drain);
}

#[test]
fn a_paused_group_only_drains() {
    for me in [1, 2] {
        let mut view = view_of(me, |state| {
            give_turn(state, 3);
            state.paused = true;
        });
        let (stop, proposed) = begin(&mut view, REQUEST);
        assert_eq!(
            (stop.step, stop.warnings, proposed),
            (StopStep::Drain, vec![], vec![])
        );
        assert!(turn::leaving_sync_set(&view, view.state().unwrap()).is_empty());
    }
}

#[test]
fn without_a_wait_for_its_turn_the_primary_still_switches_over() {
    let switches_over = |wait_ms| {
        let mut view = view_of(1, |state| give_turn(state, 3));
        let (_, proposed) = begin(&mut view, StopRequest { wait_ms, ..REQUEST });
        matches!(
            proposed.as_slice(),
            [Command::BeginSwitchover { target: None, .. }]
        )
    };
    assert!(!switches_over(1000));
    assert!(switches_over(0));
}

#[test]
fn a_member_that_waits_can_take_over_and_one_that_leaves_cannot() {
    let mut view = view_of(1, |_| {});
    view.stops = [(node(2), StopStage::Leaving), (node(3), StopStage::Waiting)].into();
    impair_leaving_members(&mut view);
    assert_eq!(successors(&view.failover_view().unwrap(), None), [node(3)]);
    let (stop, proposed) = begin(
        &mut view,
        StopRequest {
            wait_ms: 0,
            ..REQUEST
        },
    );
    assert_eq!(
        (stop.step, proposed),
        (StopStep::Drain, vec![]),
        "n3 alone is no majority"
    );
}

#[test]
fn a_standby_leaves_the_sync_set_unless_sync_strict_needs_it() {
    let step_under = |sync_strict, sync_count| {
        let mut view = view_of(2, |state| {
            state.settings.sync_strict = sync_strict;
            state.settings.sync_count = sync_count;
        });
        begin(
            &mut view,
            StopRequest {
                wait_ms: 0,
                ..REQUEST
            },
        )
        .0
        .step
    };
    assert_eq!(step_under(false, 2), StopStep::SyncSet);
    assert_eq!(step_under(true, 1), StopStep::SyncSet);
    assert_eq!(step_under(true, 2), StopStep::Drain);
}

#[test]
fn a_restart_takes_the_same_turn() {
    let plan = RestartPlan::new(PgTimestamp(1), 2, false, &[node(2)]);
    let outcome = |holder: Option<u32>| {
        let view = view_of(2, |state| {
            let plan = plan.to_string();
            state
                .entries
                .replace(RestartPlan::KEY, None, Some(&plan))
                .unwrap();
            holder.into_iter().for_each(|holder| give_turn(state, holder));
        });
        let mut outbox = Outbox::default();
        maintain_turn(&view, view.state().unwrap(), &mut outbox);
        (
            takes_turn(&proposals(outbox)),
            restart_action(&view, &RestartFacts::default()),
        )
    };
    assert_eq!(outcome(None), (true, None));
    assert_eq!(outcome(Some(3)), (false, None));
    assert_eq!(outcome(Some(2)), (false, Some(RestartAction::Prepare)));
}

#[test]
fn any_member_ends_a_turn_that_has_expired() {
    let mut view = view_of(2, |state| give_turn(state, 3));
    let ends_it = |view: &MemberView| {
        let mut outbox = Outbox::default();
        maintain_turn(view, view.state().unwrap(), &mut outbox);
        matches!(
            proposals(outbox).as_slice(),
            [Command::SetEntry { value: None, .. }]
        )
    };
    assert!(!ends_it(&view));
    pass(&mut view, REQUEST.turn_ms);
    assert!(ends_it(&view));
}

#[test]
fn a_member_is_needed_while_another_is_dead_or_behind() {
    for me in [1, 2] {
        let mut view = view_of(me, |_| {});
        assert_eq!(why_needed(&view), None);
        view.peers.get_mut(&node(3)).unwrap().status.streams = false;
        assert!(why_needed(&view).is_some_and(|why| why.contains("\"n3\" does not")));
        view.peers.remove(&node(3));
        assert_eq!(
            why_needed(&view).as_deref(),
            Some("there is no response from \"n3\"")
        );

        let mut view = view_of(me, |state| give_turn(state, 3));
        view.peers.remove(&node(3));
        assert_eq!(why_needed(&view).as_deref(), Some("\"n3\" has the group's turn"));
        pass(&mut view, REQUEST.turn_ms);
        assert!(why_needed(&view).is_some(), "n3 has not returned in its turn");
    }
}

#[test]
fn the_messages_of_the_command_keep_their_form() {
    use protocol::{Answer, Call};
    let call = r#"{"Stop":{"wait_ms":60000,"turn_ms":30000,"later":1}}"#;
    assert_eq!(serde_json::from_str::<Call>(call).unwrap(), Call::Stop(REQUEST));
    assert_eq!(serde_json::to_string(&Call::DryRun).unwrap(), r#""DryRun""#);
    let answers = r#"[{"Progress":{"activity":"a","warnings":["w"]}},"ShuttingDown",{"Needed":null}]"#;
    let read: Vec<Answer> = serde_json::from_str(answers).unwrap();
    assert_eq!(serde_json::to_string(&read).unwrap(), answers);
}

fn without_slot_copies(view: &mut MemberView) {
    for peer in view.peers.values_mut() {
        peer.status.has_slot_copies = false;
    }
}

#[test]
fn a_primary_with_the_turn_keeps_slots_that_no_standby_has() {
    let stop_with = |request: StopRequest| {
        let mut view = view_of(1, |state| {
            give_turn(state, if request.wait_ms == 0 { 3 } else { 1 })
        });
        view.wall = PgTimestamp(1);
        without_slot_copies(&mut view);
        let (mut stop, proposed) = begin(&mut view, request);
        assert_eq!((stop.step, proposed), (StopStep::Switchover, vec![]));
        view.turn = view.turn.map(|(turn, _)| (turn, Millis(30_000)));
        pass(&mut view, 30_000);
        let proposed = advance(&mut stop, &mut view);
        (proposed, stop.warnings.concat())
    };
    let (proposed, warning) = stop_with(REQUEST);
    assert!(
        proposed.is_empty() && warning.contains("The group waits"),
        "{warning}"
    );
    let (proposed, warning) = stop_with(StopRequest {
        wait_ms: 0,
        ..REQUEST
    });
    assert!(proposed.len() == 1 && warning.contains("although"), "{warning}");
}

#[test]
fn the_group_waits_for_slots_only_during_the_primarys_turn() {
    let waits = |view: &MemberView| turn::waits_for_slots(view, view.state.as_ref().unwrap(), node(1));
    let mut view = view_of(2, |state| give_turn(state, 1));
    assert!(!waits(&view));
    without_slot_copies(&mut view);
    assert!(waits(&view));
    pass(&mut view, REQUEST.turn_ms);
    assert!(!waits(&view));
    let mut view = view_of(2, |state| give_turn(state, 3));
    without_slot_copies(&mut view);
    assert!(!waits(&view));
}

#[test]
fn a_primary_that_waits_for_no_turn_takes_a_free_one_for_its_slots() {
    let request = StopRequest {
        wait_ms: 0,
        turn_ms: 0,
    };
    assert!(!takes_turn(&begin(&mut view_of(1, |_| {}), request).1));
    for (me, takes_it) in [(1, true), (2, false)] {
        let mut view = view_of(me, |_| {});
        without_slot_copies(&mut view);
        assert_eq!(takes_turn(&begin(&mut view, request).1), takes_it);
    }
}
