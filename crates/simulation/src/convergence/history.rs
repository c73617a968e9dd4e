//! The event loop: plays one random history and checks its result.

use pg_ha_model::{NodeId, PgTimestamp};
use pg_ha_replication::conflict::RowVersion;
use pg_ha_replication::conflict::settled::{PeerReport, settled_until};
use pg_ha_replication::conflict::types::{ConflictType, Resolution};

use super::expect::expect;
use super::join::{Newcomer, copy_version};
use super::node::{self, Node};
use super::{Breakage, Key, Settings, Transaction, node_id, version};
use crate::random::Random;

/// Nodes that write the same table.
#[derive(Debug)]
pub struct World {
    pub(super) settings: Settings,
    pub(super) broken: Breakage,
    pub(super) random: Random,
    pub(super) nodes: Vec<Node>,
    /// Each node's committed transactions: the streams.
    pub(super) logs: Vec<Vec<Transaction>>,
    pub(super) now: i64,
    pub(super) next_value: u32,
    pub(super) conflicts: Vec<(ConflictType, Resolution)>,
    /// Changes that were quarantined.
    pub(super) quarantined: usize,
    /// Transactions that were not newer than a row which their node had.
    pub(super) backdated: usize,
    /// Rows that were fetched from a provider.
    pub(super) fetched: usize,
    /// Applied deletes that got no tombstone.
    pub(super) skipped_tombstones: usize,
    /// Changes whose writer had not seen a row that was copied without its version.
    pub(super) hidden_conflicts: usize,
    pub(super) newcomer: Option<Newcomer>,
    /// The provider and the subscriber of each stream that delivers nothing for now.
    pub(super) stalled: Vec<(usize, usize)>,
}

/// Statistics of a history.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Summary {
    /// Committed transactions, on all nodes.
    pub transactions: usize,
    /// Reported conflicts.
    pub conflicts: usize,
    /// Changes that were quarantined.
    pub quarantined: usize,
    /// Rows that were fetched from a provider.
    pub fetched: usize,
    /// Applied deletes that got no tombstone.
    pub skipped_tombstones: usize,
    /// Rows that were copied without their versions.
    pub omitted_versions: usize,
    /// Rows that are parked at the end, on all nodes.
    pub parked: usize,
    /// How often each type of conflict was reported, in the order of [`ConflictType::ALL`].
    pub types: [usize; ConflictType::ALL.len()],
}

/// Runs the history of a seed. An error describes how a node differs from the expected state.
pub fn run(seed: u64, broken: Breakage) -> Result<Summary, String> {
    let mut random = Random::new(seed);
    let settings = Settings::draw(&mut random);
    let mut world = World::new(settings, random, broken);
    world.play();
    world.finish()
}

impl World {
    /// Nodes with empty tables.
    pub fn new(settings: Settings, random: Random, broken: Breakage) -> World {
        let nodes = settings.nodes;
        World {
            settings,
            broken,
            random,
            nodes: (0..nodes)
                .map(|index| Node::new(node_id(index), nodes, broken))
                .collect(),
            logs: vec![Vec::new(); nodes],
            now: 1000,
            next_value: 0,
            conflicts: Vec::new(),
            quarantined: 0,
            backdated: 0,
            fetched: 0,
            skipped_tombstones: 0,
            hidden_conflicts: 0,
            newcomer: None,
            stalled: Vec::new(),
        }
    }

    /// Lets everything arrive, and checks the result.
    pub(super) fn finish(&mut self) -> Result<Summary, String> {
        self.deliver_all();
        self.check()
            .map_err(|difference| format!("{:#?}\n{difference}", self.settings))?;
        Ok(self.summary())
    }

    pub(super) fn is_newcomer(&self, index: usize) -> bool {
        self.newcomer.as_ref().is_some_and(|it| it.index == index)
    }

    /// Whether the stream between two nodes delivers anything now.
    fn flows(&self, from: usize, to: usize) -> bool {
        let awaits_copy = self
            .newcomer
            .as_ref()
            .is_some_and(|it| it.index == to && !it.has_copied);
        from != to && !awaits_copy && !self.is_newcomer(from) && !self.stalled.contains(&(from, to))
    }

