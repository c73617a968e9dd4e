//! The hooks of the planner and of parse analysis, all of which PostgreSQL 19 has changed.

use std::ffi::{c_char, c_int};
use std::sync::OnceLock;

use pgrx::pg_sys;

// Declared here to be called without the guard that pgrx puts around each call.
#[cfg(any(feature = "pg15", feature = "pg16", feature = "pg17", feature = "pg18"))]
unsafe extern "C-unwind" {
    fn standard_planner(
        query: *mut pg_sys::Query,
        text: *const c_char,
        options: c_int,
        parameters: pg_sys::ParamListInfo,
    ) -> *mut pg_sys::PlannedStmt;
}

#[cfg(not(any(feature = "pg15", feature = "pg16", feature = "pg17", feature = "pg18")))]
unsafe extern "C-unwind" {
    fn standard_planner(
        query: *mut pg_sys::Query,
        text: *const c_char,
        options: c_int,
        parameters: pg_sys::ParamListInfo,
        explain: *mut pg_sys::ExplainState,
    ) -> *mut pg_sys::PlannedStmt;
}

/// The last argument of `post_parse_analyze_hook`.
#[cfg(any(feature = "pg15", feature = "pg16", feature = "pg17", feature = "pg18"))]
pub(crate) type Jumble = *mut pg_sys::JumbleState;
#[cfg(not(any(feature = "pg15", feature = "pg16", feature = "pg17", feature = "pg18")))]
pub(crate) type Jumble = *const pg_sys::JumbleState;

/// The arguments of the planner hook.
#[derive(Clone, Copy)]
pub(crate) struct PlannerCall {
    pub(crate) query: *mut pg_sys::Query,
    pub(crate) text: *const c_char,
    pub(crate) options: c_int,
    pub(crate) parameters: pg_sys::ParamListInfo,
    #[cfg(not(any(feature = "pg15", feature = "pg16", feature = "pg17", feature = "pg18")))]
    explain: *mut pg_sys::ExplainState,
}

impl PlannerCall {
    /// Calls the previous hook, or else the planner. Not guarded.
    ///
    /// # Safety
    /// Within the hook that got this call; no frame up to the next guard has anything to drop.
    #[inline]
    pub(crate) unsafe fn pass_to(self, previous: pg_sys::planner_hook_type) -> *mut pg_sys::PlannedStmt {
        let next = previous.unwrap_or(standard_planner);
        // SAFETY: the hook's own arguments.
        unsafe {
            #[cfg(any(feature = "pg15", feature = "pg16", feature = "pg17", feature = "pg18"))]
            return next(self.query, self.text, self.options, self.parameters);
            #[cfg(not(any(feature = "pg15", feature = "pg16", feature = "pg17", feature = "pg18")))]
            return next(self.query, self.text, self.options, self.parameters, self.explain);
        }
    }
}

/// A planner hook for all versions. [`hook`] is the function to install.
pub(crate) trait PlannerHook {
    /// Not guarded: an ERROR of the planner jumps over this frame, which must have nothing to drop.
    ///
    /// # Safety
    /// The server has made this call.
    unsafe fn plan(call: PlannerCall) -> *mut pg_sys::PlannedStmt;
}

/// # Safety
/// Only the server and other planner hooks call it.
pub(crate) unsafe extern "C-unwind" fn hook<H: PlannerHook>(
    query: *mut pg_sys::Query,
    text: *const c_char,
    options: c_int,
    parameters: pg_sys::ParamListInfo,
    #[cfg(not(any(feature = "pg15", feature = "pg16", feature = "pg17", feature = "pg18")))]
    explain: *mut pg_sys::ExplainState,
) -> *mut pg_sys::PlannedStmt {
    let call = PlannerCall {
        query,
        text,
        options,
        parameters,
        #[cfg(not(any(feature = "pg15", feature = "pg16", feature = "pg17", feature = "pg18")))]
        explain,
    };
    // SAFETY: the server's own arguments.
    unsafe { H::plan(call) }
}

#[cfg(any(feature = "pg15", feature = "pg16", feature = "pg17", feature = "pg18"))]
static PREVIOUS: OnceLock<pg_sys::get_relation_info_hook_type> = OnceLock::new();
#[cfg(not(any(feature = "pg15", feature = "pg16", feature = "pg17", feature = "pg18")))]
static PREVIOUS: OnceLock<pg_sys::build_simple_rel_hook_type> = OnceLock::new();

/// Makes this process's planner believe that no table wants parallel workers. An index build asks it too.
pub(crate) fn plan_tables_without_workers() {
    #[cfg(any(feature = "pg15", feature = "pg16", feature = "pg17", feature = "pg18"))]
    let hook = &raw mut pg_sys::get_relation_info_hook;
    #[cfg(not(any(feature = "pg15", feature = "pg16", feature = "pg17", feature = "pg18")))]
    let hook = &raw mut pg_sys::build_simple_rel_hook;
    // SAFETY: this process has one thread; the hook is a function of a library that is never unloaded.
    unsafe {
        if PREVIOUS.set(*hook).is_ok() {
            *hook = Some(on_relation);
        }
    }
}

/// Not guarded: an ERROR of the previous hook jumps over this frame, which has nothing to drop.
#[cfg(any(feature = "pg15", feature = "pg16", feature = "pg17", feature = "pg18"))]
unsafe extern "C-unwind" fn on_relation(
    root: *mut pg_sys::PlannerInfo,
    table: pg_sys::Oid,
    is_parent: bool,
    facts: *mut pg_sys::RelOptInfo,
) {
    // SAFETY: the hook's own arguments. It exists to change the facts.
    unsafe {
        if let Some(Some(next)) = PREVIOUS.get() {
            next(root, table, is_parent, facts);
        }
        (*facts).rel_parallel_workers = 0;
    }
}

/// Not guarded: an ERROR of the previous hook jumps over this frame, which has nothing to drop.
#[cfg(not(any(feature = "pg15", feature = "pg16", feature = "pg17", feature = "pg18")))]
unsafe extern "C-unwind" fn on_relation(
    root: *mut pg_sys::PlannerInfo,
    facts: *mut pg_sys::RelOptInfo,
    entry: *mut pg_sys::RangeTblEntry,
) {
    // SAFETY: the hook's own arguments. It exists to change the facts.
    unsafe {
        if let Some(Some(next)) = PREVIOUS.get() {
            next(root, facts, entry);
        }
        (*facts).rel_parallel_workers = 0;
    }
}
