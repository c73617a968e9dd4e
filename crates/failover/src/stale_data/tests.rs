//! Tests of primaries and standbys with stale data.

use pg_ha_model::group::{Command, SyncPolicy, SyncRule};
use pg_ha_model::{Lsn, NodeId, Timeline};

use super::*;
use crate::Controller;
use crate::candidate::Obstacle;
use crate::candidate::tests::{member, node, with_view};
use crate::event::{Action, Input, Order};
use crate::force_promote::{Loss, loss};
use crate::message::{Message, ServerStatus, Standby, Status, Upstream};

const VACANT: PrimaryState = PrimaryState::Vacant {
    clean: None,
    wanted: None,
};

fn primary_is(number: u32) -> PrimaryState {
    PrimaryState::Confirmed {
        node: node(number),
        timeline: Timeline(1),
    }
}

fn at(lsn: u64) -> WalEnd {
    WalEnd {
        timeline: Timeline(1),
        lsn: Lsn(lsn),
    }
}

fn group(size: u32) -> Vec<(NodeId, Member)> {
    (1..=size).map(|number| member(number, "", 100)).collect()
}

/// When a primary that started with WAL up to 500 opened its fence, was demoted, and planned a sync rule.
#[derive(Debug, Default, PartialEq, Eq)]
struct Restarted {
    opened: Option<u64>,
    demoted: Option<u64>,
    planned: Option<u64>,
}

/// A standby that grants the lease from the start: its number, its WAL position, and when it first sends that.
type StandbyScript = (u32, u64, u64);

fn restart(size: u32, standbys: &[StandbyScript]) -> Restarted {
    restart_in(Lsn(0), size, standbys)
}

fn restart_in(segment: Lsn, size: u32, standbys: &[StandbyScript]) -> Restarted {
    with_view(&group(size), primary_is(1), &[], |view| {
        let mut primary = Controller::new(node(1), 7, Millis(0));
        let state = Box::new(view.state.clone());
        let mut actions = primary.step(
            Millis(0),
            Input::Group {
                state,
                leading: false,
            },
        );
        let mut seen = Restarted::default();
        for now in (0..5000).step_by(50) {
            let streams = standbys
                .iter()
                .filter(|(_, end, from)| now >= *from && *end <= segment.0.max(500))
                .map(|(number, end, _)| Standby {
                    node: node(*number),
                    flushed: Lsn(*end),
                });
            let server = ServerStatus {
                done: u64::MAX,
                role: ServerRole::Primary,
                end: at(500),
                segment,
                names: Some(view.state.coverage[0].clone()),
                working: true,
                standbys: streams.collect(),
                ..ServerStatus::unknown()
            };
            let mut inputs = vec![Input::Server(Box::new(server))];
            for (number, end, from) in standbys {
                let from_it = |message| Input::Message {
                    from: node(*number),
                    message,
                };
                inputs.extend(actions.iter().filter_map(|action| match action {
                    Action::Send {
                        to,
                        message:
                            Message::Renew {
                                epoch,
                                instance,
                                sequence,
                                ..
                            },
                    } if *to == node(*number) => Some(from_it(Message::Grant {
                        epoch: *epoch,
                        instance: *instance,
                        sequence: *sequence,
                    })),
                    _ => None,
                }));
                if now >= *from {
                    let status = Status {
                        end: Some(at(*end)),
                        ..view.peers[&node(*number)].status.clone()
                    };
                    inputs.push(from_it(Message::Status(Box::new(status))));
                }
            }
            actions = inputs
                .into_iter()
                .flat_map(|input| primary.step(Millis(now), input))
                .collect();
            for action in &actions {
                let noted = match action {
                    Action::Open { .. } => &mut seen.opened,
                    Action::Order {
                        order: Order::Demote, ..
                    } => &mut seen.demoted,
                    Action::Propose(Command::PlanSync { .. }) => &mut seen.planned,
                    _ => continue,
                };
                noted.get_or_insert(now);
            }
        }
        assert_eq!(primary.has_stale_data(), seen.demoted.is_some());
        seen
    })
}

#[test]
fn a_primary_with_stale_data_accepts_nothing_and_steps_down() {
    let stale = Restarted {
        demoted: Some(350),
        ..Restarted::default()
    };
    assert_eq!(restart(2, &[(2, 900, 300)]), stale);
    // One has no more than it, and another one, which is slower to answer, has.
    assert_eq!(restart(3, &[(2, 500, 0), (3, 900, 300)]), stale);
}

