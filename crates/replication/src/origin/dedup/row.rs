//! Deduplication of row changes: decides which part of a change remains to be applied after other paths' deliveries.

use super::{ChangeDigest, DedupAction, DedupState, DigestKind, TableShape};
use crate::conflict::types::Operation;
use crate::protocol::codec::{Column, OldKind, Tuple};

/// An old row: a key, or all of it.
type OldRow<'t, 'a> = (OldKind, &'t Tuple<'a>);

/// The columns that identify one table's changes on this node. Built once, when the local table is resolved.
#[derive(Debug, Clone)]
pub struct DedupTable {
    shape: TableShape,
    /// The column indexes of the local lookup key; empty if there is none.
    key: Vec<usize>,
    /// The column indexes of the values in a key tuple.
    sent: Vec<usize>,
    merges: bool,
}

impl DedupTable {
    /// `shape`: the provider's description, whose key tuples have the columns `sent`. The local table has the key
    /// `key`, which may be empty, and has merge columns if `merges`.
    pub fn new(shape: &TableShape, sent: Vec<usize>, key: Vec<usize>, merges: bool) -> DedupTable {
        // With whole old rows, a forwarder sends its own old row, which need not be the writer's.
        let by_local_key = !shape.is_keyed() && !key.is_empty();
        DedupTable {
            shape: if by_local_key {
                shape.keyed_by(&key)
            } else {
                shape.clone()
            },
            key,
            sent,
            merges,
        }
    }

    /// The shape from which digests are computed.
    pub fn shape(&self) -> &TableShape {
        &self.shape
    }

    /// Whether it has merge columns.
    pub fn merges(&self) -> bool {
        self.merges
    }
}

/// A row change as received.
#[derive(Debug, Clone, Copy)]
pub struct ChangedRow<'t, 'a> {
    /// The table's number in the stream.
    pub relation: u32,
    /// The operation.
    pub operation: Operation,
    /// The old row or key, if it was sent.
    pub old: Option<OldRow<'t, 'a>>,
    /// The new row; none for a delete.
    pub new: Option<&'t Tuple<'a>>,
}

/// How a change reached this node.
#[derive(Debug, Clone, Copy, Default)]
pub struct PathInfo {
    /// It does not come from its writer.
    pub forwarded: bool,
    /// It has a pre-image.
    pub has_pre_image: bool,
    /// A forwarder had quarantined its transaction.
    pub quarantined_upstream: bool,
}

impl PathInfo {
    /// Whether the change's deltas are unknown: a forwarder without merge rules sends its own rows, with no pre-image.
    pub fn lacks_delta(self, operation: Operation) -> bool {
        self.forwarded && !self.has_pre_image && operation == Operation::Update
    }
}

/// Why a forwarded change to a table with merge columns cannot be applied safely.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum MergeHazard {
    /// It was quarantined upstream and has no recorded digest, so another path may or may not have delivered it.
    MayCountTwice,
    /// It is an update without the old values of its delta columns.
    NotMerged,
}

/// The part of a change to apply. Another path may have delivered one half of a key change.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum KeyChangePart {
    /// The change as received.
    Whole,
    /// Only the insert at the new key.
    NewKey,
    /// Only the delete of the old key.
    OldKey,
}

/// The result of deduplicating one row change.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct DedupResult {
    /// The action.
    pub action: DedupAction,
    /// The part to which the action applies.
    pub part: KeyChangePart,
    /// This path's copy of the change is unusable. Its digest is not recorded, so that another path can deliver it.
    pub hazard: Option<MergeHazard>,
}

impl DedupResult {
    /// One action for the whole change.
    pub fn whole(action: DedupAction) -> DedupResult {
        DedupResult {
            action,
            part: KeyChangePart::Whole,
            hazard: None,
        }
    }
}

impl DedupState {
    /// Checks the next row change. `copy_salt` distinguishes the table's changes from those before its last copy.
    pub fn check_row(
        &mut self,
        table: &DedupTable,
        copy_salt: u64,
        row: ChangedRow<'_, '_>,
        path: PathInfo,
    ) -> DedupResult {
        let recorded = self.applied.len();
        let mut result = if table.merges && !table.key.is_empty() {
            self.check_key_halves(table, copy_salt, row)
        } else {
            DedupResult::whole(self.check_duplicate(ChangeDigest {
                digest: table.shape.row(row.operation, row.old, row.new) ^ copy_salt,
                relation: row.relation,
                keyed: table.shape.is_keyed() && !table.merges,
                kind: DigestKind::Row(row.operation),
            }))
        };
        if table.merges && result.action != DedupAction::Skip {
            result.hazard = if path.lacks_delta(row.operation) {
                Some(MergeHazard::NotMerged)
            } else {
                path.quarantined_upstream.then_some(MergeHazard::MayCountTwice)
            };
        }
        if result.hazard.is_some() {
            self.applied.truncate(recorded);
        }
        result
    }

    /// Checks each half of a key change separately: one path may send it as an update, another as delete and insert.
    fn check_key_halves(
        &mut self,
        table: &DedupTable,
        copy_salt: u64,
        row: ChangedRow<'_, '_>,
    ) -> DedupResult {
        let mut check = |half, deletes| {
            let key = table.shape.key_at(&table.key, half, row.old) ^ copy_salt;
            self.check_merged(row.relation, key, deletes)
        };
        let moves = |old: &OldRow<'_, '_>| {
            row.new
                .is_none_or(|new| moves_key(&table.key, &table.sent, *old, new))
        };
        let leaves = row.old.filter(moves).map(|old| check(old, true));
        let arrives = row.new.map(|new| check((OldKind::Full, new), false));
        let (action, part) = match (leaves, arrives) {
            (Some(DedupAction::Skip), Some(arrives)) => (arrives, KeyChangePart::NewKey),
            (Some(leaves), Some(DedupAction::Skip)) => (leaves, KeyChangePart::OldKey),
            _ => (
                arrives.or(leaves).unwrap_or(DedupAction::Apply),
                KeyChangePart::Whole,
            ),
        };
        DedupResult {
            part,
            ..DedupResult::whole(action)
        }
    }
}

/// Whether an update changes any of the columns in `key`. `sent`: the columns of a key tuple.
pub fn moves_key<'a>(key: &[usize], sent: &[usize], (kind, old): OldRow<'_, 'a>, new: &Tuple<'a>) -> bool {
    let differs = |col_idx: usize, value: Column<'a>| {
        let now = new.columns().nth(col_idx).unwrap_or(Column::Unchanged);
        now != Column::Unchanged && now != value
    };
    old.columns().enumerate().any(|(position, value)| {
        let col_idx = match kind {
            OldKind::Full => Some(position),
            OldKind::Key => sent.get(position).copied(),
        };
        col_idx.is_some_and(|col_idx| key.contains(&col_idx) && differs(col_idx, value))
    })
}

#[cfg(test)]
mod tests;
