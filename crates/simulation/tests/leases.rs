//! Read leases among three groups whose clocks differ, whose streams stall or are cut, and which fail over, while the token moves.

use pg_ha_model::Millis;
use pg_ha_replication::consistency::lease::{
    Carried, HONOURED_FOR, Honoured, LEASE_DURATION, Pace, RENEWAL_INTERVAL, Ticket, has_succeeded,
};
use pg_ha_simulation::Random;

const GROUPS: usize = 3;
const TICK: Millis = Millis(20);
const FAULTY_PERIOD: Millis = Millis(30_000);

#[derive(Clone)]
enum Message {
    Write,
    /// With the position that the sender has applied of each stream.
    Request(Ticket, [usize; GROUPS]),
    Grant(usize, Ticket),
    Confirmed {
        origin: usize,
        position: usize,
        under_lease: bool,
    },
    /// To this group.
    Move(usize, Vec<Carried>),
    /// What follows must wait for so many writes.
    Position(usize),
}

/// A rule that is left out, to show that the checks notice.
#[derive(Clone, Copy, PartialEq, Debug)]
enum Breakage {
    None,
    MoveDropsLeases,
    SuccessorConfirmsAtOnce,
    SuccessorAcknowledgesAtOnce,
    SuccessorUsesOldAnswers,
}

/// What a failover replaces.
#[derive(Clone, Default)]
struct Primary {
    incarnation: u64,
    /// Its clock is the true time, times `rate` percent, plus `offset`.
    offset: u64,
    rate: u64,
    since: u64,
    asked_at: u64,
    lease_until: u64,
    honoured: Honoured<GROUPS>,
    paces: [Pace; GROUPS],
    confirmed: [(usize, bool); GROUPS],
    commits: Vec<WaitingCommit>,
}

/// Its number, its position, and the readers with the ends of their leases.
type WaitingCommit = (usize, usize, Vec<(usize, u64)>);

#[derive(Clone, Default)]
struct Group {
    primary: Primary,
    has_token: bool,
    writes: usize,
    stream: Vec<Message>,
    applied: [usize; GROUPS],
    stalled_until: [u64; GROUPS],
}

struct Cluster {
    groups: Vec<Group>,
    /// Replaced primaries, which go on serving reads.
    deposed: Vec<Group>,
    now: u64,
    acknowledged: usize,
    /// When a commit was last acknowledged, and the longest time without that.
    pause: (u64, u64),
    dead: Option<usize>,
    /// The streams that are cut, by provider and subscriber, and the groups to which the token goes.
    cut: Vec<(usize, usize)>,
    writers: Vec<usize>,
    random: Random,
    breakage: Breakage,
}

/// Group ids begin at 1.
fn id(index: usize) -> i32 {
    index as i32 + 1
}

impl Primary {
    fn clock(&self, now: u64) -> u64 {
        self.offset + now * self.rate / 100
    }

    fn ticket(&self, asked_at: u64) -> Ticket {
        Ticket {
            incarnation: self.incarnation,
            asked_at,
        }
    }
}

impl Cluster {
    fn new(seed: u64, breakage: Breakage) -> Cluster {
        let mut cluster = Cluster {
            groups: vec![Group::default(); GROUPS],
            deposed: Vec::new(),
            now: 0,
            acknowledged: 0,
            pause: (0, 0),
            dead: None,
            cut: Vec::new(),
            writers: (0..GROUPS).collect(),
            random: Random::new(seed),
            breakage,
        };
        (0..GROUPS).for_each(|here| cluster.promote(here));
        cluster.groups[0].has_token = true;
        cluster
    }

    fn promote(&mut self, here: usize) {
        let mut primary = Primary {
            incarnation: self.now * 4 + here as u64 + 1,
            offset: self.random.between(0, 5000) as u64,
            rate: self.random.between(98, 102) as u64,
            ..Primary::default()
        };
        primary.since = primary.clock(self.now);
        let until = primary.since + HONOURED_FOR.0;
        for other in (0..GROUPS).filter(|other| *other != here) {
            primary.honoured.add(id(other), primary.ticket(until), until);
        }
        // The fence ends the reads of a holder.
        let old = self.groups[here].clone();
        self.deposed.extend((!old.has_token).then_some(old));
        self.groups[here].primary = primary;
    }

