//! Applying one change at a time through the executor's simple-relation API.
//!
//! A [`target::Target`] is what is known of a local table for as long as its definition does not change; an
//! [`table::OpenTable`] is that table opened in the current transaction. Neither decides anything: whether a change
//! is applied is the caller's judgement of what was found.
#![allow(unsafe_code)]

pub(crate) mod build_tuple;
mod change;
mod deferred_triggers;
pub(crate) mod error_context;
pub(crate) mod estate_cache;
pub(crate) mod lookup;
mod merge;
pub(crate) mod partition;
pub(crate) mod relay;
mod rules;
pub(crate) mod table;
pub(crate) mod target;
mod tid_cache;
pub(crate) mod truncate;
pub(crate) mod unique_conflict;
mod write;

pub(crate) use super::conflict::tombstones::step_of_truncate;
pub(crate) use truncate::{is_referenced_by_others, lock_to_truncate, remember_truncated, truncate};

use pg_ha_replication::conflict::types::{Conflict, ConflictType, Version};
use pg_ha_replication::conflict::{Death, Kind, Outcome, Placement, RowVersion};
use pg_ha_replication::protocol::codec::Prior;
use pgrx::pg_sys;

use super::conflict::{json, parked_rows};
use crate::pg::origin::Origin;
use crate::pg::{run_as, unguarded, walwriter};

/// What a change cannot be applied to, or with.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ApplyError {
    #[error("table {0} does not exist on this node")]
    MissingTable(String),
    #[error("{0} is not a table that changes can be applied to (it is a {1})")]
    NotATable(String, &'static str),
    #[error(
        "table {0} is unlogged or temporary on this node: a crash would empty it, and what it held would not come again; \
         ALTER TABLE ... SET LOGGED"
    )]
    NotLogged(String),
    #[error("table {table} has no column \"{column}\" on this node")]
    MissingColumn { table: String, column: String },
    #[error("column \"{column}\" of table {table} is {local} here and {remote} on the provider")]
    TypeMismatch {
        table: String,
        column: String,
        local: String,
        remote: String,
    },
    #[error("column \"{column}\" of table {table}: a value of {length} bytes does not fit its type")]
    BadValue {
        table: String,
        column: String,
        length: usize,
    },
    #[error(
        "table {0} has no unique index on this node over what the provider sends as its key, so rows cannot be found"
    )]
    NoKey(String),
    #[error(
        "a row of table {table} is to be inserted and came without its value of column \"{column}\", which is stored out \
         of line and did not change"
    )]
    Incomplete { table: String, column: String },
    #[error(
        "column \"{column}\" of table {table}: the sum of what several nodes have added leaves the range of its type"
    )]
    SumOutOfRange { table: String, column: String },
    #[error(
        "conflict {conflict} on table {table}: its resolver, a function, answered {answer} instead of apply_remote or \
         keep_local"
    )]
    Resolver {
        table: String,
        conflict: &'static str,
        answer: String,
    },
    #[error(transparent)]
    RunAs(#[from] run_as::Error),
    #[error("the provider sent a change of table number {0} without describing that table first")]
    UnknownTable(u32),
    #[error("reading the catalogs failed: {0}")]
    Catalog(String),
}

/// What stands locally where a change wants to go.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Found {
    Missing,
    /// A row, and who wrote it.
    Row(Stamp),
    /// None, and its delete is remembered.
    Deleted(Dead),
    /// A row, and a delete of an earlier one of its key. Only looked for where columns are merged.
    Reborn(Stamp, Dead),
}

/// Deletes of a key that are remembered.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Dead {
    /// The newest: by whom, and which one of its transaction.
    pub(crate) newest: (Stamp, u32),
    /// The number of the last one that the open transaction has brought itself.
    pub(crate) own: Option<u32>,
}

impl Found {
    /// Whether there is a row.
    pub(crate) fn stands(self) -> bool {
        matches!(self, Found::Row(_) | Found::Reborn(..))
    }
}

/// When something was written, and by whom.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) enum Stamp {
    /// By this very transaction.
    Own,
    /// By a committed transaction: its commit timestamp, where the store still has it, and the number of its replication
    /// origin (0 = local).
    Transaction { timestamp: Option<i64>, origin: u16 },
    /// The true version, where that is another one: when it was committed, and the id of the node that did.
    True { timestamp: i64, node: u16 },
    /// The same, of which only a bound is known.
    NotAfter { timestamp: i64 },
}

/// Decides what becomes of a change, and is told what came of it.
pub(crate) trait Judge {
    /// Whether the change is later than this, and its writer had seen it: then so it is with all that this origin wrote before.
    fn follows(&mut self, _stamp: Stamp) -> bool {
        false
    }

