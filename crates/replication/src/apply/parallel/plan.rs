//! The plan of a run: which queued transactions writers can apply, and which commit each change waits for.
//!
//! A change waits for the last transaction that changed the same key. That only saves work. Row locks keep the result
//! right where a dependency is missed, as for secondary unique keys or equal keys with different bytes: a writer commits
//! only changes that wrote their row, so an earlier transaction that comes for that row blocks, and stops the run.

use std::collections::hash_map::Entry;
use std::hash::{Hash, Hasher};
use std::ops::Range;

use pg_ha_model::{Lsn, NodeId, PgTimestamp};
use rustc_hash::{FxHashMap, FxHasher};

use super::share::ShareEncoder;
use crate::protocol::codec::{Begin, Decoder, Message, OldKind, Tuple};

/// The key that identifies the rows of a table.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum RowKey {
    /// There is no key, so only inserts are independent of each other.
    None,
    /// The key columns, by their ascending positions.
    Columns {
        /// In a whole row.
        in_row: Vec<usize>,
        /// In an [`OldKind::Key`] row.
        in_identity: Vec<usize>,
    },
}

/// What the planner asks the applier.
pub trait Eligibility {
    /// The key of a table; None if only the applier may change it.
    fn key(&mut self, relation: u32) -> Option<RowKey>;
    /// Whether a writer can handle a transactional message with this prefix.
    fn allows(&mut self, prefix: &str) -> bool;
}

/// A transaction of a run.
#[derive(Debug, Clone)]
pub struct Planned {
    /// The frames that hold it, and nothing else.
    pub frames: Range<usize>,
    /// The end of its commit record on the provider.
    pub end_lsn: Lsn,
    /// When it committed there.
    pub commit_ts: PgTimestamp,
    waits: Range<usize>,
    /// Its version vector consists of so many of the plan's entries.
    seen: usize,
}

/// The longest sequence of transactions at the head of the queue that writers can apply.
#[derive(Debug, Default)]
pub struct RunPlan {
    /// In the stream's order.
    pub transactions: Vec<Planned>,
    /// For each change, the number of commits that must precede it.
    waits: Vec<u32>,
    seen: Vec<(NodeId, PgTimestamp)>,
    keys: FxHashMap<u32, RowKey>,
    /// From the hash of a table and a key to the last transaction that changes the row.
    last_change: FxHashMap<u64, u32>,
}

/// The stream's state before a run.
#[derive(Debug, Clone)]
pub struct RunStart {
    /// Only its own transactions qualify, not those that it forwards.
    pub provider: NodeId,
    /// Transactions up to here were applied before.
    pub progress: Lsn,
    /// The provider's version vector.
    pub seen: Vec<(NodeId, PgTimestamp)>,
}

