//! Histories with a backlog and a newcomer: the last node creates its slots one by one, copies the table from the first,
//! and follows all streams from its slots on. It writes nothing.
//!
//! `ha.conflict_horizon` is longer than such a history, so a copy finds every tombstone and version that was stored.

use std::collections::BTreeMap;

use pg_ha_replication::conflict::RowVersion;
use pg_ha_replication::conflict::types::Version;

use super::history::{Summary, World};
use super::node::Node;
use super::{Breakage, Key, Settings, node_id, version};
use crate::random::Random;

/// The index of the node that is copied from.
const SOURCE: usize = 0;

/// The node that is being added.
#[derive(Debug)]
pub(super) struct Newcomer {
    pub(super) index: usize,
    /// It joins, rather than subscribes by hand: its copy leaves out the versions up to `horizon`.
    joins: bool,
    horizon: Option<i64>,
    /// For each member that has its slot: how many of that member's transactions precede it.
    slots: BTreeMap<usize, usize>,
    pub(super) has_copied: bool,
    /// The true versions that the copy has left out.
    pub(super) omitted: BTreeMap<Key, Version>,
}

/// The version of a copied row without one of its own, which is older than every change.
pub(super) fn copy_version() -> Version {
    version(0, node_id(SOURCE))
}

/// Like [`super::run`], for a history with a backlog and a newcomer.
pub fn run_with_newcomer(seed: u64, broken: Breakage) -> Result<Summary, String> {
    let mut random = Random::new(seed);
    let settings = Settings {
        nodes: 4 + random.below(2),
        keys: 2 + random.below(7),
        // In one phase, at most.
        events: 4 + random.below(12),
        deletes: 10 + random.below(50),
        crashes: 20 * random.below(2),
        max_clock_skew: 100_000,
        in_turn: false,
        tombstone_limit: None,
        ..Settings::draw(&mut random)
    };
    let index = settings.nodes - 1;
    let joins = random.percent(50);
    let mut world = World::new(settings, random, broken);
    for member in world.nodes.iter_mut().take(index) {
        member.ignore(index);
    }
    world.newcomer = Some(Newcomer {
        index,
        joins,
        horizon: None,
        slots: BTreeMap::new(),
        has_copied: false,
        omitted: BTreeMap::new(),
    });
    world.play_with_newcomer(index);
    world.finish()
}

impl World {
    /// The history ends soon after the copy, since later writes would hide what it got wrong.
    fn play_with_newcomer(&mut self, members: usize) {
        for _ in 0..1 + self.random.below(6) {
            self.phase(members);
        }
        while self.newcomer.as_ref().is_some_and(|it| !it.has_copied) {
            self.advance_newcomer(members);
            for _ in 0..self.random.below(3) {
                self.phase(members);
            }
        }
        self.stalled.clear();
    }

    /// Some events, after which the streams that are not stalled may catch up and bring watermarks.
    fn phase(&mut self, members: usize) {
        let streams: Vec<(usize, usize)> = (0..members)
            .flat_map(|from| (0..=members).map(move |to| (from, to)))
            .collect();
        if self.random.percent(40) {
            self.stalled.clone_from(&streams);
            self.stalled.retain(|_| self.random.percent(25));
        }
        for _ in 0..self.random.below(self.settings.events) {
            self.random_event();
        }
        if self.random.percent(60) {
            streams.iter().for_each(|&(from, to)| self.catch_up(from, to));
            for (from, to) in streams {
                if self.random.percent(30) {
                    self.flush(from);
                }
                self.heartbeat(from, to);
            }
        }
    }

    fn catch_up(&mut self, from: usize, to: usize) {
        for _ in 0..self.logs.get(from).map_or(0, Vec::len) {
            self.deliver(from, to);
        }
    }

