//! Tests of planned restarts, and of the delayed standby.

use pg_ha_model::group::{Command, DELAYED, Entries, PrimaryState, Turn};
use pg_ha_model::{PgTimestamp, Timeline};

use super::*;
use crate::candidate::FailoverView;
use crate::candidate::tests::{member, node, with_view};
use crate::controller::observe::watch_restart;
use crate::event::Action;
use crate::leader::Leader;
use crate::leader::tests::step;
use crate::switchover::{SwitchoverStart, check_start};

#[test]
fn the_order_follows_the_limits_that_change() {
    let order_for = |next: [i32; 5]| {
        let running = [100, 8, 10, 0, 64];
        let limits = [1, 2, 3].map(|n| (node(n), Limits { running, next })).into();
        // n4 is a witness.
        let order = order(node(1), &[1, 2, 3, 4].map(node), &limits);
        order.into_iter().map(NodeId::get).collect::<Vec<_>>()
    };
    assert_eq!(order_for([100, 8, 10, 0, 64]), [2, 3, 4, 1]);
    assert_eq!(order_for([200, 8, 10, 0, 64]), [2, 3, 4, 1]);
    assert_eq!(order_for([50, 8, 10, 0, 64]), [4, 1, 2, 3]);
    assert_eq!(order_for([50, 16, 10, 0, 64]), [2, 3, 4, 1, 2, 3]);
}

/// Member `me` of a healthy group whose primary is n1, at time 5000.
fn view_of(size: u32, me: u32, plan: &RestartPlan) -> MemberView {
    let group: Vec<_> = (1..=size).map(|n| member(n, "", 100)).collect();
    let confirmed = PrimaryState::Confirmed {
        node: node(1),
        timeline: Timeline(1),
    };
    with_view(&group, confirmed, &[], |view| {
        let mut own = MemberView::new(node(me), Millis(5000));
        let mut state = view.state.clone();
        state.entries = Entries::of([(RestartPlan::KEY.to_owned(), plan.to_string())]).unwrap();
        own.peers = view.peers.clone();
        let standby = own.peers[&node(2)].clone();
        own.peers.insert(node(1), standby);
        for peer in own.peers.values_mut() {
            peer.status.streams = true;
        }
        watch_restart(&mut own, &state);
        own.state = Some(state);
        own
    })
}

fn plan(order: &[u32]) -> RestartPlan {
    RestartPlan::new(
        PgTimestamp(1),
        2,
        false,
        &order.iter().copied().map(node).collect::<Vec<_>>(),
    )
}

#[test]
fn a_member_stops_only_if_the_group_can_spare_it() {
    let mut three = view_of(3, 2, &plan(&[2]));
    assert_eq!(can_spare(&three, node(2), true), Ok(()));
    three.peers.get_mut(&node(3)).unwrap().status.streams = false;
    assert!(
        can_spare(&three, node(2), false)
            .unwrap_err()
            .contains("\"n3\" does not stream")
    );
    three.peers.remove(&node(3));
    for spared in [1, 2, 3] {
        assert_eq!(
            can_spare(&three, node(spared), false),
            Err("there is no response from \"n3\"".to_owned())
        );
    }
    assert_eq!(restart_action(&three, &RestartFacts::default()), None);
    let two = view_of(2, 2, &plan(&[2]));
    assert_eq!(can_spare(&two, node(2), false), Ok(()));
    assert!(can_spare(&two, node(2), true).unwrap_err().contains("two voters"));
}

#[test]
fn a_member_that_would_not_start_ends_the_plan_without_stopping() {
    let plan = plan(&[2, 3, 1]);
    let action = |me, prepared| {
        let mut view = view_of(3, me, &plan);
        let turn = Turn {
            node: node(2),
            requested_at: plan.requested_at,
            timeout: Turn::DEFAULT_TIMEOUT,
        };
        view.turn = Some((turn, view.now));
        let facts = RestartFacts {
            prepared,
            ..RestartFacts::default()
        };
        restart_action(&view, &facts)
    };
    let update = |state, detail| Some(RestartAction::Update(plan.with(state, detail)));
    assert_eq!(action(3, None), None, "it is not its turn");
    assert_eq!(action(2, None), Some(RestartAction::Prepare));
    assert_eq!(action(2, Some(Ok(()))), update(StepState::Draining, ""));
    assert_eq!(
        action(2, Some(Err("no".to_owned()))),
        update(StepState::Failed, "no")
    );
}

