//! Fields of the executor's structures.

use std::sync::OnceLock;

use pgrx::pg_sys;

use crate::pg::utility::members;

/// Gives a result relation its compiled CHECK constraints, which the server would otherwise compile at the first row.
///
/// # Safety
/// `checks` has a member for each constraint of the relation, null for one that always holds, and outlives `result`.
pub(crate) unsafe fn set_checks(result: *mut pg_sys::ResultRelInfo, checks: *mut *mut pg_sys::ExprState) {
    #[cfg(any(feature = "pg15", feature = "pg16", feature = "pg17"))]
    // SAFETY: an assignment to a live structure.
    unsafe {
        (*result).ri_ConstraintExprs = checks;
    }
    #[cfg(not(any(feature = "pg15", feature = "pg16", feature = "pg17")))]
    // SAFETY: an assignment to a live structure.
    unsafe {
        (*result).ri_CheckConstraintExprs = checks;
    }
}

/// Has a plan's privileges on one relation checked as `user`, as those of a view are checked as its owner.
///
/// # Safety
/// The plan is the caller's own copy.
pub(crate) unsafe fn check_as(
    plan: *mut pg_sys::PlannedStmt,
    is_wanted: impl Fn(pg_sys::Oid) -> bool,
    user: pg_sys::Oid,
) {
    #[cfg(feature = "pg15")]
    // SAFETY: a range table is a list of its entries.
    let entries = unsafe { members((*plan).rtable).map(|entry| &mut *entry.cast::<pg_sys::RangeTblEntry>()) };
    #[cfg(not(feature = "pg15"))]
    // SAFETY: that list holds such nodes.
    let entries =
        unsafe { members((*plan).permInfos).map(|entry| &mut *entry.cast::<pg_sys::RTEPermissionInfo>()) };
    for entry in entries.filter(|entry| is_wanted(entry.relid)) {
        entry.checkAsUser = user;
    }
}

/// Whether a plan inserts, updates or deletes rows. Raises nothing.
#[inline]
pub(crate) fn has_targets(plan: &pg_sys::PlannedStmt) -> bool {
    #[cfg(any(feature = "pg15", feature = "pg16", feature = "pg17", feature = "pg18"))]
    let targets = plan.resultRelations;
    #[cfg(not(any(feature = "pg15", feature = "pg16", feature = "pg17", feature = "pg18")))]
    let targets = plan.resultRelationRelids;
    !targets.is_null()
}

/// Whether a plan changes the rows of this entry (from 1) of its range table.
///
/// # Safety
/// The planner has made this plan.
pub(crate) unsafe fn is_target(plan: &pg_sys::PlannedStmt, entry: core::ffi::c_int) -> bool {
    // SAFETY: a search in the plan's own list or set.
    unsafe {
        #[cfg(any(feature = "pg15", feature = "pg16", feature = "pg17", feature = "pg18"))]
        return pg_sys::list_member_int(plan.resultRelations, entry);
        #[cfg(not(any(feature = "pg15", feature = "pg16", feature = "pg17", feature = "pg18")))]
        return pg_sys::bms_is_member(entry, plan.resultRelationRelids);
    }
}

/// Whether the check of a foreign key looks its parent row up by itself, without a query that a hook would see.
pub(crate) const CHECKS_KEYS_DIRECTLY: bool = cfg!(not(any(
    feature = "pg15",
    feature = "pg16",
    feature = "pg17",
    feature = "pg18"
)));

/// Replaces the virtual generated columns in an expression by their own expressions, as the executor requires.
///
/// # Safety
/// The relation is open, and is the first entry of the expression's range table.
pub(crate) unsafe fn expand_virtual_columns(
    expression: *mut pg_sys::Node,
    relation: pg_sys::Relation,
) -> *mut pg_sys::Node {
    #[cfg(any(feature = "pg15", feature = "pg16", feature = "pg17"))]
    {
        let _ = relation;
        expression
    }
    #[cfg(not(any(feature = "pg15", feature = "pg16", feature = "pg17")))]
    // SAFETY: the relation is open, and is entry 1 of the expression's range table.
    unsafe {
        pg_sys::expand_generated_columns_in_expr(expression, relation, 1)
    }
}

