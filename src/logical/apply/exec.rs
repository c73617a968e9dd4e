//! The apply executor: applies one change at a time through PostgreSQL's simple-relation API.
//!
//! A [`target::Target`] describes a local table until its definition changes; a [`table::OpenTable`] is that table
//! opened in the current transaction. Neither resolves conflicts: the caller's [`ConflictResolver`] does.
#![allow(unsafe_code)]

pub(crate) mod applying;
pub(crate) mod batch;
pub(crate) mod build_tuple;
mod change;
mod checks;
mod context;
mod deferred_triggers;
pub(crate) mod dropped_indexes;
mod error;
pub(crate) mod error_context;
pub(crate) mod estate_cache;
mod find;
pub(crate) mod foreign_writes;
mod free_keys;
pub(crate) mod json;
pub(crate) mod lookup;
mod merge;
pub(crate) mod partition;
pub(crate) mod prefetch;
mod referrers;
pub(crate) mod relay;
pub(crate) mod row_key;
mod rules;
pub(crate) mod table;
pub(crate) mod target;
mod tid_cache;
mod triggers;
pub(crate) mod truncate;
pub(crate) mod unique_conflict;
mod update;
mod whole_row;
mod write;

pub(crate) use crate::logical::conflict::commit_info::{CommitInfo, KeyTombstones};
pub(crate) use crate::logical::conflict::tombstones::step_of_truncate;
pub(crate) use context::ApplyContext;
pub(crate) use error::ApplyError;
pub(crate) use truncate::{is_referenced_by_others, lock_to_truncate, record_truncated, truncate};

use pg_ha_replication::conflict::types::{Conflict, ConflictType, Version};
use pg_ha_replication::conflict::{ChangeKind, Outcome, Placement, RowVersion, Tombstone};
use pg_ha_replication::protocol::codec::Prior;
use pgrx::pg_sys;

use crate::logical::conflict::parked_rows;
use crate::pg::lock::origin_lock_tag;
use crate::pg::origin::Origin;
use crate::pg::{compat, run_as, scope, unguarded, walwriter};

/// The local state of the key that a change refers to.
#[derive(Clone, Copy, Debug)]
pub(crate) enum LookupResult {
    Missing,
    /// The row exists.
    Row(CommitInfo),
    /// The row does not exist, and the key has a tombstone.
    Deleted(KeyTombstones),
    /// The row exists, and an earlier generation left a tombstone. Only detected in tables with merge columns.
    Reinserted(CommitInfo, KeyTombstones),
}

impl LookupResult {
    /// Whether there is a row.
    pub(crate) fn exists(self) -> bool {
        matches!(self, LookupResult::Row(_) | LookupResult::Reinserted(..))
    }
}

/// Resolves the conflicts of a change and receives the conflict reports.
pub(crate) trait ConflictResolver {
    /// The modes in which the change is applied.
    fn apply_context(&self) -> &ApplyContext;

    /// Whether the change is later than this commit and its writer had seen the commit. If so, the same holds for all
    /// earlier commits of that origin.
    fn follows(&mut self, _commit: CommitInfo) -> bool {
        false
    }

    /// Decides how to apply the change of one key. `incomplete`: the change lacks unchanged TOAST values. Called again
    /// if the local row changes concurrently, or when more is known about the change.
    fn resolve(&mut self, kind: ChangeKind, found: LookupResult, incomplete: bool) -> Outcome;

    /// Whether the columns that were sent as unchanged certainly have the same values here as they had for the writer.
    fn unchanged_columns_match(&mut self, found: LookupResult) -> bool;

    /// Calls the resolver function for this conflict type with both rows. Later calls of `resolve` use its result.
    ///
    /// # Errors
    /// There is no such function, or its result is invalid.
    fn call_resolver(
        &mut self,
        target: &target::Target,
        kind: ConflictType,
        rows: json::ConflictRows,
    ) -> Result<(), ApplyError>;

    /// The pre-image that was sent with the change, for tables with merge columns.
    fn pre_image(&self) -> Option<Prior<'_>>;

    /// Returns the newer of two tombstones of a key.
    fn newest(&mut self, one: (CommitInfo, u32), other: (CommitInfo, u32)) -> (CommitInfo, u32);

    /// The step of the delete that was resolved last: its number among the deletes of that key in its transaction.
    fn step(&self) -> u32;

    /// The version that the open transaction will commit with.
    fn own_version(&self) -> Version;

    /// Converts commit information to a row version.
    fn version_of(&mut self, commit: CommitInfo) -> RowVersion;

