//! Histories with logical slots. Consumers create, read and drop them, VACUUM and checkpoints remove all that they may,
//! and rewinds leave no slot. Primaries die just after a slot has changed, and just after their promotion. Beside the
//! checks of every history:
//!
//! - a slot that is reported as copied survives a promotion, and any other is reported as lost;
//! - no primary removes the catalog rows of such a copy;
//! - a slot that survives can be decoded, from a position that its consumer has confirmed;
//! - a dropped slot stays dropped;
//! - a switchover loses no slot;
//! - in the end every standby has every copy;
//! - the standbys' [feedback] releases nothing that they need.

mod consumer;
mod feedback;
pub(super) mod server;

use std::collections::BTreeMap;

use pg_ha_failover::slots::bridge::Bridge;
use pg_ha_failover::slots::{holds, registry, released};
use pg_ha_model::group::GroupState;
use pg_ha_model::{Epoch, Lsn, NodeId};

use super::node::Node;
use super::server::{Rec, Role, Server};
use super::sessions;
use super::{BOUND, Breakage, STEP, Settings, World};
use crate::random::Random;
use consumer::{Belief, Call, Consumer};
use feedback::Streams;
use server::{SEGMENT, SlotServer};

/// When the first slot is created.
const START: u64 = 3_000;
/// How long a session waits for the registry.
const CALL_TIMEOUT: u64 = 10_000;

/// What became of the slots in a history.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Outcome {
    /// Slots that a new primary has continued.
    pub continued: usize,
    /// Slots that it has marked as lost.
    pub lost: usize,
    /// Servers that were rewound or cloned.
    pub rejoined: usize,
    /// Reports of a horizon between those of the walreceivers.
    pub fresher_reports: usize,
}

/// Runs the history of a seed. Every fourth has switchovers instead of faults. An error describes the violation.
pub fn run(seed: u64) -> Result<Outcome, String> {
    let mut random = Random::new(seed);
    let drawn = Settings::draw(&mut random);
    let is_calm = seed % 4 == 3;
    let settings = Settings {
        data: drawn.data.min(4),
        fault_every: drawn.fault_every * 2,
        twice: 0,
        ..drawn
    };
    let description = format!("{settings:?}");
    let mut history = History {
        world: World::new(random, settings, Breakage::None),
        is_calm,
        consumers: ["a", "b", "c"].map(Consumer::new).into(),
        vacuums: Vec::new(),
        streams: Streams::new(seed),
        members: BTreeMap::new(),
        checked_epoch: None,
        outcome: Outcome::default(),
    };
    match history.play() {
        Ok(()) => Ok(Outcome {
            rejoined: history.world.summary.rejoined,
            fresher_reports: history.streams.fresher,
            ..history.outcome
        }),
        Err(what) => Err(format!(
            "{what}\nat {} ms in {description}\n{}",
            history.world.now,
            history.world.describe()
        )),
    }
}

/// What a history remembers of a member with data.
#[derive(Debug, Default)]
struct Watch {
    run: u32,
    boot_id: Option<u64>,
    is_primary: bool,
    /// The number of its starts when its copies were last destroyed. What it has reported until then is void.
    wiped_at: u64,
}

/// A record that removes the catalog rows before a transaction.
struct Vacuum {
    id: u64,
    position: usize,
    before: u32,
}

struct History {
    world: World,
    is_calm: bool,
    consumers: Vec<Consumer>,
    vacuums: Vec<Vacuum>,
    streams: Streams,
    members: BTreeMap<NodeId, Watch>,
    checked_epoch: Option<Epoch>,
    outcome: Outcome,
}

fn parts(node: &mut Node) -> Option<(&mut Server, &mut SlotServer)> {
    Some((node.server.as_mut()?, node.slots.as_deref_mut()?))
}

fn has_registry(state: &GroupState) -> bool {
    state.entries.get(registry::KEY).is_some()
}

fn removed_rows(vacuums: &[Vacuum], server: &Server) -> u32 {
    let last = vacuums
        .iter()
        .rfind(|vacuum| server.has(vacuum.id, vacuum.position));
    last.map_or(0, |vacuum| vacuum.before)
}

impl History {
    fn state(&self) -> Option<&GroupState> {
        self.world.checks.global.as_ref().map(|(_, state)| state)
    }

