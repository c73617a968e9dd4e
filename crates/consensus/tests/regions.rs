//! The state machine's rules about regions, and the formats that they need.
#![expect(clippy::unwrap_used, reason = "a test may stop at the first surprise")]

use pg_ha_consensus::{
    Bootstrap, CommandError, apply, bootstrap, decode_command, decode_state, encode_command, encode_state,
};
use pg_ha_model::group::{
    Command, GroupState, Member, MemberChange, MemberId, MemberKind, RaftRole, SyncPolicy, SyncRule, WalEnd,
};
use pg_ha_model::{NodeId, PgTimestamp};

fn id(number: u32) -> MemberId {
    MemberId {
        node: NodeId::new(number).unwrap(),
        incarnation: 1,
    }
}

fn member(number: u32, region: &str) -> Member {
    Member {
        id: id(number),
        name: format!("n{number}"),
        kind: MemberKind::Data,
        raft_role: RaftRole::Learner,
        dsn: String::new(),
        region: region.to_owned(),
        priority: 100,
        nofailover: false,
        noloadbalance: false,
        nosync: false,
    }
}

fn set(name: &str, value: &str) -> Command {
    Command::SetSetting {
        name: name.to_owned(),
        value: value.to_owned(),
    }
}

/// Applies a command as it comes out of the log. The state must survive a snapshot, and a refusal change nothing.
fn decide(state: &mut GroupState, command: &Command) -> Result<(), CommandError> {
    let before = state.clone();
    let outcome = apply(state, &decode_command(&encode_command(command)).unwrap());
    assert!(outcome.is_ok() || *state == before, "{command:?}");
    assert_eq!(decode_state(&encode_state(state)).as_ref(), Ok(&*state));
    outcome
}

fn confirm_voters(state: &mut GroupState) {
    let command = state.confirm_voters().unwrap();
    decide(state, &command).unwrap();
}

/// The primary n1 and n2 in the east, n3 and n4 in the west. All vote.
fn two_sites() -> GroupState {
    let mut state = bootstrap(Bootstrap {
        group: 1,
        generation: 1,
        member: member(1, "east"),
        wal: WalEnd::default(),
        at: PgTimestamp(0),
        reason: String::new(),
    })
    .unwrap();
    for (number, region) in [(2, "east"), (3, "west"), (4, "west")] {
        decide(&mut state, &Command::AddLearner(member(number, region))).unwrap();
        decide(&mut state, &Command::PromoteLearner(id(number))).unwrap();
    }
    state
}

#[test]
fn settings_that_are_turned_off_leave_no_trace() {
    let mut state = two_sites();
    let plain = encode_state(&state);
    for (name, on, off) in [
        ("failover_scope", "region", "group"),
        ("sync_region", "other", "any"),
    ] {
        decide(&mut state, &set(name, on)).unwrap();
        assert!(state.uses_regions());
        decide(&mut state, &set(name, off)).unwrap();
        assert_eq!(encode_state(&state), plain);
    }
    assert_eq!(state.confirm_voters(), None);
}

#[test]
fn the_settings_need_regions_and_exclude_each_other() {
    let mut state = two_sites();
    let move_to = |region: &str| Command::SetMember {
        node: id(4).node,
        change: MemberChange::Region(region.to_owned()),
    };
    let lacks_region = |outcome| matches!(outcome, Err(CommandError::NoRegion { .. }));
    decide(&mut state, &move_to("")).unwrap();
    assert!(lacks_region(decide(&mut state, &set("sync_region", "other"))));
    decide(&mut state, &move_to("west")).unwrap();
    decide(&mut state, &set("sync_region", "other")).unwrap();
    assert!(lacks_region(decide(&mut state, &move_to(""))));
    assert!(lacks_region(decide(
        &mut state,
        &Command::AddLearner(member(5, ""))
    )));
    assert!(decide(&mut state, &set("failover_scope", "region")).is_err());
}

#[test]
fn a_vote_moves_only_outside_the_sync_rules_and_after_the_primary_has_applied_the_last_move() {
    let mut state = two_sites();
    let demote = |state: &mut GroupState, number| decide(state, &Command::DemoteVoter(id(number))).is_ok();
    assert!(!demote(&mut state, 3), "all vote by default");
    decide(&mut state, &set("failover_scope", "region")).unwrap();
    let late = state.confirm_voters().unwrap();
    confirm_voters(&mut state);
    assert!(!demote(&mut state, 1) && !demote(&mut state, 2));
    state
        .coverage
        .push(SyncRule::of(SyncPolicy::Quorum, id(1).node, &[id(3).node], 1));
    assert!(!demote(&mut state, 3));
    state.coverage.pop();
    assert!(demote(&mut state, 3) && state.has_held_log(id(3)));
    assert!(decide(&mut state, &late).is_err());
    assert!(!demote(&mut state, 4));
    confirm_voters(&mut state);
    assert!(demote(&mut state, 4));
    confirm_voters(&mut state);
    assert!(decide(&mut state, &Command::PromoteLearner(id(3))).is_err());

    decide(&mut state, &set("failover_scope", "group")).unwrap();
    for number in [3, 4] {
        decide(&mut state, &Command::PromoteLearner(id(number))).unwrap();
        assert!(!state.may_move_vote());
        confirm_voters(&mut state);
    }
    confirm_voters(&mut state);
    assert!(!state.uses_regions());
}

#[test]
fn a_switch_ends_with_a_cancel_or_a_failover() {
    let mut state = two_sites();
    decide(&mut state, &set("failover_scope", "region")).unwrap();
    let (epoch, target) = (state.epoch, id(3).node);
    let switchover = |target| Command::BeginSwitchover { epoch, target };
    assert!(decide(&mut state, &switchover(Some(target))).is_err());
    let depose = Command::Depose {
        epoch,
        wanted: None,
        reason: String::new(),
    };
    for end in [Command::CancelSwitchover { epoch }, depose] {
        decide(&mut state, &Command::BeginRegionSwitch { epoch, target }).unwrap();
        assert_eq!(state.target_region(), Some("west"));
        assert!(decide(&mut state, &switchover(None)).is_err());
        assert!(decide(&mut state, &set("failover_scope", "group")).is_err());
        decide(&mut state, &end).unwrap();
        assert!(!state.should_vote(&member(3, "west")));
    }
}

#[test]
fn a_switch_cannot_be_canceled_once_the_primary_is_deposed() {
    let mut state = two_sites();
    decide(&mut state, &set("failover_scope", "region")).unwrap();
    let (epoch, target) = (state.epoch, id(3).node);
    decide(&mut state, &Command::BeginRegionSwitch { epoch, target }).unwrap();
    decide(
        &mut state,
        &Command::BeginSwitchover {
            epoch,
            target: Some(target),
        },
    )
    .unwrap();
    decide(
        &mut state,
        &Command::Depose {
            epoch,
            wanted: None,
            reason: String::new(),
        },
    )
    .unwrap();
    let epoch = state.epoch;
    assert!(decide(&mut state, &Command::CancelSwitchover { epoch }).is_err());
    assert_eq!(state.switch_target(), Some(target));
}

#[test]
fn a_witness_votes_with_its_region_or_always() {
    let mut state = two_sites();
    decide(&mut state, &set("failover_scope", "region")).unwrap();
    for (number, region, votes) in [(5, "east", true), (6, "west", false), (7, "third", true)] {
        let witness = Member {
            kind: MemberKind::Witness,
            ..member(number, region)
        };
        decide(&mut state, &Command::AddLearner(witness.clone())).unwrap();
        assert_eq!(state.should_vote(&witness), votes, "{region}");
    }
}
