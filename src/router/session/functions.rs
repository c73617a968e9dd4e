//! Compiled functions: a backend compiles a PL/pgSQL function again for a caller with another *environment*.
//!
//! The server compiles a function once for each process. It resolves the types of its variables by the first caller's
//! `search_path`, and its statements keep that caller's time zone, rights on schemas and so on. On a shared backend the first
//! caller may be another client. Clients change only while the backend is idle, so the first call of each *turn* between two
//! such moments decides. That also covers `SET LOCAL`, of which the router knows nothing.
#![allow(unsafe_code)]

use std::hash::BuildHasher;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU64};

use pgrx::pg_guard;
use pgrx::pg_sys::{self, Datum, FunctionCallInfo, Oid};
use rustc_hash::{FxBuildHasher, FxHashMap};

use super::{is_active, process_state, statements, tags};
use crate::pg::function::Function;
use crate::pg::process_cell::{ProcessCell, ProcessRefCell};
use crate::pg::{plpgsql, server};

/// The last use of what the server has compiled.
#[derive(Clone, Copy)]
struct Use {
    /// A digest of the caller's environment; `None` if it is not known.
    environment: Option<u64>,
    turn: u64,
}

static TURN: AtomicU64 = AtomicU64::new(1);
/// A digest of the session's settings between transactions.
static SETTINGS: AtomicU64 = AtomicU64::new(0);
/// The first of the turns through which the session has had temporary objects; or else the present one.
static TEMPORARY_SINCE: AtomicU64 = AtomicU64::new(1);
/// The backend has created a function, which the server compiles without a call.
static HAS_CREATED: AtomicBool = AtomicBool::new(false);
static HAD_TEMPORARY: AtomicBool = AtomicBool::new(false);

/// The compiled PL/pgSQL functions by their addresses. The server never frees one.
static COMPILED: ProcessRefCell<FxHashMap<usize, Use>> =
    ProcessRefCell::new(FxHashMap::with_hasher(FxBuildHasher));
static SQL_FUNCTIONS: ProcessRefCell<FxHashMap<Oid, Use>> =
    ProcessRefCell::new(FxHashMap::with_hasher(FxBuildHasher));
/// The call handler of PL/pgSQL.
static HANDLER: ProcessCell<pg_sys::PGFunction> = ProcessCell::new(None);

/// The backend is idle, and may get another client.
#[inline]
pub(super) fn end_turn(has_temporary_objects: bool) {
    let next = TURN.load(Relaxed) + 1;
    TURN.store(next, Relaxed);
    HAD_TEMPORARY.store(has_temporary_objects, Relaxed);
    if !has_temporary_objects {
        TEMPORARY_SINCE.store(next, Relaxed);
    }
}

pub(super) fn note_settings(digest: u64) {
    SETTINGS.store(digest, Relaxed);
}

/// `CREATE FUNCTION` is about to run. It may compile a new definition at a known address.
pub(super) fn before_creation() {
    HAS_CREATED.store(true, Relaxed);
    COMPILED.with_borrow_mut(|all| all.values_mut().for_each(|last| last.environment = None));
}

/// A digest of all that a function which was compiled now could depend on. In a transaction.
fn environment() -> u64 {
    // The clients of a backend have one temporary schema, but each has other objects in it.
    let has_temporary = HAD_TEMPORARY.load(Relaxed) || tags::has_used_temporary_schema();
    FxBuildHasher.hash_one((
        SETTINGS.load(Relaxed),
        statements::parse_digest(),
        // SAFETY: a variable of this process.
        unsafe { pg_sys::GetUserId() }.to_u32(),
        server::search_path(),
        has_temporary.then(|| TEMPORARY_SINCE.load(Relaxed)),
    ))
}

/// Whether [`before_call`] must see the calls of a function. The extension's own have a fixed `search_path`.
pub(crate) fn must_see(oid: Oid) -> bool {
    let is_in_plpgsql = |function: Function| {
        let language = function.procedural_language();
        language.is_some_and(|language| !process_state::has_globals(language)) && !function.is_ours()
    };
    is_active() && Function::find(oid).is_some_and(is_in_plpgsql)
}

/// The function manager is about to make a call with this record, which is its own copy.
pub(crate) fn before_call(record: &mut pg_sys::FmgrInfo) {
    let own: unsafe extern "C-unwind" fn(FunctionCallInfo) -> Datum = call_refreshed;
    let is_replaced = record
        .fn_addr
        .is_some_and(|address| std::ptr::fn_addr_eq(address, own));
    if !is_replaced && must_see(record.fn_oid) {
        HANDLER.set(record.fn_addr.replace(own));
    }
}

/// Not guarded: an ERROR of the function jumps over this frame, which has nothing to drop.
unsafe extern "C-unwind" fn call_refreshed(call: FunctionCallInfo) -> Datum {
    // SAFETY: a call with the record that `before_call` has changed, which the handler was meant to get.
    unsafe {
        // PL/pgSQL sets the field at a statement's first call.
        if (*(*call).flinfo).fn_extra.is_null() {
            refresh(call);
        }
        HANDLER.get().map_or(Datum::from(0), |handler| handler(call))
    }
}

/// Has the server compile the function again if an earlier turn has left it in another environment.
///
/// # Safety
/// It is a call of a PL/pgSQL function.
#[pg_guard]
unsafe extern "C-unwind" fn refresh(call: FunctionCallInfo) {
    // SAFETY: the caller's promise.
    let function = unsafe { plpgsql::Compiled::of(call) };
    let turn = TURN.load(Relaxed);
    let last = COMPILED.with_borrow(|all| all.get(&function.address()).copied());
    if last.is_some_and(|last| last.turn == turn) {
        return;
    }
    let environment = Some(environment());
    // An unknown function was compiled just now, or else by its creation.
    if last.map_or(HAS_CREATED.load(Relaxed), |last| last.environment != environment) {
        function.invalidate();
    }
    COMPILED.with_borrow_mut(|all| all.insert(function.address(), Use { environment, turn }));
}

/// An expression is about to call a function. From PostgreSQL 18 on, one in SQL keeps its plans too. The server makes them
/// again for another `search_path`, but not for the settings by which it has read their literals.
pub(super) fn before_use(function: Function) {
    let is_in_sql = function.is_interpreted() && function.procedural_language().is_none();
    if !is_in_sql || server::version_number() < 180_000 {
        return;
    }
    let turn = TURN.load(Relaxed);
    let last = SQL_FUNCTIONS.with_borrow(|all| all.get(&function.oid).copied());
    if last.is_some_and(|last| last.turn == turn) {
        return;
    }
    let environment = Some(statements::parse_digest());
    if last.is_some_and(|last| last.environment != environment) {
        // SAFETY: it only marks plans, as an invalidation message can at any time.
        unsafe { pg_sys::ResetPlanCache() };
    }
    SQL_FUNCTIONS.with_borrow_mut(|all| all.insert(function.oid, Use { environment, turn }));
}