    /// Applies the next message of a stream. False if there is none, or if it must wait.
    fn apply(&mut self, here: usize, provider: usize) -> bool {
        let position = self.groups[here].applied[provider];
        let Some(message) = self.groups[provider].stream.get(position).cloned() else {
            return false;
        };
        let group = &mut self.groups[here];
        let (now, primary) = (group.primary.clock(self.now), &mut group.primary);
        match message {
            Message::Position(writes) if group.writes < writes => return false,
            Message::Write => {
                group.writes += 1;
                let under_lease =
                    has_succeeded(primary.since, now) || self.breakage == Breakage::SuccessorConfirmsAtOnce;
                group.stream.push(Message::Confirmed {
                    origin: provider,
                    position: position + 1,
                    under_lease,
                });
            }
            Message::Request(ticket, applied) => {
                if primary.paces[provider].keeps_up(applied[here] as u64, now) && group.has_token {
                    primary.honoured.add(id(provider), ticket, now + HONOURED_FOR.0);
                    group.stream.push(Message::Grant(provider, ticket));
                }
                primary.paces[provider].answered(group.stream.len() as u64, now);
            }
            Message::Grant(reader, ticket) if reader == here => {
                let is_blind = self.breakage == Breakage::SuccessorUsesOldAnswers;
                let end = ticket.end_for(if is_blind {
                    ticket.incarnation
                } else {
                    primary.incarnation
                });
                primary.lease_until = primary.lease_until.max(end.unwrap_or(0));
            }
            Message::Confirmed {
                origin,
                position,
                under_lease,
            } if origin == here => {
                primary.confirmed[provider] = (position, under_lease);
            }
            Message::Move(next, leases) if next == here => {
                if self.breakage != Breakage::MoveDropsLeases {
                    primary.honoured.adopt(&leases, id(here), now);
                }
                group.has_token = true;
                group.stream.push(Message::Position(group.writes));
            }
            _ => {}
        }
        group.applied[provider] += 1;
        true
    }

    fn work(&mut self, here: usize) {
        let group = &mut self.groups[here];
        let (now, primary) = (group.primary.clock(self.now), &mut group.primary);
        if has_succeeded(primary.since, now) && now >= primary.asked_at + RENEWAL_INTERVAL.0 {
            primary.asked_at = now;
            group
                .stream
                .push(Message::Request(primary.ticket(now), group.applied));
        }
        if group.has_token && self.random.percent(30) {
            group.writes += 1;
            group.stream.push(Message::Write);
            let readers = primary.honoured.running(now).into_iter();
            let readers = readers.map(|lease| (lease.reader as usize - 1, now + lease.left_ms));
            primary
                .commits
                .push((group.writes, group.stream.len(), readers.collect()));
        }
        let next = self.random.below(GROUPS);
        if group.has_token && next != here && self.writers.contains(&next) && self.random.percent(4) {
            let mut leases = primary.honoured.running(now);
            leases.push(Carried {
                reader: id(here),
                ticket: primary.ticket(now),
                left_ms: HONOURED_FOR.0,
            });
            (group.has_token, primary.lease_until) = (false, now + LEASE_DURATION.0);
            group.stream.push(Message::Move(next, leases));
        }
        let confirmed = primary.confirmed;
        let is_done = |(_, position, readers): &mut (usize, usize, Vec<(usize, u64)>)| {
            readers.iter().all(|(reader, until)| {
                now >= *until || confirmed[*reader].0 >= *position && confirmed[*reader].1
            })
        };
        let may_acknowledge =
            has_succeeded(primary.since, now) || self.breakage == Breakage::SuccessorAcknowledgesAtOnce;
        for (number, ..) in primary
            .commits
            .extract_if(.., |commit| may_acknowledge && is_done(commit))
        {
            self.acknowledged = self.acknowledged.max(number);
            self.pause = (self.now, self.pause.1.max(self.now - self.pause.0));
        }
    }

    fn is_current(&self, group: &Group) -> bool {
        group.has_token || group.primary.clock(self.now) < group.primary.lease_until
    }

