//! Each change once, whichever way brings it first.
//!
//! A transaction of one origin may come to a node along several ways: from the origin itself, and forwarded by others.
//! The ways need not bring the same of it: sets, column lists and filters differ, a forwarder may have kept newer rows
//! of its own, its triggers may have added some. So a position says too little. A node that has several ways to an
//! origin notes which changes it has applied or set aside, by a digest of each, and leaves out exactly those when the transaction
//! comes again. What was not noted is applied, however late it is; a change is never left out on a guess.
//!
//! What comes late may have been overtaken: a later transaction of the same origin that changed the same row may be here
//! already. [`Verdict::Late`] asks for a look at the row's version first, which is a total order of one origin's
//! changes of a row.

mod row;

use std::collections::{HashMap, HashSet};

use crate::conflict::types::{Local, Operation, Version};
use crate::protocol::codec::{Column, OldKind, Tuple};

pub use row::{Doubt, Left, Marks, Part, Passage, Row, moves_key};

/// The most changes of one transaction that are noted; those beyond it are applied again when they come again, late.
/// 8 bytes each.
pub const MAX_NOTED: usize = 1 << 22;

/// What happens to a row, or to a whole table.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Kind {
    /// A row is inserted, updated or deleted.
    Row(Operation),
    /// A table is emptied.
    Truncate,
}

/// Recognises one change: the same on all ways that bring it, whatever else they bring of the row.
#[derive(Debug, Clone, Copy)]
pub struct Change {
    /// Of the table's name, the operation and the row's key, or of the whole row where there is no key.
    pub digest: u64,
    /// The table's number in the stream.
    pub relation: u32,
    /// The table has a key, by which rows are found again.
    pub keyed: bool,
    /// What happens.
    pub kind: Kind,
}

/// What to do with a change.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Verdict {
    /// Apply it as if there were no other way.
    Apply,
    /// Apply it unless [`overtaken`]: it has not come before, but later ones of its origin may have.
    Late,
    /// Apply it unless [`overtaken`], without a word: it has come before, and has to be made good.
    Again,
    /// A delete that has been applied: if the row is here in an older version, delete it, without a word.
    Remains,
    /// It has been applied.
    Skip,
}

/// One transaction on its way in.
#[derive(Debug, Default)]
pub struct Arrival {
    late: bool,
    /// How often each change was applied when the transaction came before.
    earlier: HashMap<u64, u32>,
    /// Tables of which this way brings what others did not: from there on nothing of theirs is left out in this
    /// transaction, since the change that was missing may have undone what follows it.
    mended: HashSet<u32>,
    /// How often this way has brought the end of a row (by its key's digest), or of a table's rows, in this transaction.
    deletes: HashMap<u64, u64>,
    truncates: HashMap<u32, u64>,
    applied: Vec<u64>,
}

impl Arrival {
    /// A transaction that no other way can have brought yet.
    pub fn first() -> Arrival {
        Arrival::default()
    }

    /// A transaction that came, or may have come, before: `noted` are the digests of what was applied of it.
    pub fn late(noted: impl IntoIterator<Item = u64>) -> Arrival {
        let mut earlier: HashMap<u64, u32> = HashMap::new();
        for digest in noted {
            *earlier.entry(digest).or_default() += 1;
        }
        Arrival {
            late: true,
            earlier,
            ..Arrival::default()
        }
    }

    /// Whether it may have come before.
    pub fn is_late(&self) -> bool {
        self.late
    }

    /// The next change.
    pub fn meet(&mut self, change: Change) -> Verdict {
        if change.kind == Kind::Truncate {
            *self.truncates.entry(change.relation).or_default() += 1;
        }
        if !self.late {
            self.note(change.digest);
            return Verdict::Apply;
        }
        let known = self.earlier.get_mut(&change.digest).filter(|count| **count > 0);
        match known {
            Some(count) => {
                *count -= 1;
                let mended = change.keyed && self.mended.contains(&change.relation);
                // An insert of an earlier transaction that only this way brought may have put the row here again.
                let delete = change.keyed && change.kind == Kind::Row(Operation::Delete);
                match (mended, delete) {
                    (true, _) => Verdict::Again,
                    (false, true) => Verdict::Remains,
                    (false, false) => Verdict::Skip,
                }
            }
            None => {
                self.note(change.digest);
                if change.keyed {
                    self.mended.insert(change.relation);
                }
                Verdict::Late
            }
        }
    }