    /// What to do with the change of one key. `kind`: what it does to that key; `incomplete`: columns of it came
    /// unchanged. It may be asked again when what was found changed meanwhile, or with more known of the change.
    fn judge(&mut self, kind: Kind, found: Found, incomplete: bool) -> Outcome;

    /// Whether columns that came unchanged are certain to be the same in this row as they were for the writer.
    fn same_before(&mut self, found: Found) -> bool;

    /// Asks the function that decides conflicts of this type, with both rows; judges by its answer from then on.
    ///
    /// # Errors
    /// There is none, or its answer is none.
    fn ask(
        &mut self,
        target: &target::Target,
        kind: ConflictType,
        rows: json::Rows,
    ) -> Result<(), ApplyError>;

    /// What the change's writer told besides, for tables with merge columns.
    fn prior(&self) -> Option<Prior<'_>>;

    /// Which of two remembered deletes of a row is the newer one.
    fn newest(&mut self, one: (Stamp, u32), other: (Stamp, u32)) -> (Stamp, u32);

    /// Which delete of its key in its transaction it is that was judged last.
    fn step(&self) -> u32;

    /// The version that the open transaction will commit with.
    fn own(&self) -> Version;

    /// The version that a stamp stands for.
    fn version_of(&mut self, stamp: Stamp) -> RowVersion;

    /// Whether a row stands against those that have one of its unique values, and what is to be reported of it. `kind`:
    /// what the change did to its key; `row`: its version and its key's digest.
    fn place(
        &mut self,
        kind: Kind,
        row: (RowVersion, &[u8]),
        rivals: &[unique_conflict::Rival],
    ) -> (Placement, Option<Conflict>);

    /// In a table with merge columns: the delete after which the row began that was judged last, unless the open
    /// transaction dealt it.
    fn life(&self) -> Option<Death> {
        None
    }

    /// Whether nothing changes, and a row that waits is only to be put back if it may be.
    fn returns(&self) -> bool {
        false
    }

    /// What was judged last of this kind met this conflict; with its rows, where somebody wants them.
    fn met(&mut self, kind: Kind, conflict: Conflict, rows: Option<json::Rows>);
}

/// A target, opened in the current transaction.
pub(crate) enum Opened {
    Plain(Box<table::OpenTable>),
    Partitioned(Box<partition::PartitionedTable>),
}

impl Opened {
    /// Opens a target that [`lock_table`] has locked.
    ///
    /// # Errors
    /// See [`table::OpenTable::open`].
    pub(crate) fn open(target: &target::Target) -> Result<Opened, ApplyError> {
        if target.partitioned {
            Ok(Opened::Partitioned(Box::new(partition::PartitionedTable::open(
                target,
            )?)))
        } else {
            Ok(Opened::Plain(Box::new(table::OpenTable::open(target, true)?)))
        }
    }

    /// Applies one change, see [`table::OpenTable::apply`].
    pub(crate) fn apply(
        &mut self,
        target: &target::Target,
        change: &table::RowChange<'_, '_>,
        judge: &mut dyn Judge,
    ) -> Result<Outcome, ApplyError> {
        let _during = error_context::During(|| format!("{} table {}", change.verb(), target.name));
        match self {
            Opened::Plain(table) => table.apply(target, change, judge),
            Opened::Partitioned(table) => table.apply(target, change, judge),
        }
    }

    /// Closes it; locks stay until the end of the transaction.
    pub(crate) fn close(self) {
        match self {
            Opened::Plain(table) => table.close(),
            Opened::Partitioned(table) => table.close(),
        }
    }
}

/// Starts the local transaction of a remote one.
pub(crate) fn begin() {
    run_as::forget_deferred();
    parked_rows::forget_met();
    // SAFETY: outside a transaction; the applier's loop pairs it with commit or abort.
    unsafe {
        unguarded::guarded(|| {
            unguarded::SetCurrentStatementStartTimestamp();
            unguarded::StartTransactionCommand();
        });
    }
}

/// Keeps other appliers from an origin until [`release`], or the end of this process: only between two of its
/// transactions can they tell which of them has applied what. False if one has it and `wait` is not set; the server sees
/// deadlocks. In a transaction.
pub(crate) fn claim(origin: u16, wait: bool) -> bool {
    let tag = claim_tag(origin);
    // SAFETY: in a transaction; the lock is the session's.
    match unsafe { pg_sys::LockAcquire(&tag, pg_sys::ExclusiveLock as i32, true, !wait) } {
        pg_sys::LockAcquireResult::LOCKACQUIRE_NOT_AVAIL => return false,
        pg_sys::LockAcquireResult::LOCKACQUIRE_OK => {}
        // It was granted to a wait that ended in an error all the same. The server counts, and it is given back once.
        _ => release(origin),
    }
    true
}