    fn tick(&mut self, is_faulty: bool) -> Result<(), String> {
        self.now += TICK.0;
        let (victim, other) = (self.random.below(GROUPS), self.random.below(GROUPS));
        match self.random.below(1000) {
            0..12 if is_faulty => {
                self.groups[victim].stalled_until[other] = self.now + self.random.between(100, 4000) as u64
            }
            12..16 if is_faulty => self.promote(victim),
            _ => {}
        }
        let dead = self.dead;
        for here in (0..GROUPS).filter(|here| Some(*here) != dead) {
            for provider in (0..GROUPS).filter(|provider| *provider != here) {
                let flows = self.groups[here].stalled_until[provider] <= self.now && self.random.percent(50);
                while flows && !self.cut.contains(&(provider, here)) && self.apply(here, provider) {}
            }
            self.work(here);
        }
        let mut readers = self.groups.iter().chain(&self.deposed);
        match readers.find(|group| self.is_current(group) && group.writes < self.acknowledged) {
            Some(group) => Err(format!(
                "a group with a lease has {} of {} commits",
                group.writes, self.acknowledged
            )),
            None => Ok(()),
        }
    }

    fn run_for(&mut self, time: u64, is_faulty: bool) -> Result<(), String> {
        (0..time / TICK.0).try_for_each(|_| self.tick(is_faulty))
    }
}

fn run(seed: u64, breakage: Breakage) -> Result<(), String> {
    let mut cluster = Cluster::new(seed, breakage);
    cluster.run_for(FAULTY_PERIOD.0, true)?;
    cluster.run_for(10_000, false)?;
    if !cluster.groups.iter().all(|group| cluster.is_current(group)) {
        return Err("a healthy group gets no lease".to_owned());
    }
    // A group dies that neither has the token nor is about to get it.
    while !cluster.groups[0].has_token {
        cluster.tick(false)?;
    }
    (cluster.dead, cluster.writers, cluster.pause) = (Some(2), vec![0, 1], (cluster.now, 0));
    cluster.run_for(3000, false)?;
    let waits_for_dead = |group: &Group| {
        let running = group.primary.honoured.running(group.primary.clock(cluster.now));
        running.iter().any(|lease| lease.reader == id(2))
    };
    if cluster.groups[..2].iter().any(waits_for_dead) || cluster.pause.1 > 3000 {
        Err("commits wait for a dead group for more than 3 s".to_owned())
    } else {
        Ok(())
    }
}

/// Cuts these streams while group 0 has the token. It then moves among groups that exchange changes with each other.
fn run_with_cut(seed: u64, cut: &[(usize, usize)]) -> Result<(), String> {
    let mut cluster = Cluster::new(seed, Breakage::None);
    cluster.writers = vec![0];
    cluster.run_for(4000, false)?;
    for group in 1..GROUPS {
        let exchanges = |other: &usize| !cut.contains(&(group, *other)) && !cut.contains(&(*other, group));
        if cluster.writers.iter().all(exchanges) {
            cluster.writers.push(group);
        }
    }
    (cluster.cut, cluster.pause) = (cut.to_vec(), (cluster.now, 0));
    for _ in 0..10_000 / TICK.0 {
        cluster.tick(false)?;
        if let Some(group) =
            (cluster.writers.iter()).find(|group| !cluster.is_current(&cluster.groups[**group]))
        {
            return Err(format!("group {group} has no lease during the cut"));
        }
    }
    if cluster.pause.1.max(cluster.now - cluster.pause.0) > 3000 {
        return Err("commits pause for more than 3 s".to_owned());
    }
    cluster.cut.clear();
    cluster.run_for(3000, false)?;
    if cluster.groups.iter().all(|group| cluster.is_current(group)) {
        Ok(())
    } else {
        Err("a group has no lease 3 s after the cut".to_owned())
    }
}

#[test]
fn commits_go_on_and_connected_groups_keep_their_leases_during_every_cut() {
    for (seed, cut) in (0..).zip(pg_ha_simulation::cuts_among_three()) {
        assert_eq!(run_with_cut(seed, &cut), Ok(()), "cut {cut:?}");
    }
}

const SEEDS: u64 = if cfg!(debug_assertions) { 100 } else { 3000 };

#[test]
fn a_group_with_a_lease_has_every_acknowledged_commit() {
    for seed in 0..SEEDS {
        assert_eq!(run(seed, Breakage::None), Ok(()), "seed {seed}");
    }
}

#[test]
fn broken_rules_of_leases_are_found_out() {
    for breakage in [Breakage::MoveDropsLeases, Breakage::SuccessorAcknowledgesAtOnce] {
        let is_stale = |seed| run(seed, breakage).is_err_and(|violation| violation.contains("with a lease"));
        assert!((0..3000).any(is_stale), "{breakage:?} goes unnoticed");
    }
}
