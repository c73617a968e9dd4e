//! Encoding tests: values round-trip, corrupt bytes are rejected, and nothing panics.
#![expect(clippy::unwrap_used, reason = "a test may stop at the first surprise")]

use pg_ha_consensus::{
    Bootstrap, Consensus, Options, Record, apply, bootstrap, bootstrap_records, decode_command, decode_state,
    encode_command, encode_state,
};
use pg_ha_model::group::{
    Command, GroupState, Member, MemberChange, MemberId, MemberKind, RaftRole, SyncPolicy, SyncRule, WalEnd,
};
use pg_ha_model::{Epoch, Lsn, NodeId, PgTimestamp, Timeline};
use proptest::prelude::*;

fn node(number: u32) -> NodeId {
    NodeId::new(number).unwrap()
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
        dsn: "host=a password=b".to_owned(),
        region: "eu".to_owned(),
        priority: 100,
        nofailover: false,
        noloadbalance: true,
        nosync: false,
    }
}

const END: WalEnd = WalEnd {
    timeline: Timeline(3),
    lsn: Lsn(77),
};

fn commands() -> Vec<Command> {
    let epoch = Epoch {
        generation: 1,
        number: 1,
    };
    let rule = SyncRule::of(SyncPolicy::Quorum, node(1), &[node(2), node(3)], 1);
    vec![
        Command::AddLearner(member(2)),
        Command::PromoteLearner(member(2).id),
        Command::AddLearner(member(3)),
        Command::PromoteLearner(member(3).id),
        Command::SetMember {
            node: node(2),
            change: MemberChange::Dsn("host=c".to_owned()),
        },
        Command::SetMember {
            node: node(2),
            change: MemberChange::NoSync(false),
        },
        Command::PlanSync {
            epoch,
            plan: 0,
            rule: rule.clone(),
        },
        Command::FinishSync {
            epoch,
            plan: 1,
            since: END,
            rule: rule.clone(),
        },
        Command::SetSchedule(Some((Some(node(2)), PgTimestamp(-5)))),
        Command::SetSetting {
            name: "sync_count".to_owned(),
            value: "2".to_owned(),
        },
        Command::SetPaused(true),
        Command::SetEntry {
            key: "parameter.work_mem".to_owned(),
            expected: None,
            value: Some("8MB".to_owned()),
        },
        Command::BeginSwitchover {
            epoch,
            target: Some(node(2)),
        },
        Command::FenceSwitchover { epoch, end: END },
        Command::Depose {
            epoch,
            wanted: None,
            reason: "why".to_owned(),
        },
        Command::CancelSwitchover { epoch },
        Command::AmendChoice {
            epoch,
            rule: rule.clone(),
        },
        Command::Choose {
            epoch: Epoch { number: 2, ..epoch },
            node: node(2),
            at_least: END,
            source: Some(node(3)),
            rule: SyncRule::of(SyncPolicy::Quorum, node(2), &[node(3)], 1),
        },
        Command::Confirm {
            epoch,
            node: node(2),
            timeline: Timeline(4),
            start: Lsn(77),
            at: PgTimestamp(9),
            rule,
        },
        Command::RemoveMember(member(3).id),
        Command::RenewMember(member(3).id),
    ]
}

/// The initial state and the state after each command.
fn states() -> Vec<GroupState> {
    let mut state = bootstrap(Bootstrap {
        group: 5,
        generation: 1,
        member: member(1),
        wal: END,
        at: PgTimestamp(0),
        reason: "founded".to_owned(),
    })
    .unwrap();
    let mut states = vec![state.clone()];
    for command in commands() {
        let before = state.clone();
        if apply(&mut state, &command).is_err() {
            assert_eq!(state, before, "a refusal changes nothing: {command:?}");
        }
        states.push(state.clone());
    }
    states
}

#[test]
fn the_shorter_forms_of_a_stored_state_are_read() {
    let mut state = states().remove(0);
    assert_eq!(state.entries.iter().count(), 0);
    let bare = {
        let bytes = encode_state(&state);
        // Two settings, the flag of the entries, and their count.
        assert!(bytes.ends_with(&[0, 0, 1, 0, 0, 0, 0]));
        bytes[2..bytes.len() - 7].to_vec()
    };
    assert_eq!(
        decode_state(&[&[1, 0x53], &bare[..]].concat()).as_ref(),
        Ok(&state)
    );
    state.entries.replace("key", None, Some("value")).unwrap();
    let entries = encode_state(&state).split_off(2 + bare.len() + 3);
    assert_eq!(
        decode_state(&[&[1, 0x54], &bare[..], &entries].concat()),
        Ok(state)
    );
}

