//! The model of a node: one table and its conflict metadata.

use std::collections::BTreeMap;

use pg_ha_model::{NodeId, PgTimestamp};
use pg_ha_replication::conflict::types::Version;
use pg_ha_replication::conflict::{LocalRowState, Placement, RowVersion, Tombstone, placement, rank_version};

use super::breakage::Breakage;
use super::{Key, Row, index_of, version};

/// A row in the table.
#[derive(Debug, Clone)]
struct StoredRow {
    row: Row,
    /// The commit timestamp and origin of its xmin.
    written: Version,
    /// Identifies this tuple.
    tuple_id: u64,
}

/// A row of `ha.row_versions`.
#[derive(Debug, Clone)]
struct VersionEntry {
    /// The tuple that it is about; another one has its version from its xmin.
    tuple_id: u64,
    version: RowVersion,
    /// `count` is NULL in the newest version.
    null_in_newest: bool,
}

/// A row, in the table or parked.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Candidate {
    /// The row.
    pub row: Row,
    /// Its true version.
    pub version: RowVersion,
    /// `count` is NULL in the newest version.
    pub null_in_newest: bool,
}

/// A node's state; a crash resets it to its durable copy.
#[derive(Debug, Clone)]
pub(super) struct State {
    rows: BTreeMap<Key, StoredRow>,
    parked: BTreeMap<Key, Candidate>,
    entries: BTreeMap<Key, VersionEntry>,
    pub(super) tombstones: BTreeMap<Key, Tombstone>,
    pub(super) truncated: Option<Tombstone>,
    /// The tombstones that a table copy gets, since `ha.conflict_horizon` keeps them, and that of a TRUNCATE.
    retained: BTreeMap<Key, Tombstone>,
    retained_truncate: Option<Tombstone>,
    /// The newest delete of each key ever known: for the expectation only.
    pub(super) all_tombstones: BTreeMap<Key, Tombstone>,
    /// How many transactions of each node are applied.
    pub(super) progress: Vec<usize>,
    /// When the newest of them committed.
    pub(super) applied: Vec<i64>,
    /// Up to here everything of each node is applied.
    pub(super) applied_until: Vec<i64>,
    /// The applied watermark that each node has reported.
    pub(super) reported_watermarks: Vec<i64>,
    /// For each node: up to when its reports rule out a need for tombstones.
    pub(super) settled_until: Vec<i64>,
    /// The applied watermark that this node last announced in its stream, which it does seldom.
    pub(super) announced: i64,
    /// The newest commit time on this node, local or applied.
    pub(super) floor: i64,
    /// The newest version of a fetched row.
    pub(super) fetched_until: i64,
    /// Rows that were gone when they were fetched had been deleted by this time.
    pub(super) skipped_until: i64,
    /// The commit-timestamp store knows nothing older.
    frozen: i64,
    /// Tombstones up to this time were pruned early because there were too many.
    pub(super) force_pruned: i64,
    next_tuple_id: u64,
}

/// A node.
#[derive(Debug, Clone)]
pub struct Node {
    pub(super) id: NodeId,
    pub(super) state: State,
    pub(super) durable: State,
    pub(super) clock_error: i64,
    pub(super) broken: Breakage,
}

impl Node {
    pub(super) fn new(id: NodeId, nodes: usize, broken: Breakage) -> Node {
        let state = State {
            rows: BTreeMap::new(),
            parked: BTreeMap::new(),
            entries: BTreeMap::new(),
            tombstones: BTreeMap::new(),
            truncated: None,
            retained: BTreeMap::new(),
            retained_truncate: None,
            all_tombstones: BTreeMap::new(),
            progress: vec![0; nodes],
            applied: vec![i64::MIN; nodes],
            applied_until: vec![i64::MIN; nodes],
            reported_watermarks: vec![i64::MIN; nodes],
            settled_until: vec![i64::MIN; nodes],
            announced: i64::MIN,
            floor: 0,
            fetched_until: i64::MIN,
            skipped_until: i64::MIN,
            frozen: i64::MIN,
            force_pruned: i64::MIN,
            next_tuple_id: 0,
        };
        Node {
            id,
            durable: state.clone(),
            state,
            clock_error: 0,
            broken,
        }
    }

