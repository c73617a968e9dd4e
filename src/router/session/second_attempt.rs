//! A second attempt: a request that a router sends again must not use an unlogged table, which a failover or a crash has
//! emptied since its client last saw it.
#![allow(unsafe_code)]

use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU8};

use pgrx::{pg_guard, pg_sys};

use super::tags::is_unlogged;
use crate::pg::utility::members;

/// The ReadyForQuery messages up to the end of the second attempt; 0 if there is none.
static REMAINING: AtomicU8 = AtomicU8::new(0);
/// The open transaction has met an unlogged table. A function may have caught that error.
static HAS_FAILED: AtomicBool = AtomicBool::new(false);

/// The request after the present one is a second attempt.
pub(super) fn announce() {
    REMAINING.store(2, Relaxed);
}

/// Called before each ReadyForQuery.
#[inline]
pub(super) fn end_request(is_idle: bool) {
    REMAINING.store(REMAINING.load(Relaxed).saturating_sub(1), Relaxed);
    if is_idle {
        HAS_FAILED.store(false, Relaxed);
    }
}

#[inline]
pub(super) fn is_running() -> bool {
    REMAINING.load(Relaxed) > 0
}

/// Whether the open transaction must not commit. Raises nothing.
#[inline]
pub(crate) fn has_failed() -> bool {
    HAS_FAILED.load(Relaxed)
}

/// # Safety
/// The executor is about to start this plan.
#[pg_guard]
pub(super) unsafe extern "C-unwind" fn check_plan(plan: &pg_sys::PlannedStmt) {
    // SAFETY: the range table is a list of RangeTblEntry, and a plan runs in a transaction.
    let uses_unlogged = unsafe {
        members(plan.rtable)
            .map(|entry| &*entry.cast::<pg_sys::RangeTblEntry>())
            .any(|entry| entry.rtekind == pg_sys::RTEKind::RTE_RELATION && is_unlogged(entry.relid))
    };
    if uses_unlogged {
        HAS_FAILED.store(true, Relaxed);
        fail();
    }
}

pub(crate) fn fail() -> ! {
    report!(
        ERRCODE_T_R_SERIALIZATION_FAILURE,
        "transaction was rolled back because its server was lost"
    )
    .detail("It uses an unlogged table, which is empty after a failover.")
    .hint("Fill that table again if it is needed, and retry the transaction.")
    .raise()
}