    fn play(&mut self) -> Result<(), String> {
        for id in self.world.ids() {
            self.world.with(id, |node, env| {
                node.slots = node.server.as_ref().map(|_| Box::new(SlotServer::new()));
                node.boot_controller(env);
            });
        }
        while self.world.now < START || !self.is_calm && !self.state().is_some_and(has_registry) {
            self.step(false)?;
        }
        let end = self.world.now + self.world.settings.faults_for;
        while self.world.now < end {
            if !self.is_calm {
                self.world.inject_faults();
            }
            self.step(true)?;
        }
        self.world.heal();
        while self.world.now < end + 1_000 || !self.world.has_recovered(end) || !self.has_all_copies() {
            self.world.revert_operator_changes();
            self.step(false)?;
        }
        Ok(())
    }

    fn step(&mut self, is_stormy: bool) -> Result<(), String> {
        self.world.now += STEP.0;
        if self.world.now > BOUND.0 {
            return Err("the group has not recovered, or a standby lacks a copy".to_owned());
        }
        self.world.expire_faults();
        self.world.step();
        for id in self.world.ids() {
            self.follow_member(id, is_stormy);
            if self
                .world
                .nodes
                .get(&id)
                .is_some_and(|node| node.runs(self.world.now))
            {
                self.remove_files_and_rows(id);
                self.transfer_files(id);
                self.read(id);
            }
        }
        self.streams.step(&self.world)?;
        self.check_primary()?;
        for index in 0..self.consumers.len() {
            self.answer(index, is_stormy);
            if is_stormy {
                self.call(index);
            }
        }
        self.world.checks.violation.take().map_or(Ok(()), Err)
    }

    /// Applies what restarts, rejoins and lost state directories do to slots.
    fn follow_member(&mut self, id: NodeId, is_stormy: bool) {
        let World { nodes, random, .. } = &mut self.world;
        let Some(node) = nodes.get_mut(&id) else { return };
        let (Some(server), Some(slots)) = (&node.server, node.slots.as_deref_mut()) else {
            return;
        };
        let watch = self.members.entry(id).or_default();
        slots.failures = if is_stormy && !self.is_calm { 3 } else { 0 };
        if std::mem::replace(&mut watch.run, node.run) != node.run {
            slots.last_removed = 0;
            slots.copied_to.clear();
        }
        if std::mem::replace(&mut watch.boot_id, node.boot_id) != node.boot_id {
            slots.bridge = Bridge::default();
            slots.is_settled = false;
        }
        if node.stateless {
            slots.known = None;
        }
        if let Role::Rejoining { clone, .. } = server.role {
            slots.rejoin();
            if clone || random.percent(1) {
                slots.oldest_segment = server.end().lsn.0 / SEGMENT;
            }
            watch.wiped_at = node.starts;
            for consumer in &mut self.consumers {
                consumer.promises.retain(|(holder, _)| *holder != id);
            }
        }
        // A rejoin can shorten the WAL, and a server has the segment in which it ends.
        slots.oldest_segment = slots.oldest_segment.min(server.end().lsn.0 / SEGMENT);
        let is_primary = server.role == Role::Primary;
        if !std::mem::replace(&mut watch.is_primary, is_primary) && is_primary && is_stormy && !self.is_calm {
            self.maybe_crash(id, 1_500);
        }
    }

    /// Sometimes lets a member crash within this time.
    fn maybe_crash(&mut self, id: NodeId, within: usize) {
        let world = &mut self.world;
        if world.random.percent(25) {
            let at = world.now + world.random.below(within) as u64;
            let back = at + 2_000 + world.random.below(4_000) as u64;
            world.crash_later(at, id, back);
        }
    }

    /// Checkpoints and VACUUM.
    fn remove_files_and_rows(&mut self, id: NodeId) {
        let world = &mut self.world;
        let Some((server, slots)) = world.nodes.get_mut(&id).and_then(|node| parts(node)) else {
            return;
        };
        if server.up() && world.random.percent(1) {
            slots.checkpoint(server);
        }
        let before = slots.oldest_catalog_xmin(server);
        if server.role == Role::Primary
            && world.random.percent(20)
            && before > removed_rows(&self.vacuums, server) + 3
        {
            world.next_id += 1;
            server.wal.push(Rec {
                timeline: server.timeline(),
                id: world.next_id,
                shutdown: false,
            });
            self.vacuums.push(Vacuum {
                id: world.next_id,
                position: server.wal.len(),
                before,
            });
        }
    }