    /// The rows in the table.
    pub fn visible(&self) -> impl Iterator<Item = (Key, &Row)> {
        self.state.rows.iter().map(|(key, stored)| (*key, &stored.row))
    }

    /// The row of a key, in the table or parked.
    pub fn candidate(&self, key: Key) -> Option<Candidate> {
        if let Some(parked) = self.state.parked.get(&key) {
            return Some(parked.clone());
        }
        let stored = self.state.rows.get(&key)?;
        let entry = self
            .state
            .entries
            .get(&key)
            .filter(|entry| entry.tuple_id == stored.tuple_id && self.broken != Breakage::NoRowVersions);
        Some(Candidate {
            row: stored.row.clone(),
            version: match entry {
                Some(entry) => entry.version,
                None if stored.written.timestamp.0 > self.state.frozen => RowVersion::Known(stored.written),
                None => RowVersion::NotAfter(PgTimestamp(self.state.frozen)),
            },
            null_in_newest: entry.map_or(stored.row.count.is_none(), |entry| entry.null_in_newest),
        })
    }

    pub(super) fn is_parked(&self, key: Key) -> bool {
        self.state.parked.contains_key(&key)
    }

    pub(super) fn has_parked(&self) -> bool {
        !self.state.parked.is_empty()
    }

    /// Leaves a node that only subscribes out of the watermarks.
    pub(super) fn ignore(&mut self, index: usize) {
        let state = &mut self.state;
        for times in [
            &mut state.applied_until,
            &mut state.reported_watermarks,
            &mut state.settled_until,
        ] {
            if let Some(time) = times.get_mut(index) {
                *time = i64::MAX;
            }
        }
        self.durable = self.state.clone();
    }

    /// Whether an applied delete of this version needs no tombstone, as far as the other nodes are concerned.
    pub(super) fn is_settled(&self, delete: Version) -> bool {
        let peers = self.others().filter(|other| *other != index_of(delete.origin));
        let times = peers.filter_map(|peer| self.state.settled_until.get(peer));
        let mut are_past = times
            .filter(|time| **time != i64::MAX)
            .map(|time| delete.timestamp.0 <= *time);
        if self.broken == Breakage::SkipsByOnePeer {
            return are_past.any(|is_past| is_past);
        }
        are_past.all(|is_past| is_past)
    }

    pub(super) fn copy_tombstones(&mut self, source: &Node) {
        self.state.tombstones.clone_from(&source.state.retained);
        self.state.truncated = source.state.retained_truncate;
    }

    pub(super) fn row(&self, key: Key) -> Option<&Row> {
        self.state.rows.get(&key).map(|stored| &stored.row)
    }

    /// Whether another row in the table has this value in this unique column.
    pub(super) fn is_taken(&self, column: usize, value: Option<u8>, key: Key) -> bool {
        self.state.rows.iter().any(|(other, stored)| {
            *other != key && value.is_some() && stored.row.unique.get(column) == Some(&value)
        })
    }

    pub(super) fn local_state(&self, key: Key) -> LocalRowState {
        LocalRowState {
            row: self.candidate(key).map(|candidate| candidate.version),
            tombstone: self.tombstone(key),
        }
    }

    pub(super) fn tombstone(&self, key: Key) -> Option<Tombstone> {
        self.state.tombstones.get(&key).copied().max(self.state.truncated)
    }

    /// Notes a delete for the expectation only.
    pub(super) fn note_delete(&mut self, key: Key, tombstone: Tombstone) {
        let known = self.state.all_tombstones.entry(key).or_insert(tombstone);
        *known = tombstone.max(*known);
    }

    pub(super) fn record_tombstone(&mut self, key: Key, tombstone: Tombstone) {
        self.note_delete(key, tombstone);
        if self.broken != Breakage::NoTombstones {
            self.state.tombstones.insert(key, tombstone);
            let retained = self.state.retained.entry(key).or_insert(tombstone);
            *retained = tombstone.max(*retained);
        }
    }