#[test]
fn commands_and_states_round_trip() {
    for command in commands() {
        assert_eq!(decode_command(&encode_command(&command)), Ok(command));
    }
    for state in states() {
        assert_eq!(decode_state(&encode_state(&state)).as_ref(), Ok(&state));
        let record = Record::Snapshot {
            index: 4,
            term: 2,
            state: Box::new(state),
        };
        assert_eq!(Record::decode(&record.encode()), Ok(record));
    }
}

/// The messages that two members exchange while they elect a leader.
fn messages() -> Vec<Vec<u8>> {
    let mut state = states().swap_remove(0);
    apply(&mut state, &Command::AddLearner(member(2))).unwrap();
    apply(&mut state, &Command::PromoteLearner(member(2).id)).unwrap();
    let mut members: Vec<Consensus> = [1, 2]
        .into_iter()
        .map(|number| {
            Consensus::start(member(number).id, Options::default(), bootstrap_records(&state))
                .unwrap()
                .0
        })
        .collect();
    let mut sent = Vec::new();
    for _ in 0..20 {
        let mut in_flight: Vec<(MemberId, Vec<u8>)> = Vec::new();
        for one in &mut members {
            let output = one.tick().unwrap();
            let persisted = output
                .persist
                .map(|persist| one.persisted(persist.number).unwrap());
            let more = persisted.map(|output| output.send).unwrap_or_default();
            in_flight.extend(
                output
                    .send
                    .into_iter()
                    .chain(more)
                    .map(|envelope| (envelope.to, envelope.bytes)),
            );
        }
        while let Some((to, bytes)) = in_flight.pop() {
            sent.push(bytes.clone());
            let one = members.iter_mut().find(|one| one.me() == to).unwrap();
            let mut output = one.receive(&bytes).unwrap();
            loop {
                in_flight.extend(
                    output
                        .send
                        .into_iter()
                        .map(|envelope| (envelope.to, envelope.bytes)),
                );
                let Some(persist) = output.persist else { break };
                output = one.persisted(persist.number).unwrap();
            }
        }
    }
    assert!(members.iter().any(Consensus::is_leader));
    sent
}

#[test]
fn a_member_survives_any_message() {
    let messages = messages();
    let mut state = states().swap_remove(0);
    apply(&mut state, &Command::AddLearner(member(2))).unwrap();
    apply(&mut state, &Command::PromoteLearner(member(2).id)).unwrap();
    // Each byte of each kind of message changed in several ways, at a member that has no history and at one that leads.
    for me in [1, 2] {
        for message in messages.iter().step_by(3).take(40) {
            for offset in 0..message.len() {
                for change in [1, 0x80, 0xFF] {
                    let mut bytes = message.clone();
                    if let Some(byte) = bytes.get_mut(offset) {
                        *byte ^= change;
                    }
                    let started =
                        Consensus::start(member(me).id, Options::default(), bootstrap_records(&state))
                            .unwrap();
                    let mut target = started.0;
                    let _ = target.receive(&bytes);
                    let _ = target.tick();
                }
            }
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig { failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn corrupt_bytes_never_panic(
        which in any::<prop::sample::Index>(),
        at in any::<prop::sample::Index>(),
        value in any::<u8>(),
        cut in any::<prop::sample::Index>(),
    ) {
        let commands = commands();
        let mut bytes = encode_command(which.get(&commands));
        prop_assert!(decode_command(&bytes[..cut.index(bytes.len())]).is_err());
        let offset = at.index(bytes.len());
        bytes[offset] = value;
        let _ = decode_command(&bytes);
        let states = states();
        let mut bytes = encode_state(which.get(&states));
        prop_assert!(decode_state(&bytes[..cut.index(bytes.len())]).is_err());
        let offset = at.index(bytes.len());
        bytes[offset] = value;
        if let Ok(state) = decode_state(&bytes) {
            // Whatever can be read can be worked with.
            for command in &commands {
                let _ = apply(&mut state.clone(), command);
            }
        }
    }

    #[test]
    fn arbitrary_bytes_never_panic(bytes in prop::collection::vec(any::<u8>(), 0..120)) {
        let _ = decode_command(&bytes);
        let _ = decode_state(&bytes);
        let _ = Record::decode(&bytes);
    }
}
