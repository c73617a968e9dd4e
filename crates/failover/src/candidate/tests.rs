//! Tests of candidate selection, and fixtures for small groups.

use super::*;
use crate::health::PrimaryHealth;
use crate::impairment::Impairment;
use pg_ha_model::group::{GroupSettings, HistoryRow, MemberId, RaftRole, SyncPolicy};
use pg_ha_model::{Epoch, PgTimestamp};

pub(crate) fn node(number: u32) -> NodeId {
    NodeId::new(number).unwrap()
}

pub(crate) fn member(number: u32, region: &str, priority: u32) -> (NodeId, Member) {
    let id = MemberId {
        node: node(number),
        incarnation: 1,
    };
    let member = Member {
        id,
        name: format!("n{number}"),
        kind: MemberKind::Data,
        raft_role: RaftRole::Voter,
        dsn: String::new(),
        region: region.to_owned(),
        priority,
        nofailover: false,
        noloadbalance: false,
        nosync: false,
    };
    (id.node, member)
}

const VACANT: PrimaryState = PrimaryState::Vacant {
    clean: None,
    wanted: None,
};

/// The choice after n1, the primary in region "eu", is lost and the others have reported all its WAL.
fn chosen(members: &[(NodeId, Member)], without_copies: &[NodeId]) -> NodeId {
    match with_view(members, VACANT, without_copies, |view| view.choose().unwrap()) {
        Command::Choose { node, .. } => node,
        other => panic!("{other:?}"),
    }
}

#[test]
fn wal_on_a_later_timeline_counts_as_lag_in_full() {
    let group = [member(1, "", 100), member(2, "", 100), member(3, "", 100)];
    let allowed = |written: u64| {
        with_view(&group, VACANT, &[], |view| {
            let (mut state, mut heard) = (view.state.clone(), view.peers.clone());
            state.coverage = vec![SyncRule::of(SyncPolicy::Async, node(2), &[], 0)];
            let mut row = state.history[0].clone();
            (row.node, row.timeline, row.start) = (node(2), Timeline(2), Lsn(500));
            state.history.push(row);
            // The last primary announced a position on its own timeline, which no remaining member has.
            heard.remove(&node(2));
            for heard in heard.values_mut() {
                heard.status.primary_end = WalEnd {
                    timeline: Timeline(2),
                    lsn: Lsn(500 + written),
                };
            }
            let view = FailoverView {
                state: &state,
                peers: &heard,
                ..*view
            };
            let end = heard[&node(3)].status.end.unwrap();
            view.lag_allowed(end, end)
        })
    };
    assert!(allowed(1000));
    assert!(!allowed(2 << 20));
}

#[test]
fn under_async_a_standby_that_cannot_detach_counts_once_it_knows_the_epoch() {
    let group = [member(1, "", 100), member(2, "", 100), member(3, "", 100)];
    let obstacle = |stalled: bool, epoch: u64| {
        with_view(&group, VACANT, &[], |view| {
            let (mut state, mut peers) = (view.state.clone(), view.peers.clone());
            state.coverage = vec![SyncRule::of(SyncPolicy::Async, node(1), &[], 0)];
            let status = &mut peers.get_mut(&node(3)).unwrap().status;
            (status.report, status.epoch.number) = (None, epoch);
            let impairment = Impairment {
                reason: "its walreceiver is stopped".to_owned(),
                cannot_vote: false,
                cannot_serve: false,
                stalled,
            };
            let view = FailoverView {
                state: &state,
                peers: &peers,
                now: Millis(6000),
                impairments: &[(node(3), impairment)].into(),
                ..*view
            };
            view.choose().err()
        })
    };
    assert_eq!(obstacle(true, 2), None);
    assert_eq!(
        obstacle(true, 1),
        Some(Obstacle::NoMajority),
        "it may still grant"
    );
    assert_eq!(obstacle(false, 2), Some(Obstacle::NoMajority), "it will report");
}

