//! The snapshot of a statement that had to wait for other transactions before it could start.

use pgrx::pg_sys;

pub(crate) fn is_serializable() -> bool {
    // SAFETY: a variable of this process.
    unsafe { pg_sys::XactIsoLevel == pg_sys::XACT_SERIALIZABLE as i32 }
}

/// Whether all statements of the transaction use one snapshot.
pub(crate) fn is_per_transaction() -> bool {
    // SAFETY: a variable of this process.
    unsafe { pg_sys::XactIsoLevel >= pg_sys::XACT_REPEATABLE_READ as i32 }
}

/// Whether the transaction has one snapshot for all statements, and took it before this transaction had ended.
pub(crate) fn transaction_began_before(xid: u32) -> bool {
    // SAFETY: in a transaction that has its snapshot, so none is taken here.
    xid != 0
        && is_per_transaction()
        && unsafe {
            pg_sys::FirstSnapshotSet
                && pg_sys::XidInMVCCSnapshot(xid.into(), pg_sys::GetTransactionSnapshot())
        }
}

/// Whether a query's snapshot was taken before this transaction had ended.
pub(crate) fn query_began_before(query: &pg_sys::QueryDesc, xid: u32) -> bool {
    // SAFETY: a query that writes has an MVCC snapshot.
    xid != 0 && !query.snapshot.is_null() && unsafe { pg_sys::XidInMVCCSnapshot(xid.into(), query.snapshot) }
}

/// The oldest transaction that a query's snapshot may lack.
pub(crate) fn horizon_of(query: &pg_sys::QueryDesc) -> Option<u32> {
    // SAFETY: null, or the snapshot that the query has registered.
    unsafe { query.snapshot.as_ref() }.map(|snapshot| snapshot.xmin.into())
}

/// Gives a query a new snapshot, unless the transaction has one for all statements.
///
/// # Safety
/// The executor is about to start this query, which writes rows, locks them or fills a table. Its caller has then pushed
/// the query's snapshot for it alone.
pub(crate) unsafe fn renew(query: &mut pg_sys::QueryDesc) {
    // SAFETY: the old snapshot loses the two references that the new one gets; the caller will release those.
    unsafe {
        if is_per_transaction()
            || !pg_sys::ActiveSnapshotSet()
            || pg_sys::GetActiveSnapshot() != query.snapshot
        {
            return;
        }
        pg_sys::PopActiveSnapshot();
        pg_sys::PushCopiedSnapshot(pg_sys::GetTransactionSnapshot());
        let old = std::mem::replace(
            &mut query.snapshot,
            pg_sys::RegisterSnapshot(pg_sys::GetActiveSnapshot()),
        );
        pg_sys::UnregisterSnapshot(old);
    }
}
