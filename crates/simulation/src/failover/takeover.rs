//! Histories in which the west takes over by force. Each generation is a [`World`] of its own, with the checks of every
//! history. A member moves to another when it starts that generation or is readmitted. It is also checked that
//!
//! - no takeover begins while a member that can be reached hears a working primary;
//! - of two operators only one succeeds, if their members can reach each other;
//! - the new primary has the WAL of all its neighbours;
//! - a site that restarts acknowledges nothing, and one that was only cut off stops when the link heals;
//! - every acknowledged commit is on the last primary, or among the lost commits of a member that waits;
//! - no other member waits, and the group is whole again after `ha.rejoin`.

use std::collections::{BTreeMap, BTreeSet};

use pg_ha_consensus::{bootstrap_records, force};
use pg_ha_failover::returning::{Encounter, confirmed_history, divergence, encounter, may_return};
use pg_ha_failover::{AssignedRole, Input, TakeoverProgress};
use pg_ha_model::group::{Generation, GroupState, MemberId, Readmission, WalEnd};
use pg_ha_model::{Millis, NodeId, Timeline};

use super::disk::Disk;
use super::node::Node;
use super::sites::Sites;
use super::{Breakage, STEP, Settings, World, node_id};
use crate::random::Random;

/// When the link is cut, and for how long.
const CUT_AT: u64 = 6_000;
const HEAL_AT: u64 = CUT_AT + 22_000;
/// A site that was cut off has stopped this long after the link has healed.
const STOPS_WITHIN: u64 = 3_000;
/// When the waiting members are checked and ordered back, and when the group must be whole.
const REJOIN_AT: u64 = HEAL_AT + 8_000;
const END: u64 = REJOIN_AT + 60_000;
/// The time between two contacts of members of different generations.
const ROUND: u64 = 100;

/// A rule to break, to prove that it is checked.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Flaw {
    /// A generation starts as soon as its founder misses the primary.
    NoClaim,
    /// A voter grants leases as soon as it has started.
    NoStartDelay,
    /// Every member returns at once.
    NoLastCopy,
}

/// What happens to the east.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Disaster {
    /// It is cut off, dies, and restarts just before the link heals.
    Lost,
    /// It is cut off, and goes on.
    CutOff,
    /// Only the operators' members are cut off from it.
    FalseAlarm,
}

/// What happens to the takeover.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Trouble {
    None,
    /// The first operator's member crashes this long after its claim has begun.
    Interrupted(u64),
    /// The members of the west cannot reach each other.
    Split,
}

/// What a member of a stale generation has heard of the latest one.
#[derive(Debug, Clone)]
struct Stale {
    by: Generation,
    last_timeline: Timeline,
    history: Option<Vec<WalEnd>>,
}

struct History {
    now: u64,
    random: Random,
    flaw: Option<Flaw>,
    disaster: Disaster,
    trouble: Trouble,
    east: Vec<NodeId>,
    west: Vec<NodeId>,
    /// The members on which operators try to force a promotion.
    operators: Vec<NodeId>,
    worlds: Vec<World>,
    stale: BTreeMap<NodeId, Stale>,
    partitions: BTreeSet<(NodeId, NodeId)>,
    crash_at: Option<u64>,
    /// From when on the first generation must acknowledge nothing.
    silent_from: u64,
}

/// Runs the history of a seed, and returns the number of forced promotions and the trace. An error describes the violation.
pub fn run(seed: u64, flaw: Option<Flaw>) -> Result<(usize, u64), String> {
    let mut history = History::draw(Random::new(seed), flaw);
    history.play().map_err(|what| {
        let worlds: Vec<String> = history.worlds.iter().map(World::describe).collect();
        format!(
            "{what}\nat {} ms, {:?}, {:?}, operators on {:?}\n{}",
            history.now,
            history.disaster,
            history.trouble,
            history.operators,
            worlds.join("\n\n")
        )
    })?;
    let traces = history.worlds.iter().map(|world| world.checks.trace);
    Ok((history.worlds.len() - 1, traces.fold(0, u64::wrapping_add)))
}

