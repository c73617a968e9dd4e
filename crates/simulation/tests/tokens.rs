//! A write set's token among groups whose streams are late, stall, repeat and are cut, and which restart and are parted.

use std::collections::BTreeSet;

use pg_ha_model::Millis;
use pg_ha_replication::consistency::followers::Followers;
use pg_ha_replication::consistency::handover::{Handover, Next, Relay};
use pg_ha_replication::consistency::lease::RENEWAL_INTERVAL;
use pg_ha_replication::consistency::policy::{Action, Facts, TokenPolicy};
use pg_ha_replication::consistency::succession::{Choice, Succession, Unheard};
use pg_ha_replication::consistency::token::{GroupId, Order, Token, recover};
use pg_ha_simulation::Random;

const TICK: Millis = Millis(10);
const FAULTY_PERIOD: Millis = Millis(20_000);

#[derive(Clone)]
enum Message {
    Write(usize),
    Request(bool),
    /// With the length of the giver's stream after its last write, and the groups that it does not hear.
    Handover(Token, Option<usize>, Vec<(GroupId, u64)>),
    Position(Token, Option<usize>),
    Probe,
    /// The sender has applied this group's stream so far.
    Confirmed(usize, u64),
    /// A request for leases, with the sender's positions.
    Report(Vec<(GroupId, u64)>),
    Relayed(Token, usize),
}

/// A rule that is left out, to show that the checks notice.
#[derive(Clone, Copy, PartialEq, Debug)]
enum Breakage {
    None,
    NoPositionWait,
    TakesAnyMove,
    WritesWhileLacking,
    NoRecovery,
    ServesAnyRequest,
    IgnoresUnheard,
    NoRelay,
}

struct Group {
    token: Token,
    /// It has skipped a move of the group that is being parted.
    lacks: bool,
    rows: BTreeSet<usize>,
    stream: Vec<Message>,
    /// By provider: the next message, the one after the last commit, and the end of a stall.
    read: Vec<(usize, usize, u64)>,
    /// The length of the stream at each tick.
    lengths: Vec<usize>,
    commits: usize,
    memory: Memory,
}

/// What a restart or failover loses.
#[derive(Default)]
struct Memory {
    policy: TokenPolicy,
    followers: Followers,
    succession: Succession,
    handover: Handover,
    is_confirming: bool,
    relay: Relay,
    /// By group.
    reported: [u64; 4],
    unheard: [Unheard; 4],
    reported_at: u64,
    requesters: BTreeSet<GroupId>,
    waiting: usize,
    /// When each running transaction commits.
    writers: Vec<u64>,
    long_until: u64,
}

struct Cluster {
    groups: Vec<Group>,
    now: u64,
    writes: usize,
    /// The group that the others no longer hear, and whether its part has ended.
    parted: Option<(usize, bool)>,
    /// The streams that are cut, by provider and subscriber.
    cut: Vec<(usize, usize)>,
    /// In ticks. Without it, messages are late at random.
    latency: Option<usize>,
    random: Random,
    breakage: Breakage,
}

impl Memory {
    fn note(&mut self, group: usize, applied: u64) {
        self.reported[group] = self.reported[group].max(applied);
    }
}

impl Group {
    /// The ids in these positions begin at 1, since [`Unheard`] takes 0 for none.
    fn position_in(&self, provider: usize) -> (GroupId, u64) {
        (provider as GroupId + 1, self.read[provider].0 as u64)
    }

    fn probe(&mut self, now: u64) -> u64 {
        self.stream.push(Message::Probe);
        self.memory.followers.probed(self.stream.len() as u64, now);
        self.stream.len() as u64
    }

    fn hand_over(&mut self, next: GroupId, others: &[usize], now: u64) {
        let last_write = self
            .stream
            .iter()
            .rposition(|message| matches!(message, Message::Write(_)));
        let last_write = last_write.map_or(0, |index| index + 1);
        let memory = &mut self.memory;
        let is_awaited = |other: GroupId| other != next && !memory.followers.is_overdue(other, now);
        let third = others.iter().filter(|other| is_awaited(**other as GroupId));
        let third = Vec::from_iter(third.map(|other| memory.reported[*other]));
        let step = memory
            .handover
            .step(last_write as u64, memory.reported[next as usize], &third, now);
        memory.is_confirming = step != Next::Move;
        match step {
            Next::Ask => self.stream.push(Message::Probe),
            Next::Wait => {}
            Next::Move => {
                let unheard = memory
                    .succession
                    .unheard(next, last_write as u64, &memory.followers, now);
                let unheard = unheard
                    .iter()
                    .map(|group| self.position_in(*group as usize))
                    .collect();
                self.token = self.token.handed_to(next);
                self.stream
                    .push(Message::Handover(self.token, Some(last_write), unheard));
            }
        }
    }
}

