//! Histories in which the west takes over by force. Each generation is a [`World`] of its own, with the checks of every
//! history. A member moves to the one whose log it has, and packets travel between them. It is also checked that
//!
//! - no takeover begins while a member that can be reached hears a working primary;
//! - of two operators only one succeeds, if their members can reach each other;
//! - the new primary has the WAL of all its neighbours;
//! - a site that restarts acknowledges nothing, and one that was only cut off stops when the link heals;
//! - every acknowledged commit is on the last primary, or among the lost commits of a member that waits;
//! - no other member waits, and the group is whole again after `ha.rejoin`.

use std::collections::BTreeSet;

use pg_ha_consensus::force;
use pg_ha_failover::member::MemberLoop;
use pg_ha_failover::request::force::NewGeneration;
use pg_ha_model::NodeId;
use pg_ha_model::group::{Generation, GroupState};

use super::node::Node;
use super::server::Role;
use super::sessions::Call;
use super::sites::Sites;
use super::steps::Strike;
use super::{Breakage, STEP, Settings, World, node_id};
use crate::random::Random;

/// When the link is cut, and for how long.
const CUT_AT: u64 = 6_000;
const HEAL_AT: u64 = CUT_AT + 22_000;
/// A later fault would leave the operators no time to try again.
const LAST_STRIKE_AT: u64 = CUT_AT + 9_000;
/// A site that was cut off has stopped this long after the link has healed.
const STOPS_WITHIN: u64 = 3_000;
/// When the waiting members are checked and ordered back at the earliest, and when the group must be whole.
const REJOIN_AT: u64 = HEAL_AT + 8_000;
const END: u64 = REJOIN_AT + 60_000;
/// A stale member has examined its WAL this long after its server has started.
const EXAMINED_WITHIN: u64 = 3_000;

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
    /// A fault strikes a member of the west at this step of the takeover.
    AtStep(u64, Strike),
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

    partitions: BTreeSet<(NodeId, NodeId)>,
    crash_at: Option<u64>,
    /// The number of steps before the first claim.
    first_step: Option<u64>,
    has_struck: bool,
    /// The member that a fault has cut off from all others, and until when.
    isolated: Option<(NodeId, u64)>,
    /// From when on the first generation must acknowledge nothing.
    silent_from: u64,
    /// When the waiting members are checked and ordered back.
    rejoin_at: u64,
}

/// Runs the history of a seed, and returns the number of forced promotions and the trace. An error describes the violation.
pub fn run(seed: u64, flaw: Option<Flaw>) -> Result<(usize, u64), String> {
    let mut history = History::draw(Random::new(seed), flaw, None);
    history.play().map_err(|what| history.describe(&what))?;
    let traces = history.worlds.iter().map(|world| world.checks.trace);
    Ok((history.worlds.len() - 1, traces.fold(0, u64::wrapping_add)))
}

/// More steps than a takeover takes until the new site is whole.
pub const STEPS: u64 = 50;

/// The same with a fault at one step, as in [`steps`](super::steps). Returns whether the takeover got that far.
pub fn run_with_fault(seed: u64) -> Result<bool, String> {
    let (step, strike) = Strike::of(seed, STEPS);
    let mut history = History::draw(Random::new(seed), None, Some(Trouble::AtStep(step, strike)));
    history.play().map_err(|what| history.describe(&what))?;
    Ok(history.has_struck)
}

impl History {
    fn describe(&self, what: &str) -> String {
        let worlds: Vec<String> = self.worlds.iter().map(World::describe).collect();
        let History {
            now,
            disaster,
            trouble,
            operators,
            ..
        } = self;
        format!(
            "{what}\nat {now} ms, {disaster:?}, {trouble:?}, operators on {operators:?}\n{}",
            worlds.join("\n\n")
        )
    }

    fn draw(mut random: Random, flaw: Option<Flaw>, given: Option<Trouble>) -> History {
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
            0 if given.is_none() => Disaster::FalseAlarm,
            1 | 2 => Disaster::CutOff,
            _ => Disaster::Lost,
        };
        let trouble = given.unwrap_or(match random.below(5) {
            _ if disaster == Disaster::FalseAlarm => Trouble::None,
            0 | 1 => Trouble::Interrupted(random.below(2_500) as u64),
            2 => Trouble::Split,
            _ => Trouble::None,
        });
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

