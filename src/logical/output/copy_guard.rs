//! The copy guard: protects the privileges of the replication role from the owners of the tables that it copies.
//!
//! A copy with a row filter, of a partitioned table, or of row versions is a query. It names no object of the table's
//! owner, but the planner evaluates calls with constant arguments in the table's indexes, constraints and statistics as
//! the current user, often a superuser. A tablesync session therefore plans such queries as a role without privileges.
//! It must not use the owner: the replication role writes the query and would gain the owner's privileges. The executor
//! checks read access later.
//!
//! The same hook expands tombstone batches for the copy of tombstones.
#![allow(unsafe_code)]

use std::ffi::{CStr, CString, c_char, c_int};
use std::sync::OnceLock;

use pgrx::{PgSqlErrorCode, pg_guard, pg_sys};

use crate::logical::catalog::residency;
use crate::logical::catalog::tombstones;
use crate::pg::error::Report;
use crate::pg::run_as::ApplyUser;
use crate::pg::server;

static PREVIOUS: OnceLock<(pg_sys::planner_hook_type, pg_sys::needs_fmgr_hook_type)> = OnceLock::new();

/// Installs the hooks in this process, if it is a walsender. Called at slot creation, a tablesync session's first step.
pub(crate) fn register() {
    // SAFETY: variables of a process with one thread; the functions belong to a library that is never unloaded.
    unsafe {
        if pg_sys::am_walsender
            && PREVIOUS
                .set((pg_sys::planner_hook, pg_sys::needs_fmgr_hook))
                .is_ok()
        {
            pg_sys::planner_hook = Some(plan);
            pg_sys::needs_fmgr_hook = Some(is_opaque);
        }
    }
}

#[pg_guard]
unsafe extern "C-unwind" fn plan(
    query: *mut pg_sys::Query,
    text: *const c_char,
    options: c_int,
    parameters: pg_sys::ParamListInfo,
) -> *mut pg_sys::PlannedStmt {
    // SAFETY: the server's arguments, passed on to whom they are meant for; an error's abort gives the user back.
    unsafe {
        let next = |query| match PREVIOUS.get() {
            Some((Some(previous), _)) => {
                pg_sys::ffi::pg_guard_ffi_boundary(|| previous(query, text, options, parameters))
            }
            _ => pg_sys::standard_planner(query, text, options, parameters),
        };
        if !text.is_null() && CStr::from_ptr(text).to_bytes().starts_with(b"WITH wanted ") {
            require_current_subscriber();
        }
        if text.is_null() || !CStr::from_ptr(text).to_bytes().starts_with(b"COPY ") {
            return next(query);
        }
        let query = with_single_tombstones(CStr::from_ptr(text)).unwrap_or(query);
        let saved_user = ApplyUser::NOBODY.begin();
        let planned = next(query);
        saved_user.end();
        reject_user_code(&*planned);
        planned
    }
}

/// A subscriber is asking what to copy. Before release 0.4.0 it goes by the replication sets alone.
fn require_current_subscriber() {
    if server::setting("pg_ha.knows_residency").is_none() && residency::has_rules() {
        Report::new(
            PgSqlErrorCode::ERRCODE_FEATURE_NOT_SUPPORTED,
            "cannot copy tables to a node that knows no residency rules",
        )
        .detail("It would copy private rows.")
        .hint("Install pg_ha 0.4.0 or later on the subscriber.")
        .raise();
    }
}

/// For the COPY of a table's tombstones: its query, changed to return a row for each key of a batch. This is done on the
/// provider because a subscriber with 0.1.0 sends the same command, and would silently miss those keys.
///
/// # Safety
/// In a transaction with an active snapshot.
unsafe fn with_single_tombstones(command: &CStr) -> Option<*mut pg_sys::Query> {
    const JOIN: &str = " d LEFT JOIN ha.origin_ids o ";
    let (before, after) = command
        .to_str()
        .ok()?
        .split_once(&format!(" FROM ha.dead_row_entries{JOIN}"))?;
    let command = CString::new(format!("{before} FROM {}{JOIN}{after}", tombstones::entries())).ok()?;
    // SAFETY: the caller's promise; the parser returns raw statements, and a node's tag identifies its type.
    unsafe {
        let only = |list: *mut pg_sys::List| (list.as_ref()?.length == 1).then(|| pg_sys::list_nth(list, 0));
        let statement: *mut pg_sys::RawStmt = only(pg_sys::pg_parse_query(command.as_ptr()))?.cast();
        if (*(*statement).stmt).type_ != pg_sys::NodeTag::T_CopyStmt {
            return None;
        }
        (*statement).stmt = (*(*statement).stmt.cast::<pg_sys::CopyStmt>()).query.as_mut()?;
        let queries = pg_sys::pg_analyze_and_rewrite_fixedparams(
            statement,
            command.as_ptr(),
            core::ptr::null(),
            0,
            core::ptr::null_mut(),
        );
        Some(only(queries)?.cast())
    }
}

/// Rejects a plan that could run user code. Since the tablesync worker checked the table, its name may have passed to a
/// view, or to a table with a type for which the row filter needs a cast.
///
/// # Safety
/// In the transaction that made the plan.
unsafe fn reject_user_code(plan: &pg_sys::PlannedStmt) {
    // Not `relationOids`: that also lists every oid constant, and the subscriber's oid of a table may be a view's here.
    // SAFETY: one list holds range table entries, the other what else the plan depends on that is not built in.
    let has_code = unsafe {
        let positions = |list: *mut pg_sys::List| 0..list.as_ref().map_or(0, |list| list.length);
        positions(plan.rtable).any(|position| {
            let entry: *mut pg_sys::RangeTblEntry = pg_sys::list_nth(plan.rtable, position).cast();
            pg_sys::get_rel_relkind((*entry).relid) as u8 == pg_sys::RELKIND_VIEW
        }) || positions(plan.invalItems).any(|position| {
            let item: *mut pg_sys::PlanInvalItem = pg_sys::list_nth(plan.invalItems, position).cast();
            (*item).cacheId == pg_sys::SysCacheIdentifier::PROCOID as c_int
        })
    };
    if has_code {
        Report::new(
            PgSqlErrorCode::ERRCODE_WRONG_OBJECT_TYPE,
            "cannot copy through a view or a user-defined function",
        )
        .detail("The table's name has referred to another relation since the copy started.")
        .hint("Restore the table's name, or cancel the copy with ha.sub_cancel_copy().")
        .raise();
    }
}

/// Prevents inlining of users' SQL functions while planning: they may name objects that the unprivileged role cannot
/// see.
#[pg_guard]
unsafe extern "C-unwind" fn is_opaque(function: pg_sys::Oid) -> bool {
    function.to_u32() >= pg_sys::FirstNormalObjectId && ApplyUser::NOBODY.is_current()
        || PREVIOUS.get().and_then(|hooks| hooks.1).is_some_and(|previous| {
            // SAFETY: the hook that was there before, with the argument meant for it.
            unsafe { pg_sys::ffi::pg_guard_ffi_boundary(|| previous(function)) }
        })
}