    /// Decides whether a row wins against the rows that hold one of its unique values, and which conflict to report.
    /// `row`: its version and the digest of its key.
    fn resolve_unique(
        &mut self,
        kind: ChangeKind,
        row: (RowVersion, &[u8]),
        conflicting: &[unique_conflict::ConflictingRow],
    ) -> (Placement, Option<Conflict>);

    /// In a table with merge columns: the tombstone that started the generation of the row resolved last, unless the
    /// current transaction wrote it.
    fn generation_start(&self) -> Option<Tombstone> {
        None
    }

    /// Whether the change is a delete that every other node is past, see [`pg_ha_replication::conflict::settled`].
    fn is_settled(&self) -> bool {
        false
    }

    /// Whether this is an attempt to unpark a row rather than a change.
    fn is_unparking(&self) -> bool {
        false
    }

    /// Reports a conflict of the last resolved change of this kind, with its rows if the history needs them.
    fn report_conflict(&mut self, kind: ChangeKind, conflict: Conflict, rows: Option<json::ConflictRows>);
}

/// A target, opened in the current transaction.
pub(crate) enum OpenTarget {
    Plain(Box<table::OpenTable>),
    Partitioned(Box<partition::PartitionedTable>),
}

impl OpenTarget {
    /// Opens a target that [`lock_table`] has locked.
    ///
    /// # Errors
    /// See [`table::OpenTable::open`].
    pub(crate) fn open(target: &target::Target) -> Result<OpenTarget, ApplyError> {
        if target.partitioned {
            Ok(OpenTarget::Partitioned(Box::new(
                partition::PartitionedTable::open(target)?,
            )))
        } else {
            Ok(OpenTarget::Plain(Box::new(table::OpenTable::open(target, true)?)))
        }
    }

    /// Applies one change, see [`table::OpenTable::apply`].
    pub(crate) fn apply(
        &mut self,
        target: &target::Target,
        change: &table::RowChange<'_, '_>,
        resolver: &mut dyn ConflictResolver,
    ) -> Result<Outcome, ApplyError> {
        let _context = error_context::ContextGuard(|| format!("{} table \"{}\"", change.verb(), target.name));
        // The actions of a delete from a partition wait for the next change, which may show that the row has only moved.
        let due =
            (target.partitioned && matches!(change, table::RowChange::Delete(..))).then(referrers::pending);
        let outcome = match self {
            OpenTarget::Plain(table) => table.apply(target, change, resolver),
            OpenTarget::Partitioned(table) => table.apply(target, change, resolver),
        }?;
        if referrers::pending() > 0 {
            referrers::run(
                due.unwrap_or_else(referrers::pending),
                Some(resolver.own_version().origin.get()),
            );
        }
        Ok(outcome)
    }

    /// Inserts some of a batch's first rows at once, and returns their number. See [`batch`].
    pub(crate) fn insert_batch(
        &mut self,
        target: &target::Target,
        batch: &mut batch::Batch<'_, '_>,
        resolver: &mut dyn ConflictResolver,
    ) -> Result<usize, ApplyError> {
        // The first row may complete the move of a row to another partition.
        if !target.has_independent_rows || referrers::pending() > 0 {
            return Ok(0);
        }
        let _context = error_context::ContextGuard(|| format!("INSERT into table \"{}\"", target.name));
        match self {
            OpenTarget::Plain(table) => table.applying(target, |table| batch::insert(table, batch, resolver)),
            OpenTarget::Partitioned(table) => table.insert_batch(target, batch, resolver),
        }
    }

    /// Closes it; locks stay until the end of the transaction.
    pub(crate) fn close(self) {
        match self {
            OpenTarget::Plain(table) => table.close(),
            OpenTarget::Partitioned(table) => table.close(),
        }
    }
}

/// Starts the local transaction of a remote one.
pub(crate) fn begin() {
    run_as::reset_deferred();
    parked_rows::reset();
    // SAFETY: outside a transaction; the applier's loop pairs it with commit or abort.
    unsafe {
        unguarded::guarded(|| {
            unguarded::SetCurrentStatementStartTimestamp();
            unguarded::StartTransactionCommand();
        });
    }
}

/// Locks an origin against other appliers until [`unlock_origin`] or process exit: they can determine which of them
/// applied what only between two transactions of the origin. Returns false if the lock is taken and `wait` is not set.
/// Deadlocks are detected. In a transaction.
pub(crate) fn lock_origin(origin: u16, wait: bool) -> bool {
    let tag = origin_lock_tag(origin);
    // SAFETY: in a transaction; the lock is the session's.
    match unsafe { pg_sys::LockAcquire(&tag, pg_sys::ExclusiveLock as i32, true, !wait) } {
        pg_sys::LockAcquireResult::LOCKACQUIRE_NOT_AVAIL => return false,
        pg_sys::LockAcquireResult::LOCKACQUIRE_OK => {}
        // An earlier wait was granted the lock but ended in an error. Locks are counted, and we release only once.
        _ => unlock_origin(origin),
    }
    true
}

