//! The `ExecutorStart` hook, for features that look at a query before it writes, and the `ExecutorRun` and
//! `ExecutorEnd` hooks.

use std::ffi::c_int;
use std::sync::OnceLock;

use pgrx::{pg_guard, pg_sys};

use crate::group::fence::{reads, sequences, writes};
use crate::group::rejoin::rewind_source;
use crate::logical::apply::exec::foreign_writes;
use crate::logical::capture::{row_size, trigger_filter, trigger_guard};
use crate::logical::clock;
use crate::logical::consistency::admission;
use crate::logical::ddl::expressions;
use crate::logical::join::gate;
use crate::logical::large_object::wrappers;
use crate::logical::residency::{drops, fills};
use crate::pg::compat::executor::{AroundRun, set_run_hook};
use crate::pg::error::or_raise;
use crate::pg::{own_snapshot, plan_tables, scope};
use crate::router::session;
use crate::shard;

// Declared here to be called without the guard that pgrx puts around each call.
unsafe extern "C-unwind" {
    fn standard_ExecutorStart(query: *mut pg_sys::QueryDesc, flags: c_int);
    fn standard_ExecutorEnd(query: *mut pg_sys::QueryDesc);
}

static PREVIOUS: OnceLock<pg_sys::ExecutorStart_hook_type> = OnceLock::new();
static PREVIOUS_END: OnceLock<pg_sys::ExecutorEnd_hook_type> = OnceLock::new();

/// Sets the hooks. Called once, in `_PG_init`.
pub(crate) fn register() {
    // SAFETY: in _PG_init, in a process with one thread; the hook is a function of a library that is never unloaded.
    unsafe {
        if PREVIOUS.set(pg_sys::ExecutorStart_hook).is_ok() {
            pg_sys::ExecutorStart_hook = Some(on_executor_start);
        }
        if PREVIOUS_END.set(pg_sys::ExecutorEnd_hook).is_ok() {
            pg_sys::ExecutorEnd_hook = Some(on_executor_end);
        }
        set_run_hook::<RunHook>();
    }
}

/// Not guarded: an ERROR of the query jumps over this frame, which has nothing to drop.
unsafe extern "C-unwind" fn on_executor_start(query: *mut pg_sys::QueryDesc, flags: c_int) {
    let next = PREVIOUS
        .get()
        .copied()
        .flatten()
        .unwrap_or(standard_ExecutorStart);
    // SAFETY: the hook's own arguments, passed on to the previous hook or to the server.
    unsafe {
        if reads::must_check() {
            reads::reject_query(query);
        }
        if own_snapshot::must_renew() {
            renew_snapshot(query);
        }
        if writes::must_check(&*(*query).plannedstmt, flags) && !writes::pass_open_fence() {
            check_fence(query);
        }
        if gate::must_check(&*(*query).plannedstmt, flags) {
            check_gate(query);
        }
        if admission::must_check(&*(*query).plannedstmt, flags) {
            admit(query);
        }
        if expressions::must_check(&*(*query).plannedstmt) {
            check_within_ddl(query);
        }
        if scope::supplies_privileges() || scope::guarded_role().is_some() {
            before_owners_query(query);
        }
        if trigger_guard::is_bypassed() {
            before(query);
        }
        if wrappers::may_look_up(&*(*query).plannedstmt) {
            wrappers::expect_fast_path();
        }
        if session::is_active() {
            session::before_query(&*(*query).plannedstmt);
        }
        if fills::must_check(&*query) {
            watch_reads(query);
        }
        next(query, flags);
        if trigger_filter::applies(&*query, flags) {
            filter_triggers(query);
        }
        if row_size::applies(&*query, flags) && !clock::is_alone() {
            check_row_sizes(query);
        }
        if rewind_source::is_listing(&*query) {
            filter_listing(query);
        }
    }
}

struct RunHook;

impl AroundRun for RunHook {
    #[inline]
    fn before_run(query: &pg_sys::QueryDesc) -> bool {
        // SAFETY: a query has a plan.
        let plan = unsafe { &*query.plannedstmt };
        shard::session::must_prepare(plan) && before_distributed(plan)
    }

    #[inline]
    fn after_run(query: &pg_sys::QueryDesc) {
        use pg_sys::CommandDest::{DestRemote, DestRemoteExecute};
        // SAFETY: a query that has run has a receiver.
        let is_for_client = || [DestRemote, DestRemoteExecute].contains(&unsafe { (*query.dest).mydest });
        if sequences::may_return_value() && query.operation == pg_sys::CmdType::CMD_SELECT && is_for_client()
        {
            after_select();
        }
    }
}

#[pg_guard]
extern "C-unwind" fn before_distributed(plan: &pg_sys::PlannedStmt) -> bool {
    or_raise(shard::session::before_run(plan))
}