/// The strategy number of equality in a column of an index, if rows can be found by it. That holds for B-trees, and from
/// 18 on for the GiST index of a key `WITHOUT OVERLAPS`.
///
/// # Safety
/// The index is open, and has a key column at this position.
pub(crate) unsafe fn equality_strategy(index: pg_sys::Relation, position: usize) -> Option<u16> {
    // SAFETY: the index is open.
    let method = unsafe { (*(*index).rd_rel).relam };
    #[cfg(any(feature = "pg15", feature = "pg16", feature = "pg17"))]
    let _ = position;
    #[cfg(not(any(feature = "pg15", feature = "pg16", feature = "pg17")))]
    // SAFETY: the index has an operator family for each key column.
    unsafe {
        if method == pg_sys::GIST_AM_OID && (*(*index).rd_index).indisunique {
            let (equal, family) = (
                pg_sys::CompareType::COMPARE_EQ,
                *(*index).rd_opfamily.add(position),
            );
            return Some(pg_sys::IndexAmTranslateCompareType(equal, method, family, true))
                .filter(|found| *found != 0);
        }
    }
    (method == pg_sys::BTREE_AM_OID).then_some(pg_sys::BTEqualStrategyNumber as u16)
}

/// What precedes and follows each run of the executor.
pub(crate) trait AroundRun {
    /// Called without a guard. Returns whether it has begun an implicit transaction block for the run.
    fn before_run(query: &pg_sys::QueryDesc) -> bool;
    /// Called without a guard, and only if the query has not failed.
    fn after_run(query: &pg_sys::QueryDesc);
}

static PREVIOUS_RUN: OnceLock<pg_sys::ExecutorRun_hook_type> = OnceLock::new();

// Declared here to be called without the guard that pgrx puts around each call.
unsafe extern "C-unwind" {
    #[cfg(any(feature = "pg15", feature = "pg16", feature = "pg17"))]
    fn standard_ExecutorRun(
        query: *mut pg_sys::QueryDesc,
        direction: pg_sys::ScanDirection::Type,
        count: pg_sys::uint64,
        is_once: bool,
    );
    #[cfg(not(any(feature = "pg15", feature = "pg16", feature = "pg17")))]
    fn standard_ExecutorRun(
        query: *mut pg_sys::QueryDesc,
        direction: pg_sys::ScanDirection::Type,
        count: pg_sys::uint64,
    );
}

/// Sets the `ExecutorRun` hook, whose arguments differ between the versions.
///
/// # Safety
/// In `_PG_init`.
pub(crate) unsafe fn set_run_hook<Hook: AroundRun>() {
    // SAFETY: the process has one thread, and the hook is a function of a library that is never unloaded.
    unsafe {
        if PREVIOUS_RUN.set(pg_sys::ExecutorRun_hook).is_ok() {
            pg_sys::ExecutorRun_hook = Some(on_run::<Hook>);
        }
    }
}

/// Not guarded: an ERROR of the query jumps over this frame, which has nothing to drop.
unsafe extern "C-unwind" fn on_run<Hook: AroundRun>(
    query: *mut pg_sys::QueryDesc,
    direction: pg_sys::ScanDirection::Type,
    count: u64,
    #[cfg(any(feature = "pg15", feature = "pg16", feature = "pg17"))] is_once: bool,
) {
    let next = PREVIOUS_RUN
        .get()
        .copied()
        .flatten()
        .unwrap_or(standard_ExecutorRun);
    // SAFETY: the hook's own arguments, passed on to the previous hook or to the server. The query outlives its run.
    unsafe {
        let has_block = Hook::before_run(&*query);
        #[cfg(any(feature = "pg15", feature = "pg16", feature = "pg17"))]
        next(query, direction, count, is_once);
        #[cfg(not(any(feature = "pg15", feature = "pg16", feature = "pg17")))]
        next(query, direction, count);
        if has_block {
            crate::pg::xact::end_implicit_block();
        }
        Hook::after_run(&*query);
    }
}