            partitions: BTreeSet::new(),
            crash_at: None,
            first_step: None,
            has_struck: false,
            isolated: None,
            silent_from: HEAL_AT + STOPS_WITHIN,
            rejoin_at: REJOIN_AT,
            random,
        }
    }

    /// The index of a member's generation.
    fn place(&self, id: NodeId) -> usize {
        let found = self.worlds.iter().position(|world| world.nodes.contains_key(&id));
        found.unwrap_or_default()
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
            if self.now <= self.rejoin_at && self.has_stale_rejoin() {
                self.rejoin_at = self.rejoin_at.max(self.now + EXAMINED_WITHIN);
            }
            if self.now > self.rejoin_at && self.now.is_multiple_of(1_000) {
                self.order_back();
            }
            if self.now == self.rejoin_at {
                self.check_commits()?;
            }
            let whole = self
                .worlds
                .iter()
                .find(|world| world.nodes.len() == self.east.len() + self.west.len());
            if self.now > self.rejoin_at && whole.is_some_and(|world| world.has_recovered(self.rejoin_at)) {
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
        if let (Trouble::AtStep(step, strike), Some(first)) = (self.trouble, self.first_step)
            && !self.has_struck
            && self.steps() >= first + step
            && now < LAST_STRIKE_AT
        {
            self.has_struck = true;
            let (id, until) = (
                west[self.random.below(west.len())],
                now + 200 + self.random.below(4_000) as u64,
            );
            let place = self.place(id);
            match strike {
                Strike::Isolation => self.isolated = Some((id, until)),
                _ => self.worlds[place].strike_member(strike, id, until),
            }
        }
    }

    fn steps(&self) -> u64 {
        self.worlds.iter().map(|world| world.checks.steps).sum()
    }

    fn step(&mut self) -> Result<(), String> {
        let nodes = self.worlds.iter().flat_map(|world| &world.nodes);
        let ports: Vec<_> = nodes.map(|(id, node)| (*id, node.port(self.now))).collect();
        let mut crossing = Vec::new();
        for world in &mut self.worlds {
            world.now = self.now;
            world.net.partitions.clone_from(&self.partitions);
            if let Some((id, _)) = self.isolated.filter(|(_, until)| self.now < *until) {
                world
                    .net
                    .partitions
                    .extend(ports.iter().flat_map(|(other, _)| [(id, *other), (*other, id)]));
            }
            world.expire_faults();
            world.ports.extend(ports.iter().copied());
            for node in world.nodes.values_mut() {
                node.overlooks_lost_commits = self.flaw == Some(Flaw::NoLastCopy);
                let hasty = node
                    .core
                    .iter_mut()
                    .filter(|_| self.flaw == Some(Flaw::NoStartDelay));
                hasty.for_each(MemberLoop::skip_start_delay);
            }
            world.step();
            world.checks.violation.take().map_or(Ok(()), Err)?;
        }
        self.move_members()?;
        for world in &mut self.worlds {
            crossing.extend(world.net.take_packets(|id| !world.nodes.contains_key(&id)));
        }
        for (due, packet) in crossing {
            let place = self.place(packet.to);
            self.worlds[place].net.insert(due, packet);
        }
        // A member of the west that has not heard of the takeover tells the east that there was none.
        let is_unaware = |id: &NodeId| self.place(*id) == 0 && !self.is_stale(*id);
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
            let now = self.now;
            let Some(node) = self.node_mut(id) else { continue };
            if now.is_multiple_of(1_000) && !is_served && !node.has_open_session() {
                node.call(Call::Force, now);
            }
            if !node.requests.is_forcing() {
                continue;
            }
            self.first_step = self.first_step.or(Some(self.steps()));
            if let (Trouble::Interrupted(after), None) = (self.trouble, self.crash_at) {
                self.crash_at = Some(now + STEP.0 + after / STEP.0 * STEP.0);
            }
            if self.flaw == Some(Flaw::NoClaim) {
                self.force_at_once(id)?;
            }
        }
        Ok(())
    }

    fn force_at_once(&mut self, id: NodeId) -> Result<(), String> {
        let known = self
            .node(id)
            .and_then(|node| node.state().zip(node.server.as_ref()));
        let (state, server) = known.ok_or("it cannot be promoted")?;
        let state = force(state, id, server.end(), "forced").map_err(|error| error.to_string())?;
        let next = NewGeneration {
            state,
            outcome: String::new(),
        };
        let place = self.place(id);
        self.worlds[place].with(id, |node, env| {
            node.boot_controller(env);
            node.start_generation(&next, env);
        });
        Ok(())
    }

    /// The operator calls `ha.rejoin` on each member that still waits.
    fn order_back(&mut self) {
        let nodes = self.worlds.iter_mut().flat_map(|world| world.nodes.values_mut());
        for node in nodes.filter(|node| node.stale.is_some() && !node.has_open_session()) {
            node.call(Call::Rejoin, self.now);
        }
    }

    /// Whether a member was rejoining a generation that another has superseded. Its server is down until it has given up
    /// waiting for that generation's primary, so it cannot examine its WAL yet.
    fn has_stale_rejoin(&self) -> bool {
        let nodes = self.worlds.iter().flat_map(|world| world.nodes.values());
        let mut servers = nodes.filter_map(|node| node.stale.as_ref().and(node.server.as_ref()));
        servers.any(|server| matches!(server.role, Role::Rejoining { .. }))
    }

    fn is_stale(&self, id: NodeId) -> bool {
        self.node(id).is_some_and(|node| node.stale.is_some())
    }

    /// Moves each member to the world of the generation whose log it has.
    fn move_members(&mut self) -> Result<(), String> {
        for id in [self.east.as_slice(), &self.west].concat() {
            let from = self.place(id);
            let state = self.node(id).and_then(|node| node.core.as_ref()?.state());
            let Some(state) = state.filter(|state| !self.worlds[from].checks.is_of(state)) else {
                continue;
            };
            let to = match self.worlds.iter().position(|world| world.checks.is_of(state)) {
                Some(to) => to,
                None => self.add_generation(state.generation())?,
            };
            // This turns off the check that a majority knows of each lease: its voters are leaving.
            self.worlds[from].settings.jumps = true;
            if let Some(mut node) = self.worlds[from].nodes.remove(&id) {
                node.check_again();
                self.worlds[to].nodes.insert(id, node);
            }
        }
        Ok(())
    }

    /// Checks a takeover that has just begun, and returns the index of its world.
    fn add_generation(&mut self, generation: Generation) -> Result<usize, String> {
        let id = generation.founder;
        let end_of = |id| Some(self.node(id).filter(|node| node.up())?.server.as_ref()?.end());
        match (
            self.disaster,
            self.trouble,
            self.west.iter().find(|other| end_of(**other) > end_of(id)),
        ) {
            (Disaster::FalseAlarm, ..) => return Err(format!("{id} takes over beside a working primary")),
            (_, Trouble::None, _) if self.worlds.len() > 1 => return Err(format!("{id} takes over too")),
            (_, Trouble::None, Some(other)) => {
                return Err(format!("{id} takes over with less WAL than {other}"));
            }
            _ => {}
        }
        let random = Random::new(self.random.below(1 << 30) as u64);
        let mut world = World::new(random, self.worlds[0].settings.clone(), Breakage::None);
        world.nodes.clear();
        world.net.loss = self.worlds[0].net.loss;
        (world.now, world.next_id) = (self.now, (self.worlds.len() as u64) << 32);
        world.checks.generation = Some(generation);
        self.worlds.push(world);
        Ok(self.worlds.len() - 1)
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
        let mut stale = [self.east.as_slice(), &self.west].concat();
        stale.retain(|id| self.is_stale(*id));
        for id in stale.iter().copied() {
            let lost = self
                .node(id)
                .and_then(Node::lost_commits)
                .filter(|lost| !lost.is_empty());
            listed.extend(lost.ok_or(format!("{id} waits without lost commits"))?);
            // A member that a rejoin has left diverged announces no position, so it keeps its WAL on its own.
            let covers = |other: &NodeId| {
                let both = server(id).zip(server(*other));
                let both = both.filter(|(own, other)| own.comparable && other.comparable);
                *other != id
                    && self.place(*other) == self.place(id)
                    && both.is_some_and(|(own, other)| own.is_prefix_of(other))
            };
            if self.east.contains(&id) && stale.iter().filter(|other| self.east.contains(other)).any(covers) {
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
