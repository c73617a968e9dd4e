//! Local transactions: plain SQL of a node's users, of which pg_ha knows only what a trigger or the WAL shows.

use pg_ha_replication::conflict::types::Version;
use pg_ha_replication::conflict::{ChangeKind, MergeRule, RowVersion, Tombstone, greater, lesser};

use super::history::World;
use super::node::Candidate;
use super::{Breakage, Key, Row, RowStep, Step, Transaction, version};

impl World {
    /// A transaction on one node, unless its clock forbids it or it would change nothing.
    pub(super) fn write(&mut self, index: usize) {
        let Some(node) = self.nodes.get(index) else { return };
        if self.is_newcomer(index) || self.settings.in_turn && !self.has_everything(index) {
            return;
        }
        let clock = self.now + node.clock_error;
        let floor = node.state.floor;
        // The commit waits until the clock has passed the floor, or is refused.
        let timestamp = if clock > floor || self.broken == Breakage::NoClockFloor {
            clock
        } else if floor + 1 - clock <= self.settings.max_clock_skew {
            floor + 1
        } else {
            return;
        };
        let own = version(timestamp, node.id);
        let is_newer = |key| matches!(node.local_state(key).row, Some(RowVersion::Known(row)) if row > own);
        self.backdated += usize::from(node.keys().into_iter().any(is_newer));
        // No random draw, so that seeds keep their histories.
        if timestamp % 3 == 0
            && let Some(node) = self.nodes.get_mut(index)
        {
            node.announce();
        }
        let Some(node) = self.nodes.get(index) else { return };
        let mut transaction = Transaction {
            version: own,
            seen: node.state.progress.clone(),
            seen_times: node.state.applied.clone(),
            applied_watermark: node.state.announced,
            fetched_until: if node.state.fetched_until > node.applied_watermark() {
                node.state.fetched_until
            } else {
                i64::MIN
            },
            steps: Vec::new(),
        };
        if self.random.percent(self.settings.truncates) {
            self.truncate(index, own, &mut transaction.steps);
        }
        for _ in 0..1 + self.random.below(3) {
            self.statement(index, own, &mut transaction.steps);
        }
        if transaction.steps.is_empty() {
            return;
        }
        let unparks = self.random.percent(50);
        if let (Some(node), Some(log)) = (self.nodes.get_mut(index), self.logs.get_mut(index)) {
            log.push(transaction);
            if let (Some(progress), Some(applied)) = (
                node.state.progress.get_mut(index),
                node.state.applied.get_mut(index),
            ) {
                *progress = log.len();
                *applied = timestamp;
            }
            node.state.floor = node.state.floor.max(timestamp);
            node.durable = node.state.clone();
            if unparks {
                node.unpark(own);
            }
        }
    }

    fn truncate(&mut self, index: usize, own: Version, steps: &mut Vec<Step>) {
        let Some(node) = self.nodes.get_mut(index) else {
            return;
        };
        let tombstone = Tombstone {
            version: own,
            step: 0,
        };
        for key in node.keys() {
            node.remove(key);
        }
        node.truncate(tombstone, self.settings.keys);
        steps.push(Step::Truncate);
    }

    fn statement(&mut self, index: usize, own: Version, steps: &mut Vec<Step>) {
        let key = self.random.below(self.settings.keys) as Key;
        let Some(node) = self.nodes.get(index) else { return };
        match node.row(key).cloned() {
            None => {
                if let Some(row) = self.new_row(index, key, None) {
                    self.write_row(index, own, key, ChangeKind::Insert, row, None, false, steps);
                }
            }
            Some(_) if self.random.percent(self.settings.deletes) => {
                self.delete_row(index, own, key, ChangeKind::Delete, steps);
            }
            Some(old) => {
                let Some(row) = self.new_row(index, key, Some(&old)) else {
                    return;
                };
                let unchanged = row.large == old.large;
                if !self.random.percent(self.settings.moves) {
                    let old_count = old.count;
                    self.write_row(
                        index,
                        own,
                        key,
                        ChangeKind::Update,
                        row,
                        old_count,
                        unchanged,
                        steps,
                    );
                    return;
                }
                let to = self.random.below(self.settings.keys) as Key;
                if to != key && self.may_insert(index, to) {
                    self.delete_row(index, own, key, ChangeKind::MoveAway, steps);
                    self.write_row(index, own, to, ChangeKind::MoveHere, row, None, unchanged, steps);
                }
            }
        }
    }

