//! The wrappers of the built-in functions that create, write and remove large objects.
//!
//! Drivers call those functions through the fast-path protocol, which no hook sees with its arguments. A backend installs
//! the wrappers in its own memory once it finds that its database replicates large objects. The wrappers are not guarded: an
//! ERROR of the original jumps over their frames, which have nothing to drop.
#![allow(unsafe_code)]

use std::cell::RefCell;
use std::sync::OnceLock;

use pgrx::pg_guard;
use pgrx::pg_sys::{self, Datum, FunctionCallInfo, Oid};

use super::{capture, chunks};
use crate::pg::builtin::large_object::{
    CREAT, CREATE, EXPORT, FROM_BYTEA, GET, GET_FRAGMENT, IMPORT, IMPORT_WITH_OID, OPEN, PUT, TRUNCATE,
    TRUNCATE64, UNLINK, WRITE,
};
use crate::pg::builtin::{self, Function, original, pass_on};
use crate::pg::compat::session::READ_ONLY_COVERS_LARGE_OBJECTS;
use crate::pg::error::{Report, SqlResult, or_raise};
use crate::pg::utility::{AfterStep, Statement};
use crate::pg::{large_object as native, server, session};

const WRAPPERS: [(u32, Function); 11] = [
    (CREAT, create::<CREAT>),
    (CREATE, create::<CREATE>),
    (FROM_BYTEA, create::<FROM_BYTEA>),
    (IMPORT, create::<IMPORT>),
    (IMPORT_WITH_OID, create::<IMPORT_WITH_OID>),
    (OPEN, open),
    (WRITE, change::<WRITE>),
    (TRUNCATE, change::<TRUNCATE>),
    (TRUNCATE64, change::<TRUNCATE64>),
    (PUT, change::<PUT>),
    (UNLINK, change::<UNLINK>),
];

/// The outcome of the installation.
static INSTALLED: OnceLock<Result<(), String>> = OnceLock::new();

thread_local! {
    /// The object that each descriptor was last opened for. The server keeps its own list private.
    static OPENED: RefCell<Vec<Oid>> = const { RefCell::new(Vec::new()) };
}

/// Installs the wrappers, unless this process has them.
pub(crate) fn install() -> SqlResult<()> {
    // SAFETY: each wrapper passes its call on.
    let installed =
        INSTALLED.get_or_init(|| unsafe { builtin::wrap(&WRAPPERS) }.map_err(|error| error.to_string()));
    installed.clone().map_err(|reason| {
        report!(ERRCODE_FEATURE_NOT_SUPPORTED, "cannot replicate large objects from this server")
        .detail(format!("pg_ha could not wrap the large object functions: {reason}."))
        .hint("Let the server read /proc/self/maps and call mprotect(), and restart it. Or call ha.replicate_large_objects(false).")
    })
}

/// Whether [`expect_fast_path`] may have anything to do. Raises nothing.
#[inline]
pub(crate) fn may_be_missing() -> bool {
    chunks::known_replicated() != Some(false) && INSTALLED.get().is_none()
}

/// A fast-path call finds its function before any hook runs, so the wrappers must be there earlier. A failure is
/// reported by the first call that needs them.
#[pg_guard]
pub(crate) extern "C-unwind" fn expect_fast_path() {
    if INSTALLED.get().is_none() && !server::in_recovery() && chunks::is_replicated() {
        let _ = install();
    }
}

/// Whether a query may be a driver's search for the functions, which [`expect_fast_path`] should follow. Raises nothing.
#[inline]
pub(crate) fn may_look_up(plan: &pg_sys::PlannedStmt) -> bool {
    // SAFETY: a plan's `relationOids` is null or a list of OIDs.
    unsafe { plan.relationOids.as_ref() }.is_some_and(|list| {
        // SAFETY: the list has that many cells.
        let oid = |index| unsafe { (*list.elements.add(index)).oid_value };
        (0..list.length as usize).any(|index| oid(index) == pg_sys::ProcedureRelationId)
    })
}

/// The feature of the utility hook. A descriptor is of use only in a transaction block.
pub(crate) fn before_utility(statement: &mut Statement) -> Option<AfterStep> {
    use pg_sys::TransactionStmtKind::{TRANS_STMT_BEGIN, TRANS_STMT_START};
    if matches!(
        statement.node::<pg_sys::TransactionStmt>()?.kind,
        TRANS_STMT_BEGIN | TRANS_STMT_START
    ) {
        expect_fast_path();
    }
    None
}

/// Whether the server's own function will raise its error for a read-only transaction.
fn will_be_refused() -> bool {
    READ_ONLY_COVERS_LARGE_OBJECTS && session::is_read_only()
}

fn too_late() -> Report {
    report!(
        ERRCODE_T_R_SERIALIZATION_FAILURE,
        "replication of large objects was switched on during this transaction"
    )
    .detail("The change would not reach the other nodes.")
    .hint("Retry the transaction.")
}