    /// The nodes that have a slot on a member, by their ids.
    pub(super) fn subscribers(&self, member: usize) -> Vec<u16> {
        let lacks_slot = |index: usize| {
            self.newcomer.as_ref().is_some_and(|newcomer| {
                newcomer.index == index
                    && (!newcomer.slots.contains_key(&member)
                        || self.broken == Breakage::SkipsDespiteNewcomer)
            })
        };
        (0..self.nodes.len())
            .filter(|index| *index != member && !lacks_slot(*index))
            .map(|index| node_id(index).get())
            .collect()
    }

    /// Takes the newcomer's next step: the horizon, a slot, or the copy.
    fn advance_newcomer(&mut self, members: usize) {
        let Some(mut newcomer) = self.newcomer.take_if(|it| !it.has_copied) else {
            return;
        };
        let without_slot: Vec<usize> = (SOURCE + 1..members)
            .filter(|member| !newcomer.slots.contains_key(member))
            .collect();
        let may_report = self.broken != Breakage::HorizonAfterSlots || without_slot.is_empty();
        if newcomer.joins && newcomer.horizon.is_none() && may_report {
            newcomer.horizon = Some(self.horizon(members));
        } else if let Some(&member) = self.random.choose(&without_slot) {
            self.create_slot(&mut newcomer, member);
        } else {
            self.copy(&mut newcomer);
        }
        self.newcomer = Some(newcomer);
    }

    /// The minimum of the members' applied watermarks.
    fn horizon(&mut self, members: usize) -> i64 {
        if self.broken != Breakage::HorizonNotDurable {
            (0..members).for_each(|member| self.flush(member));
        }
        let asked = if self.broken == Breakage::HorizonOfSource {
            SOURCE + 1
        } else {
            members
        };
        let watermarks = self.nodes.iter().take(asked).map(Node::applied_watermark);
        let horizon = watermarks.min().unwrap_or(i64::MIN);
        // The worst moment for a crash, which random events seldom hit.
        if self.settings.crashes > 0 {
            (0..members).for_each(|member| self.crash(member));
        }
        horizon
    }

    fn create_slot(&mut self, newcomer: &mut Newcomer, member: usize) {
        self.flush(member);
        newcomer
            .slots
            .insert(member, self.logs.get(member).map_or(0, Vec::len));
    }

    /// Copies the table, once the source has what precedes the other slots.
    fn copy(&mut self, newcomer: &mut Newcomer) {
        for (&member, &start) in &newcomer.slots {
            let applied = self
                .nodes
                .get(SOURCE)
                .and_then(|it| it.state.progress.get(member));
            for number in applied.copied().unwrap_or(start)..start {
                self.apply(SOURCE, member, number);
            }
        }
        self.create_slot(newcomer, SOURCE);
        newcomer.has_copied = true;
        let Ok([source, node]) = self.nodes.get_disjoint_mut([SOURCE, newcomer.index]) else {
            return;
        };
        // Parked rows are ranked against the rows in the table, however old those are.
        let horizon = newcomer.horizon.filter(|_| !source.has_parked());
        for key in source.keys() {
            let Some(mut row) = source.candidate(key) else {
                continue;
            };
            if let RowVersion::Known(known) = row.version
                && horizon.is_some_and(|horizon| known.timestamp.0 <= horizon)
            {
                newcomer.omitted.insert(key, known);
                row.version = RowVersion::Known(copy_version());
                row.null_in_newest = row.row.count.is_none();
            }
            node.put(key, row, copy_version());
        }
        node.park_losers();
        node.copy_tombstones(source);
        node.state.floor = source.state.floor;
        for (&member, &start) in &newcomer.slots {
            // Only for merge columns, `ha.copied_progress` skips the changes that the copy has too.
            let copied = source
                .state
                .progress
                .get(member)
                .filter(|_| self.settings.merges.is_some());
            if let Some(progress) = node.state.progress.get_mut(member) {
                *progress = copied.copied().unwrap_or(start);
            }
        }
        node.durable = node.state.clone();
    }
}