/// Releases the lock of [`lock_origin`].
pub(crate) fn unlock_origin(origin: u16) {
    let tag = origin_lock_tag(origin);
    // SAFETY: this session has the lock.
    unsafe {
        pg_sys::LockRelease(&tag, pg_sys::ExclusiveLock as i32, true);
    }
}

/// Locks a subscription's quarantine against changes until the end of the transaction. Deadlocks are detected.
pub(crate) fn lock_quarantine(subscription_id: i32) {
    let tag = pg_sys::LOCKTAG {
        locktag_field2: 0x6862,
        locktag_field3: subscription_id.cast_unsigned(),
        ..origin_lock_tag(0)
    };
    // SAFETY: in a transaction, whose end releases the lock.
    unsafe { pg_sys::LockAcquire(&tag, pg_sys::ExclusiveLock as i32, false, false) };
}

/// Takes the lock for quarantine retries until process exit: two retry workers would need the same replication origins.
/// In a transaction, but without a snapshot, which would hold back vacuum during the wait.
pub(crate) fn lock_retries() {
    let tag = pg_sys::LOCKTAG {
        locktag_field2: 0x6864,
        ..origin_lock_tag(0)
    };
    // SAFETY: in a transaction; the lock is the session's.
    unsafe { pg_sys::LockAcquire(&tag, pg_sys::ExclusiveLock as i32, true, false) };
}

/// Takes the lock that serializes the commits of table copies under this origin, until [`unlock_sync_commit`] or
/// process exit. In a transaction.
pub(crate) fn lock_sync_commit(origin: u16) {
    let tag = sync_commit_tag(origin);
    // SAFETY: in a transaction; the lock is the session's.
    unsafe { pg_sys::LockAcquire(&tag, pg_sys::ExclusiveLock as i32, true, false) };
}

/// Releases the lock of [`lock_sync_commit`].
pub(crate) fn unlock_sync_commit(origin: u16) {
    let tag = sync_commit_tag(origin);
    // SAFETY: this session has the lock.
    unsafe { pg_sys::LockRelease(&tag, pg_sys::ExclusiveLock as i32, true) };
}

fn sync_commit_tag(origin: u16) -> pg_sys::LOCKTAG {
    pg_sys::LOCKTAG {
        locktag_field2: 0x6865,
        ..origin_lock_tag(origin)
    }
}

/// Commits under the origin of the remote transaction, with its position and time, atomically with the data. The
/// result is where the local commit record ends (it is durable only once the WAL is flushed that far); None if nothing
/// was written: then there is no such record, and the origin's progress is what it was.
///
/// The session must have set up `origin` ([`Origin::use_in_session`]).
pub(crate) fn commit(origin: Origin, origin_lsn: u64, commit_ts: i64) -> Option<u64> {
    if run_as::defers() {
        run_as::fire_deferred();
    }
    // SAFETY: in a transaction, with the origin set up in this session; the two variables are what the commit record
    // and the commit timestamp take (replication/origin.h). Plain numbers cross the guard.
    unsafe {
        let (wrote, held_back) = unguarded::guarded(|| {
            // Fire the deferred triggers that the changes queued, see `fire_deferred`.
            let state = scope::State::current();
            state.unguarded().set();
            unguarded::AfterTriggerFireDeferred();
            state.set();
            let wrote = unguarded::GetTopTransactionIdIfAny() != pg_sys::InvalidTransactionId;
            compat::origin::set(origin.0, origin_lsn, commit_ts);
            let held_back = wrote && walwriter::hold_back();
            unguarded::CommitTransactionCommand();
            (wrote, held_back)
        });
        Origin::clear_session_origin();
        let end = pg_sys::XactLastCommitEnd;
        if held_back {
            walwriter::held(end);
        }
        wrote.then_some(end)
    }
}

/// Commits a local transaction, without a replication origin.
pub(crate) fn commit_local() {
    run_as::fire_deferred();
    Origin::clear_session_origin();
    // The caller rechecks parked rows itself, so the unpark worker needs no wake-up.
    parked_rows::reset();
    // SAFETY: in a transaction.
    unsafe { pg_sys::CommitTransactionCommand() };
}

/// Locks a table for row changes until the end of the transaction, and so processes pending invalidations.
pub(crate) fn lock_table(oid: pg_sys::Oid) {
    crate::pg::lock::lock_for_rows(oid, true);
}