impl History {
    fn draw(mut random: Random, flaw: Option<Flaw>) -> History {
        let layouts = [
            (3, 3, false),
            (3, 3, false),
            (2, 3, true),
            (1, 2, false),
            (3, 2, false),
        ];
        let (east, west, witness) = layouts[random.below(layouts.len())];
        let drawn = Settings::draw(&mut random);
        let settings = Settings {
            data: east + west,
            witness,
            policy: drawn.policy,
            loss: drawn.loss.min(2),
            twice: drawn.twice,
            delay: drawn.delay,
            drift: drawn.drift,
            sites: Some(Sites {
                east,
                witness: "east",
                setting: ("failover_scope", "region"),
            }),
            ..Settings::without_faults()
        };
        let disaster = match random.below(7) {
            0 => Disaster::FalseAlarm,
            1 | 2 => Disaster::CutOff,
            _ => Disaster::Lost,
        };
        let trouble = match random.below(5) {
            _ if disaster == Disaster::FalseAlarm => Trouble::None,
            0 | 1 => Trouble::Interrupted(random.below(2_500) as u64),
            2 => Trouble::Split,
            _ => Trouble::None,
        };
        let (first, is_alone) = (random.below(west), trouble == Trouble::None && random.percent(40));
        let count = if is_alone || disaster == Disaster::FalseAlarm {
            1
        } else {
            2
        };
        let world = World::new(
            Random::new(random.below(1 << 30) as u64),
            settings,
            Breakage::None,
        );
        let west_ids: Vec<NodeId> = (east..east + west).map(node_id).collect();
        History {
            now: 0,
            flaw,
            disaster,
            trouble,
            east: world
                .ids()
                .into_iter()
                .filter(|id| !west_ids.contains(id))
                .collect(),
            operators: (0..count)
                .map(|next| node_id(east + (first + next) % west))
                .collect(),
            west: west_ids,
            worlds: vec![world],
            stale: BTreeMap::new(),
            partitions: BTreeSet::new(),
            crash_at: None,
            silent_from: HEAL_AT + STOPS_WITHIN,
            random,
        }
    }

    /// The index of a member's generation.
    fn place(&self, id: NodeId) -> usize {
        let found = self.worlds.iter().position(|world| world.nodes.contains_key(&id));
        found.unwrap_or_default()
    }

    /// The index of the generation that supersedes all others.
    fn latest(&self) -> usize {
        let generation = |index: &usize| {
            self.worlds[*index]
                .checks
                .global
                .as_ref()
                .map(|(_, state)| state.generation())
        };
        (0..self.worlds.len()).max_by_key(generation).unwrap_or_default()
    }

    fn node(&self, id: NodeId) -> Option<&Node> {
        self.worlds[self.place(id)].nodes.get(&id).map(Box::as_ref)
    }

    fn node_mut(&mut self, id: NodeId) -> Option<&mut Node> {
        let place = self.place(id);
        self.worlds[place].nodes.get_mut(&id).map(Box::as_mut)
    }

    fn crash(&mut self, id: NodeId, until: u64) {
        let place = self.place(id);
        self.worlds[place].crash(id, false, until);
    }

    fn play(&mut self) -> Result<(), String> {
        for id in self.worlds[0].ids() {
            self.worlds[0].with(id, |node, env| node.boot_controller(env));
        }
        while self.now < END {
            self.now += STEP.0;
            self.strike();
            self.step()?;
            if (CUT_AT..HEAL_AT - 6_000).contains(&self.now) {
                self.operate()?;
            }
            if self.now.is_multiple_of(ROUND) {
                self.meet()?;
            }
            if self.now == REJOIN_AT {
                self.check_commits()?;
            }
            let whole = self
                .worlds
                .iter()
                .find(|world| world.nodes.len() == self.east.len() + self.west.len());
            if self.now > REJOIN_AT && whole.is_some_and(|world| world.has_recovered(REJOIN_AT)) {
                return Ok(());
            }
        }
        Err("the group has not recovered".to_owned())
    }

