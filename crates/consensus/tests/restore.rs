//! The state machine's rules for a restore of the whole group.
#![expect(clippy::unwrap_used, reason = "a test may stop at the first surprise")]

use pg_ha_consensus::{
    Bootstrap, apply, bootstrap, decode_command, decode_state, encode_command, encode_state, force,
};
use pg_ha_model::group::RestoreCommand::{Begin, Cancel, Finish, Prepare, Seal};
use pg_ha_model::group::{
    Command, GroupState, Member, MemberId, MemberKind, RaftRole, RestoreAttempt, RestoreCommand, Restored,
    WalEnd,
};
use pg_ha_model::{Lsn, NodeId, PgTimestamp, Timeline};

fn node(number: u32) -> NodeId {
    NodeId::new(number).unwrap()
}

fn end(timeline: u32) -> WalEnd {
    WalEnd {
        timeline: Timeline(timeline),
        lsn: Lsn(500),
    }
}

fn member(number: u32) -> Member {
    Member {
        id: MemberId {
            node: node(number),
            incarnation: 1,
        },
        name: format!("n{number}"),
        kind: MemberKind::Data,
        raft_role: RaftRole::Learner,
        dsn: String::new(),
        region: String::new(),
        priority: 100,
        nofailover: false,
        noloadbalance: false,
        nosync: false,
    }
}

/// Whether the log takes a step. The state must survive a snapshot.
fn takes(state: &mut GroupState, step: RestoreCommand) -> bool {
    let command = Command::Restore(step);
    assert_eq!(decode_command(&encode_command(&command)).as_ref(), Ok(&command));
    let is_taken = apply(state, &command).is_ok();
    assert_eq!(decode_state(&encode_state(state)).as_ref(), Ok(&*state));
    is_taken
}

/// n1 is the primary on timeline 3, and has stopped its writes for the first attempt, which is n2's.
fn sealed() -> GroupState {
    let mut state = bootstrap(Bootstrap {
        group: 1,
        generation: 1,
        member: member(1),
        wal: end(3),
        at: PgTimestamp(0),
        reason: String::new(),
    })
    .unwrap();
    apply(&mut state, &Command::AddLearner(member(2))).unwrap();
    apply(&mut state, &Command::PromoteLearner(member(2).id)).unwrap();
    let seal = Seal {
        number: 1,
        epoch: state.epoch,
        end: end(3),
    };
    for step in [Prepare { number: 1 }, begin(1), seal] {
        assert!(takes(&mut state, step), "{step:?}");
    }
    state
}

fn begin(number: u32) -> RestoreCommand {
    Begin {
        number,
        node: node(2),
    }
}

fn finish(number: u32, timeline: u32) -> RestoreCommand {
    Finish {
        number,
        timeline: Timeline(timeline),
    }
}

#[test]
fn an_attempt_is_either_finished_or_canceled() {
    let mut finished = sealed();
    assert!(!takes(&mut finished, Prepare { number: 2 }));
    assert!(!takes(&mut finished, finish(1, 3)), "the timeline is used");
    assert!(takes(&mut finished, finish(1, 11)));
    assert!(!takes(&mut finished, Cancel { number: 1 }));
    assert_eq!(Restored::unconfirmed(&finished).unwrap().node, node(2));
    assert!(finished.primary().is_none() && finished.floor > end(10));

    let mut canceled = sealed();
    assert!(takes(&mut canceled, Cancel { number: 1 }));
    for late in [finish(1, 11), begin(1), Prepare { number: 1 }, begin(2)] {
        assert!(!takes(&mut canceled, late), "{late:?}");
    }
    assert_eq!(canceled.confirmed(), Some(node(1)));
    assert!(!RestoreAttempt::last(&canceled).stops_writes() && Restored::of(&canceled).is_none());
}

#[test]
fn force_cancels_an_attempt_and_refuses_the_abandoned_history() {
    let mut state = sealed();
    let forced = force(&state, node(1), end(3), "").unwrap();
    assert!(!RestoreAttempt::last(&forced).is_open());
    assert!(takes(&mut state, finish(1, 11)));
    assert!(force(&state, node(1), end(3), "").is_err());
    assert!(force(&state, node(2), end(11), "").is_ok());
}