impl Cluster {
    fn new(count: usize, seed: u64, breakage: Breakage) -> Cluster {
        let group = |_| Group {
            token: Token::new(0),
            lacks: false,
            rows: BTreeSet::new(),
            stream: Vec::new(),
            read: vec![(0, 0, 0); count],
            lengths: Vec::new(),
            commits: 0,
            memory: Memory::default(),
        };
        Cluster {
            groups: (0..count).map(group).collect(),
            now: 0,
            writes: 0,
            parted: None,
            cut: Vec::new(),
            latency: None,
            random: Random::new(seed),
            breakage,
        }
    }

    fn has_parted(&self, group: GroupId) -> bool {
        self.parted.is_some_and(|(parted, _)| parted == group as usize)
    }

    fn members(&self) -> Vec<usize> {
        (0..self.groups.len())
            .filter(|group| !self.has_parted(*group as GroupId))
            .collect()
    }

    fn receive(&mut self, here: usize, token: Token, last_write: Option<usize>) {
        let group = &mut self.groups[here];
        if token.number > group.token.number {
            group.token = token;
            group
                .stream
                .extend((token.holder as usize == here).then_some(Message::Position(token, last_write)));
        }
    }

    /// Applies the next message of a stream. False if there is none, or if it must wait.
    fn apply(&mut self, here: usize, provider: usize) -> Result<bool, String> {
        let (next, committed, _) = self.groups[here].read[provider];
        let Some(message) = self.groups[provider].stream.get(next).cloned() else {
            return Ok(false);
        };
        let (requester, mut commits) = (provider as GroupId, false);
        match message {
            Message::Write(row) if self.parted.is_none() && self.groups[here].rows.len() != row => {
                return Err(format!("write {row} has overtaken another on group {here}"));
            }
            Message::Write(row) => (_, commits) = (self.groups[here].rows.insert(row), true),
            Message::Request(true) => drop(self.groups[here].memory.requesters.insert(requester)),
            Message::Request(false) => drop(self.groups[here].memory.requesters.remove(&requester)),
            Message::Probe => (self.groups[here].stream).push(Message::Confirmed(provider, next as u64 + 1)),
            Message::Confirmed(origin, applied) if origin == here => {
                self.groups[here].memory.note(provider, applied)
            }
            Message::Confirmed(..) => {}
            Message::Report(applied) => {
                let memory = &mut self.groups[here].memory;
                memory.note(provider, applied[here].1);
                memory.unheard[provider].advance(&applied);
            }
            Message::Relayed(token, last_write) => {
                let group = &self.groups[here];
                let has_last_write = group.read[token.giver as usize].1 >= last_write;
                let may_take = group.token.order(token, has_last_write, false) == Order::Take;
                if token.holder as usize == here && may_take {
                    self.receive(here, token, Some(last_write));
                }
            }
            Message::Handover(token, last_write, unheard) => {
                if let Some(end) = last_write.filter(|_| token.holder as usize != here) {
                    self.groups[here]
                        .memory
                        .relay
                        .note_move(token.number, end as u64, self.now);
                }
                self.groups[here].memory.unheard[provider].add(&unheard);
                self.groups[here].memory.requesters.remove(&requester);
                self.receive(here, token, last_write);
                commits = true;
            }
            Message::Position(token, last_write) => {
                self.groups[here].memory.relay.note_announcement(token.number);
                let applied = self.groups[here].read[token.giver as usize].1;
                let has_last_write =
                    last_write.is_some_and(|end| applied >= end) || self.breakage == Breakage::TakesAnyMove;
                match self.groups[here]
                    .token
                    .order(token, has_last_write, self.has_parted(token.giver))
                {
                    Order::Take => self.groups[here].token = token,
                    Order::Wait if self.breakage != Breakage::NoPositionWait => return Ok(false),
                    Order::Skip => (self.groups[here].token, self.groups[here].lacks) = (token, true),
                    _ => {}
                }
            }
        }
        let read = &mut self.groups[here].read[provider];
        (read.0, read.1) = (next + 1, if commits { next + 1 } else { committed });
        Ok(true)
    }