    /// The faults of this moment.
    fn strike(&mut self) {
        let (east, west, now) = (self.east.clone(), self.west.clone(), self.now);
        if now == CUT_AT - 500 {
            // Its neighbours get more WAL than this member, unless it is their relay.
            let slow = self.operators[0];
            if let Some(node) = self.node_mut(slow) {
                node.slow_until = CUT_AT + 2_500;
            }
        } else if now == CUT_AT {
            let far = if self.disaster == Disaster::FalseAlarm {
                &self.operators
            } else {
                &west
            };
            let near = if self.trouble == Trouble::Split {
                [east, west.clone()].concat()
            } else {
                east
            };
            for (one, other) in far
                .iter()
                .flat_map(|one| near.iter().map(move |other| (*one, *other)))
            {
                self.partitions
                    .extend([(one, other), (other, one)].into_iter().filter(|_| one != other));
            }
        } else if now == CUT_AT + 1_000 && self.disaster == Disaster::Lost {
            self.silent_from = now + STEP.0;
            for id in east {
                let back = HEAL_AT - 5_000 + self.random.below(6_000) as u64;
                self.crash(id, back);
            }
        } else if now == HEAL_AT {
            self.partitions.clear();
            self.worlds.iter_mut().for_each(|world| world.net.loss = 0);
        }
        if self.crash_at == Some(now) {
            self.crash(self.operators[0], HEAL_AT + 1_000);
        }
    }

    fn step(&mut self) -> Result<(), String> {
        let all = [self.east.as_slice(), &self.west].concat();
        for world in &mut self.worlds {
            world.now = self.now;
            world.net.partitions.clone_from(&self.partitions);
            world.expire_faults();
            for id in &all {
                let Some(node) = world.nodes.get_mut(id) else {
                    world.net.drop_packets_to(*id);
                    continue;
                };
                let Some(controller) = &mut node.controller else {
                    continue;
                };
                if self.flaw == Some(Flaw::NoStartDelay) {
                    controller.skip_start_delay();
                }
                if self.stale.contains_key(id) && controller.view().assigned_role() != AssignedRole::Removed {
                    world.with(*id, |node, env| node.step(Input::Superseded, env));
                }
            }
            world.step();
            world.checks.violation.take().map_or(Ok(()), Err)?;
        }
        // A member of the west that has not heard of the takeover tells the east that there was none.
        let is_unaware = |id: &NodeId| self.place(*id) == 0 && !self.stale.contains_key(id);
        if self.now == HEAL_AT - STEP.0 && self.west.iter().any(is_unaware) {
            self.silent_from = HEAL_AT + STOPS_WITHIN;
        }
        match self.worlds[0].checks.acks.last() {
            Some(ack) if ack.at >= self.silent_from && self.disaster != Disaster::FalseAlarm => {
                Err(format!("the old site has acknowledged {ack:?}"))
            }
            _ => Ok(()),
        }
    }

    /// Each operator tries until the west has a primary that its member can reach.
    fn operate(&mut self) -> Result<(), String> {
        for id in self.operators.clone() {
            let is_served = self.worlds.iter().skip(1).any(|world| {
                let primary = world
                    .checks
                    .global
                    .as_ref()
                    .and_then(|(_, state)| state.primary());
                let is_up = |primary| world.nodes.get(&primary).is_some_and(|node| node.up());
                primary.is_some_and(|primary| is_up(primary) && world.net.connects(id, primary))
            });
            let (is_due, flaw) = (self.now.is_multiple_of(1_000) && !is_served, self.flaw);
            let Some(controller) = self.node_mut(id).and_then(|node| node.controller.as_mut()) else {
                continue;
            };
            match controller.takeover_progress() {
                None if is_due && controller.takeover_plan().refusals.is_empty() => {
                    controller.begin_takeover();
                    if let (Trouble::Interrupted(after), None) = (self.trouble, self.crash_at) {
                        self.crash_at = Some(self.now + STEP.0 + after / STEP.0 * STEP.0);
                    }
                }
                Some(TakeoverProgress::Refused(_)) => controller.end_takeover(),
                Some(TakeoverProgress::Ready) => self.start_generation(id)?,
                Some(TakeoverProgress::Waiting) if flaw == Some(Flaw::NoClaim) => {
                    self.start_generation(id)?
                }
                _ => {}
            }
        }
        Ok(())
    }