    /// The statistics so far.
    pub fn summary(&self) -> Summary {
        Summary {
            transactions: self.logs.iter().map(Vec::len).sum(),
            conflicts: self.conflicts.len(),
            quarantined: self.quarantined,
            fetched: self.fetched,
            skipped_tombstones: self.skipped_tombstones,
            omitted_versions: self.newcomer.as_ref().map_or(0, |it| it.omitted.len()),
            parked: (self.nodes.iter())
                .map(|node| node.keys().into_iter().filter(|key| node.is_parked(*key)).count())
                .sum(),
            types: ConflictType::ALL
                .map(|wanted| self.conflicts.iter().filter(|(kind, _)| *kind == wanted).count()),
        }
    }

    /// Plays the random events.
    pub fn play(&mut self) {
        for _ in 0..self.settings.events {
            self.random_event();
        }
    }

    pub(super) fn random_event(&mut self) {
        self.now += self.random.between(0, self.settings.tick);
        let index = self.random.below(self.nodes.len());
        let happens = self.random.below(100);
        if happens < self.settings.crashes {
            self.crash(index);
        } else if happens < self.settings.crashes + self.settings.vacuums {
            let merges = self.settings.merges.is_some();
            if let Some(node) = self.nodes.get_mut(index) {
                node.vacuum(merges, self.newcomer.is_some());
            }
        } else {
            self.ordinary(index);
        }
    }

    fn ordinary(&mut self, index: usize) {
        let other = self.random.below(self.nodes.len());
        match self.random.below(10) {
            0..=3 => self.write(index),
            4..=7 => self.deliver(other, index),
            8 => match self.random.below(4) {
                0 => self.repeat(other, index),
                1 => self.heartbeat(other, index),
                2 => self.unpark(index),
                _ => self.flush(index),
            },
            _ => {
                let error = self.settings.clock_error;
                let jump = self.random.between(-error, error);
                if let Some(node) = self.nodes.get_mut(index) {
                    node.clock_error = jump;
                }
            }
        }
    }

    /// The next transaction of one node arrives at another.
    pub(super) fn deliver(&mut self, from: usize, to: usize) {
        if !self.flows(from, to) {
            return;
        }
        let progress = self.nodes.get(to).and_then(|node| node.state.progress.get(from));
        if let Some(next) = progress.copied() {
            self.apply(to, from, next);
        }
    }

    /// An earlier transaction arrives once more, by another path or after a restart: its position stops it.
    fn repeat(&mut self, from: usize, to: usize) {
        let progress = self.nodes.get(to).and_then(|node| node.state.progress.get(from));
        if let Some(again) = progress.and_then(|progress| progress.checked_sub(1))
            && from != to
            && self.broken == Breakage::AppliedTwice
        {
            self.apply(to, from, again);
        }
    }

    /// An idle node sends its watermark message.
    pub(super) fn heartbeat(&mut self, from: usize, to: usize) {
        let flows = self.flows(from, to);
        let settled = self.settled_until(from, to);
        let (Some(sender), Some(log)) = (self.nodes.get_mut(from), self.logs.get(from)) else {
            return;
        };
        // Only what a crash cannot take back.
        let floor = sender.durable.floor;
        let watermark = node::applied_watermark(&sender.durable, sender.id);
        for state in [&mut sender.state, &mut sender.durable] {
            state.announced = watermark.max(state.announced);
        }
        let sent = log.len();
        let Some(receiver) = self.nodes.get_mut(to) else {
            return;
        };
        if !flows || receiver.state.progress.get(from) != Some(&sent) {
            return;
        }
        for (known, value) in [
            (&mut receiver.state.applied_until, floor),
            (&mut receiver.state.reported_watermarks, watermark),
            (&mut receiver.state.settled_until, settled),
        ] {
            if let Some(known) = known.get_mut(from) {
                *known = value.max(*known);
            }
        }
    }

