//! PREPARE, COMMIT PREPARED and ROLLBACK PREPARED under a replication origin.
#![allow(unsafe_code)]

use core::ffi::c_char;
use std::ffi::CString;

use pgrx::pg_sys;

use crate::logical::catalog::messages::GID_PREFIX;
use crate::pg::compat;
use crate::pg::origin::Origin;
use crate::pg::run_as;

// Exported by the server and not bound by pgrx.
unsafe extern "C-unwind" {
    fn FinishPreparedTransaction(gid: *const c_char, is_commit: bool);
}

/// The prefix of the GIDs of one subscription.
pub(crate) fn gid_prefix(subscription_id: i32) -> String {
    format!("{GID_PREFIX}{subscription_id}_")
}

/// # Safety
/// The session has set up `origin`.
unsafe fn set_session_origin(origin: Origin, origin_lsn: u64, timestamp: i64) {
    // SAFETY: the caller's promise; the variables are what the records take (replication/origin.h).
    unsafe {
        compat::origin::set(origin.0, origin_lsn, timestamp);
    }
}

/// Prepares the open transaction ([`crate::logical::apply::exec::begin`]). Once this returns it is durable, and so is the origin's
/// progress up to `origin_lsn`.
///
/// # Errors
/// PostgreSQL's own, as panics: the name is in use, or max_prepared_transactions are prepared already.
pub(crate) fn prepare(origin: Origin, origin_lsn: u64, timestamp: i64, gid: &str) {
    let gid = CString::new(gid).unwrap_or_default();
    run_as::fire_deferred();
    // SAFETY: in a transaction without a block, with the origin set up in this session. The block is what PREPARE ends.
    unsafe {
        pg_sys::BeginTransactionBlock();
        pg_sys::CommitTransactionCommand();
        set_session_origin(origin, origin_lsn, timestamp);
        pg_sys::PrepareTransactionBlock(gid.as_ptr());
        pg_sys::CommitTransactionCommand();
        Origin::clear_session_origin();
    }
}

/// Commits or rolls back a prepared transaction, outside any other. Once this returns that is durable, with the
/// origin's progress.
///
/// # Errors
/// PostgreSQL's own, as panics: there is no such transaction, or another process is finishing it.
pub(crate) fn finish(origin: Origin, origin_lsn: u64, timestamp: i64, gid: &str, commits: bool) {
    let gid = CString::new(gid).unwrap_or_default();
    crate::group::fence::require_open();
    if commits {
        crate::logical::clock::raise(timestamp);
    }
    // SAFETY: outside a transaction, with the origin set up in this session. The surrounding transaction writes
    // nothing, so the origin LSN and timestamp apply only to the prepared one.
    unsafe {
        pg_sys::SetCurrentStatementStartTimestamp();
        pg_sys::StartTransactionCommand();
        crate::pg::access_changes::begin();
        set_session_origin(origin, origin_lsn, timestamp);
        pg_sys::ffi::pg_guard_ffi_boundary(|| FinishPreparedTransaction(gid.as_ptr(), commits));
        Origin::clear_session_origin();
        pg_sys::CommitTransactionCommand();
    }
}