    fn start_generation(&mut self, id: NodeId) -> Result<(), String> {
        let node = self.node(id).ok_or("no such member")?;
        let (Some(mut state), Some(server)) = (node.state().cloned(), &node.server) else {
            return Err(format!("{id} cannot be promoted"));
        };
        let is_ahead = |other: &&NodeId| {
            let other = self.node(**other).filter(|other| other.up());
            let other = other.and_then(|other| other.server.as_ref());
            other.is_some_and(|other| other.end() > server.end())
        };
        match (self.disaster, self.trouble, self.west.iter().find(is_ahead)) {
            (Disaster::FalseAlarm, ..) => return Err(format!("{id} takes over beside a working primary")),
            (_, Trouble::None, _) if self.worlds.len() > 1 => return Err(format!("{id} takes over too")),
            (_, Trouble::None, Some(other)) => {
                return Err(format!("{id} takes over with less WAL than {other}"));
            }
            _ => {}
        }
        if let Some(stale) = self.stale.get(&id) {
            state.epoch.generation = state.epoch.generation.max(stale.by.number);
            state.last_timeline = state.last_timeline.max(stale.last_timeline);
        }
        let next = force(&state, id, server.end(), "forced").map_err(|error| error.to_string())?;
        let random = Random::new(self.random.below(1 << 30) as u64);
        let mut world = World::new(random, self.worlds[0].settings.clone(), Breakage::None);
        world.nodes.clear();
        (world.now, world.next_id) = (self.now, (self.worlds.len() as u64) << 32);
        self.worlds.push(world);
        self.transfer(
            next.founder,
            self.worlds.len() - 1,
            Disk::of(&bootstrap_records(&next)),
        );
        if let Some(controller) = self.node_mut(id).and_then(|node| node.controller.as_mut()) {
            controller.skip_start_delay();
        }
        Ok(())
    }

    /// A member goes on in another generation, with this log.
    fn transfer(&mut self, member: MemberId, to: usize, disk: Disk) {
        let (id, from) = (member.node, self.place(member.node));
        let Some(mut node) = self.worlds[from].nodes.remove(&id) else {
            return;
        };
        // This turns off the check that a majority knows of each lease: its voters are leaving.
        self.worlds[from].settings.jumps = true;
        self.stale.remove(&id);
        node.end_controller();
        (node.member, node.disk, node.fence) = (member, disk, None);
        self.worlds[to].nodes.insert(id, node);
        self.worlds[to].with(id, |node, env| node.boot_controller(env));
    }

    /// The packets between generations.
    fn meet(&mut self) -> Result<(), String> {
        let all = [self.east.as_slice(), &self.west].concat();
        for (sender, receiver) in all
            .iter()
            .flat_map(|one| all.iter().map(move |other| (*one, *other)))
        {
            let is_apart = self.place(sender) != self.place(receiver);
            if !is_apart || self.partitions.contains(&(sender, receiver)) || self.random.percent(50) {
                continue;
            }
            let state = |id| self.node(id).and_then(Node::state);
            let Some(theirs) = state(sender) else { continue };
            let generation = Some(theirs.generation()).filter(|generation| generation.number > 1);
            let invited = theirs.members.get(&receiver).map(|member| member.id);
            let Some(own) = state(receiver) else {
                // It has accepted an invitation and has received no log yet, so it takes another too.
                let awaits = |member: &MemberId| {
                    self.node(receiver).is_some_and(|node| {
                        node.up() && node.member.incarnation > 1 && node.member <= *member
                    })
                };
                if let Some(member) = invited
                    .filter(awaits)
                    .filter(|_| self.place(sender) == self.latest())
                {
                    self.transfer(member, self.place(sender), Disk::default());
                }
                continue;
            };
            match encounter(own, sender, generation, theirs.readmission(receiver)) {
                Encounter::Ordinary => {
                    return Err(format!("{receiver} admits {sender}, of another generation"));
                }
                Encounter::SenderIsStale => self.hear(sender, receiver),
                Encounter::ReceiverIsStale(terms) => {
                    self.hear(receiver, sender);
                    if let Some(member) = invited.filter(|_| self.accepts(receiver, generation, terms)) {
                        self.transfer(member, self.place(sender), Disk::default());
                    }
                }
            }
        }
        Ok(())
    }

