//! The version of a frozen row, whose `xmin` may have been reused; see [`pg_ha_replication::conflict::frozen`].
#![allow(unsafe_code)]

use pg_ha_replication::conflict::frozen::FreezeEvidence;
use pgrx::pg_sys;

use super::commit_info::CommitInfo;
use crate::pg::stored_row::StoredRow;
use crate::pg::{server, xact};
use crate::shmem::watermarks;

/// The version of a row from before the last wraparound: older than any change in transit.
pub(crate) const ANCIENT: CommitInfo = CommitInfo::NotAfter { timestamp: 0 };

/// The version of a row, given the `stamp` of the transaction that now has its `xmin`.
#[inline]
pub(crate) fn checked(stamp: CommitInfo, xmin: pg_sys::TransactionId, row: StoredRow) -> CommitInfo {
    let row = row.slot();
    // SAFETY: both kinds of slot start with the fields of a heap tuple slot.
    unsafe {
        let kind = (*row).tts_ops;
        if kind != &raw const pg_sys::TTSOpsBufferHeapTuple && kind != &raw const pg_sys::TTSOpsHeapTuple {
            return stamp;
        }
        let tuple = (*row.cast::<pg_sys::HeapTupleTableSlot>()).tuple;
        if tuple.is_null() || !is_frozen(tuple) {
            return stamp;
        }
        let (time, origin) = match stamp {
            CommitInfo::CurrentTransaction => (crate::pg::now(), 0),
            // Below the applied watermark every change that still arrives wins anyway.
            CommitInfo::Transaction {
                timestamp: Some(time),
                origin,
            } if time > watermarks::applied_watermark().0 => (time, origin),
            _ => return stamp,
        };
        let evidence = evidence((*row).tts_tableOid, xmin, time, origin == 0);
        if !evidence.xmin_may_be_current() {
            ANCIENT
        } else if evidence.wrapped && stamp != CommitInfo::CurrentTransaction {
            CommitInfo::InDoubt {
                timestamp: time,
                origin,
            }
        } else {
            stamp
        }
    }
}

/// Whether a row may be far older than this version. A rewrite records the versions of frozen rows without their doubt.
pub(crate) fn is_in_doubt(commit: CommitInfo) -> bool {
    match commit {
        CommitInfo::InDoubt { .. } => true,
        CommitInfo::Recorded { .. } => has_wrapped(),
        _ => false,
    }
}

/// Whether the server's transaction numbers have wrapped around at least once.
pub(crate) fn has_wrapped() -> bool {
    server::next_transaction_id() >> 32 != 0
}

/// # Safety
/// `tuple` is a heap tuple.
unsafe fn is_frozen(tuple: pg_sys::HeapTuple) -> bool {
    // SAFETY: a heap tuple points to its header.
    u32::from(unsafe { (*(*tuple).t_data).t_infomask }) & pg_sys::HEAP_XMIN_FROZEN == pg_sys::HEAP_XMIN_FROZEN
}

/// `time` is the commit timestamp of `xid`.
#[cold]
fn evidence(table: pg_sys::Oid, xid: pg_sys::TransactionId, time: i64, local: bool) -> FreezeEvidence {
    xact::require();
    // SAFETY: the lock is released only if it was granted.
    unsafe {
        // Before the statistics: VACUUM updates them and then releases this lock.
        let vacuum_lock = pg_sys::ShareUpdateExclusiveLock as i32;
        let idle = pg_sys::ConditionalLockRelationOid(table, vacuum_lock);
        if idle {
            pg_sys::UnlockRelationOid(table, vacuum_lock);
        }
        pg_sys::pgstat_clear_snapshot();
        let vacuumed_since = |table| last_vacuum(table).map(|at| at >= time);
        // New storage comes with a new row in pg_class. If that row is frozen too, the same question arises for pg_class.
        let class = class_row(table, xid);
        let new_storage = class.not_earlier
            && (!class.frozen || {
                let catalog = class_row(pg_sys::RelationRelationId, xid);
                catalog.not_earlier && !catalog.frozen
                    || vacuumed_since(pg_sys::RelationRelationId) == Some(true)
            });
        FreezeEvidence {
            wrapped: has_wrapped(),
            local,
            horizon_passed: class.horizon_passed,
            other_freeze: !idle || new_storage,
            vacuumed_since: vacuumed_since(table),
        }
    }
}

/// A table's row in `pg_class`, relative to a transaction.
#[derive(Default)]
struct ClassRow {
    /// That transaction wrote it, or a later one.
    not_earlier: bool,
    frozen: bool,
    /// `relfrozenxid` is later than the transaction.
    horizon_passed: bool,
}

fn class_row(table: pg_sys::Oid, xid: pg_sys::TransactionId) -> ClassRow {
    xact::require();
    // SAFETY: a syscache lookup, released again.
    unsafe {
        let tuple = pg_sys::SearchSysCache1(pg_sys::SysCacheIdentifier::RELOID as _, table.into());
        if tuple.is_null() {
            return ClassRow::default();
        }
        let form: *const pg_sys::FormData_pg_class = pg_sys::GETSTRUCT!(tuple).get().cast();
        let row = ClassRow {
            not_earlier: !pg_sys::TransactionIdPrecedes((*(*tuple).t_data).t_choice.t_heap.t_xmin, xid),
            frozen: is_frozen(tuple),
            horizon_passed: pg_sys::TransactionIdPrecedes(xid, (*form).relfrozenxid),
        };
        pg_sys::ReleaseSysCache(tuple);
        row
    }
}

/// When the table's last manual or automatic VACUUM ended (TimestampTz).
fn last_vacuum(table: pg_sys::Oid) -> Option<i64> {
    xact::require();
    let arguments = [Some(table.into())];
    // SAFETY: both functions take an oid, and return a timestamptz or NULL.
    unsafe {
        let manual = pgrx::direct_function_call::<i64>(pg_sys::pg_stat_get_last_vacuum_time, &arguments);
        let automatic =
            pgrx::direct_function_call::<i64>(pg_sys::pg_stat_get_last_autovacuum_time, &arguments);
        manual.max(automatic)
    }
}
