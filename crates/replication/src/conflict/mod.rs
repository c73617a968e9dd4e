//! Conflict resolution: the effect of one remote change on one key, such that all nodes converge in any order of
//! arrival.
//!
//! [`resolve`] is total and depends only on its arguments: the change, the local state of its key, the table's rules,
//! and what each writer had seen. Its assumptions and guarantees are in `docs/internals/conflicts.md`; in short:
//!
//! - each origin's changes arrive in order, exactly once (a repeated one is skipped by its commit position);
//! - a writer's version is greater than every version that its node had applied (the clock floor);
//! - a table's TRUNCATE counts as a delete of each of its keys, at the TRUNCATE's version;
//! - a key change is two changes: [`ChangeKind::MoveAway`] from the old key, then [`ChangeKind::MoveHere`] to the new.
//!
//! *Tables without merge columns*: the newest change of a key wins, deletes included.
//!
//! *Tables with merge columns*: a delete ends a **generation** of the row, and counters restart in the next one. Each
//! change carries the newest delete of its key that its writer knew ([`RemoteChange::after`]), which identifies its
//! generation. A later generation replaces an earlier one. Within a generation, plain columns come from the newest
//! change and merge columns are merged.

pub mod clock_floor;
pub mod commit_ts_cache;
pub mod early;
pub mod frozen;
pub mod key_text;
mod merge;
mod resolve;
mod resolver;
mod seen;
pub mod settled;
#[cfg(test)]
mod tests;
pub mod tombstone_batch;
pub mod tombstone_hash;
pub mod types;

/// The query for the tables with lost writes. Its columns are `table`, `writes` and `cure`.
pub const LOST_WRITES: &str = include_str!("lost_writes.sql");
mod unique;

use pg_ha_model::{NodeId, PgTimestamp};

use types::{Conflict, ConflictType, Version};

pub use merge::{ColumnAction, MergeRule, Side, greater, lesser, nullable_sum};
pub use resolve::resolve;
pub use resolver::{Resolver, Resolvers};
pub use seen::SeenHistory;
pub use unique::{Placement, placement, rank_version, unique_conflict_type};

/// The recorded delete of a key. The golden files of protocol 1 contain this type's `Debug` output.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Tombstone {
    /// The version of the transaction that deleted.
    pub version: Version,
    /// How many deletes of this key preceded it in the same transaction, usually 0. After a TRUNCATE the count
    /// continues from the TRUNCATE's step, see [`Tombstone::step_of_truncate`].
    pub step: u32,
}

impl Tombstone {
    /// The tombstone with this version. Of an upper bound, the greatest version that it allows is taken.
    pub fn of(version: RowVersion, step: u32) -> Tombstone {
        let version = match version {
            RowVersion::Known(version) => version,
            RowVersion::NotAfter(timestamp) => Version {
                timestamp,
                origin: NodeId::MAX,
            },
        };
        Tombstone { version, step }
    }

    /// The step of a TRUNCATE, given the step of the previous one (`before`) of the same table and transaction. It is
    /// greater than the step of any delete in between. This distinguishes 2,046 TRUNCATEs, and a million deletes of one
    /// key between two of them.
    pub fn step_of_truncate(before: Option<u32>) -> u32 {
        const STEP_GAP: u32 = 1 << 20;
        (before.unwrap_or(0) / STEP_GAP + 1).min(2046) * STEP_GAP
    }
}

/// The effect of a change on its key.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ChangeKind {
    /// A new row.
    Insert,
    /// A changed row with the same key.
    Update,
    /// A deleted row.
    Delete,
    /// The old key of a row whose key was changed.
    MoveAway,
    /// The new key of a row whose key was changed.
    MoveHere,
    /// A change whose row the provider no longer has, see [`RemoteChange::gone`].
    Gone,
}

impl ChangeKind {
    /// Whether the key has no row afterwards.
    pub fn deletes(self) -> bool {
        matches!(self, ChangeKind::Delete | ChangeKind::MoveAway | ChangeKind::Gone)
    }
}

/// A remote change of one key.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RemoteChange {
    /// The operation.
    pub kind: ChangeKind,
    /// Its transaction's version.
    pub version: Version,
    /// The version of its plain columns: `version`, or a later one if the row was fetched after [`Outcome::NeedRow`].
    pub row_version: RowVersion,
    /// For deletes: how many deletes of this key preceded it in its transaction.
    pub step: u32,
    /// The newest delete of the key that its writer knew. Only tables with merge columns need it.
    pub after: Option<Tombstone>,
    /// The applied watermark of the writer's node. It knew all deletes up to this time, so `after` may omit them.
    pub applied_watermark: PgTimestamp,
    /// Some of its columns are [`crate::protocol::codec::Column::Unchanged`].
    pub incomplete: bool,
}

impl RemoteChange {
    /// The change with the row that the provider has now, after [`Outcome::NeedRow`], and that row's true version.
    pub fn with_row(self, version: RowVersion) -> RemoteChange {
        RemoteChange {
            row_version: version,
            incomplete: false,
            ..self
        }
    }

