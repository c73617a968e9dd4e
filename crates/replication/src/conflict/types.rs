//! Conflict types, row versions and version vectors. [`super`] decides which side wins.

use std::collections::HashMap;

use pg_ha_model::{NodeId, PgTimestamp};

/// Which version of a row: when it was committed, and in which group first. The later one wins; of two with equal
/// timestamps the one of the higher origin.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Version {
    /// When its transaction committed at its origin.
    pub timestamp: PgTimestamp,
    /// The group in which it was first committed.
    pub origin: NodeId,
}

/// A kind of conflict, by PostgreSQL 18's names.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum ConflictType {
    /// An insert of a row that exists.
    InsertExists,
    /// An update of a row that another origin changed last.
    UpdateOriginDiffers,
    /// An update to a key that another row has.
    UpdateExists,
    /// An update of a row that does not exist.
    UpdateMissing,
    /// An update of a row that was deleted concurrently.
    UpdateDeleted,
    /// A delete of a row that another origin changed last.
    DeleteOriginDiffers,
    /// A delete of a row that does not exist.
    DeleteMissing,
    /// A new row that conflicts with several existing rows in several unique indexes.
    MultipleUniqueConflicts,
}

impl ConflictType {
    /// All of them.
    pub const ALL: [ConflictType; 8] = [
        ConflictType::InsertExists,
        ConflictType::UpdateOriginDiffers,
        ConflictType::UpdateExists,
        ConflictType::UpdateMissing,
        ConflictType::UpdateDeleted,
        ConflictType::DeleteOriginDiffers,
        ConflictType::DeleteMissing,
        ConflictType::MultipleUniqueConflicts,
    ];

    /// The name, as in `ha.conflicts` and in PostgreSQL's log.
    pub fn as_str(self) -> &'static str {
        match self {
            ConflictType::InsertExists => "insert_exists",
            ConflictType::UpdateOriginDiffers => "update_origin_differs",
            ConflictType::UpdateExists => "update_exists",
            ConflictType::UpdateMissing => "update_missing",
            ConflictType::UpdateDeleted => "update_deleted",
            ConflictType::DeleteOriginDiffers => "delete_origin_differs",
            ConflictType::DeleteMissing => "delete_missing",
            ConflictType::MultipleUniqueConflicts => "multiple_unique_conflicts",
        }
    }

    /// The kind of this name.
    pub fn from_name(name: &str) -> Option<ConflictType> {
        Self::ALL.into_iter().find(|kind| kind.as_str() == name)
    }
}

/// The operation of a remote change.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Operation {
    /// Insert a row.
    Insert,
    /// Update a row.
    Update,
    /// Delete a row.
    Delete,
}

/// The result of looking up a remote change's row.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LocalLookup {
    /// No such row.
    Missing,
    /// A row.
    Present(LocalRow),
    /// A row that an earlier change of the *same* remote transaction wrote: its version is the change's own, and the
    /// change is its continuation, not its duplicate.
    SameTransaction,
}

/// A local row, as far as it matters for the decision.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct LocalRow {
    /// Its true version.
    pub version: Version,
}

/// How a conflict was resolved.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Resolution {
    /// The remote change won.
    ApplyRemote,
    /// The local row won.
    KeepLocal,
    /// Both counted: merge columns were merged, plain columns are the newer version's.
    Merge,
    /// There was nothing to apply the change to.
    Skip,
}

impl Resolution {
    /// The name, as in `ha.conflicts`.
    pub fn as_str(self) -> &'static str {
        match self {
            Resolution::ApplyRemote => "apply_remote",
            Resolution::KeepLocal => "keep_local",
            Resolution::Merge => "merge",
            Resolution::Skip => "skip",
        }
    }
}

/// A conflict and its resolution.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Conflict {
    /// Its kind.
    pub kind: ConflictType,
    /// How it was resolved.
    pub resolution: Resolution,
}

/// The distance in microseconds from which two commit times of one origin imply the order of the commits in the WAL.
/// PostgreSQL takes the time shortly before it writes the record, and another commit may get in between.
pub const COMMIT_ORDER_MARGIN: i64 = 1_000_000;

/// Whether a node that applied an origin's commit at `reached` has certainly applied its commit at `time` too.
pub fn surely_before(time: PgTimestamp, reached: PgTimestamp) -> bool {
    time == reached || reached.0.saturating_sub(time.0) >= COMMIT_ORDER_MARGIN
}

/// A remote writer's version vector: how far its node had applied each origin.
///
/// A change of a row whose local version its writer had seen is no conflict. This decides what is reported, never who
/// wins.
#[derive(Debug, Clone)]
pub struct VersionVector {
    since: PgTimestamp,
    newest: HashMap<NodeId, PgTimestamp>,
}

impl VersionVector {
    /// `since`: when the subscription was created. Older versions of an origin without an entry count as seen.
    pub fn new(since: PgTimestamp) -> VersionVector {
        VersionVector {
            since,
            newest: HashMap::new(),
        }
    }