/// Whether this function changes large objects.
#[inline]
pub(crate) fn is_writer(function: Oid) -> bool {
    matches!(
        function.to_u32(),
        CREAT | CREATE | FROM_BYTEA | IMPORT | IMPORT_WITH_OID | WRITE | TRUNCATE | TRUNCATE64 | PUT | UNLINK
    )
}

/// Whether this function opens or reads a large object by its OID.
#[inline]
pub(crate) fn is_reader(function: Oid) -> bool {
    matches!(function.to_u32(), OPEN | GET | GET_FRAGMENT | EXPORT)
}

/// A query or a fast-path request is about to call a function.
#[inline]
pub(crate) fn function_called(function: Oid) {
    if !(is_writer(function) || function.to_u32() == OPEN) || !capture::is_active() {
        return;
    }
    let is_bypassed = INSTALLED.get().is_none() && native::is_fast_path_call();
    match install() {
        Err(error) if is_writer(function) => error.raise(),
        Ok(()) if is_bypassed && is_writer(function) => too_late().raise(),
        // Compiled expressions would bypass the wrappers.
        _ => native::disable_jit(),
    }
}

/// # Safety
/// The call has that many arguments. All the functions are strict.
unsafe fn argument(call: FunctionCallInfo, index: usize) -> Datum {
    // SAFETY: the array has an element for each argument of the call.
    unsafe { (*(*call).args.as_ptr().add(index)).value }
}

fn as_oid(datum: Datum) -> Oid {
    Oid::from(datum.value() as u32)
}

unsafe extern "C-unwind" fn open(call: FunctionCallInfo) -> Datum {
    // SAFETY: a call of lo_open(oid, integer).
    let (object, result) = unsafe { (as_oid(argument(call, 0)), pass_on::<OPEN>(call)) };
    if let Ok(descriptor) = usize::try_from(result.value() as i32) {
        OPENED.with_borrow_mut(|opened| {
            opened.resize(opened.len().max(descriptor + 1), Oid::INVALID);
            opened[descriptor] = object;
        });
    }
    result
}

unsafe extern "C-unwind" fn change<const FUNCTION: u32>(call: FunctionCallInfo) -> Datum {
    // SAFETY: a call of that function, whose first argument is an OID or a descriptor.
    unsafe {
        before_change(argument(call, 0), !matches!(FUNCTION, PUT | UNLINK));
        pass_on::<FUNCTION>(call)
    }
}

#[pg_guard]
extern "C-unwind" fn before_change(target: Datum, is_descriptor: bool) {
    if !capture::is_active() || will_be_refused() {
        return;
    }
    let object = if is_descriptor {
        let descriptor = target.value() as i32;
        native::require_open(descriptor);
        let opened = OPENED.with_borrow(|opened| opened.get(descriptor as usize).copied());
        opened.filter(|object| *object != Oid::INVALID)
    } else {
        Some(as_oid(target))
    };
    match object {
        Some(object) => or_raise(capture::before_change(object, is_descriptor)),
        None => too_late().raise(),
    }
}

/// The object access hook reports the new object.
unsafe extern "C-unwind" fn create<const FUNCTION: u32>(call: FunctionCallInfo) -> Datum {
    // SAFETY: a call of that function.
    unsafe {
        let asked = match FUNCTION {
            CREATE | FROM_BYTEA => as_oid(argument(call, 0)),
            IMPORT_WITH_OID => as_oid(argument(call, 1)),
            _ => Oid::INVALID,
        };
        match before_create(asked) {
            Oid::INVALID => pass_on::<FUNCTION>(call),
            chosen => create_as(FUNCTION, call, chosen.into()),
        }
    }
}

/// The OID to use instead of the server's choice; invalid if the call stays as it is.
#[pg_guard]
extern "C-unwind" fn before_create(asked: Oid) -> Oid {
    if asked != Oid::INVALID || !capture::is_active() || will_be_refused() {
        return Oid::INVALID;
    }
    or_raise(capture::choose_oid()).unwrap_or(Oid::INVALID)
}

/// Makes a new call, because the executor reuses the constant arguments of the given one for the next row.
///
/// # Safety
/// `call` is a call of this function.
#[pg_guard]
unsafe extern "C-unwind" fn create_as(function: u32, call: FunctionCallInfo, object: Datum) -> Datum {
    // SAFETY: each original gets the arguments of its signature.
    unsafe {
        let (function, first, second) = match function {
            CREAT | CREATE => return pg_sys::DirectFunctionCall1Coll(original(CREATE), Oid::INVALID, object),
            FROM_BYTEA => (FROM_BYTEA, object, argument(call, 1)),
            _ => (IMPORT_WITH_OID, argument(call, 0), object),
        };
        pg_sys::DirectFunctionCall2Coll(original(function), Oid::INVALID, first, second)
    }
}