    fn choose(&mut self, here: usize, others: &[usize]) -> Choice {
        let (token, now) = (self.groups[here].token, self.now);
        let memory = &mut self.groups[here].memory;
        let reports = others
            .iter()
            .map(|other| (*other as GroupId, memory.reported[*other]));
        memory.followers.observe(reports, now);
        let mut requesters = Vec::from_iter(memory.requesters.iter().copied());
        requesters.retain(|group| others.contains(&(*group as usize)));
        if self.breakage == Breakage::ServesAnyRequest {
            return Choice {
                successor: token.successor(requesters),
                wants_probe: false,
            };
        }
        if memory.followers.advances(token.giver, now) && self.breakage != Breakage::IgnoresUnheard {
            requesters.retain(|group| !memory.unheard[token.giver as usize].contains(group + 1));
        }
        if token.holder as usize == here {
            memory.succession.step(token, &requesters, &memory.followers, now)
        } else {
            Choice::default()
        }
    }

    fn keep(&mut self, here: usize) {
        let is_parting = self.parted.is_some_and(|(_, has_ended)| !has_ended);
        let others = Vec::from_iter(self.members().into_iter().filter(|other| *other != here));
        let Choice {
            successor,
            wants_probe,
        } = self.choose(here, &others);
        let group = &mut self.groups[here];
        if wants_probe
            || group
                .memory
                .followers
                .wants_probe(group.memory.waiting > 0, self.now)
        {
            let position = group.probe(self.now);
            if wants_probe {
                group.memory.succession.probed(position, self.now);
            }
        }
        if self.now >= group.memory.reported_at + RENEWAL_INTERVAL.0 {
            group.memory.reported_at = self.now;
            let applied = (0..group.read.len())
                .map(|provider| group.position_in(provider))
                .collect();
            group.stream.push(Message::Report(applied));
            let due = group
                .memory
                .relay
                .due(group.token.number, self.now)
                .filter(|_| self.breakage != Breakage::NoRelay);
            group
                .stream
                .extend(due.map(|last_write| Message::Relayed(group.token, last_write as usize)));
        }
        let facts = Facts {
            now: self.now,
            here: here as GroupId,
            token: group.token,
            is_complete: !(group.lacks && is_parting) || self.breakage == Breakage::WritesWhileLacking,
            is_awaited: group.memory.waiting > 0,
            can_receive: true,
            successor,
            has_long_writer: self.now < group.memory.long_until,
            is_confirming: std::mem::take(&mut group.memory.is_confirming),
            retry_by: 0,
            round_trip: 40,
        };
        match group.memory.policy.step(&facts).action {
            Some(Action::Request) => group.stream.push(Message::Request(true)),
            Some(Action::Withdraw) => group.stream.push(Message::Request(false)),
            Some(Action::HandOver(next)) if group.memory.writers.is_empty() => {
                group.hand_over(next, &others, self.now)
            }
            Some(Action::NoteWriters) => {
                group.memory.long_until = group.memory.writers.iter().copied().max().unwrap_or(0)
            }
            _ => {}
        }
    }

    fn run_sessions(&mut self, here: usize) -> Result<(), String> {
        while self.groups[here].memory.policy.is_open() && self.groups[here].memory.waiting > 0 {
            let length = if self.latency.is_none() && self.random.percent(2) {
                900
            } else {
                self.random.between(0, 30)
            };
            self.groups[here].memory.waiting -= 1;
            self.groups[here].memory.writers.push(self.now + length as u64);
        }
        if self.groups[here].memory.writers.is_empty() {
            return Ok(());
        }
        for other in self.members().into_iter().filter(|other| *other != here) {
            if !self.groups[other].memory.writers.is_empty() {
                return Err(format!("groups {here} and {other} write at once"));
            }
            if !self.groups[other].rows.is_subset(&self.groups[here].rows) {
                return Err(format!(
                    "group {here} writes without a write that group {other} has"
                ));
            }
        }
        let group = &mut self.groups[here];
        for _ in group.memory.writers.extract_if(.., |end| *end <= self.now) {
            group.rows.insert(self.writes);
            group.stream.push(Message::Write(self.writes));
            (self.writes, group.commits) = (self.writes + 1, group.commits + 1);
        }
        Ok(())
    }

    fn inject_fault(&mut self) {
        let (victim, other) = (
            self.random.below(self.groups.len()),
            self.random.below(self.groups.len()),
        );
        let group = &mut self.groups[victim];
        match self.random.below(1000) {
            0..15 => group.read[other].2 = self.now + self.random.between(50, 2000) as u64,
            15..20 => group.read[other].0 = group.read[other].1,
            20..23 => {
                group.memory = Memory::default();
                group.read.iter_mut().for_each(|read| read.0 = read.1);
            }
            23 if self.parted.is_none() => self.parted = Some((victim, false)),
            _ => {}
        }
    }

