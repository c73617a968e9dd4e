//! The copy guard: protects the privileges of the replication role from the owners of the tables that it copies.
//!
//! A copy with a row filter, of a partitioned table, or of row versions is a query. It names no object of the table's
//! owner, but the planner evaluates calls with constant arguments in the table's indexes, constraints and statistics as
//! the current user, often a superuser. A copy's session therefore plans queries on users' tables as a role without
//! privileges. Those calls run as the table's owner if the subscriber may manage this node anyway. Otherwise they must not:
//! the replication role writes the query, and could make the planner call its own functions. The executor checks read
//! access later.
#![allow(unsafe_code)]

use std::ffi::{CStr, CString, c_char};
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;

use pg_ha_model::Release;
use pgrx::pg_sys::{self, Oid};

use crate::logical::catalog::{row_filter, tombstones, trust};
use crate::pg::query::{self, Dependencies};
use crate::pg::scope::{Author, NOBODY, Scope};
use crate::pg::{relation, server, session};

/// Each connection that copies rows sets this first.
const KNOWS_RESIDENCY: &str = "pg_ha.knows_residency";

static HAS_CREATED_SLOT: AtomicBool = AtomicBool::new(false);

/// This process creates a slot, which is a tablesync session's first step.
pub(crate) fn note_slot() {
    HAS_CREATED_SLOT.store(true, Relaxed);
}

/// Whether this is a walsender through which a subscriber copies tables. Queries that functions run are not the subscriber's.
pub(crate) fn is_copy_session() -> bool {
    // SAFETY: variables of this process.
    let is_within_function =
        unsafe { pg_sys::InLocalUserIdChange() || pg_sys::InSecurityRestrictedOperation() };
    server::is_walsender()
        && !is_within_function
        && (HAS_CREATED_SLOT.load(Relaxed) || server::setting(KNOWS_RESIDENCY).is_some())
}

/// Plans a query of such a session with `next`.
///
/// # Safety
/// The planner is about to get this query, whose text is null or nul-terminated.
pub(crate) unsafe fn plan(
    mut query: *mut pg_sys::Query,
    text: *const c_char,
    next: impl Fn(*mut pg_sys::Query) -> *mut pg_sys::PlannedStmt,
) -> *mut pg_sys::PlannedStmt {
    // SAFETY: the query is analyzed, and its text is null or nul-terminated.
    let (tables, calls_functions) = unsafe {
        let text = if text.is_null() { c"" } else { CStr::from_ptr(text) };
        if text.to_bytes().starts_with(b"WITH wanted ") {
            require_current_subscriber();
        }
        if text.to_bytes().starts_with(b"COPY ") {
            query = with_single_tombstones(text).unwrap_or(query);
        }
        let tables = query::from_relations(&*query);
        let calls_functions =
            !tables.is_empty() && Dependencies::of(query).calls_functions(row_filter::sql::function());
        (tables, calls_functions)
    };
    if tables.is_empty() {
        return next(query);
    }
    // The filter of an extension's configuration table may call that extension's functions.
    let is_ordinary =
        |table: &Oid| relation::owner(*table).is_some_and(|owner| !session::is_superuser(owner));
    let has_view = tables.iter().any(|table| relation::kind(*table) == 'v');
    if has_view || calls_functions && tables.iter().any(is_ordinary) {
        reject_user_code();
    }
    let author = if !calls_functions && trust::is_session_trusted() {
        Author::of_tables(tables)
    } else {
        Author::unknown()
    };
    Scope::of_role(NOBODY).run(|| Scope::of_author(author).run(|| next(query)))
}

/// A subscriber is asking what to copy. A copy has no handshake, and a subscriber without the setting would go by the
/// replication sets alone.
fn require_current_subscriber() {
    if server::setting(KNOWS_RESIDENCY).is_none() {
        report!(
            ERRCODE_FEATURE_NOT_SUPPORTED,
            "cannot copy tables to a node that knows no residency rules"
        )
        .detail("It could copy private rows.")
        .hint(format!(
            "Install pg_ha {} or later on the subscriber.",
            Release::PREVIOUS
        ))
        .raise();
    }
}

/// For the COPY of a table's tombstones: its query, changed to return a row for each key of a batch. A subscriber of
/// `Release::PREVIOUS` reads the table as it is, and would miss those keys.
///
/// # Safety
/// In a transaction with an active snapshot.
unsafe fn with_single_tombstones(command: &CStr) -> Option<*mut pg_sys::Query> {
    const JOIN: &str = " d LEFT JOIN ha.origin_ids o ";
    let (before, after) = command
        .to_str()
        .ok()?
        .split_once(&format!(" FROM ha.dead_row_entries{JOIN}"))?;
    let command = CString::new(format!("{before} FROM {}{JOIN}{after}", tombstones::ENTRIES)).ok()?;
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

/// Since the tablesync worker checked the table, its name may have passed to a view, or to a table with a type for which
/// the row filter needs a cast.
fn reject_user_code() -> ! {
    report!(
        ERRCODE_WRONG_OBJECT_TYPE,
        "cannot copy through a view or a user-defined function"
    )
    .detail("The table's name has referred to another relation since the copy started.")
    .hint("Restore the table's name, or cancel the copy with ha.sub_cancel_copy().")
    .raise()
}