    /// Gives a standby the WAL that it wants to fetch, and the snapshot that it has asked for.
    fn transfer_files(&mut self, id: NodeId) {
        let World {
            nodes,
            random,
            net,
            now,
            ..
        } = &mut self.world;
        let upstream = nodes.get(&id).and_then(|node| node.server.as_ref()?.connected);
        let Some(upstream) = upstream.filter(|upstream| net.connects(id, *upstream) && random.percent(20))
        else {
            return;
        };
        let Some(source) = nodes.get_mut(&upstream).filter(|node| node.is_responsive(*now)) else {
            return;
        };
        let (Some(core), Some(theirs)) = (&mut source.core, &source.slots) else {
            return;
        };
        let asked = core.slots_mut().take_snapshot_request(id);
        let piece = asked.map(|(lsn, offset)| (lsn, offset, u64::from(theirs.snapshots.contains(&lsn))));
        let oldest = theirs.oldest_segment;
        let Some(Node {
            core: Some(core),
            slots: Some(ours),
            ..
        }) = nodes.get_mut(&id).map(|node| &mut **node)
        else {
            return;
        };
        if let Some((lsn, offset, length)) = piece {
            core.slots_mut().receive_snapshot(lsn, offset, length, &[0]);
        }
        let is_next =
            |numbers: &std::ops::Range<u64>| numbers.start >= oldest && numbers.end == ours.oldest_segment;
        if let Some(run) = core
            .slots()
            .wanted_wal()
            .filter(|run| is_next(&run.numbers) && random.percent(20))
        {
            ours.oldest_segment = run.numbers.start;
        }
    }

    /// Consumers read from any primary, as far as its holdback lets them.
    fn read(&mut self, id: NodeId) {
        let World { nodes, random, .. } = &mut self.world;
        let Some(consumer) = self.consumers.get_mut(random.below(100)) else {
            return;
        };
        let Some(node) = nodes.get_mut(&id) else { return };
        let Some(holdbacks) = node
            .state()
            .map(|state| holds(state, id, &state.members.keys().copied().collect()))
        else {
            return;
        };
        if let Some((server, slots)) =
            parts(node).filter(|(server, _)| server.role == Role::Primary && consumer.call.is_none())
        {
            let flushed = |standby| Lsn(server.flush_of.get(&standby).map_or(0, |flushed| *flushed as u64));
            consumer.read(server, slots, released(&holdbacks, flushed).min(server.end().lsn));
        }
    }

    /// Now and then a consumer creates or drops its slot, on any server that accepts commits.
    fn call(&mut self, index: usize) {
        let is_switching = self.state().is_none_or(|state| state.switchover.is_some());
        let World {
            nodes, random, now, ..
        } = &mut self.world;
        let consumer = &mut self.consumers[index];
        let rate = if matches!(consumer.belief, Belief::Exists(_)) {
            1_000
        } else {
            200
        };
        if consumer.call.is_some() || random.below(rate) > 0 {
            return;
        }
        // A switchover waits for the slots from before its start.
        if self.is_calm && (is_switching || nodes.values().any(|node| node.has_open_session())) {
            return;
        }
        let Some(node) = nodes
            .values_mut()
            .find(|node| node.runs(*now) && node.open(*now).is_some())
        else {
            return;
        };
        let (Some(server), Some(slots)) = (&node.server, node.slots.as_deref_mut()) else {
            return;
        };
        if server.role == Role::Primary {
            let outcome = consumer.create_or_drop(server, slots);
            slots.requests += 1;
            consumer.call = Some(Call {
                node: node.id,
                run: node.run,
                request: slots.requests,
                since: *now,
                outcome,
                crash_after: None,
            });
        }
        if !self.is_calm && self.world.now >= START {
            self.strike_call(index);
        }
    }

    /// Sometimes keeps a standby from hearing of a call, or of another standby's copy, until the primary has crashed.
    fn strike_call(&mut self, index: usize) {
        let Some(call) = &mut self.consumers[index].call else {
            return;
        };
        let world = &mut self.world;
        let standbys = Vec::from_iter(self.members.keys().copied().filter(|id| *id != call.node));
        let Some(&victim) = world.random.choose(&standbys) else {
            return;
        };
        let is_drop = call.outcome == Belief::Absent;
        if world.random.percent(if is_drop { 50 } else { 10 }) {
            world.end_controller(victim, u64::MAX);
            call.crash_after = Some(0);
        } else if let Some(&other) = standbys
            .iter()
            .find(|id| **id != victim)
            .filter(|_| world.random.percent(15))
        {
            let until = world.now + 12_000;
            world.partition(victim, other, until);
            world.partition(other, victim, until);
            call.crash_after = Some(1_000 + world.random.below(2_000) as u64);
        }
    }