    /// A member hears from one of a later generation.
    fn hear(&mut self, id: NodeId, from: NodeId) {
        let later = self.node(from).and_then(|node| {
            Some(Stale {
                by: node.state().map(GroupState::generation)?,
                last_timeline: node.state()?.last_timeline,
                history: confirmed_history(node.controller.as_ref()?.view()),
            })
        });
        let Some(later) = later else { return };
        let known = self.stale.entry(id).or_insert_with(|| later.clone());
        if later.by > known.by || later.by == known.by && later.history.is_some() {
            *known = later;
        }
        let now = self.now;
        if let Some(node) = self.node_mut(id) {
            let clock = Millis(node.clock(now));
            node.controller
                .iter_mut()
                .for_each(|controller| controller.hear_later_generation(clock));
        }
    }

    /// The ids of a stale member's records beyond the fork, once it can tell.
    fn lost_commits(&self, id: NodeId) -> Option<Vec<u64>> {
        let (node, history) = (self.node(id)?, self.stale.get(&id)?.history.as_ref()?);
        let wal = divergence(node.controller.as_ref()?.view(), history)?;
        let records = node
            .server
            .as_ref()?
            .wal
            .get(wal.fork.lsn.0 as usize..wal.end.lsn.0 as usize)?;
        Some(
            records
                .iter()
                .filter(|record| !record.shutdown)
                .map(|record| record.id)
                .collect(),
        )
    }

    fn accepts(&self, id: NodeId, inviter: Option<Generation>, terms: Readmission) -> bool {
        let is_ordered = self.now > REJOIN_AT || self.flaw == Some(Flaw::NoLastCopy);
        let terms = if is_ordered { Readmission::Ordered } else { terms };
        let is_latest = self.stale.get(&id).map(|stale| stale.by) == inviter;
        let has_commits = self
            .lost_commits(id)
            .filter(|_| is_latest)
            .map(|lost| !lost.is_empty());
        let controller = self.node(id).and_then(|node| node.controller.as_ref());
        controller.is_some_and(|controller| may_return(controller.view(), terms, has_commits))
    }

    fn check_commits(&self) -> Result<(), String> {
        let states = self
            .worlds
            .iter()
            .filter_map(|world| Some(&world.checks.global.as_ref()?.1));
        let primary = states
            .max_by_key(|state| state.generation())
            .and_then(GroupState::confirmed);
        let server = |id| self.node(id).and_then(|node| node.server.as_ref());
        let primary = primary
            .and_then(server)
            .ok_or("the latest generation has no primary")?;
        let mut listed = BTreeSet::new();
        for id in self.stale.keys().copied() {
            let lost = self.lost_commits(id).filter(|lost| !lost.is_empty());
            listed.extend(lost.ok_or(format!("{id} waits without lost commits"))?);
            let covers = |other: &NodeId| {
                let both = server(id).zip(server(*other));
                *other != id
                    && self.place(*other) == self.place(id)
                    && both.is_some_and(|(own, other)| own.is_prefix_of(other))
            };
            if self.east.contains(&id)
                && self
                    .stale
                    .keys()
                    .filter(|other| self.east.contains(other))
                    .any(covers)
            {
                return Err(format!("{id} waits, although another member keeps its WAL"));
            }
        }
        for world in &self.worlds {
            let epoch = world.checks.global.as_ref().map(|(_, state)| state.epoch);
            // An ordinary failover may lose asynchronous commits.
            let promised = world.checks.acks.iter();
            let mut promised = promised.filter(|ack| !ack.rule.is_async() || Some(ack.epoch) == epoch);
            if let Some(ack) =
                promised.find(|ack| !primary.has(ack.id, ack.position) && !listed.contains(&ack.id))
            {
                return Err(format!("a commit is neither kept nor listed: {ack:?}"));
            }
        }
        Ok(())
    }
}