/// Gives a claim back.
pub(crate) fn release(origin: u16) {
    let tag = claim_tag(origin);
    // SAFETY: this session has the lock.
    unsafe {
        pg_sys::LockRelease(&tag, pg_sys::ExclusiveLock as i32, true);
    }
}

/// Keeps others from changing what is in quarantine of a subscription, until the end of the transaction; the server sees
/// deadlocks.
pub(crate) fn lock_quarantine(subscription_id: i32) {
    let tag = pg_sys::LOCKTAG {
        locktag_field2: 0x6862,
        locktag_field3: subscription_id.cast_unsigned(),
        ..claim_tag(0)
    };
    // SAFETY: in a transaction, whose end gives the lock back.
    unsafe { pg_sys::LockAcquire(&tag, pg_sys::ExclusiveLock as i32, false, false) };
}

/// Keeps others from retrying what is in quarantine until the end of this process, and waits for whoever does: two would want
/// the same replication origins. In a transaction, without a snapshot, which would keep dead rows for as long.
pub(crate) fn retry_alone() {
    let tag = pg_sys::LOCKTAG {
        locktag_field2: 0x6864,
        ..claim_tag(0)
    };
    // SAFETY: in a transaction; the lock is the session's.
    unsafe { pg_sys::LockAcquire(&tag, pg_sys::ExclusiveLock as i32, true, false) };
}

/// Waits for a lock on the end of copies that bear this origin, held until [`unlock_copies`] or the end of this process. In a
/// transaction.
pub(crate) fn lock_copies(origin: u16) {
    let tag = copies_tag(origin);
    // SAFETY: in a transaction; the lock is the session's.
    unsafe { pg_sys::LockAcquire(&tag, pg_sys::ExclusiveLock as i32, true, false) };
}

/// Gives that lock back.
pub(crate) fn unlock_copies(origin: u16) {
    let tag = copies_tag(origin);
    // SAFETY: this session has the lock.
    unsafe { pg_sys::LockRelease(&tag, pg_sys::ExclusiveLock as i32, true) };
}

fn copies_tag(origin: u16) -> pg_sys::LOCKTAG {
    pg_sys::LOCKTAG {
        locktag_field2: 0x6865,
        ..claim_tag(origin)
    }
}

pub(crate) fn claim_tag(origin: u16) -> pg_sys::LOCKTAG {
    // Users' advisory locks have 1 or 2 in the last field.
    pg_sys::LOCKTAG {
        // SAFETY: a variable of this process.
        locktag_field1: unsafe { pg_sys::MyDatabaseId }.to_u32(),
        locktag_field2: 0x6861,
        locktag_field3: u32::from(origin),
        locktag_field4: 3,
        locktag_type: pg_sys::LockTagType::LOCKTAG_ADVISORY as u8,
        locktag_lockmethodid: pg_sys::USER_LOCKMETHOD as u8,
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
            // Those that the changes' own triggers have queued, see `fire_deferred`.
            unguarded::AfterTriggerFireDeferred();
            let wrote = unguarded::GetTopTransactionIdIfAny() != pg_sys::InvalidTransactionId;
            pg_sys::replorigin_session_origin = origin.0;
            pg_sys::replorigin_session_origin_lsn = origin_lsn;
            pg_sys::replorigin_session_origin_timestamp = commit_ts;
            let held_back = wrote && walwriter::hold_back();
            unguarded::CommitTransactionCommand();
            (wrote, held_back)
        });
        Origin::stamp_nothing();
        let end = pg_sys::XactLastCommitEnd;
        if held_back {
            walwriter::held(end);
        }
        wrote.then_some(end)
    }
}

/// Commits what is this node's own affair.
pub(crate) fn commit_here() {
    run_as::fire_deferred();
    Origin::stamp_nothing();
    // Who does this looks again by himself.
    parked_rows::forget_met();
    // SAFETY: in a transaction.
    unsafe { pg_sys::CommitTransactionCommand() };
}

/// Locks a table as changes of its rows do, until the end of the transaction; what changed it before becomes known.
pub(crate) fn lock_table(oid: pg_sys::Oid) {
    // SAFETY: in a transaction; locking an oid that is gone is harmless.
    unsafe { pg_sys::LockRelationOid(oid, pg_sys::RowExclusiveLock as i32) };
}