    /// Answers a consumer's call once the group has recorded it. A change of primary often follows.
    fn answer(&mut self, index: usize, is_stormy: bool) {
        let consumer = &mut self.consumers[index];
        let Some(call) = consumer.call else { return };
        let node = self
            .world
            .nodes
            .get(&call.node)
            .filter(|node| node.run == call.run && node.up());
        let slots = node.and_then(|node| node.slots.as_deref());
        let Some(slots) = slots.filter(|_| self.world.now - call.since < CALL_TIMEOUT) else {
            consumer.call = None;
            return;
        };
        if slots.recorded < call.request {
            return;
        }
        consumer.call = None;
        // Without a registry an answer holds only through switchovers.
        if self.is_calm || node.and_then(|node| node.state()).is_some_and(has_registry) {
            consumer.belief = call.outcome;
        }
        if let Some(delay) = call.crash_after.filter(|_| is_stormy) {
            let at = self.world.now + delay;
            self.world.crash_later(at, call.node, at + 5_000);
        } else if is_stormy && !self.is_calm {
            self.maybe_crash(call.node, 400);
        } else if is_stormy && self.world.random.percent(60) {
            self.world.call(call.node, sessions::Call::Switchover(None));
        }
    }

    /// The confirmed primary, if it accepts commits and has accounted for its predecessor's slots.
    fn primary(world: &World) -> Option<(&Node, &Server, &SlotServer)> {
        let (_, state) = world.checks.global.as_ref()?;
        let node = world.nodes.get(&state.confirmed()?)?;
        let server = node
            .server
            .as_ref()
            .filter(|server| server.role == Role::Primary)?;
        let slots = node.slots.as_deref().filter(|slots| slots.is_settled)?;
        (node.open(world.now) == Some(state.epoch)).then_some((&**node, server, slots))
    }

    fn check_primary(&mut self) -> Result<(), String> {
        let world = &self.world;
        let Some((node, server, slots)) = History::primary(world) else {
            return Ok(());
        };
        let epoch = node.open(world.now);
        let is_new =
            std::mem::replace(&mut self.checked_epoch, epoch).is_some_and(|last| Some(last) != epoch);
        let is_planned = epoch.is_some_and(|epoch| epoch.number as usize == world.checks.clean + 1);
        let removed = removed_rows(&self.vacuums, server);
        let is_recorded = slots.recorded == slots.requests
            && node
                .core
                .as_ref()
                .is_some_and(|core| core.slots().is_recorded() && core.state().is_some_and(has_registry));
        for consumer in &mut self.consumers {
            let slot = slots.slots.get(consumer.name);
            if is_new && matches!(consumer.belief, Belief::Exists(_)) {
                let is_lost = slot.is_some_and(|slot| !slot.valid);
                self.outcome.lost += usize::from(is_lost);
                self.outcome.continued += usize::from(!is_lost);
                if is_lost && self.is_calm && is_planned {
                    return Err(format!("a switchover has lost slot {}", consumer.name));
                }
            }
            let found = consumer.check(node.id, server, slots, removed)?;
            for (holder, _) in &consumer.promises {
                let copy = world
                    .nodes
                    .get(holder)
                    .and_then(|other| other.slots.as_ref()?.slots.get(consumer.name));
                if copy.is_some_and(|copy| copy.valid && consumer.lacks_rows(copy, removed)) {
                    return Err(format!(
                        "{} has removed catalog rows of the copy of slot {} on {holder}",
                        node.id, consumer.name
                    ));
                }
            }
            // What is not recorded may still change with the primary.
            if consumer.call.is_none() && is_recorded {
                consumer.belief = found;
            }
            let Some(slot) = slot.filter(|slot| consumer.belief == Belief::Exists(slot.two_phase_at)) else {
                continue;
            };
            let copies = slots.copied_to.iter().filter(|(name, _)| name == consumer.name);
            for holder in copies.flat_map(|(_, holders)| holders) {
                let answer = world
                    .nodes
                    .get(holder)
                    .and_then(|other| node.core.as_ref()?.last_answer(other.member));
                let wiped_at = self.members.get(holder).map_or(0, |watch| watch.wiped_at);
                if answer.is_some_and(|(boot_id, _)| boot_id >> 16 > wiped_at) {
                    consumer.promises.insert((*holder, slot.two_phase_at));
                }
            }
        }
        Ok(())
    }

    fn has_all_copies(&self) -> bool {
        History::primary(&self.world).is_some_and(|(_, _, slots)| {
            slots
                .copied_to
                .iter()
                .all(|(_, holders)| holders.len() + 1 == self.members.len())
        })
    }
}
