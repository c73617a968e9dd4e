//! The read fence (`ha.fence_reads`): a fenced primary that the others may have replaced rejects reads of user tables, since
//! its successor may have newer rows. A short fence only delays them. The system catalogs and `ha.*` stay readable.
//!
//! A sharded group rejects them under any fence. There a query that writes nothing locally may write in other groups.
#![allow(unsafe_code)]

use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::{Acquire, Relaxed};
use std::time::{Duration, Instant};

use pg_ha_router_api::lease::RELEASE_AFTER;
use pgrx::{pg_guard, pg_sys};

use crate::group::{fence, sharded};
use crate::guc;
use crate::pg::compat::executor::has_targets;
use crate::pg::{bgworker, latch, server};
use crate::shmem;
use crate::shmem::fence::{ClosedReason, has_lasted, has_never_opened};

const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// [`for_diagnosis`] is running.
static IS_DIAGNOSING: AtomicBool = AtomicBool::new(false);
/// The open transaction has used user tables in a sharded group.
static MAY_BE_DISTRIBUTED: AtomicBool = AtomicBool::new(false);

/// Whether the transaction that is ending may have written in other groups. Call it once for each.
pub(super) fn take_may_be_distributed() -> bool {
    MAY_BE_DISTRIBUTED.swap(false, Relaxed)
}

/// Runs checks that must work on a fenced server, and whose findings may come from user tables.
pub(crate) fn for_diagnosis<R>(checks: impl FnOnce() -> R) -> R {
    struct Restore(bool);
    impl Drop for Restore {
        fn drop(&mut self) {
            IS_DIAGNOSING.store(self.0, Relaxed);
        }
    }
    let _outer = Restore(IS_DIAGNOSING.swap(true, Relaxed));
    checks()
}

/// Why another server may have newer rows than this one, if that is so. Raises nothing.
#[inline]
fn why_stale() -> Option<ClosedReason> {
    fence::why_closed().filter(|reason| match reason {
        ClosedReason::Retired | ClosedReason::Restoring => false,
        ClosedReason::Abandoned
        | ClosedReason::Deposed
        | ClosedReason::Switchover
        | ClosedReason::PostmasterGone
        | ClosedReason::NotAMember
        | ClosedReason::AwaitsRegion => true,
        ClosedReason::Starting
        | ClosedReason::LeaseLapsed
        | ClosedReason::SynchronizationPending
        | ClosedReason::TooFewStandbys => {
            shmem::area().is_some_and(|area| area.fence.is_in_every_majority.load(Acquire) == 0)
        }
    })
}

/// Whether [`reject_reads`] has anything to do. A standby may always lag, and is affected only after a restore of
/// its group. Raises nothing.
#[inline]
pub(crate) fn must_check() -> bool {
    sharded::is_member() || guc::fence_reads() && why_stale().is_some_and(applies_here)
}

fn applies_here(reason: ClosedReason) -> bool {
    reason == ClosedReason::Abandoned || !server::in_recovery()
}

/// Waits until reads are allowed, and raises if that takes long.
#[pg_guard]
pub(crate) extern "C-unwind" fn reject_reads() {
    if !must_check() || sharded::is_member() && server::in_recovery() {
        return;
    }
    if sharded::is_member() {
        MAY_BE_DISTRIBUTED.store(fence::is_active(), Relaxed);
        return fence::require_open_to_read();
    }
    // pg_ha's workers answer no client.
    if fence::is_exempt() || bgworker::is_own() || IS_DIAGNOSING.load(Relaxed) {
        return;
    }
    let since = Instant::now();
    while let (Some(reason), Some(area)) = (why_stale().filter(|reason| applies_here(*reason)), shmem::area())
    {
        // The first opening after a start takes a moment too.
        let is_short = has_never_opened(&area.fence) || !has_lasted(&area.fence);
        if !is_short || since.elapsed() >= RELEASE_AFTER {
            fence::fenced_error("read", reason).raise();
        }
        latch::wait(POLL_INTERVAL);
    }
}

/// This module's part of the executor hook. Guarded, because catalog lookups may raise.
///
/// # Safety
/// `query` is a query with its plan.
#[pg_guard]
pub(crate) unsafe extern "C-unwind" fn reject_query(query: *const pg_sys::QueryDesc) {
    // SAFETY: the executor passes a query that has its plan.
    let (reads, writes) = unsafe { (reads_users_tables(query), has_targets(&*(*query).plannedstmt)) };
    // The write fence decides about a statement that writes.
    if reads && (!writes || sharded::is_member()) {
        reject_reads();
    }
}

/// # Safety
/// `query` is a query with its plan.
unsafe fn reads_users_tables(query: *const pg_sys::QueryDesc) -> bool {
    // SAFETY: the caller's promise; a range table is a list of its entries.
    unsafe {
        let Some(tables) = query
            .as_ref()
            .and_then(|query| query.plannedstmt.as_ref())
            .and_then(|plan| plan.rtable.as_ref())
        else {
            return false;
        };
        let count = usize::try_from(tables.length).unwrap_or_default();
        (0..count).any(|index| {
            let entry = (*tables.elements.add(index))
                .ptr_value
                .cast::<pg_sys::RangeTblEntry>();
            // A view's tables are listed too. One without any, as for statistics, shows this server itself.
            (*entry).rtekind == pg_sys::RTEKind::RTE_RELATION
                && (*entry).relkind as u8 != pg_sys::RELKIND_VIEW
                && is_user_table((*entry).relid)
        })
    }
}

pub(super) fn is_user_table(relation: pg_sys::Oid) -> bool {
    // Lower OIDs belong to the system catalogs and information_schema.
    const FIRST_NORMAL: u32 = 16_384;
    // SAFETY: lookups in the catalog caches, in a transaction. Citus keeps its tables in pg_catalog.
    relation.to_u32() >= FIRST_NORMAL
        && unsafe {
            let schema = pg_sys::get_rel_namespace(relation);
            schema.to_u32() != pg_sys::PG_CATALOG_NAMESPACE
                && schema != pg_sys::get_namespace_oid(c"ha".as_ptr(), true)
        }
}