    /// The writer's node has applied an origin's transactions up to the one that committed at `timestamp`.
    pub fn advance(&mut self, origin: NodeId, timestamp: PgTimestamp) {
        let newest = self.newest.entry(origin).or_insert(timestamp);
        *newest = timestamp.max(*newest);
    }

    /// Removes all entries.
    pub fn clear(&mut self) {
        self.newest.clear();
    }

    /// How far each origin had been applied.
    pub fn iter(&self) -> impl Iterator<Item = (NodeId, PgTimestamp)> {
        self.newest
            .iter()
            .map(|(origin, timestamp)| (*origin, *timestamp))
    }

    /// Like [`VersionVector::covers`], but without false positives: commits with close timestamps may be in the WAL in
    /// the opposite order, see [`surely_before`], and the writer's node may have been behind when the subscription was
    /// created. `watermark`: that node's applied watermark.
    pub fn surely_covers(&self, version: Version, watermark: PgTimestamp) -> bool {
        version.timestamp < self.since.min(watermark)
            || self
                .newest
                .get(&version.origin)
                .is_some_and(|newest| surely_before(version.timestamp, *newest))
    }

    /// Whether the writer had seen this version of a row.
    pub fn covers(&self, version: Version) -> bool {
        match self.newest.get(&version.origin) {
            Some(newest) => version.timestamp <= *newest,
            None => version.timestamp < self.since,
        }
    }

    /// Like [`VersionVector::covers`], but by the received entries alone.
    pub fn explicitly_covers(&self, version: Version) -> bool {
        self.newest
            .get(&version.origin)
            .is_some_and(|newest| version.timestamp <= *newest)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn version(timestamp: i64, origin: u32) -> Version {
        Version {
            timestamp: PgTimestamp(timestamp),
            origin: NodeId::new(origin).unwrap(),
        }
    }

    #[test]
    fn seen_is_what_is_older_than_the_subscription_or_was_applied_by_the_writer() {
        let mut seen = VersionVector::new(PgTimestamp(100));
        assert!(seen.covers(version(99, 3)));
        assert!(!seen.covers(version(100, 3)));
        seen.advance(version(0, 3).origin, PgTimestamp(150));
        seen.advance(version(0, 3).origin, PgTimestamp(120));
        assert!(seen.covers(version(150, 3)));
        assert!(!seen.covers(version(151, 3)));
        assert!(!seen.covers(version(150, 4)));
        assert!(seen.explicitly_covers(version(99, 3)) && !seen.explicitly_covers(version(99, 4)));
    }

    #[test]
    fn a_writer_that_was_behind_has_not_seen_all_that_is_older_than_the_subscription() {
        let mut seen = VersionVector::new(PgTimestamp(100));
        assert!(seen.surely_covers(version(49, 3), PgTimestamp(50)));
        assert!(!seen.surely_covers(version(70, 3), PgTimestamp(50)));
        seen.advance(version(0, 3).origin, PgTimestamp(60));
        assert!(seen.covers(version(60, 3)));
        assert!(!seen.covers(version(70, 3)));
    }

    #[test]
    fn commits_that_are_close_may_have_come_the_other_way_round() {
        let mut seen = VersionVector::new(PgTimestamp(100));
        seen.advance(version(0, 3).origin, PgTimestamp(101 + COMMIT_ORDER_MARGIN));
        assert!(seen.surely_covers(version(99, 3), PgTimestamp::BEGIN));
        assert!(seen.surely_covers(version(101, 3), PgTimestamp::BEGIN));
        assert!(!seen.surely_covers(version(102, 3), PgTimestamp::BEGIN));
        assert!(!seen.surely_covers(version(100 + COMMIT_ORDER_MARGIN, 3), PgTimestamp::BEGIN));
        assert!(seen.surely_covers(version(101 + COMMIT_ORDER_MARGIN, 3), PgTimestamp::BEGIN));
        assert!(!seen.surely_covers(version(102 + COMMIT_ORDER_MARGIN, 3), PgTimestamp::BEGIN));
    }

    #[test]
    fn names_are_postgresql_18s() {
        for kind in ConflictType::ALL {
            assert_eq!(ConflictType::from_name(kind.as_str()), Some(kind));
        }
        assert_eq!(ConflictType::from_name("insert"), None);
    }

    fn versions() -> impl Strategy<Value = Version> {
        // Few values, so that ties are common.
        (0..6i64, 1..5u32).prop_map(|(timestamp, origin)| version(timestamp, origin))
    }

    proptest! {
        #![proptest_config(ProptestConfig { failure_persistence: None, ..ProptestConfig::default() })]

        #[test]
        fn versions_are_totally_ordered(a in versions(), b in versions(), c in versions()) {
            prop_assert_eq!(a.cmp(&b), b.cmp(&a).reverse());
            prop_assert_eq!(a == b, a.cmp(&b).is_eq());
            prop_assert!(!(a <= b && b <= c) || a <= c);
            prop_assert!(a <= b || b <= a);
        }
    }
}