    /// A TRUNCATE is a delete of each key.
    pub(super) fn truncate(&mut self, tombstone: Tombstone, keys: usize) {
        for key in 0..keys as Key {
            self.note_delete(key, tombstone);
        }
        if self.broken != Breakage::NoTombstones {
            self.state.truncated = self.state.truncated.max(Some(tombstone));
            self.state.retained_truncate = self.state.retained_truncate.max(Some(tombstone));
        }
    }

    pub(super) fn keys(&self) -> Vec<Key> {
        let mut keys: Vec<Key> = self
            .state
            .rows
            .keys()
            .chain(self.state.parked.keys())
            .copied()
            .collect();
        keys.sort_unstable();
        keys
    }

    pub(super) fn remove(&mut self, key: Key) {
        self.state.rows.remove(&key);
        self.state.entries.remove(&key);
        self.state.parked.remove(&key);
    }

    /// Writes a row in a transaction of version `written`.
    pub(super) fn put(&mut self, key: Key, candidate: Candidate, written: Version) {
        self.remove(key);
        self.store(key, candidate, written);
    }

    fn store(&mut self, key: Key, candidate: Candidate, written: Version) {
        let tuple_id = self.state.next_tuple_id;
        self.state.next_tuple_id += 1;
        if candidate.version != RowVersion::Known(written)
            || candidate.null_in_newest != candidate.row.count.is_none()
        {
            let entry = VersionEntry {
                tuple_id,
                version: candidate.version,
                null_in_newest: candidate.null_in_newest,
            };
            self.state.entries.insert(key, entry);
        }
        let row = candidate.row;
        self.state.rows.insert(
            key,
            StoredRow {
                row,
                written,
                tuple_id,
            },
        );
    }

    /// Parks the rows that share a unique value with a newer row in the table. A server does this when it applies the
    /// newer row; rows are unparked later.
    pub(super) fn park_losers(&mut self) {
        loop {
            let beaten = self
                .state
                .rows
                .iter()
                .find(|(key, stored)| !self.belongs_in_table(**key, &stored.row))
                .map(|(key, _)| *key);
            let Some(key) = beaten else { break };
            if let Some(candidate) = self.candidate(key) {
                self.remove(key);
                self.state.parked.insert(key, candidate);
            }
        }
        self.pin_versions();
    }

    /// Gives unique values to the newest rows that want them; rows move in a transaction of version `written`.
    pub(super) fn unpark(&mut self, written: Version) {
        loop {
            self.park_losers();
            let returns = self
                .state
                .parked
                .iter()
                .filter(|(key, parked)| self.belongs_in_table(**key, &parked.row))
                .map(|(key, parked)| (rank_version(parked.version), *key))
                .max();
            let Some((_, key)) = returns else { break };
            if let Some(candidate) = self.state.parked.remove(&key) {
                self.store(key, candidate, written);
            }
        }
        self.pin_versions();
    }

    /// Records the true version of each row that blocks a parked row, since its commit timestamp may be truncated.
    fn pin_versions(&mut self) {
        let wanted = self
            .state
            .rows
            .keys()
            .copied()
            .filter(|key| self.blocks_parked_row(*key));
        for key in wanted.collect::<Vec<Key>>() {
            let (Some(candidate), Some(stored)) = (self.candidate(key), self.state.rows.get(&key)) else {
                continue;
            };
            let entry = VersionEntry {
                tuple_id: stored.tuple_id,
                version: candidate.version,
                null_in_newest: candidate.null_in_newest,
            };
            self.state.entries.insert(key, entry);
        }
    }

    fn blocks_parked_row(&self, key: Key) -> bool {
        let mut parked = self.state.parked.values();
        self.row(key)
            .is_some_and(|row| parked.any(|parked| parked.row.conflicts_with(row)))
    }

    fn belongs_in_table(&self, key: Key, row: &Row) -> bool {
        let holders = self.state.rows.iter();
        let mut holders = holders.filter(|(other, stored)| **other != key && stored.row.conflicts_with(row));
        if self.broken == Breakage::FirstKeepsUnique {
            let tuple_id = |key| {
                self.state
                    .rows
                    .get(key)
                    .map_or(u64::MAX, |stored| stored.tuple_id)
            };
            return holders.all(|(holder, _)| tuple_id(holder) > tuple_id(&key));
        }
        let rank = |key: Key| {
            self.candidate(key)
                .map(|candidate| (rank_version(candidate.version), key))
        };
        placement(&rank(key), holders.map(|(holder, _)| rank(*holder))) == Placement::InTable
    }