/// Runs `test` on the view of a group whose first member is or was primary.
pub(crate) fn with_view<T>(
    members: &[(NodeId, Member)],
    primary_state: PrimaryState,
    without_copies: &[NodeId],
    test: impl Fn(&FailoverView<'_>) -> T,
) -> T {
    let epoch = Epoch {
        generation: 1,
        number: 2,
    };
    let others: Vec<NodeId> = members.iter().map(|(node, _)| *node).skip(1).collect();
    let end = WalEnd {
        timeline: Timeline(1),
        lsn: Lsn(500),
    };
    let state = GroupState {
        group: 1,
        founder: members[0].1.id,
        members: members.iter().cloned().collect(),
        incarnations: BTreeMap::new(),
        detached: Vec::new(),
        epoch,
        primary_state,
        reason: String::new(),
        last_timeline: Timeline(1),
        coverage: vec![SyncRule::of(SyncPolicy::Quorum, node(1), &others, 1)],
        floor: WalEnd::default(),
        sync_plan: 0,
        settings: GroupSettings::default(),
        lease_ceiling: Millis(2000),
        paused: false,
        switchover: None,
        schedule: None,
        entries: Default::default(),
        history: vec![HistoryRow {
            epoch,
            node: node(1),
            node_name: "n1".to_owned(),
            timeline: Timeline(1),
            start: Lsn(1),
            started_at: PgTimestamp(0),
            reason: String::new(),
        }],
    };
    let report = PositionReport {
        epoch,
        end: Some(end),
        drained: false,
    };
    let status = Status {
        epoch,
        condition: Condition::Detached,
        end: Some(end),
        drained: false,
        replayed: end.lsn,
        report: Some(report),
        lease_left: Millis(0),
        primary_health: PrimaryHealth::Gone,
        primary_end: end,
        upstream: None,
        timelines: Vec::new(),
        has_slot_copies: true,
        streams: false,
    };
    let heard = |node: NodeId| {
        let heard = PeerStatus {
            at: Millis(5000),
            status: Status {
                has_slot_copies: !without_copies.contains(&node),
                condition: if state.primary() == Some(node) {
                    Condition::Primary
                } else {
                    Condition::Detached
                },
                ..status.clone()
            },
            refused: false,
        };
        (node, heard)
    };
    let gone = usize::from(state.primary().is_none());
    let present = members.iter().map(|(node, _)| *node).skip(gone);
    let view = FailoverView {
        state: &state,
        peers: &present.map(heard).collect(),
        now: Millis(5000),
        since: Millis(1000),
        failures: &BTreeMap::new(),
        impairments: &BTreeMap::new(),
        damaged: &BTreeSet::new(),
        progress: &BTreeMap::new(),
        ports: &Ports::default(),
    };
    test(&view)
}

#[test]
fn a_switchover_waits_for_the_old_primary_only_if_commits_or_wal_depend_on_it() {
    let group = [member(1, "", 100), member(2, "", 100), member(3, "", 100)];
    let vacant = PrimaryState::Vacant {
        clean: Some(WalEnd {
            timeline: Timeline(1),
            lsn: Lsn(400),
        }),
        wanted: Some(node(2)),
    };
    let waits = |members: usize, sync_count: u32, drained: bool| {
        with_view(&group[..members], vacant.clone(), &[], |view| {
            let (mut state, mut heard) = (view.state.clone(), view.peers.clone());
            state.settings.sync_count = sync_count;
            for report in heard.values_mut().filter_map(|peer| peer.status.report.as_mut()) {
                report.drained = drained;
            }
            // The old primary was heard a moment ago, and is restarting.
            let mut old = heard[&node(2)].clone();
            old.status.report = None;
            heard.insert(node(1), old);
            let view = FailoverView {
                state: &state,
                peers: &heard,
                since: view.now,
                ..*view
            };
            match view.choose() {
                Ok(_) => false,
                Err(Obstacle::Grace { .. }) => true,
                Err(other) => panic!("{other:?}"),
            }
        })
    };
    assert!(!waits(3, 1, true));
    assert!(waits(3, 1, false), "it may have more WAL");
    assert!(waits(3, 2, true), "it is the second standby");
    assert!(waits(2, 1, true), "it is the only standby");
}

#[test]
fn a_switchover_without_a_name_does_not_end_with_the_old_primary() {
    let group = [member(1, "", 200), member(2, "", 100)];
    let end = WalEnd {
        timeline: Timeline(1),
        lsn: Lsn(400),
    };
    let vacant = PrimaryState::Vacant {
        clean: Some(end),
        wanted: None,
    };
    let choice = |has_reported: bool| {
        with_view(&group, vacant.clone(), &[], |view| {
            let mut heard = view.peers.clone();
            heard.insert(node(1), heard[&node(2)].clone());
            let standby = &mut heard.get_mut(&node(2)).unwrap().status;
            standby.report = standby.report.filter(|_| has_reported);
            let view = FailoverView {
                peers: &heard,
                ..*view
            };
            view.choose().map(|command| match command {
                Command::Choose { node, .. } => node,
                other => panic!("{other:?}"),
            })
        })
    };
    assert_eq!(choice(true), Ok(node(2)));
    assert!(matches!(choice(false), Err(Obstacle::Grace { .. })));
}

#[test]
fn under_sync_strict_a_member_that_keeps_a_standby_is_preferred() {
    let mut group = [member(1, "", 100), member(2, "", 200), member(3, "", 100)];
    group[2].1.nosync = true;
    let chosen = |sync_strict: bool| {
        with_view(&group, VACANT, &[], |view| {
            let mut state = view.state.clone();
            state.settings.sync_strict = sync_strict;
            match (FailoverView {
                state: &state,
                ..*view
            })
            .choose()
            {
                Ok(Command::Choose { node, .. }) => node,
                other => panic!("{other:?}"),
            }
        })
    };
    assert_eq!([false, true].map(chosen), [node(2), node(3)]);
}

#[test]
fn slot_copies_are_preferred_but_not_required() {
    let group = [member(1, "eu", 100), member(2, "eu", 101), member(3, "eu", 100)];
    assert_eq!(chosen(&group, &[]), node(2));
    assert_eq!(chosen(&group, &[node(2)]), node(3));
    assert_eq!(chosen(&group, &[node(2), node(3)]), node(2));
}

#[test]
fn failover_stays_in_the_region_unless_a_priority_says_otherwise() {
    let group = |priority| {
        [
            member(1, "eu", 100),
            member(2, "us", priority),
            member(3, "eu", 100),
        ]
    };
    assert_eq!(chosen(&group(100), &[]), node(3));
    assert_eq!(chosen(&group(101), &[]), node(2));
    let away = [member(1, "eu", 100), member(2, "us", 100), member(3, "eu", 0)];
    assert_eq!(chosen(&away, &[]), node(2), "better there than nowhere");
}

#[test]
fn force_is_advised_only_where_the_group_has_no_majority() {
    let reason = |size: u32, absent: &[u32]| {
        let group: Vec<_> = (1..=size).map(|number| member(number, "", 100)).collect();
        let confirmed = PrimaryState::Confirmed {
            node: node(1),
            timeline: Timeline(1),
        };
        with_view(&group, confirmed, &[], |view| {
            let mut peers = view.peers.clone();
            peers.insert(node(1), peers[&node(2)].clone());
            peers.retain(|member, _| !absent.contains(&u32::from(member.get())));
            let peers = &peers;
            FailoverView { peers, ..*view }.explain().remove(1).reason
        })
    };
    let with_primary = "no majority would be left without the primary: bring back or replace";
    assert_eq!(reason(3, &[3]), format!("{with_primary} \"n3\""));
    assert_eq!(reason(5, &[4, 5]), format!("{with_primary} \"n4\", \"n5\""));
    for (size, absent, votes) in [(3, &[1, 3][..], "1 of 3"), (5, &[3, 4, 5], "2 of 5")] {
        let reason = reason(size, absent);
        assert!(
            reason.contains(votes) && reason.contains("force => true"),
            "{reason}"
        );
        assert!(reason.ends_with("can lose commits"), "{reason}");
    }
}
