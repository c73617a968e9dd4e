//! The snapshot of a statement that had to wait for other transactions before it could start.

use pgrx::pg_sys;

use super::utility::{AfterStep, members};
use super::xact;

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

/// Gives a query a new snapshot, unless the transaction has one for all statements. Returns whether it did.
///
/// # Safety
/// The executor is about to start this query, which writes rows, locks them or fills a table. Its caller has then pushed
/// the query's snapshot for it alone.
pub(crate) unsafe fn renew(query: &mut pg_sys::QueryDesc) -> bool {
    // SAFETY: the query has not started, and its snapshot was pushed for it alone.
    !is_per_transaction() && unsafe { replace(query, || pg_sys::GetTransactionSnapshot()) }
}

/// # Safety
/// The executor is about to start this query, and its caller has pushed the query's snapshot for it alone.
pub(super) unsafe fn replace(query: &mut pg_sys::QueryDesc, take: impl FnOnce() -> pg_sys::Snapshot) -> bool {
    // SAFETY: the old snapshot loses the two references that the new one gets; the caller will release those.
    unsafe {
        if !pg_sys::ActiveSnapshotSet() || pg_sys::GetActiveSnapshot() != query.snapshot {
            return false;
        }
        pg_sys::PopActiveSnapshot();
        pg_sys::PushCopiedSnapshot(take());
        let old = std::mem::replace(
            &mut query.snapshot,
            pg_sys::RegisterSnapshot(pg_sys::GetActiveSnapshot()),
        );
        pg_sys::UnregisterSnapshot(old);
    }
    true
}

/// Like [`renew`], for a query that only reads. It gets a new snapshot if it has a portal of its own, as a client's has.
/// Any other may share the snapshot of its caller, and keeps it.
///
/// # Safety
/// The executor is about to start this query.
pub(crate) unsafe fn renew_in_portal(query: &mut pg_sys::QueryDesc) -> bool {
    // SAFETY: null, or the portal that is being started or run. One that is only defined yet has pushed a snapshot for
    // its first statement.
    unsafe {
        let is_starting = pg_sys::ActivePortal.as_ref().is_some_and(|portal| {
            portal.status == pg_sys::PortalStatus::PORTAL_DEFINED
                && members(portal.stmts).next() == Some(query.plannedstmt.cast())
        });
        is_starting && renew(query)
    }
}

/// Whether the active snapshot, with which a utility statement or a function reads, was taken before this transaction
/// had ended.
pub(crate) fn active_began_before(xid: u32) -> bool {
    // SAFETY: an active snapshot of a session is an MVCC snapshot.
    xid != 0
        && unsafe {
            pg_sys::ActiveSnapshotSet() && pg_sys::XidInMVCCSnapshot(xid.into(), pg_sys::GetActiveSnapshot())
        }
}

/// The oldest transaction that the active snapshot may lack.
pub(crate) fn active_horizon() -> Option<u32> {
    // SAFETY: the stack of snapshots is not empty.
    unsafe { pg_sys::ActiveSnapshotSet().then(|| (*pg_sys::GetActiveSnapshot()).xmin.into()) }
}

/// Lets a utility statement that does not commit run with a new snapshot, unless the transaction has one for all
/// statements.
pub(crate) fn renew_for_statement() -> Option<AfterStep> {
    xact::require();
    (!is_per_transaction()).then(|| {
        // SAFETY: in a transaction; popped after the statement, or by the abort that an error leads to.
        unsafe { pg_sys::PushCopiedSnapshot(pg_sys::GetTransactionSnapshot()) };
        // SAFETY: the statement has popped what it has pushed.
        AfterStep::new(|| unsafe { pg_sys::PopActiveSnapshot() })
    })
}