impl RunPlan {
    /// Plans at most `limit` transactions. A malformed one ends the plan; the applier reports it when it gets there.
    pub fn new(frames: &[&[u8]], start: RunStart, limit: usize, applier: &mut dyn Eligibility) -> RunPlan {
        let mut plan = RunPlan {
            seen: start.seen,
            ..RunPlan::default()
        };
        plan.last_change.reserve(2 * limit.min(frames.len()));
        let (mut first, mut progress) = (0, start.progress);
        while plan.transactions.len() < limit {
            let qualifies = |begin: &Begin<'_>| {
                (begin.origin, begin.lane, begin.origin_lsn) == (start.provider, 0, begin.end_lsn)
                    && begin.end_lsn > progress
            };
            let Some(next) = plan.transaction(frames, first, qualifies, applier) else {
                break;
            };
            (first, progress) = (next.frames.end, next.end_lsn);
            plan.transactions.push(next);
        }
        plan
    }

    fn transaction(
        &mut self,
        frames: &[&[u8]],
        first: usize,
        qualifies: impl Fn(&Begin<'_>) -> bool,
        applier: &mut dyn Eligibility,
    ) -> Option<Planned> {
        let (mut decoder, mut end) = (Decoder::new(frames.get(first)?), first + 1);
        let begin = match decoder.next().ok()?? {
            Message::Begin(begin) if qualifies(&begin) => begin,
            _ => return None,
        };
        let first_wait = self.waits.len();
        loop {
            match decoder.next().ok()? {
                None => (decoder, end) = (Decoder::new(frames.get(end)?), end + 1),
                Some(Message::Insert(row)) => self.change(row.relation, None, Some(row.new), applier)?,
                Some(Message::Update(row)) => match row.old {
                    Some(old) => self.change(row.relation, Some(old), Some(row.new), applier)?,
                    None => self.change(row.relation, Some((OldKind::Full, row.new)), None, applier)?,
                },
                Some(Message::Delete(row)) => self.change(row.relation, Some(row.old), None, applier)?,
                Some(Message::Logical(logical))
                    if logical.transactional && applier.allows(logical.prefix) => {}
                Some(Message::Commit(_)) => break,
                Some(_) => return None,
            }
        }
        self.seen
            .extend(begin.seen.iter().map(|seen| (seen.origin, seen.timestamp)));
        (self.waits.len() > first_wait && decoder.next().ok()?.is_none()).then_some(Planned {
            frames: first..end,
            end_lsn: begin.end_lsn,
            commit_ts: begin.commit_ts,
            waits: first_wait..self.waits.len(),
            seen: self.seen.len(),
        })
    }

    /// Adds the wait of a change that looks for the row `search` and may put one at the key of `new`.
    fn change(
        &mut self,
        relation: u32,
        search: Option<(OldKind, Tuple<'_>)>,
        new: Option<Tuple<'_>>,
        applier: &mut dyn Eligibility,
    ) -> Option<()> {
        let key = match self.keys.entry(relation) {
            Entry::Occupied(known) => known.into_mut(),
            Entry::Vacant(free) => free.insert(applier.key(relation)?),
        };
        let (number, mut wait) = (self.transactions.len() as u32, 0);
        match key {
            RowKey::None if search.is_some() => return None,
            RowKey::None => {}
            RowKey::Columns { in_row, in_identity } => {
                for (kind, row) in search.into_iter().chain(new.map(|new| (OldKind::Full, new))) {
                    let positions = if kind == OldKind::Key {
                        &in_identity
                    } else {
                        &in_row
                    };
                    let last = self.last_change.insert(hash(relation, &row, positions), number);
                    wait = wait.max(last.filter(|last| *last != number).map_or(0, |last| last + 1));
                }
            }
        }
        self.waits.push(wait);
        Some(())
    }

    /// The tables that the writers must know.
    pub fn relations(&self) -> impl Iterator<Item = u32> {
        self.keys.keys().copied()
    }

    /// The entries that advance the provider's version vector up to this transaction.
    pub fn seen(&self, last: &Planned) -> &[(NodeId, PgTimestamp)] {
        &self.seen[..last.seen]
    }

    /// Deals the transactions out in turn. One that cannot begin before its predecessor's commit goes to the same writer.
    pub fn deal(&self, frames: &[&[u8]], shares: &mut [ShareEncoder]) {
        let (mut writer, mut seen) = (0, vec![0; shares.len()]);
        for (number, planned) in (0..).zip(&self.transactions) {
            let waits = &self.waits[planned.waits.clone()];
            if waits.first() != Some(&number) {
                writer = (writer + 1) % shares.len();
            }
            let news = std::mem::replace(&mut seen[writer], planned.seen)..planned.seen;
            shares[writer].task(number, &self.seen[news], waits, &frames[planned.frames.clone()]);
        }
    }
}

fn hash(relation: u32, row: &Tuple<'_>, positions: &[usize]) -> u64 {
    let (mut hasher, mut columns, mut next) = (FxHasher::default(), row.columns(), 0);
    relation.hash(&mut hasher);
    for position in positions {
        let value = columns.nth(position.saturating_sub(next));
        value.and_then(|value| value.bytes()).hash(&mut hasher);
        next = position + 1;
    }
    hasher.finish()
}
