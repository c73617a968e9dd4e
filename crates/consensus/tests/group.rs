//! Several members in one process, with a network that delivers everything and disks that keep what is durable.
#![expect(
    clippy::unwrap_used,
    clippy::panic,
    reason = "a test may stop at the first surprise"
)]

use std::collections::{BTreeMap, VecDeque};

use pg_ha_consensus::fragment::MESSAGE_MAX_BYTES;
use pg_ha_consensus::{
    Applied, Bootstrap, Consensus, ConsensusError, Options, Output, Record, bootstrap, bootstrap_records,
    force,
};
use pg_ha_model::group::{
    Command, GroupState, Member, MemberChange, MemberId, MemberKind, PrimaryState, RaftRole, SyncRule, WalEnd,
};
use pg_ha_model::{Lsn, NodeId, PgTimestamp, Timeline};

fn node(number: u32) -> NodeId {
    NodeId::new(number).unwrap()
}

fn member(number: u32, incarnation: u32) -> Member {
    Member {
        id: MemberId {
            node: node(number),
            incarnation,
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

fn bootstrapped() -> GroupState {
    bootstrap(Bootstrap {
        group: 77,
        generation: 1,
        member: member(1, 1),
        wal: WalEnd {
            timeline: Timeline(1),
            lsn: Lsn(100),
        },
        at: PgTimestamp(0),
        reason: "founded".to_owned(),
    })
    .unwrap()
}

/// The records as a disk has them: encoded.
#[derive(Default)]
struct Disk(Vec<Vec<u8>>);

impl Disk {
    fn read(&self) -> Vec<Record> {
        self.0
            .iter()
            .map(|bytes| Record::decode(bytes).unwrap())
            .collect()
    }

    fn append(&mut self, records: &[Record]) {
        self.0.extend(records.iter().map(Record::encode));
    }
}

struct Group {
    members: BTreeMap<MemberId, Consensus>,
    disks: BTreeMap<MemberId, Disk>,
    net: VecDeque<(MemberId, MemberId, Vec<u8>)>,
    applied: BTreeMap<MemberId, Vec<Applied>>,
    partitioned: Vec<MemberId>,
    delivered: Vec<Vec<u8>>,
    options: Options,
}

impl Group {
    fn new(options: Options) -> Group {
        let mut group = Group {
            members: BTreeMap::new(),
            disks: BTreeMap::new(),
            net: VecDeque::new(),
            applied: BTreeMap::new(),
            partitioned: Vec::new(),
            delivered: Vec::new(),
            options,
        };
        let id = member(1, 1).id;
        let mut disk = Disk::default();
        disk.append(&bootstrap_records(&bootstrapped()));
        group.disks.insert(id, disk);
        group.boot(id);
        group
    }

    fn boot(&mut self, id: MemberId) {
        let records = self.disks.entry(id).or_default().read();
        let (member, output) = Consensus::start(id, self.options, records).unwrap();
        self.members.insert(id, member);
        self.perform(id, output);
    }

    fn perform(&mut self, id: MemberId, mut output: Output) {
        loop {
            for envelope in output.send {
                self.net.push_back((id, envelope.to, envelope.bytes));
            }
            self.applied.entry(id).or_default().extend(output.applied);
            let Some(persist) = output.persist else { return };
            let disk = self.disks.entry(id).or_default();
            if persist.rewrite {
                disk.0.clear();
            }
            disk.append(&persist.records);
            output = self
                .members
                .get_mut(&id)
                .unwrap()
                .persisted(persist.number)
                .unwrap();
        }
    }

    fn deliver_all(&mut self) {
        while let Some((from, to, bytes)) = self.net.pop_front() {
            if self.partitioned.contains(&from) || self.partitioned.contains(&to) {
                continue;
            }
            let Some(member) = self.members.get_mut(&to) else {
                continue;
            };
            let output = member.receive(&bytes).unwrap();
            self.delivered.push(bytes);
            self.perform(to, output);
        }
    }

    fn ticks(&mut self, count: usize) {
        for _ in 0..count {
            let ids: Vec<MemberId> = self.members.keys().copied().collect();
            for id in ids {
                let output = self.members.get_mut(&id).unwrap().tick().unwrap();
                self.perform(id, output);
            }
            self.deliver_all();
        }
    }

    fn leader(&self) -> Option<MemberId> {
        self.members
            .iter()
            .filter(|(id, member)| member.is_leader() && !self.partitioned.contains(id))
            .max_by_key(|(_, member)| member.term())
            .map(|(id, _)| *id)
    }

    /// Proposes at any member until it is decided.
    fn decide(&mut self, at: MemberId, command: Command) {
        for _ in 0..100 {
            match self.members.get_mut(&at).unwrap().propose(&command) {
                Ok(output) => {
                    self.perform(at, output);
                    self.deliver_all();
                    self.ticks(1);
                    return;
                }
                Err(ConsensusError::NoLeader) => self.ticks(1),
                Err(fault) => panic!("{command:?}: {fault}"),
            }
        }
        panic!("no leader takes {command:?}");
    }

    fn state(&self, id: MemberId) -> &GroupState {
        self.members[&id].state().unwrap()
    }

    fn join(&mut self, number: u32, incarnation: u32) -> MemberId {
        let new = member(number, incarnation);
        self.boot(new.id);
        let at = self.leader().unwrap();
        self.decide(at, Command::AddLearner(new.clone()));
        self.ticks(10);
        assert!(self.members[&self.leader().unwrap()].has_caught_up(new.id));
        self.decide(self.leader().unwrap(), Command::PromoteLearner(new.id));
        self.ticks(5);
        new.id
    }
}

fn three() -> (Group, [MemberId; 3]) {
    let mut group = Group::new(Options::default());
    group.deliver_all();
    let second = group.join(2, 1);
    let third = group.join(3, 1);
    (group, [member(1, 1).id, second, third])
}

#[test]
fn a_lone_member_is_its_own_quorum_without_a_tick() {
    let group = Group::new(Options::default());
    assert_eq!(group.leader(), Some(member(1, 1).id));
}

#[test]
fn members_join_as_learners_and_agree() {
    let (mut group, [one, two, three]) = three();
    let value = "3s".to_owned();
    let command = Command::SetSetting {
        name: "lease_duration".to_owned(),
        value,
    };
    group.decide(three, command.clone());
    group.ticks(3);
    for id in [one, two, three] {
        assert_eq!(group.state(id), group.state(one));
        assert_eq!(group.state(id).settings.lease_duration.0, 3000);
        let seen = group.applied[&id]
            .iter()
            .filter(|applied| matches!(applied, Applied::Command { command: found, .. } if *found == command))
            .count();
        assert_eq!(seen, 1, "{id} was told {seen} times");
    }
    assert_eq!(group.state(two).voters().count(), 3);
}

#[test]
fn leadership_leaves_the_primary() {
    let (mut group, [one, ..]) = three();
    group.ticks(60);
    assert_ne!(group.leader(), Some(one));
    assert!(group.leader().is_some());
}

#[test]
fn a_member_that_was_away_catches_up_by_snapshot() {
    let mut group = Group::new(Options {
        compact_after: 8,
        ..Options::default()
    });
    group.deliver_all();
    let two = group.join(2, 1);
    let three = group.join(3, 1);
    group.ticks(60);
    group.partitioned = vec![three];
    let at = group.leader().unwrap();
    for priority in 0..40 {
        group.decide(
            at,
            Command::SetMember {
                node: node(2),
                change: pg_ha_model::group::MemberChange::Priority(priority),
            },
        );
    }
    group.partitioned.clear();
    group.ticks(40);
    assert_eq!(group.state(three).members[&two.node].priority, 39);
    let restored = |applied: &Applied| matches!(applied, Applied::Restored { .. });
    assert!(group.applied[&three].iter().any(restored));
    // The file stays short, and a restart finds the same.
    assert!(group.disks[&three].0.len() < 60);
    let before = group.state(three).clone();
    group.boot(three);
    assert_eq!(*group.state(three), before);
}

#[test]
fn what_was_decided_survives_a_restart_of_all() {
    let (mut group, members) = three();
    group.decide(members[1], Command::SetPaused(true));
    group.ticks(3);
    for id in members {
        group.boot(id);
        assert!(group.state(id).paused, "{id} forgot");
    }
    group.ticks(40);
    assert!(group.leader().is_some());
}

#[test]
fn a_member_that_lost_its_state_comes_back_as_another_incarnation() {
    let (mut group, [_, two, three]) = three();
    group.ticks(60);
    group.members.remove(&three);
    group.disks.remove(&three);
    let at = group.leader().unwrap();
    group.decide(at, Command::RemoveMember(three));
    // Not under its old vote.
    let refused = group
        .members
        .get_mut(&at)
        .unwrap()
        .propose(&Command::AddLearner(member(3, 1)));
    assert!(matches!(refused, Err(ConsensusError::Rejected(_))));
    let again = group.join(3, 2);
    assert_eq!(group.state(two).members[&node(3)].id, again);
    assert_eq!(group.state(again).voters().count(), 3);
}

#[test]
fn a_member_without_state_is_renewed_in_one_step() {
    let (mut group, [_, two, three]) = three();
    group.ticks(60);
    group.members.remove(&three);
    group.disks.remove(&three);
    let at = group.leader().unwrap();
    group.decide(at, Command::RenewMember(three));
    let renewed = group.state(two).members[&node(3)].clone();
    assert_eq!(renewed.id, member(3, 2).id);
    assert_eq!(renewed.raft_role, RaftRole::Learner);
    assert_eq!(group.state(two).voters().count(), 2);
    // It starts without state and receives a snapshot.
    group.boot(renewed.id);
    group.ticks(10);
    let at = group.leader().unwrap();
    assert!(group.members[&at].has_caught_up(renewed.id));
    group.decide(at, Command::PromoteLearner(renewed.id));
    group.ticks(5);
    assert_eq!(group.state(renewed.id).voters().count(), 3);
    // A restart finds the same members.
    group.boot(two);
    group.ticks(60);
    assert_eq!(group.state(two), group.state(renewed.id));
    assert!(group.leader().is_some());
    let refused = group
        .members
        .get_mut(&at)
        .unwrap()
        .propose(&Command::RenewMember(three));
    assert!(
        matches!(refused, Err(ConsensusError::Rejected(_))),
        "a second time"
    );
}

#[test]
fn a_change_of_primary_takes_its_steps() {
    let (mut group, [one, two, three]) = three();
    let epoch = group.state(one).epoch;
    let depose = Command::Depose {
        epoch,
        wanted: None,
        reason: "test".to_owned(),
    };
    group.decide(two, depose.clone());
    group.ticks(2);
    let refused = group.members.get_mut(&two).unwrap().propose(&depose);
    assert!(
        matches!(refused, Err(ConsensusError::Rejected(_))),
        "a second time"
    );
    let epoch = group.state(two).epoch;
    let rule = SyncRule::of(pg_ha_model::group::SyncPolicy::Quorum, three.node, &[two.node], 1);
    group.decide(
        two,
        Command::Choose {
            epoch,
            node: three.node,
            at_least: WalEnd {
                timeline: Timeline(1),
                lsn: Lsn(500),
            },
            source: None,
            rule: rule.clone(),
        },
    );
    group.ticks(2);
    assert!(matches!(
        group.state(one).primary_state,
        PrimaryState::Chosen {
            timeline: Timeline(2),
            ..
        }
    ));
    // Until it is confirmed, the commits are where the old rule says.
    assert_eq!(group.state(one).coverage[0].primary, one.node);
    group.decide(
        three,
        Command::Confirm {
            epoch,
            node: three.node,
            timeline: Timeline(2),
            start: Lsn(500),
            at: PgTimestamp(5),
            rule: rule.clone(),
        },
    );
    group.ticks(2);
    let state = group.state(one);
    assert_eq!(state.confirmed(), Some(three.node));
    assert_eq!((&state.coverage, state.history.len()), (&vec![rule], 2));
    assert_eq!(state.history[1].reason, "test");
    // A member that commits are on cannot leave.
    let leave = group
        .members
        .get_mut(&one)
        .unwrap()
        .propose(&Command::RemoveMember(two));
    assert!(matches!(leave, Err(ConsensusError::Rejected(_))));
}

#[test]
fn generations_do_not_mix() {
    let (mut group, [one, two, three]) = three();
    let wal = WalEnd {
        timeline: Timeline(1),
        lsn: Lsn(900),
    };
    let forced = force(group.state(two), two.node, wal, "by hand").unwrap();
    assert_eq!(forced.epoch.generation, 2);
    assert_eq!(forced.detached.len(), 2);
    // Independent forced promotions share no timelines with each other or with the stale generation.
    let apart = force(group.state(three), three.node, wal, "by hand").unwrap();
    assert!(apart.last_timeline > forced.last_timeline.max(Timeline(forced.last_timeline.0 + 8)));
    assert!(forced.last_timeline > Timeline(group.state(two).last_timeline.0 + 8));
    let founder = forced.founder;
    let (mut lone, _) = Consensus::start(founder, Options::default(), bootstrap_records(&forced)).unwrap();
    // Messages of the stale generation are rejected with a specific error.
    group.ticks(1);
    let leader = group.leader().unwrap();
    let output = group.members.get_mut(&leader).unwrap().tick().unwrap();
    let heartbeat = output.send.iter().find(|envelope| envelope.to != leader).unwrap();
    assert!(matches!(
        lone.receive(&heartbeat.bytes),
        Err(ConsensusError::OtherGeneration { .. } | ConsensusError::OtherMember(_))
    ));
    assert_eq!(lone.state().unwrap().voters().count(), 1);
    let _ = (one, three);
}

#[test]
fn damage_is_noticed() {
    let (group, [_, two, _]) = three();
    let records = group.disks[&two].read();
    let entries: Vec<usize> = (0..records.len())
        .filter(|index| matches!(records[*index], Record::Entry(_)))
        .collect();
    let mut holed = records.clone();
    holed.remove(entries[entries.len() / 2]);
    assert!(matches!(
        Consensus::start(two, Options::default(), holed),
        Err(ConsensusError::Damaged(_))
    ));
}

#[test]
fn a_write_that_is_torn_before_its_hard_state_is_no_damage() {
    let (group, [_, two, _]) = three();
    let mut records = group.disks[&two].read();
    let last = records.iter().rev().find_map(|record| match record {
        Record::Entry(entry) => Some(entry.clone()),
        _ => None,
    });
    let mut entry = last.unwrap();
    let (old_term, commit) = (entry.term, entry.index);
    (entry.index, entry.term) = (entry.index + 1, old_term + 1);
    entry.command.clear();
    entry.membership = false;
    records.push(Record::Entry(entry));
    let (member, _) = Consensus::start(two, Options::default(), records.clone()).unwrap();
    assert_eq!(member.term(), old_term + 1);

    // No write leaves an older term behind its entries.
    records.push(Record::HardState {
        term: old_term,
        vote: None,
        commit,
    });
    assert!(matches!(
        Consensus::start(two, Options::default(), records),
        Err(ConsensusError::Damaged(_))
    ));
}

/// Lets the third member miss `entries` entries, each with a DSN of `length` bytes, and returns the messages it is then sent.
fn messages_after_absence(group: &mut Group, away: MemberId, entries: usize, length: usize) -> Vec<Vec<u8>> {
    group.ticks(60);
    group.partitioned = vec![away];
    group.ticks(60);
    for round in 0..entries {
        let change = pg_ha_model::group::MemberChange::Dsn(format!("{round:length$}"));
        let node = node(1 + round as u32 % 3);
        group.decide(group.leader().unwrap(), Command::SetMember { node, change });
    }
    group.partitioned.clear();
    group.delivered.clear();
    group.ticks(60);
    assert_eq!(group.state(away), group.state(group.leader().unwrap()));
    std::mem::take(&mut group.delivered)
}

#[test]
fn missed_entries_are_sent_in_messages_that_fit_a_packet() {
    for (entries, length) in [(700, 60), (30, 8192)] {
        let (mut group, [.., three]) = three();
        let messages = messages_after_absence(&mut group, three, entries, length);
        assert!(messages.iter().map(Vec::len).sum::<usize>() > entries * length);
        assert!(messages.iter().all(|bytes| bytes.len() <= MESSAGE_MAX_BYTES));
    }
}

#[test]
fn a_demoted_leader_hands_its_office_on() {
    let (mut group, [one, two, three]) = three();
    group.ticks(100);
    assert_eq!(group.leader(), Some(two));
    for (id, region) in [(one, "east"), (two, "west"), (three, "east")] {
        let change = MemberChange::Region(region.to_owned());
        group.decide(
            two,
            Command::SetMember {
                node: id.node,
                change,
            },
        );
    }
    // Without a tick, so that the leader has no chance to leave first.
    let decide = |group: &mut Group, command: Command| {
        let output = group.members.get_mut(&two).unwrap().propose(&command).unwrap();
        group.perform(two, output);
        group.deliver_all();
    };
    let (name, value) = ("failover_scope".to_owned(), "region".to_owned());
    decide(&mut group, Command::SetSetting { name, value });
    let confirmation = group.state(one).confirm_voters().unwrap();
    decide(&mut group, confirmation);
    decide(&mut group, Command::DemoteVoter(two));
    assert_eq!(
        (group.leader(), group.state(two).voters().count()),
        (Some(two), 2)
    );
    group.ticks(5);
    assert_eq!(group.leader(), Some(three));
}