    /// The end of a part: read the tokens, drain the survivors' streams, even out, recover.
    fn end_part(&mut self, parted: usize) -> Result<(), String> {
        let members = self.members();
        let known: Vec<_> = members
            .iter()
            .map(|group| (*group as GroupId, self.groups[*group].token))
            .collect();
        let mut has_applied = true;
        while std::mem::take(&mut has_applied) {
            for (here, provider) in self.pairs() {
                has_applied |= self.apply(here, provider)?;
            }
        }
        let rows: BTreeSet<usize> = members
            .iter()
            .flat_map(|group| self.groups[*group].rows.clone())
            .collect();
        members
            .iter()
            .for_each(|group| self.groups[*group].rows = rows.clone());
        if let Some(token) = recover(&known).filter(|_| self.breakage != Breakage::NoRecovery) {
            self.receive(token.holder as usize, token, None);
        }
        self.parted = Some((parted, true));
        Ok(())
    }

    fn pairs(&self) -> Vec<(usize, usize)> {
        let members = self.members();
        let pairs = members
            .iter()
            .flat_map(|here| members.iter().map(|provider| (*here, *provider)));
        pairs.filter(|(here, provider)| here != provider).collect()
    }

    fn flows(&mut self, here: usize, provider: usize) -> bool {
        let (next, _, stalled_until) = self.groups[here].read[provider];
        let lengths = &self.groups[provider].lengths;
        let has_arrived = match self.latency {
            Some(ticks) => lengths
                .iter()
                .nth_back(ticks)
                .is_some_and(|length| next < *length),
            None => self.random.percent(80),
        };
        has_arrived && stalled_until <= self.now && !self.cut.contains(&(provider, here))
    }

    /// Runs with a client on each of these groups, and returns each group's commits in that time.
    fn run_clients(&mut self, clients: &[usize], time: u64) -> Result<Vec<usize>, String> {
        self.groups.iter_mut().for_each(|group| group.commits = 0);
        for _ in 0..time / TICK.0 {
            for (here, group) in self.groups.iter_mut().enumerate() {
                group.memory.waiting =
                    usize::from(clients.contains(&here) && group.memory.writers.is_empty());
            }
            self.tick(false)?;
        }
        Ok(self.groups.iter().map(|group| group.commits).collect())
    }

    fn tick(&mut self, is_faulty: bool) -> Result<(), String> {
        self.now += TICK.0;
        if is_faulty {
            self.inject_fault();
        }
        if let Some((parted, false)) = self.parted.filter(|_| self.random.percent(1)) {
            self.end_part(parted)?;
        }
        self.groups
            .iter_mut()
            .for_each(|group| group.lengths.push(group.stream.len()));
        for (here, provider) in self.pairs() {
            while self.flows(here, provider) && self.apply(here, provider)? {}
        }
        for here in self.members() {
            self.groups[here].memory.waiting += usize::from(is_faulty && self.random.percent(3));
            // A session gives up.
            if is_faulty && self.random.below(300) == 0 {
                self.groups[here].memory.waiting = 0;
            }
            self.keep(here);
            self.run_sessions(here)?;
        }
        Ok(())
    }
}

/// Returns the number of the token's moves.
fn run(seed: u64, breakage: Breakage) -> Result<i64, String> {
    let mut cluster = Cluster::new(2 + seed as usize % 3, seed, breakage);
    while cluster.now < FAULTY_PERIOD.0 + 15_000 {
        cluster.tick(cluster.now < FAULTY_PERIOD.0)?;
    }
    let members: Vec<&Group> = cluster
        .members()
        .into_iter()
        .map(|group| &cluster.groups[group])
        .collect();
    if members.iter().any(|group| group.memory.waiting > 0) {
        return Err("a request is never served".to_owned());
    }
    if members
        .iter()
        .all(|group| (group.token, &group.rows) == (members[0].token, &members[0].rows))
    {
        Ok(members[0].token.number)
    } else {
        Err("the groups end differently".to_owned())
    }
}

