//! Indexes whose drop is still pending here. The origin no longer has them, so it may write a row that one cannot take: its
//! key is too long, or its expression fails.
//!
//! Such an index is kept complete while that is possible, because a transaction with an old plan may still read it. After an
//! error it gets no more entries.
#![allow(unsafe_code)]

use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;

use pgrx::pg_sys;

use crate::logical::catalog::ddl_jobs;
use crate::pg::datum;

/// Whether an earlier attempt at the current transaction has failed with a permanent error.
static HAS_FAILED: AtomicBool = AtomicBool::new(false);

pub(crate) fn set_failed(has_failed: bool) {
    HAS_FAILED.store(has_failed, Relaxed);
}

/// # Safety
/// The index is open.
pub(super) unsafe fn is_left_out(index: pg_sys::Relation) -> bool {
    // SAFETY: the caller's promise; a relation's name is terminated.
    HAS_FAILED.load(Relaxed)
        && unsafe {
            !(*(*index).rd_index).indisvalid
                && datum::identifier((*(*index).rd_rel).relname.data.as_ptr())
                    == ddl_jobs::dropped_name((*index).rd_id)
        }
}

/// Keeps the executor from inserting into those that [`is_left_out`] selects.
///
/// # Safety
/// The indexes of `result` are open.
pub(super) unsafe fn leave_out(result: *mut pg_sys::ResultRelInfo) {
    if !HAS_FAILED.load(Relaxed) {
        return;
    }
    // SAFETY: the arrays are those that ExecOpenIndices made.
    unsafe {
        for position in 0..usize::try_from((*result).ri_NumIndices).unwrap_or(0) {
            let index = *(*result).ri_IndexRelationDescs.add(position);
            if !index.is_null() && is_left_out(index) {
                (**(*result).ri_IndexRelationInfo.add(position)).ii_ReadyForInserts = false;
            }
        }
    }
}
