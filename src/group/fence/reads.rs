//! The read fence (`ha.fence_reads`): a fenced primary also rejects reads of user tables, since another primary may
//! have newer rows. The system catalogs and `ha.*` stay readable.
//!
//! A sharded group always has it. There a query that writes nothing locally may write in other groups.
#![allow(unsafe_code)]

use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;

use pgrx::{pg_guard, pg_sys};

use crate::group::{fence, sharded};
use crate::guc;
use crate::pg::server;

/// The open transaction has used user tables in a sharded group.
static MAY_BE_DISTRIBUTED: AtomicBool = AtomicBool::new(false);

/// Whether the transaction that is ending may have written in other groups. Call it once for each.
pub(super) fn take_may_be_distributed() -> bool {
    MAY_BE_DISTRIBUTED.swap(false, Relaxed)
}

/// Whether [`reject_query`] has anything to do. Raises nothing.
#[inline]
pub(crate) fn is_on() -> bool {
    guc::fence_reads() || sharded::is_member()
}

/// Raises if reads are fenced now. A standby may always lag, and is not affected.
#[pg_guard]
pub(super) extern "C-unwind" fn reject_reads() {
    if is_on() && !server::in_recovery() {
        MAY_BE_DISTRIBUTED.store(sharded::is_member() && fence::is_active(), Relaxed);
        fence::require_open_to_read();
    }
}

/// This module's part of the executor hook. Guarded, because catalog lookups may raise.
///
/// # Safety
/// `query` is a query with its plan.
#[pg_guard]
pub(crate) unsafe extern "C-unwind" fn reject_query(query: *const pg_sys::QueryDesc) {
    // SAFETY: the executor passes a query that has its plan.
    if unsafe { reads_users_tables(query) } {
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
            (*entry).rtekind == pg_sys::RTEKind::RTE_RELATION && is_user_table((*entry).relid)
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