#[pg_guard]
extern "C-unwind" fn after_select() {
    sequences::after_select();
}

/// Not guarded, for the same reason.
unsafe extern "C-unwind" fn on_executor_end(query: *mut pg_sys::QueryDesc) {
    let next = PREVIOUS_END
        .get()
        .copied()
        .flatten()
        .unwrap_or(standard_ExecutorEnd);
    // SAFETY: the hook's own argument, passed on to the previous hook or to the server.
    unsafe {
        if (*query).operation != pg_sys::CmdType::CMD_SELECT {
            sequences::after_write();
        }
        if !(*(*query).estate).es_opened_result_relations.is_null() {
            plan_tables::each_with_moved_rows(&*query, |table| after_move(table));
        }
        next(query);
    }
    if fills::is_running() {
        after_fill(query);
    }
}

/// # Safety
/// The executor is about to start this query.
#[pg_guard]
unsafe extern "C-unwind" fn watch_reads(query: *mut pg_sys::QueryDesc) {
    // SAFETY: the caller's promise; nothing else refers to the query during the hook.
    unsafe { fills::before_query(&mut *query) };
}

#[pg_guard]
extern "C-unwind" fn after_move(table: pg_sys::Oid) {
    if !clock::is_alone() {
        or_raise(drops::require_movable(table));
    }
}

#[pg_guard]
extern "C-unwind" fn after_fill(query: *mut pg_sys::QueryDesc) {
    fills::after_query(query);
}

/// # Safety
/// The executor has just started this query, which writes rows.
#[pg_guard]
unsafe extern "C-unwind" fn check_row_sizes(query: *mut pg_sys::QueryDesc) {
    // SAFETY: the caller's promise.
    unsafe { row_size::install(&*query) };
}

/// # Safety
/// The executor has started this query, which updates or deletes.
#[pg_guard]
unsafe extern "C-unwind" fn filter_triggers(query: *mut pg_sys::QueryDesc) {
    // SAFETY: a started query has the result relations whose triggers are filtered.
    unsafe { trigger_filter::install(&*query) };
}

/// # Safety
/// The executor is about to start this query.
#[pg_guard]
unsafe extern "C-unwind" fn before(query: *mut pg_sys::QueryDesc) {
    // SAFETY: the caller's promise; a query has a plan.
    unsafe { trigger_guard::before_query(&*(*query).plannedstmt) };
}

/// # Safety
/// The executor is about to start this query.
#[pg_guard]
unsafe extern "C-unwind" fn check_fence(query: *mut pg_sys::QueryDesc) {
    // SAFETY: the caller's promise; a query has a plan.
    unsafe { writes::before_fenced_query(&*(*query).plannedstmt) };
}

/// # Safety
/// The executor is about to start this query.
#[pg_guard]
unsafe extern "C-unwind" fn check_gate(query: *mut pg_sys::QueryDesc) {
    // SAFETY: the caller's promise; a query has a plan.
    unsafe { gate::before_query(&*(*query).plannedstmt) };
}

/// # Safety
/// The executor is about to start this query.
#[pg_guard]
unsafe extern "C-unwind" fn check_within_ddl(query: *mut pg_sys::QueryDesc) {
    // SAFETY: the caller's promise; a query has a plan.
    or_raise(unsafe { expressions::before_query(&*(*query).plannedstmt) });
}

/// # Safety
/// The executor is about to start this query.
#[pg_guard]
unsafe extern "C-unwind" fn before_owners_query(query: *mut pg_sys::QueryDesc) {
    // SAFETY: the query has a plan, and has not been started.
    unsafe {
        foreign_writes::before_query(&*(*query).plannedstmt);
        if scope::supplies_privileges() {
            scope::supply_privileges(query);
        }
    }
}

/// # Safety
/// The executor is about to start this query.
#[pg_guard]
unsafe extern "C-unwind" fn admit(query: *mut pg_sys::QueryDesc) {
    // SAFETY: nothing else refers to the query during the hook.
    or_raise(unsafe { admission::before_query(&mut *query) });
}

/// # Safety
/// The executor is about to start this query, which belongs to one of the extension's functions.
#[pg_guard]
unsafe extern "C-unwind" fn renew_snapshot(query: *mut pg_sys::QueryDesc) {
    // SAFETY: the caller's promise; nothing else refers to the query during the hook.
    unsafe { own_snapshot::renew(&mut *query) };
}

/// # Safety
/// The executor has just started this query.
#[pg_guard]
unsafe extern "C-unwind" fn filter_listing(query: *mut pg_sys::QueryDesc) {
    // SAFETY: the executor has started the query, and nothing else refers to it during the hook.
    unsafe { rewind_source::filter(&*query) };
}