    /// The change to use if, after [`Outcome::NeedRow`], the provider no longer has a row with its key. A delete that
    /// beats it is in flight.
    ///
    /// Without merge columns the change acts as a delete. It cannot be skipped: a newer change may restore the row and
    /// claim to have seen this one. With merge columns it does nothing. Its generation cannot return, and the real
    /// delete may be older, so a tombstone at the change's version would end the next generation too.
    pub fn gone(self) -> RemoteChange {
        RemoteChange {
            kind: ChangeKind::Gone,
            incomplete: false,
            ..self
        }
    }
}

/// A local row's version.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RowVersion {
    /// The true one: from `ha.row_versions` if it is there, else of the row's xmin.
    Known(Version),
    /// The commit timestamp has been truncated away. It is not later than the oldest one that the server still has.
    NotAfter(PgTimestamp),
}

impl RowVersion {
    /// The time, or its bound.
    pub fn timestamp(self) -> PgTimestamp {
        match self {
            RowVersion::Known(version) => version.timestamp,
            RowVersion::NotAfter(bound) => bound,
        }
    }
}

/// The local state of a change's key.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct LocalRowState {
    /// The row's version, if the row exists. A parked row counts, see [`unique`].
    pub row: Option<RowVersion>,
    /// The newest recorded delete of the key or TRUNCATE of the table.
    pub tombstone: Option<Tombstone>,
}

/// Which versions each writer had seen, and which tombstones this node may have pruned.
///
/// The first four fields decide only what is reported. `saw_row`, `complete` and `certain` together also prove that a
/// column sent as unchanged has the same value here as at the writer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct CausalKnowledge {
    /// The change's writer had seen the local row's version.
    pub saw_row: bool,
    /// The change's writer had seen the tombstone's delete.
    pub saw_tombstone: bool,
    /// The writer of the local row's version had seen the change.
    pub row_saw: bool,
    /// The writer of the tombstone's delete had seen the change.
    pub tombstone_saw: bool,
    /// Everything that the change's writer had seen is applied here: its version vector and, for a fetched row, all
    /// changes of every origin up to [`RemoteChange::row_version`].
    pub complete: bool,
    /// `saw_row` and `complete` do not rest on commit times that are too close to imply an order, see
    /// [`types::surely_before`].
    pub certain: bool,
    /// The cluster watermark: every change that can still arrive was written by a node that knew all deletes up to this
    /// time. It is the minimum of this node's applied watermark and every origin's [`RemoteChange::applied_watermark`].
    /// Only tables with merge columns need it, and their tombstones may be pruned only up to it. Other tables' may be
    /// pruned as soon as nothing older can arrive. [`PgTimestamp::BEGIN`] if unknown.
    pub cluster_watermark: PgTimestamp,
    /// Tombstones up to this time were pruned *before* it was certain that nothing older could still arrive, because
    /// their limit was reached. [`PgTimestamp::BEGIN`] if that never happened.
    pub force_pruned: PgTimestamp,
    /// Rows of the table were skipped here (see [`RemoteChange::gone`]) whose deletes are not newer than this. A change
    /// up to this time that finds no row does not indicate divergence. This affects only what is reported.
    pub skipped_until: PgTimestamp,
}

/// A table's rules.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct TableRules {
    /// A column has a rule other than `last_update`.
    pub merges: bool,
    /// The resolver for each type of conflict.
    pub resolvers: Resolvers,
}

/// The action on the local table.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum WriteAction {
    /// Insert a row.
    Insert,
    /// Update the local row.
    Update,
    /// Delete the local row.
    Delete,
    /// Nothing.
    Nothing,
}

/// The actions that apply a change.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Plan {
    /// The write to perform.
    pub write: WriteAction,
    /// Whose plain columns the row has afterwards.
    pub plain: Side,
    /// Whether the local row's merge columns count; if not, the remote ones start from nothing.
    pub merge_local: bool,
    /// The row's true version afterwards, none without a row. If it differs from [`RemoteChange::version`], it must be
    /// recorded in `ha.row_versions`.
    pub version: Option<RowVersion>,
    /// A tombstone to record, replacing the key's previous one.
    pub tombstone: Option<Tombstone>,
    /// The conflict to report.
    pub conflict: Option<Conflict>,
}

/// Why a change must be quarantined instead of applied.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RejectReason {
    /// It is not newer than tombstones that had to be pruned, so its row may have been deleted.
    BeyondHorizon,
    /// The table's resolver for this type is `error`.
    Resolver(ConflictType),
    /// The local row of this part of the change has this later version, unless it is [`frozen`] and far older. Only
    /// the provider can tell.
    UnknownAge(ChangeKind, Version),
    /// The same doubt concerns a row with another key, whose unique value the change needs or which it truncates.
    OtherRowOfUnknownAge,
}

/// The result of [`resolve`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Outcome {
    /// Execute this plan.
    Execute(Plan),
    /// Columns sent as unchanged cannot be taken from the local row. Fetch the provider's current row (plain columns
    /// and true version) and resolve again with [`RemoteChange::with_row`], or [`RemoteChange::gone`] if it has none.
    /// The clock floor then rises to [`RemoteChange::row_version`], because later local writes have seen the fetched
    /// row.
    NeedRow,
    /// The table's resolver for this type is a function: call it, then [`Resolver::ApplyRemote`] or
    /// [`Resolver::KeepLocal`] take its place.
    CallResolver(ConflictType),
    /// Quarantine the change.
    Reject(RejectReason),
}