    /// What the watermark message of one node proves to another about its need for tombstones.
    fn settled_until(&self, from: usize, to: usize) -> i64 {
        let Some(sender) = self.nodes.get(from) else {
            return i64::MIN;
        };
        let providers: Vec<NodeId> = (0..self.nodes.len())
            .filter(|index| *index != to && !self.is_newcomer(*index))
            .map(node_id)
            .collect();
        let applied = sender.durable.applied_until.iter().enumerate();
        let report = PeerReport {
            peer: sender.id,
            floor: PgTimestamp(sender.durable.floor),
            applied: &applied
                .map(|(index, time)| (node_id(index).get(), Some(*time)))
                .collect(),
            subscribers: &self.subscribers(from),
        };
        // The logs are in the order of their times.
        settled_until(&report, node_id(to), &providers, 0).0
    }

    pub(super) fn flush(&mut self, index: usize) {
        if let Some(node) = self.nodes.get_mut(index) {
            node.durable = node.state.clone();
        }
    }

    /// Loses the unflushed state; local commits flush everything before them.
    pub(super) fn crash(&mut self, index: usize) {
        if let Some(node) = self.nodes.get_mut(index) {
            node.state = node.durable.clone();
        }
    }

    fn unpark(&mut self, index: usize) {
        if let Some(node) = self.nodes.get_mut(index) {
            node.unpark(version(node.state.floor, node.id));
        }
    }

    /// Whether a node has applied all transactions of all nodes.
    pub(super) fn has_everything(&self, index: usize) -> bool {
        self.nodes.get(index).is_some_and(|node| {
            let lengths = self.logs.iter().map(Vec::len);
            node.state.progress.iter().copied().eq(lengths)
        })
    }

    /// Everything arrives, still in random order.
    pub fn deliver_all(&mut self) {
        while let Some(index) = (0..self.nodes.len()).find(|index| !self.has_everything(*index)) {
            let from = self.random.below(self.nodes.len());
            let to = if self.random.percent(50) {
                index
            } else {
                self.random.below(self.nodes.len())
            };
            self.deliver(from, to);
        }
        for index in 0..self.nodes.len() {
            self.unpark(index);
        }
    }

    /// Compares all nodes with what is expected.
    pub fn check(&self) -> Result<(), String> {
        if self.backdated > 0 {
            return Err(format!(
                "{} transactions are older than rows that their node had",
                self.backdated
            ));
        }
        if self.hidden_conflicts > 0 {
            return Err(format!(
                "{} changes conflict with rows that were copied without their versions",
                self.hidden_conflicts
            ));
        }
        if self.quarantined > 0 {
            // Quarantined changes are visible to the operator, and the nodes differ by them.
            return match self.settings.tombstone_limit {
                Some(_) => Ok(()),
                None => Err(format!("{} changes were quarantined", self.quarantined)),
            };
        }
        if self.settings.in_turn && !self.conflicts.is_empty() {
            return Err(format!(
                "nothing was concurrent, but reported: {:?}",
                self.conflicts
            ));
        }
        let expected = expect(&self.logs, &self.settings);
        for node in &self.nodes {
            for key in 0..self.settings.keys as Key {
                let (parked, wanted) = match (expected.visible.get(&key), expected.parked.get(&key)) {
                    (Some(wanted), _) => (false, Some(wanted)),
                    (None, Some(wanted)) => (true, Some(wanted)),
                    (None, None) => (false, None),
                };
                let found = node.candidate(key);
                let fits = match (&found, wanted) {
                    (None, None) => true,
                    (Some(found), Some((row, version))) => {
                        // A version at or below the applied watermark may have been pruned.
                        let known = match found.version {
                            RowVersion::Known(known) => {
                                known == *version
                                    || known == copy_version()
                                    || version.timestamp.0 <= node.applied_watermark()
                            }
                            RowVersion::NotAfter(bound) => version.timestamp <= bound,
                        };
                        found.row == *row && known && node.is_parked(key) == parked
                    }
                    _ => false,
                };
                if !fits {
                    return Err(format!(
                        "node {} has {found:?} at key {key} (parked: {}), expected {wanted:?} (parked: {parked})",
                        node.id,
                        node.is_parked(key)
                    ));
                }
            }
        }
        Ok(())
    }
}