    /// The applied watermark: no change of another node that is as old as this can still arrive.
    pub(super) fn applied_watermark(&self) -> i64 {
        applied_watermark(&self.state, self.id)
    }

    /// The applied watermark over all other nodes except one.
    pub(super) fn has_all_but(&self, index: usize) -> i64 {
        let applied_until = self.others().filter(|other| *other != index);
        let applied_until = applied_until.filter_map(|other| self.state.applied_until.get(other));
        applied_until.min().copied().unwrap_or(i64::MAX)
    }

    /// Announces the applied watermark in the node's stream.
    pub(super) fn announce(&mut self) {
        self.state.announced = self.state.announced.max(self.applied_watermark());
    }

    /// The cluster watermark: every change that can still arrive was written by a node that knew all deletes up to this
    /// time, and the other nodes know the same of this one.
    pub(super) fn cluster_watermark(&self) -> i64 {
        let announced = match self.broken {
            Breakage::PrunesBeforeAnnouncing => i64::MAX,
            _ => self.state.announced,
        };
        let reported_watermarks = self
            .others()
            .map(|other| self.state.reported_watermarks.get(other).copied());
        reported_watermarks
            .map(|reported_watermarks| reported_watermarks.unwrap_or(i64::MIN))
            .min()
            .unwrap_or(i64::MIN)
            .min(self.applied_watermark())
            .min(announced)
    }

    fn others(&self) -> impl Iterator<Item = usize> {
        let here = index_of(self.id);
        (0..self.state.applied_until.len()).filter(move |other| *other != here)
    }

    /// Prunes metadata that is no longer needed, and freezes rows unless `keeps_versions` is set.
    pub(super) fn vacuum(&mut self, merges: bool, keeps_versions: bool) {
        self.unpark(version(self.state.floor, self.id));
        let applied_watermark = self.applied_watermark();
        let horizon = if merges && self.broken != Breakage::PrunesBeforeClusterWatermark {
            self.cluster_watermark()
        } else {
            applied_watermark
        };
        let state = &mut self.state;
        state
            .tombstones
            .retain(|_, tombstone| tombstone.version.timestamp.0 > horizon);
        state.truncated = state
            .truncated
            .filter(|tombstone| tombstone.version.timestamp.0 > horizon);
        if keeps_versions {
            return;
        }
        state.frozen = state.frozen.max(applied_watermark);
        let seen_by_all = self.cluster_watermark().min(applied_watermark);
        let prunable: Vec<Key> = (self.state.entries.iter())
            .filter(|(key, entry)| {
                !self.blocks_parked_row(**key)
                    && self.state.rows.get(key).is_none_or(|stored| {
                        stored.tuple_id != entry.tuple_id
                            || stored.written.timestamp.0 <= applied_watermark
                                && entry.version.timestamp().0 <= seen_by_all
                    })
            })
            .map(|(key, _)| *key)
            .collect();
        for key in prunable {
            self.state.entries.remove(&key);
        }
    }

    /// Prunes the oldest tombstones if there are more than the limit.
    pub(super) fn limit_tombstones(&mut self, limit: usize) {
        while self.state.tombstones.len() > limit {
            let oldest = self
                .state
                .tombstones
                .iter()
                .map(|(key, tombstone)| (*tombstone, *key))
                .min();
            let Some((tombstone, key)) = oldest else { return };
            self.state.tombstones.remove(&key);
            self.state.force_pruned = self.state.force_pruned.max(tombstone.version.timestamp.0);
        }
    }
}

/// The applied watermark of a state.
pub(super) fn applied_watermark(state: &State, here: NodeId) -> i64 {
    let others = state
        .applied_until
        .iter()
        .enumerate()
        .filter(|(index, _)| *index != index_of(here));
    others
        .map(|(_, applied_until)| *applied_until)
        .min()
        .unwrap_or(i64::MIN)
}