    /// The next change of one key of a table with merge columns; a changed key is two. `key`: its digest.
    ///
    /// Such a change must not count twice, and ways differ in what they call it: an insert that met a row on its way is an
    /// update from there on, and what belonged to a life that was over is missing. Deletes that end a life come by all ways. So it is
    /// recognised by its key and the deletes before it.
    fn meet_merged(&mut self, relation: u32, key: u64, deletes: bool) -> Verdict {
        let mut digest = Digest::new();
        digest.number(key);
        digest.number(u64::from(deletes));
        digest.number(self.deletes.get(&key).copied().unwrap_or_default());
        digest.number(self.truncates.get(&relation).copied().unwrap_or_default());
        if deletes && self.deletes.len() < MAX_NOTED {
            *self.deletes.entry(key).or_default() += 1;
        }
        self.meet(Change {
            digest: digest.finish(),
            relation,
            keyed: false,
            kind: Kind::Row(if deletes {
                Operation::Delete
            } else {
                Operation::Update
            }),
        })
    }

    /// The digests of what was applied now and not before, to be kept with the transaction.
    pub fn applied(&self) -> &[u64] {
        &self.applied
    }

    fn note(&mut self, digest: u64) {
        if self.applied.len() < MAX_NOTED {
            self.applied.push(digest);
        }
    }
}

/// Whether the row tells that a change which came late is to be left out: later changes of its origin are here. If not, it
/// is judged as any.
pub fn overtaken(verdict: Verdict, remote: Version, local: Local) -> bool {
    match (verdict, local) {
        (Verdict::Late | Verdict::Again, Local::Present(row)) => {
            row.version.origin == remote.origin && row.version.timestamp > remote.timestamp
        }
        // What the same transaction wrote, it wrote after the delete.
        (Verdict::Remains, Local::Present(row)) => {
            row.version.origin == remote.origin && row.version.timestamp >= remote.timestamp
        }
        (Verdict::Remains, Local::SameTransaction) | (Verdict::Skip, _) => true,
        _ => false,
    }
}

/// A table, as far as digests of its changes go: made once, when the provider describes it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Shape {
    table: u64,
    /// Digests of the columns' names, and which columns are the key.
    columns: Vec<(u64, bool)>,
    keyed: bool,
}

