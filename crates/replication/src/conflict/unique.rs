//! Secondary unique conflicts: rows with different keys that have the same value in a unique or exclusion constraint.
//!
//! The rows of a table, each resolved by its own key, are *candidates*. A candidate is in the table unless a newer row
//! in the table holds one of its unique values. In that case it is parked, whole and with its version, until the value
//! is free. Every set of candidates has exactly one such outcome (take them from newest to oldest), so nodes that agree
//! on the candidates agree on the table. Changes apply to a parked row just as to a row in the table.

use std::cmp::Ordering;

use pg_ha_model::NodeId;

use super::types::{ConflictType, Version};
use super::{ChangeKind, RowVersion};

/// Where a candidate belongs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Placement {
    /// In the table. The holders of its unique values, all older, are parked. Their other unique values become free,
    /// which may unpark other rows.
    InTable,
    /// Parked: a newer row holds one of its unique values. The values that it held before may unpark other rows.
    Parked,
}

/// Decides a candidate's placement, given the rows in the table that hold one of its unique values. Ranks are (version,
/// key), so that two rows of one transaction have an order too.
///
/// Whenever a row leaves the table or releases a unique value, the parked rows that need one of those values are placed
/// again, from the highest rank to the lowest, until nothing moves. This terminates, because an unparked row displaces
/// only rows of lower rank.
pub fn placement<R: Ord>(row: &R, holders: impl IntoIterator<Item = R>) -> Placement {
    let beaten = holders
        .into_iter()
        .any(|holder| holder.cmp(row) == Ordering::Greater);
    if beaten {
        Placement::Parked
    } else {
        Placement::InTable
    }
}

/// A row's version for ranking. A row whose commit time is no longer known ranks below every change that can still
/// arrive, and above the rows that are parked behind it.
pub fn rank_version(row: RowVersion) -> Version {
    match row {
        RowVersion::Known(version) => version,
        RowVersion::NotAfter(bound) => Version {
            timestamp: bound,
            origin: NodeId::MAX,
        },
    }
}

/// The conflict type to report for a change that conflicts with `holders` rows of other keys.
pub fn unique_conflict_type(kind: ChangeKind, holders: usize) -> Option<ConflictType> {
    match (holders, kind) {
        (0, _) => None,
        (1, ChangeKind::Insert) => Some(ConflictType::InsertExists),
        (1, _) => Some(ConflictType::UpdateExists),
        _ => Some(ConflictType::MultipleUniqueConflicts),
    }
}
