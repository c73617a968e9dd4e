//! The write fence: a statement that writes fails on a fenced primary even if it changes nothing.
//!
//! `INSERT … ON CONFLICT DO NOTHING` that finds its row gets no transaction id, so its commit would pass the fence. But on a
//! fenced server that row may be one that no standby has, and the client would take it for stored.
//!
//! While the fence may be a short one, only the commit fails. A transaction that outlasts it is not disturbed.
//!
//! The same statements fail at once while the [reserve](wal_reserve) refuses writes.
#![allow(unsafe_code)]

use std::ffi::c_int;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;

use pgrx::pg_sys;
use pgrx::pg_sys::NodeTag::{
    T_AlterSystemStmt, T_DropStmt, T_DropdbStmt, T_ExecuteStmt, T_ExplainStmt, T_PrepareStmt, T_TruncateStmt,
};

use super::reads::is_user_table;
use crate::group::{fence, wal_reserve};
use crate::pg::compat::executor::has_targets;
use crate::pg::plan_tables::PlanTables;
use crate::pg::utility::Statement;
use crate::pg::{bgworker, server};

/// The open transaction has run a statement that writes.
static HAS_TRIED: AtomicBool = AtomicBool::new(false);

/// Whether the transaction that is ending has tried to write. Call it once for each.
pub(super) fn take_has_tried() -> bool {
    HAS_TRIED.swap(false, Relaxed)
}

#[inline]
fn is_active() -> bool {
    fence::is_active() || wal_reserve::is_refusing()
}

/// Whether a query is subject to the fence. Raises nothing.
#[inline]
pub(crate) fn must_check(plan: &pg_sys::PlannedStmt, flags: c_int) -> bool {
    has_targets(plan) && flags & pg_sys::EXEC_FLAG_EXPLAIN_ONLY as c_int == 0 && is_active()
}

/// Notes such a query if the fence is open. Otherwise [`before_fenced_query`] must decide. Raises nothing.
#[inline]
pub(crate) fn pass_open_fence() -> bool {
    let is_open = fence::why_closed().is_none() && !wal_reserve::is_refusing();
    if is_open {
        HAS_TRIED.store(true, Relaxed);
    }
    is_open
}

/// # Safety
/// The executor is about to start this plan.
pub(crate) unsafe fn before_fenced_query(plan: &pg_sys::PlannedStmt) {
    // pg_ha's functions must work on a fenced server.
    // SAFETY: the executor is about to start the plan, so it is complete.
    if unsafe { PlanTables::of(plan) }
        .targets
        .into_iter()
        .any(is_user_table)
    {
        note_or_reject(true);
    }
}

/// For `COPY … FROM`, and for DDL such as `CREATE TABLE IF NOT EXISTS`.
pub(super) fn before_utility(statement: &Statement) {
    let tree = statement.tree();
    // SAFETY: the statement is alive during the hook, and has a parse tree.
    let writes = is_active()
        && !statement.is_subcommand()
        && unsafe {
            // The first changes no data, and the executor sees what the others run.
            ![T_AlterSystemStmt, T_ExecuteStmt, T_ExplainStmt, T_PrepareStmt].contains(&(*tree).type_)
                && pg_sys::GetCommandLogLevel(tree) != pg_sys::LogStmtLevel::LOGSTMT_ALL
        };
    if writes {
        // SAFETY: as above.
        let tag = unsafe { (*tree).type_ };
        note_or_reject(![T_DropStmt, T_DropdbStmt, T_TruncateStmt].contains(&tag));
    }
}

/// A standby rejects writes by itself, and pg_ha's workers answer no client.
fn note_or_reject(needs_room: bool) {
    if !server::in_recovery() && !bgworker::is_own() {
        HAS_TRIED.store(true, Relaxed);
        fence::require_no_lasting("write");
        if needs_room {
            wal_reserve::require_room();
        }
    }
}