#[test]
fn a_restarting_primary_is_replaced_only_when_it_stays_away() {
    let deposed_at = |plan: &RestartPlan, answers: bool| {
        let mut leader = view_of(3, 2, plan);
        let mut task = Leader::default();
        leader.peers.remove(&node(1));
        (5..200).find(|second| {
            leader.now = Millis(second * 1000);
            for peer in leader.peers.values_mut() {
                peer.at = leader.now;
            }
            if answers {
                leader.primary_starting = leader.now;
            }
            let deposes = |action: &Action| matches!(action, Action::Propose(Command::Depose { .. }));
            step(&mut task, &leader).iter().any(deposes)
        })
    };
    assert_eq!(deposed_at(&plan(&[1]), false), Some(5));
    assert_eq!(deposed_at(&plan(&[3]).restarting(7, 0), false), Some(5));
    assert_eq!(deposed_at(&plan(&[1]).restarting(7, 0), false), Some(15));
    assert_eq!(deposed_at(&plan(&[1]).restarting(7, 0), true), Some(125));
}

#[test]
fn a_restarted_primary_is_back_only_when_the_others_see_it_write() {
    use PrimaryHealth::{Gone, Writing};
    let is_seen = |reports: &[(u32, PrimaryHealth)]| {
        let mut primary = view_of(3, 1, &plan(&[1]).restarting(7, 0));
        let known = std::mem::take(&mut primary.peers);
        for (member, health) in reports {
            let mut peer = known[&node(*member)].clone();
            peer.status.primary_health = *health;
            primary.peers.insert(node(*member), peer);
        }
        is_seen_writing(&primary, primary.state.as_ref().unwrap())
    };
    assert!(!is_seen(&[]));
    assert!(!is_seen(&[(2, Gone), (3, Gone)]));
    assert!(!is_seen(&[(2, Writing), (3, Gone)]));
    assert!(is_seen(&[(2, Writing), (3, Writing)]));
    assert!(is_seen(&[(2, Writing)]), "n3 is down");
}

#[test]
fn commits_wait_for_a_restarting_standby_that_has_no_replacement() {
    let expected = |size, restarts: u32, present: &[u32], now| {
        let mut primary = view_of(size, 1, &plan(&[restarts]).restarting(7, 0));
        primary.now = Millis(now);
        let present = present.iter().copied().map(node).collect();
        expected_standbys(&primary, primary.state.as_ref().unwrap(), &present)
    };
    assert_eq!(expected(3, 2, &[3], 6000), []);
    assert_eq!(expected(2, 2, &[], 6000), [node(2)]);
    assert_eq!(expected(3, 1, &[], 6000), [node(2), node(3)]);
    assert_eq!(expected(2, 2, &[], 15_000), []);
}

#[test]
fn a_delayed_standby_is_neither_promoted_nor_waited_for() {
    let group = [member(1, "", 100), member(2, "", 200), member(3, "", 100)];
    let vacant = PrimaryState::Vacant {
        clean: None,
        wanted: Some(node(2)),
    };
    with_view(&group, vacant, &[], |view| {
        let mut state = view.state.clone();
        state.entries = Entries::of([(Entries::member_key(node(2), DELAYED), String::new())]).unwrap();
        let view = FailoverView {
            state: &state,
            ..*view
        };
        let Ok(Command::Choose {
            node: chosen, rule, ..
        }) = view.choose()
        else {
            panic!("nobody was chosen")
        };
        assert_eq!((chosen, rule.standbys), (node(3), vec![]));
        let start = check_start(&view, Some(node(2)), Millis(0), Millis(0));
        assert!(matches!(start, SwitchoverStart::NoTarget(why) if why.contains("recovery_min_apply_delay")));
    });
}

#[test]
fn a_base_backup_outlasts_a_change_of_primary() {
    let cloning = RestartPlan {
        reinit: true,
        ..plan(&[3]).restarting(7, 42)
    };
    let in_next_epoch = |me| {
        let mut view = view_of(3, me, &cloning);
        view.state.as_mut().unwrap().epoch.number += 1;
        view.leading = true;
        view
    };
    let old_data = RestartFacts {
        run: 8,
        data: 42,
        ..RestartFacts::default()
    };
    assert_eq!(restart_action(&in_next_epoch(2), &RestartFacts::default()), None);
    let again = RestartPlan {
        epoch: 3,
        ..cloning.with(StepState::Waiting, "")
    };
    assert_eq!(
        restart_action(&in_next_epoch(3), &old_data),
        Some(RestartAction::Update(again))
    );

    let mut same_epoch = view_of(3, 3, &cloning);
    let Some(RestartAction::Update(failed)) = restart_action(&same_epoch, &old_data) else {
        panic!("the step goes on although the primary works");
    };
    assert_eq!(failed.steps[0].state, StepState::Failed);
    same_epoch.peers.remove(&node(1));
    assert_eq!(
        restart_action(&same_epoch, &old_data),
        None,
        "a failover may follow"
    );
}
