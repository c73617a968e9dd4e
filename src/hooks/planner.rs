//! The planner hook: redirects calls of built-in functions, whose arguments no hook sees.
//!
//! `ha.setval` keeps a sequence within its group's values; correcting it afterwards would let other sessions draw another
//! group's values meanwhile. Advisory locks and notifications can reach other groups. The hook also keeps the planner from
//! running a table owner's functions with the rights of pg_ha or of a subscriber, and lets a router's backend keep plans.

use std::ffi::c_char;
use std::sync::OnceLock;

use pgrx::{pg_guard, pg_sys};

use crate::logical::consistency::redirect as consistency;
use crate::logical::output::copy_guard;
use crate::pg::compat::planner::{self, PlannerCall, PlannerHook};
use crate::pg::process_cell::ProcessCell;
use crate::pg::query::{self, Dependencies};
use crate::pg::scope::{self, Author, Scope};
use crate::pg::{self, sequence};
use crate::router::session::plans;

/// From this offset on, walking a query costs less than finding its text.
const FAR_INTO_TEXT: usize = 16 << 10;

static OWN_HOOK: ProcessCell<usize> = ProcessCell::new(0);
static PREVIOUS: OnceLock<pg_sys::planner_hook_type> = OnceLock::new();

/// Sets the hook. Called once, in `_PG_init`.
pub(crate) fn register() {
    // SAFETY: in _PG_init, in a process with one thread; the hook is a function of a library that is never unloaded.
    unsafe {
        if PREVIOUS.set(pg_sys::planner_hook).is_ok() {
            pg_sys::planner_hook = Some(planner::hook::<Redirects>);
            OWN_HOOK.set({ pg_sys::planner_hook }.map_or(0, |hook| hook as usize));
        }
    }
}

struct Redirects;

impl PlannerHook for Redirects {
    unsafe fn plan(call: PlannerCall) -> *mut pg_sys::PlannedStmt {
        let (query, text, previous) = (call.query, call.text, PREVIOUS.get().copied().flatten());
        // SAFETY: the hook's own arguments, passed on to the previous hook or to the server.
        unsafe {
            if may_call_setval(&*query, text) {
                redirect(query);
            }
            if consistency::may_apply() {
                redirect_to_groups(query);
            }
            if needs_other_rights(query) {
                return plan_with_other_rights(query, text, &|query| {
                    let mut call = call;
                    call.query = query;
                    call.pass_to(previous)
                });
            }
            if plans::is_candidate(&call) {
                return plans::plan(call, previous, OWN_HOOK.get());
            }
            call.pass_to(previous)
        }
    }
}

/// Whether planning could run a user's functions with the rights of pg_ha or of a subscriber.
///
/// # Safety
/// The planner is about to get this query.
unsafe fn needs_other_rights(query: *mut pg_sys::Query) -> bool {
    #[pg_guard]
    unsafe extern "C-unwind" fn examine(query: *mut pg_sys::Query) -> bool {
        // SAFETY: the planner gets rewritten queries.
        copy_guard::is_copy_session()
            || scope::is_raised() && !unsafe { Dependencies::of(query) }.relations.is_empty()
    }
    // SAFETY: a variable of this process, and the caller's promise.
    unsafe { (pg_sys::am_walsender || scope::may_be_raised()) && examine(query) }
}

/// # Safety
/// The planner is about to get this query, with this text.
#[pg_guard]
#[allow(
    improper_ctypes_definitions,
    reason = "only Rust calls it; the guard needs this ABI"
)]
unsafe extern "C-unwind" fn plan_with_other_rights(
    query: *mut pg_sys::Query,
    text: *const c_char,
    next: &dyn Fn(*mut pg_sys::Query) -> *mut pg_sys::PlannedStmt,
) -> *mut pg_sys::PlannedStmt {
    // SAFETY: the caller's promise; `next` only calls the planner.
    unsafe {
        let next = |query| pg_sys::ffi::pg_guard_ffi_boundary(|| next(query));
        if copy_guard::is_copy_session() {
            return copy_guard::plan(query, text, next);
        }
        let author = Author::of_query(Dependencies::of(query).relations, query::functions(query));
        Scope::of_author(author).run(|| next(query))
    }
}

/// Searching the text costs less than walking each query.
///
/// # Safety
/// `text` is null or ends with a zero byte.
unsafe fn may_call_setval(query: &pg_sys::Query, text: *const c_char) -> bool {
    if text.is_null() {
        return false;
    }
    let (start, length) = (
        usize::try_from(query.stmt_location),
        usize::try_from(query.stmt_len),
    );
    // The text would be measured from its start for each of its statements.
    if start.is_ok_and(|start| start > FAR_INTO_TEXT) {
        return true;
    }
    // SAFETY: only bytes before the zero byte are read. The location is not trusted: it may refer to another text.
    let statement = unsafe {
        let (start, end) = match (start, length) {
            (Ok(start), Ok(length @ 1..)) => (start, libc::strnlen(text, start + length)),
            _ => (0, libc::strlen(text)),
        };
        std::slice::from_raw_parts(text.cast::<u8>(), end).get(start..)
    };
    let mut words = statement.unwrap_or_default().windows(6);
    words.any(|word| word[3] | 0x20 == b'v' && word.eq_ignore_ascii_case(b"setval"))
}

/// # Safety
/// The planner is about to get this query.
#[pg_guard]
unsafe extern "C-unwind" fn redirect(query: *mut pg_sys::Query) {
    // SAFETY: the planner may change the query, so its hook may too.
    unsafe { sequence::redirect_setval(query) };
}

/// # Safety
/// The planner is about to get this query.
#[pg_guard]
unsafe extern "C-unwind" fn redirect_to_groups(query: *mut pg_sys::Query) {
    if consistency::applies() {
        // SAFETY: the planner may change the query, so its hook may too.
        unsafe { pg::redirect::each_call(query, consistency::redirect) };
    }
}