impl Shape {
    /// A table of this name with these columns, in the stream's order; true: the column belongs to the key.
    pub fn new<'c>(namespace: &str, name: &str, columns: impl IntoIterator<Item = (&'c str, bool)>) -> Shape {
        let mut table = Digest::new();
        table.value(namespace.as_bytes());
        table.value(name.as_bytes());
        let columns: Vec<(u64, bool)> = columns
            .into_iter()
            .map(|(name, key)| {
                let mut digest = Digest::new();
                digest.value(name.as_bytes());
                (digest.finish(), key)
            })
            .collect();
        Shape {
            table: table.finish(),
            keyed: columns.iter().any(|(_, key)| *key),
            columns,
        }
    }

    /// The same table where whole rows come, and the columns at these places are known to be a key all the same.
    fn keyed_by(&self, places: &[usize]) -> Shape {
        let columns = (0..)
            .zip(&self.columns)
            .map(|(place, (name, _))| (*name, places.contains(&place)));
        Shape {
            table: self.table,
            columns: columns.collect(),
            keyed: true,
        }
    }

    /// The digest of the table's name.
    pub fn table(&self) -> u64 {
        self.table
    }

    /// Whether the table has a key.
    pub fn is_keyed(&self) -> bool {
        self.keyed
    }

    /// The digest of a change of a row: of its key, or of all of it where the table has none. In whatever order the
    /// columns come.
    pub fn row(
        &self,
        operation: Operation,
        old: Option<(OldKind, &Tuple<'_>)>,
        new: Option<&Tuple<'_>>,
    ) -> u64 {
        let mut digest = self.begin(match operation {
            Operation::Insert => b'I',
            Operation::Update => b'U',
            Operation::Delete => b'D',
        });
        if let Some((kind, row)) = old {
            digest.number(self.values(kind, row, None));
        }
        if let Some(row) = new {
            digest.number(self.values(OldKind::Full, row, None));
        }
        digest.finish()
    }

    /// The digest of a row: of its table and key, or of all of it where the table has no key. In whatever order the
    /// columns come.
    pub fn key(&self, kind: OldKind, row: &Tuple<'_>) -> u64 {
        self.key_over(kind, row, None)
    }

    /// The same of what an update made of a whole old row: values that did not change and did not come are the old
    /// row's.
    pub fn key_over(&self, kind: OldKind, row: &Tuple<'_>, old: Option<&Tuple<'_>>) -> u64 {
        let mut digest = self.begin(b'K');
        digest.number(self.values(kind, row, old));
        digest.finish()
    }

    /// The digest of a row by the columns at these places alone, whatever the provider calls its key. Values that did not
    /// change and did not come are those of `old`.
    fn key_at(
        &self,
        places: &[usize],
        row: (OldKind, &Tuple<'_>),
        old: Option<(OldKind, &Tuple<'_>)>,
    ) -> u64 {
        let values = places.iter().filter_map(|&place| {
            let value = self.value_at(place, row).or_else(|| self.value_at(place, old?))?;
            Some(named_value(self.columns.get(place)?.0, value))
        });
        let mut digest = self.begin(b'K');
        digest.number(values.fold(0, u64::wrapping_add));
        digest.finish()
    }

    fn value_at<'a>(&self, place: usize, (kind, row): (OldKind, &Tuple<'a>)) -> Option<Column<'a>> {
        let before = self
            .columns
            .iter()
            .take(place)
            .filter(|(_, key)| *key || kind == OldKind::Full);
        row.columns()
            .nth(before.count())
            .filter(|value| *value != Column::Unchanged)
    }

    /// Whether a row came without a value of its key, which did not change.
    pub fn key_is_unchanged(&self, new: &Tuple<'_>) -> bool {
        let mut columns = self.columns.iter().zip(new.columns());
        columns.any(|((_, key), value)| *key && value == Column::Unchanged)
    }

    /// The digest of the emptied table.
    pub fn truncate(&self) -> u64 {
        self.begin(b'T').finish()
    }

    fn begin(&self, operation: u8) -> Digest {
        let mut digest = Digest::new();
        digest.number(self.table);
        digest.bytes(&[operation]);
        digest
    }

    fn values(&self, kind: OldKind, row: &Tuple<'_>, old: Option<&Tuple<'_>>) -> u64 {
        let wanted = |(_, key): &&(u64, bool)| match kind {
            OldKind::Key => *key,
            OldKind::Full => true,
        };
        let mut old = old.map(Tuple::columns);
        let columns = self.columns.iter().filter(wanted).zip(row.columns());
        columns
            .map(|(column, value)| {
                let before = old.as_mut().and_then(Iterator::next);
                let unchanged = value == Column::Unchanged;
                (column, if unchanged { before.unwrap_or(value) } else { value })
            })
            .filter(|((_, key), _)| *key || !self.keyed)
            .map(|((name, _), value)| named_value(*name, value))
            .fold(0, u64::wrapping_add)
    }
}

fn named_value(name: u64, value: Column<'_>) -> u64 {
    let mut digest = Digest::new();
    digest.number(name);
    match value {
        Column::Null => digest.bytes(b"n"),
        Column::Unchanged => digest.bytes(b"u"),
        // In whatever form they come.
        Column::Plain(bytes) | Column::Binary(bytes) | Column::Text(bytes) => digest.value(bytes),
    }
    digest.finish()
}

/// FNV-1a with a finalizer. Written down here, since digests are kept on disk and must mean the same in later versions.
struct Digest(u64);

impl Digest {
    fn new() -> Digest {
        Digest(0xcbf2_9ce4_8422_2325)
    }

    fn number(&mut self, number: u64) {
        self.bytes(&number.to_le_bytes());
    }

    fn value(&mut self, bytes: &[u8]) {
        self.bytes(b"v");
        self.bytes(&(bytes.len() as u64).to_le_bytes());
        self.bytes(bytes);
    }

    fn bytes(&mut self, bytes: &[u8]) {
        for byte in bytes {
            self.0 = (self.0 ^ u64::from(*byte)).wrapping_mul(0x0000_0100_0000_01b3);
        }
    }

    fn finish(self) -> u64 {
        let mut mixed = self.0;
        mixed = (mixed ^ (mixed >> 33)).wrapping_mul(0xff51_afd7_ed55_8ccd);
        mixed = (mixed ^ (mixed >> 33)).wrapping_mul(0xc4ce_b9fe_1a85_ec53);
        mixed ^ (mixed >> 33)
    }
}

#[cfg(test)]
mod tests;
