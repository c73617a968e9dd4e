//! What is left of a change of one row, once it is known what other ways have brought.

use super::{Arrival, Change, Kind, Shape, Verdict};
use crate::conflict::types::Operation;
use crate::protocol::codec::{Column, OldKind, Tuple};

/// An old row: a key, or all of it.
type Old<'t, 'a> = (OldKind, &'t Tuple<'a>);

/// By what changes of one table are recognised on this node: made once, when it is known what the table is here.
#[derive(Debug, Clone)]
pub struct Marks {
    shape: Shape,
    /// The places of the key that rows are found by, if there is one.
    key: Vec<usize>,
    /// The places that a key row has.
    sent: Vec<usize>,
    merges: bool,
}

impl Marks {
    /// `shape`: as the provider describes it, whose key rows have the columns at the places `sent`. Here it has the key `key`, which
    /// may be empty, and merge columns if it `merges`.
    pub fn new(shape: &Shape, sent: Vec<usize>, key: Vec<usize>, merges: bool) -> Marks {
        // Where whole rows come, the old one that a forwarder tells is its own, and need not be the writer's.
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

    /// The table, as far as digests go.
    pub fn shape(&self) -> &Shape {
        &self.shape
    }

    /// Whether it has merge columns.
    pub fn merges(&self) -> bool {
        self.merges
    }
}

/// A change of one row as it comes.
#[derive(Debug, Clone, Copy)]
pub struct Row<'t, 'a> {
    /// The table's number in the stream.
    pub relation: u32,
    /// What happens to it.
    pub operation: Operation,
    /// What it was, as far as that came.
    pub old: Option<Old<'t, 'a>>,
    /// What it becomes; none for a delete.
    pub new: Option<&'t Tuple<'a>>,
}

/// What has happened to a change on its way.
#[derive(Debug, Clone, Copy, Default)]
pub struct Passage {
    /// It does not come from its writer.
    pub forwarded: bool,
    /// It comes with what its writer knew of the row.
    pub told: bool,
    /// Its transaction had been set aside by a forwarder.
    pub detained: bool,
}

impl Passage {
    /// Whether nobody can tell what the change added to merge columns: a forwarder without the rule for them passes on its own rows.
    pub fn hides_count(self, operation: Operation) -> bool {
        self.forwarded && !self.told && operation == Operation::Update
    }
}

/// What is wrong with a forwarded change of a table with merge columns.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Doubt {
    /// It had been set aside on its way, and is not recognised: nobody can tell whether it has come.
    MayCountTwice,
    /// It is an update that does not tell what it added.
    NotMerged,
}

/// Of a changed key another way may have brought one half.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Part {
    /// The change as it came.
    Whole,
    /// The row comes to its new key.
    Arrival,
    /// The row leaves its old key.
    Departure,
}

/// What is left of one change.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Left {
    /// What to do with it.
    pub verdict: Verdict,
    /// With how much of it.
    pub part: Part,
    /// What this way brings of it is of no use: it is not noted, so that the others bring theirs.
    pub doubt: Option<Doubt>,
}

impl Left {
    /// One verdict on all of a change.
    pub fn whole(verdict: Verdict) -> Left {
        Left {
            verdict,
            part: Part::Whole,
            doubt: None,
        }
    }
}

impl Arrival {
    /// The next change of a row. `era` tells the table's changes from those before it was copied last.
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

    /// Ways differ in whether they call a changed key an update, or a delete and an insert: each half is met by itself.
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

/// Whether an update changes any of the columns at the places of `key`. `sent`: those that a key row has.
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