    /// A row to write, if it is allowed.
    fn new_row(&mut self, index: usize, key: Key, old: Option<&Row>) -> Option<Row> {
        if old.is_none() && !self.may_insert(index, key) {
            return None;
        }
        self.next_value += 1;
        let fresh = self.next_value;
        let keep = old.filter(|_| self.settings.unchanged && self.random.percent(50));
        let mut unique = old.map_or([None; 2], |old| old.unique);
        for (column, value) in unique.iter_mut().enumerate() {
            if old.is_some() && self.random.percent(60) {
                continue;
            }
            let wanted = (self.settings.unique > 0 && self.random.percent(70))
                .then(|| self.random.below(self.settings.unique) as u8);
            if !self.nodes.get(index)?.is_taken(column, wanted, key) {
                *value = wanted;
            }
        }
        let number = |random: &mut crate::Random, low| (!random.percent(20)).then(|| random.between(low, 5));
        let old_count = old.and_then(|old| old.count);
        let count = match old_count {
            Some(count) if self.random.percent(70) => Some(count + self.random.between(-3, 3)),
            _ if self.random.percent(30) => old_count,
            _ => number(&mut self.random, -2),
        };
        let mut bound = number(&mut self.random, 0);
        // A trigger keeps the greater (lesser) value: within a row generation such a column only grows (shrinks).
        match (old, self.settings.merges) {
            (Some(old), Some(MergeRule::Max)) => bound = greater(old.bound, bound),
            (Some(old), Some(MergeRule::Min)) => bound = lesser(old.bound, bound),
            _ => {}
        }
        Some(Row {
            plain: fresh,
            large: keep.map_or(fresh, |old| old.large),
            unique,
            count,
            bound,
        })
    }

    /// Whether a user may create a row with this key. If the key's row is parked, an insert would hide its counter.
    fn may_insert(&self, index: usize, key: Key) -> bool {
        self.nodes.get(index).is_some_and(|node| {
            node.row(key).is_none() && !(self.settings.merges.is_some() && node.is_parked(key))
        })
    }

    #[expect(clippy::too_many_arguments)]
    fn write_row(
        &mut self,
        index: usize,
        own: Version,
        key: Key,
        kind: ChangeKind,
        row: Row,
        old_count: Option<i64>,
        unchanged: bool,
        steps: &mut Vec<Step>,
    ) {
        let Some(node) = self.nodes.get_mut(index) else {
            return;
        };
        steps.push(Step::Row(RowStep {
            key,
            kind,
            step: 0,
            after: node.tombstone(key),
            true_after: node.state.all_tombstones.get(&key).copied(),
            new: row.clone(),
            old_count,
            unchanged,
        }));
        let candidate = Candidate {
            null_in_newest: row.count.is_none(),
            row,
            version: RowVersion::Known(own),
        };
        node.put(key, candidate, own);
    }

    fn delete_row(&mut self, index: usize, own: Version, key: Key, kind: ChangeKind, steps: &mut Vec<Step>) {
        let Some(node) = self.nodes.get_mut(index) else {
            return;
        };
        let before = node.tombstone(key).filter(|tombstone| tombstone.version == own);
        let step = before.map_or(0, |tombstone| tombstone.step + 1);
        let true_after = node.state.all_tombstones.get(&key).copied();
        let Some(row) = node.row(key).cloned() else { return };
        steps.push(Step::Row(RowStep {
            key,
            kind,
            step,
            after: node.tombstone(key),
            true_after,
            old_count: row.count,
            new: row,
            unchanged: false,
        }));
        node.remove(key);
        node.record_tombstone(key, Tombstone { version: own, step });
    }
}
