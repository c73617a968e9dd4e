//! Indexes that the origin of a row does not have: their drop is still pending here, or a concurrent statement that failed has
//! left them. The origin may write a row that one cannot take: its key is too long, or its expression fails.
//!
//! Such an index is kept complete while that is possible, because a transaction with an old plan may still read it. After an
//! error it gets no more entries.
#![allow(unsafe_code)]

use std::cell::RefCell;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;

use pgrx::pg_sys;

use crate::logical::catalog::leftovers;
use crate::pg::error::or_raise;

/// Whether an earlier attempt at the current transaction has failed with a permanent error.
static HAS_FAILED: AtomicBool = AtomicBool::new(false);

thread_local! {
    /// The invalid indexes that this attempt has met, each with whether it is left out.
    static KNOWN: RefCell<Vec<(pg_sys::Oid, bool)>> = const { RefCell::new(Vec::new()) };
}

pub(crate) fn set_failed(has_failed: bool) {
    if HAS_FAILED.load(Relaxed) {
        KNOWN.take();
    }
    HAS_FAILED.store(has_failed, Relaxed);
}

/// # Safety
/// The index is open.
pub(super) unsafe fn is_left_out(index: pg_sys::Relation) -> bool {
    // SAFETY: an open index has its row of pg_index.
    let invalid = || unsafe { (!(*(*index).rd_index).indisvalid).then_some((*index).rd_id) };
    let Some(index) = HAS_FAILED.load(Relaxed).then(invalid).flatten() else {
        return false;
    };
    if let Some((_, is_left_out)) = KNOWN.with_borrow(|all| all.iter().copied().find(|(it, _)| *it == index))
    {
        return is_left_out;
    }
    let is_left_out = or_raise(leftovers::may_lack_rows(index).map_err(Into::into));
    KNOWN.with_borrow_mut(|all| all.push((index, is_left_out)));
    is_left_out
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
