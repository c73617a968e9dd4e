//! The guard of a standby that runs split reads: it refuses, before execution, whatever could have an effect.
//!
//! A standby's own errors are not enough. `pg_advisory_lock()` succeeds there, on the wrong server, and a function can
//! catch the error of its write. So the refusal is also reported beside the result, where nothing can catch it.
#![allow(unsafe_code)]

use std::ffi::c_int;
use std::sync::OnceLock;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;

use pgrx::pg_sys::errcodes::PgSqlErrorCode;
use pgrx::{pg_guard, pg_sys};

use crate::pg::compat::planner::{self, PlannerCall, PlannerHook};
use crate::pg::utility;

/// The errors with which a standby itself refuses a statement.
const STANDBY_ERRORS: [PgSqlErrorCode; 3] = [
    PgSqlErrorCode::ERRCODE_READ_ONLY_SQL_TRANSACTION,
    PgSqlErrorCode::ERRCODE_FEATURE_NOT_SUPPORTED,
    PgSqlErrorCode::ERRCODE_OBJECT_NOT_IN_PREREQUISITE_STATE,
];

/// The relations that are read on the primary. A standby's sequence is ahead, because values are logged early.
const PRIMARY_KINDS: [u8; 2] = [pg_sys::RELKIND_FOREIGN_TABLE, pg_sys::RELKIND_SEQUENCE];

static PREVIOUS: OnceLock<(pg_sys::planner_hook_type, pg_sys::emit_log_hook_type)> = OnceLock::new();
static HAS_REFUSED: AtomicBool = AtomicBool::new(false);

/// Sets the hooks, in this backend only.
pub(super) fn install() {
    // SAFETY: globals of this process; the hooks are functions of a library that is never unloaded.
    unsafe {
        if PREVIOUS
            .set((pg_sys::planner_hook, pg_sys::emit_log_hook))
            .is_ok()
        {
            pg_sys::planner_hook = Some(planner::hook::<ReadGuard>);
            pg_sys::emit_log_hook = Some(on_emit_log);
        }
    }
}

/// Whether a statement was refused since the last call.
pub(super) fn take_refusal() -> bool {
    HAS_REFUSED.swap(false, Relaxed)
}

/// Refuses the running statement, if this backend runs split reads.
pub(super) fn refuse_if_installed() {
    if PREVIOUS.get().is_some() {
        refuse();
    }
}

struct ReadGuard;

impl PlannerHook for ReadGuard {
    unsafe fn plan(call: PlannerCall) -> *mut pg_sys::PlannedStmt {
        // SAFETY: the hook's own arguments, passed on to the previous hook or to the server.
        unsafe {
            check_query(call.query);
            let plan = call.pass_to(PREVIOUS.get().and_then(|previous| previous.0));
            check_plan(&*plan);
            plan
        }
    }
}

fn refuse() -> ! {
    HAS_REFUSED.store(true, Relaxed);
    report!(
        ERRCODE_READ_ONLY_SQL_TRANSACTION,
        "statement must run on the primary"
    )
    .raise()
}

/// # Safety
/// The query is rewritten, so its views are expanded.
#[pg_guard]
unsafe extern "C-unwind" fn check_query(query: *mut pg_sys::Query) {
    // SAFETY: the caller's promise; the walker descends into subqueries.
    if unsafe { pg_sys::contain_volatile_functions(query.cast()) } {
        refuse();
    }
}

/// # Safety
/// The plan comes from the planner.
#[pg_guard]
unsafe extern "C-unwind" fn check_plan(plan: &pg_sys::PlannedStmt) {
    // SAFETY: the range table is a list of RangeTblEntry.
    let needs_primary = unsafe {
        utility::members(plan.rtable)
            .map(|entry| &*entry.cast::<pg_sys::RangeTblEntry>())
            .any(|entry| {
                entry.rtekind == pg_sys::RTEKind::RTE_RELATION
                    && (entry.rellockmode != pg_sys::AccessShareLock as c_int
                        || PRIMARY_KINDS.contains(&(entry.relkind as u8)))
            })
    };
    if needs_primary {
        refuse();
    }
}

/// Keeps refusals out of the log: the router repeats the statement on the primary.
#[pg_guard]
unsafe extern "C-unwind" fn on_emit_log(data: *mut pg_sys::ErrorData) {
    // SAFETY: the server passes the message that it is about to write; the previous hook gets what this one got.
    unsafe {
        if (*data).elevel == pgrx::PgLogLevel::ERROR as c_int
            && STANDBY_ERRORS
                .iter()
                .any(|code| *code as c_int == (*data).sqlerrcode)
        {
            HAS_REFUSED.store(true, Relaxed);
            (*data).output_to_server = false;
        } else if let Some((_, Some(previous))) = PREVIOUS.get() {
            pg_sys::ffi::pg_guard_ffi_boundary(|| previous(data));
        }
    }
}