/// Cuts these streams among three groups, each of which has a client.
fn run_with_cut(
    holder: usize,
    cut: &[(usize, usize)],
    latency: usize,
    breakage: Breakage,
) -> Result<(), String> {
    const ALL: [usize; 3] = [0, 1, 2];
    let mut cluster = Cluster::new(ALL.len(), cut.len() as u64, breakage);
    cluster.latency = Some(latency);
    cluster.run_clients(&ALL, 3000)?;
    cluster.run_clients(&[holder], 2000)?;
    cluster.cut = cut.to_vec();
    // A distant group gets the token on a report that may be older than the cut.
    cluster.run_clients(&[holder], if latency == 0 { 50 } else { 2000 })?;
    cluster.run_clients(&ALL, 4000)?;
    let known = cluster.writes;
    // No requester delays the others any longer: each turn takes a few round trips.
    for _ in 0..2 {
        let commits = cluster.run_clients(&ALL, 1000)?;
        for group in ALL {
            let exchanges = !cut.contains(&(holder, group)) && !cut.contains(&(group, holder));
            if (commits[group] > 0) != (exchanges && cluster.groups[group].rows.len() >= known) {
                return Err(format!(
                    "group {group} has {} commits during the cut",
                    commits[group]
                ));
            }
        }
    }
    cluster.cut.clear();
    if cluster.run_clients(&ALL, 2000)?.contains(&0) {
        Err("a group does not write after the cut".to_owned())
    } else {
        Ok(())
    }
}

fn run_every_cut(breakage: Breakage) -> Result<(), String> {
    let holders = if cfg!(debug_assertions) { 0..1 } else { 0..3 };
    for (holder, latency) in holders.flat_map(|holder| [(holder, 0), (holder, 3)]) {
        for cut in pg_ha_simulation::cuts_among_three() {
            run_with_cut(holder, &cut, latency, breakage).map_err(|violation| {
                format!("holder {holder}, cut {cut:?}, latency {latency}: {violation}")
            })?;
        }
    }
    Ok(())
}

#[test]
fn the_holder_and_the_groups_that_follow_it_write_during_every_cut() {
    assert_eq!(run_every_cut(Breakage::None), Ok(()));
    for breakage in [Breakage::ServesAnyRequest, Breakage::IgnoresUnheard] {
        assert!(run_every_cut(breakage).is_err(), "{breakage:?} goes unnoticed");
    }
}

/// Cuts one link at some moment while the token goes round, and returns how many groups then write.
fn writers_after_cut_under_load(moment: u64, breakage: Breakage) -> Result<usize, String> {
    let mut cluster = Cluster::new(3, moment, breakage);
    cluster.latency = Some([0, 3][moment as usize % 2]);
    cluster.run_clients(&[0, 1, 2], 2000 + moment * TICK.0)?;
    cluster.cut = match moment % 3 {
        0 => vec![(0, 1)],
        1 => vec![(1, 0)],
        _ => vec![(0, 1), (1, 0)],
    };
    cluster.run_clients(&[0, 1, 2], 5000)?;
    let commits = cluster.run_clients(&[0, 1, 2], 1000)?;
    Ok(commits.into_iter().filter(|count| *count > 0).count())
}

#[test]
fn two_groups_write_whenever_one_link_is_cut() {
    for moment in 0..SEEDS.min(200) {
        assert_eq!(
            writers_after_cut_under_load(moment, Breakage::None),
            Ok(2),
            "moment {moment}"
        );
    }
    assert!((0..200).any(|moment| writers_after_cut_under_load(moment, Breakage::NoRelay) == Ok(0)));
}

#[test]
fn a_slow_group_gets_its_turn_between_two_fast_ones() {
    let mut cluster = Cluster::new(3, 1, Breakage::None);
    cluster.latency = Some(0);
    let mut commits = 0;
    for _ in 0..50 {
        cluster.groups[2]
            .read
            .iter_mut()
            .for_each(|read| read.2 = cluster.now + 190);
        commits += cluster.run_clients(&[0, 1, 2], 200).unwrap()[2];
    }
    assert!(commits >= 5, "it has {commits} commits in 10 s");
}

const SEEDS: u64 = if cfg!(debug_assertions) { 40 } else { 1000 };

#[test]
fn one_group_writes_at_a_time_and_has_all_earlier_writes() {
    let outcome = |seed| run(seed, Breakage::None).map_err(|violation| format!("seed {seed}: {violation}"));
    let moves = (0..SEEDS).map(outcome).sum::<Result<i64, String>>().unwrap();
    assert!(
        moves > 10 * SEEDS as i64,
        "the token has moved only {moves} times"
    );
}

#[test]
fn broken_rules_are_found_out() {
    for breakage in [
        Breakage::NoPositionWait,
        Breakage::TakesAnyMove,
        Breakage::WritesWhileLacking,
        Breakage::NoRecovery,
    ] {
        assert!(
            (0..3000).any(|seed| run(seed, breakage).is_err()),
            "{breakage:?} goes unnoticed"
        );
    }
}
