//! Deduplication of row changes: decides which part of a change remains to be applied after other paths' deliveries.

use super::{Arrival, Change, Kind, Shape, Verdict};
use crate::conflict::types::Operation;
use crate::protocol::codec::{Column, OldKind, Tuple};

/// An old row: a key, or all of it.
type Old<'t, 'a> = (OldKind, &'t Tuple<'a>);

/// The columns that identify one table's changes on this node. Built once, when the local table is resolved.
#[derive(Debug, Clone)]
pub struct Marks {
    shape: Shape,
    /// The column indexes of the local lookup key; empty if there is none.
    key: Vec<usize>,
    /// The column indexes of the values in a key tuple.
    sent: Vec<usize>,
    merges: bool,
}

impl Marks {
    /// `shape`: the provider's description, whose key tuples have the columns `sent`. The local table has the key
    /// `key`, which may be empty, and has merge columns if `merges`.
    pub fn new(shape: &Shape, sent: Vec<usize>, key: Vec<usize>, merges: bool) -> Marks {
        // With whole old rows, a forwarder sends its own old row, which need not be the writer's.
        let by_local_key = !shape.is_keyed() && !key.is_empty();
        Marks {
            shape: match by_local_key {
                true => shape.keyed_by(&key),
                false => shape.clone(),
            },
            key,
            sent,
            merges,
        }
    }

    /// The shape from which digests are computed.
    pub fn shape(&self) -> &Shape {
        &self.shape
    }

    /// Whether it has merge columns.
    pub fn merges(&self) -> bool {
        self.merges
    }
}

/// A row change as received.
#[derive(Debug, Clone, Copy)]
pub struct Row<'t, 'a> {
    /// The table's number in the stream.
    pub relation: u32,
    /// The operation.
    pub operation: Operation,
    /// The old row or key, if it was sent.
    pub old: Option<Old<'t, 'a>>,
    /// The new row; none for a delete.
    pub new: Option<&'t Tuple<'a>>,
}

/// How a change reached this node.
#[derive(Debug, Clone, Copy, Default)]
pub struct Passage {
    /// It does not come from its writer.
    pub forwarded: bool,
    /// It has a pre-image.
    pub told: bool,
    /// A forwarder had quarantined its transaction.
    pub detained: bool,
}

impl Passage {
    /// Whether the change's deltas are unknown: a forwarder without merge rules sends its own rows, with no pre-image.
    pub fn hides_count(self, operation: Operation) -> bool {
        self.forwarded && !self.told && operation == Operation::Update
    }
}

/// Why a forwarded change to a table with merge columns cannot be applied safely.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Doubt {
    /// It was quarantined upstream and has no recorded digest, so another path may or may not have delivered it.
    MayCountTwice,
    /// It is an update without the old values of its delta columns.
    NotMerged,
}

/// The part of a change to apply. Another path may have delivered one half of a key change.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Part {
    /// The change as received.
    Whole,
    /// Only the insert at the new key.
    Arrival,
    /// Only the delete of the old key.
    Departure,
}

/// The result of deduplicating one row change.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Left {
    /// The action.
    pub verdict: Verdict,
    /// The part to which the action applies.
    pub part: Part,
    /// This path's copy of the change is unusable. Its digest is not recorded, so that another path can deliver it.
    pub doubt: Option<Doubt>,
}

impl Left {
    /// One action for the whole change.
    pub fn whole(verdict: Verdict) -> Left {
        Left {
            verdict,
            part: Part::Whole,
            doubt: None,
        }
    }
}

impl Arrival {
    /// Checks the next row change. `copy_salt` distinguishes the table's changes from those before its last copy.
    pub fn meet_row(&mut self, table: &Marks, era: u64, row: Row<'_, '_>, passage: Passage) -> Left {
        let noted = self.applied.len();
        let mut left = if table.merges && !table.key.is_empty() {
            self.by_halves(table, era, row)
        } else {
            Left::whole(self.meet(Change {
                digest: table.shape.row(row.operation, row.old, row.new) ^ era,
                relation: row.relation,
                keyed: table.shape.is_keyed() && !table.merges,
                kind: Kind::Row(row.operation),
            }))
        };
        if table.merges && left.verdict != Verdict::Skip {
            left.doubt = match passage.hides_count(row.operation) {
                true => Some(Doubt::NotMerged),
                false => passage.detained.then_some(Doubt::MayCountTwice),
            };
        }
        if left.doubt.is_some() {
            self.applied.truncate(noted);
        }
        left
    }

    /// Checks each half of a key change separately: one path may send it as an update, another as delete and insert.
    fn by_halves(&mut self, table: &Marks, era: u64, row: Row<'_, '_>) -> Left {
        let mut meet = |half, deletes| {
            let key = table.shape.key_at(&table.key, half, row.old) ^ era;
            self.meet_merged(row.relation, key, deletes)
        };
        let moves = |old: &Old<'_, '_>| {
            row.new
                .is_none_or(|new| moves_key(&table.key, &table.sent, *old, new))
        };
        let leaves = row.old.filter(moves).map(|old| meet(old, true));
        let arrives = row.new.map(|new| meet((OldKind::Full, new), false));
        let (verdict, part) = match (leaves, arrives) {
            (Some(Verdict::Skip), Some(arrives)) => (arrives, Part::Arrival),
            (Some(leaves), Some(Verdict::Skip)) => (leaves, Part::Departure),
            _ => (arrives.or(leaves).unwrap_or(Verdict::Apply), Part::Whole),
        };
        Left {
            part,
            ..Left::whole(verdict)
        }
    }
}

/// Whether an update changes any of the columns in `key`. `sent`: the columns of a key tuple.
pub fn moves_key<'a>(key: &[usize], sent: &[usize], (kind, old): Old<'_, 'a>, new: &Tuple<'a>) -> bool {
    let differs = |place: usize, value: Column<'a>| {
        let now = new.columns().nth(place).unwrap_or(Column::Unchanged);
        now != Column::Unchanged && now != value
    };
    old.columns().enumerate().any(|(position, value)| {
        let place = match kind {
            OldKind::Full => Some(position),
            OldKind::Key => sent.get(position).copied(),
        };
        place.is_some_and(|place| key.contains(&place) && differs(place, value))
    })
}

#[cfg(test)]
mod tests;