#[test]
fn a_standby_that_has_replayed_a_switch_of_segments_is_not_ahead() {
    let demoted = |end| restart_in(Lsn(1024), 2, &[(2, end, 300)]).demoted;
    assert_eq!(demoted(1024), None);
    assert_eq!(demoted(1032), Some(350));
}

#[test]
fn a_primary_that_restarts_goes_on_once_its_standbys_were_heard() {
    let goes_on = |size, standbys: &[StandbyScript], opened: std::ops::Range<u64>| {
        let seen = restart(size, standbys);
        assert!(seen.opened.is_some_and(|at| opened.contains(&at)), "{seen:?}");
        assert!(seen.planned.is_none_or(|at| Some(at) >= seen.opened), "{seen:?}");
        assert_eq!(seen.demoted, None);
    };
    goes_on(2, &[(2, 500, 300)], 300..400);
    goes_on(3, &[(2, 400, 0), (3, 500, 300)], 300..400);
    // One of them is gone.
    goes_on(3, &[(2, 500, 300)], 300 + 800..300 + 1000);
    // A late position is only logged: by then both servers have commits of their own.
    goes_on(3, &[(2, 500, 0), (3, 900, 3000)], 800..1000);
}

#[test]
fn a_primary_that_restarts_stays_closed_until_a_standby_has_its_wal() {
    let seen = restart(3, &[(2, 400, 0), (3, 499, 0)]);
    assert_eq!((seen.opened, seen.demoted), (None, None));
}

/// A standby's controller after it has observed this server, and the status that it sends.
fn standby_with_status(
    primary_state: PrimaryState,
    server: &ServerStatus,
    size: u32,
) -> (MemberView, Status) {
    with_view(&group(size), primary_state, &[], |view| {
        let mut standby = Controller::new(node(1), 7, Millis(0));
        let state = Box::new(view.state.clone());
        standby.step(
            Millis(0),
            Input::Group {
                state,
                leading: false,
            },
        );
        standby.step(Millis(500), Input::Server(Box::new(server.clone())));
        let status = standby.view.peers[&node(1)].status.clone();
        (standby.view, status)
    })
}

fn detached_standby() -> ServerStatus {
    ServerStatus {
        done: u64::MAX,
        role: ServerRole::Standby,
        end: at(500),
        upstream: Upstream::Detached,
        ..ServerStatus::unknown()
    }
}

#[test]
fn an_incomplete_standby_reports_without_a_position() {
    let reported = |server: &ServerStatus| {
        standby_with_status(VACANT, server, 3)
            .1
            .report
            .map(|report| report.end)
    };
    let whole = detached_standby();
    assert_eq!(reported(&whole), Some(Some(at(500))));
    let incomplete = ServerStatus {
        incomplete: true,
        ..whole.clone()
    };
    assert_eq!(reported(&incomplete), Some(None));
    let parted = ServerStatus {
        comparable: false,
        ..whole.clone()
    };
    assert_eq!(reported(&parted), Some(None));
    let stuck = ServerStatus {
        wal_gone: Some(node(2)),
        ..whole
    };
    assert_eq!(reported(&stuck), Some(None));
}

/// n1 was primary, and its data are yesterday's. n2 is late, and n3, which is away, has the commits of today.
#[test]
fn an_old_primary_with_stale_data_does_not_cover_its_commits() {
    with_view(&group(3), VACANT, &[], |view| {
        let mut leader = MemberView::new(node(2), Millis(0));
        leader.state = Some(view.state.clone());
        leader.peers = view.peers.clone();
        leader.now = view.now;
        let mut old = leader.peers[&node(2)].clone();
        leader.peers.remove(&node(3));
        leader.peers.insert(node(1), old.clone());
        let choice = leader.failover_view().map(|view| view.choose());
        assert!(matches!(choice, Some(Ok(Command::Choose { .. }))), "it has all");

        old.status.end = None;
        if let Some(report) = &mut old.status.report {
            report.end = None;
        }
        leader.peers.insert(node(1), old);
        let view = leader.failover_view().unwrap();
        let obstacle = view.choose().unwrap_err();
        let missing = vec![node(1), node(3)];
        assert_eq!(obstacle, Obstacle::NotCovered { missing });
        let sentence = view.describe(&obstacle);
        assert!(
            sentence.contains("position of \"n1\" is not reliable") && sentence.contains("force => true"),
            "{sentence}"
        );
    });
}

#[test]
fn it_counts_again_when_it_has_what_the_primary_had_since() {
    let incomplete = ServerStatus {
        incomplete: true,
        upstream: Upstream::Node(node(2)),
        ..detached_standby()
    };
    let (mut standby, status) = standby_with_status(primary_is(2), &incomplete, 3);
    assert_eq!(status.end, None);
    assert!(!is_complete(&standby), "nothing was heard of the primary");
    (standby.primary_end, standby.first_primary_end) = (at(501), Some(at(501)));
    assert!(!is_complete(&standby));
    // What the primary writes from then on was not acknowledged before.
    (standby.primary_end, standby.first_primary_end) = (at(9000), Some(at(500)));
    assert!(is_complete(&standby));
    standby.server.comparable = false;
    assert!(!is_complete(&standby), "it has gone on by itself");
}

#[test]
fn wal_removed_on_one_primary_may_come_from_the_next() {
    let stuck = ServerStatus {
        wal_gone: Some(node(2)),
        ..detached_standby()
    };
    let condition = |primary_state, size| standby_with_status(primary_state, &stuck, size).0.condition();
    assert_eq!(condition(primary_is(2), 3), Condition::Diverged);
    assert_eq!(condition(VACANT, 3), Condition::Diverged);
    assert_eq!(condition(primary_is(3), 3), Condition::Detached);
    let rewound = ServerStatus {
        role: ServerRole::Recovering,
        ..stuck.clone()
    };
    assert_eq!(
        standby_with_status(primary_is(2), &rewound, 3).0.condition(),
        Condition::Diverged
    );
    assert_eq!(
        standby_with_status(primary_is(3), &rewound, 3).0.condition(),
        Condition::Recovering
    );
    // By force: it is to be primary as it is.
    let chosen = PrimaryState::Chosen {
        node: node(1),
        timeline: Timeline(17),
        at_least: at(500),
        source: None,
        rule: SyncRule::alone(SyncPolicy::Quorum, node(1)),
    };
    let parted = ServerStatus {
        comparable: false,
        incomplete: true,
        ..stuck.clone()
    };
    let (forced, _) = standby_with_status(chosen, &parted, 1);
    assert_eq!(forced.target_action(), crate::state_table::TargetAction::Promote);
}

#[test]
fn forcing_a_member_with_stale_data_reports_possible_loss() {
    // The commits of n1 may be on n1 alone.
    let loss = |incomplete| {
        let server = ServerStatus {
            incomplete,
            ..detached_standby()
        };
        let (mut old, _) = standby_with_status(VACANT, &server, 2);
        if let Some(state) = &mut old.state {
            state.coverage = vec![SyncRule::alone(SyncPolicy::Quorum, node(1))];
        }
        loss(&old, false, &[])
    };
    assert_eq!(loss(false), Loss::Nothing);
    assert!(matches!(loss(true), Loss::Possible { .. }));
}

#[test]
fn a_log_that_may_be_stale_proves_nothing() {
    let waits_for_me = SyncRule::of(SyncPolicy::Quorum, node(2), &[node(1)], 1);
    let is_complete = |size, rule: &SyncRule, unapplied: Option<SyncRule>| {
        let (mut view, _) = standby_with_status(VACANT, &detached_standby(), size);
        let state = view.state.as_mut().unwrap();
        state.coverage = vec![rule.clone()];
        let mut next = state.clone();
        next.coverage.extend(unapplied);
        loss(&view, false, &[next]) == Loss::Nothing
    };
    let alone = |number| SyncRule::alone(SyncPolicy::Quorum, node(number));
    assert!(is_complete(2, &waits_for_me, None));
    // The other two may have stopped waiting for this standby, or replaced this primary.
    assert!(!is_complete(3, &waits_for_me, None));
    assert!(!is_complete(3, &alone(1), None));
    // This member has stored the new rule, and never heard that it was committed.
    assert!(!is_complete(2, &waits_for_me, Some(alone(2))));
    assert!(is_complete(2, &alone(1), Some(alone(1))));
}
