//! The function manager's hooks, and the ordered list of the features that they call.
//!
//! The server reports each call of a function that is `SECURITY DEFINER`, has a `SET` clause, or was selected here.

use std::cell::RefCell;
use std::sync::OnceLock;

use pgrx::pg_guard;
use pgrx::pg_sys::{self, FmgrHookEventType, Oid};

use super::idle_triggers;
use crate::logical::consistency::redirect as consistency;
use crate::pg::function::{self, Function};
use crate::pg::own_snapshot;
use crate::pg::scope::call::{self, Call};
use crate::router::session::{self, functions, process_state};

static PREVIOUS: OnceLock<(pg_sys::needs_fmgr_hook_type, pg_sys::fmgr_hook_type)> = OnceLock::new();

thread_local! {
    /// The calls in progress.
    static CALLS: RefCell<Vec<Call>> = const { RefCell::new(Vec::new()) };
}

/// Sets the hooks. Called once, in `_PG_init`.
pub(crate) fn register() {
    // SAFETY: in _PG_init, in a process with one thread; the hooks are functions of a library that is never unloaded.
    unsafe {
        if PREVIOUS.set((pg_sys::needs_fmgr_hook, pg_sys::fmgr_hook)).is_ok() {
            pg_sys::needs_fmgr_hook = Some(needs_call);
            pg_sys::fmgr_hook = Some(on_call);
        }
    }
}

/// The server does not inline a function for which this is true. Not guarded, since it is asked about every function.
unsafe extern "C-unwind" fn needs_call(function: Oid) -> bool {
    // SAFETY: the hook that was there before, with its own argument.
    let previous = |previous: unsafe extern "C-unwind" fn(Oid) -> bool| unsafe { previous(function) };
    !function::is_built_in(function)
        && (session::is_active() || call::is_watching() || consistency::may_apply())
        && is_selected(function)
        || PREVIOUS.get().and_then(|hooks| hooks.0).is_some_and(previous)
}

#[pg_guard]
extern "C-unwind" fn is_selected(oid: Oid) -> bool {
    process_state::before_call(oid)
        || call::is_watching() && Function::find(oid).is_some_and(call::must_see)
        || consistency::may_apply() && consistency::hides_calls(oid)
        || functions::must_see(oid)
}

#[pg_guard]
unsafe extern "C-unwind" fn on_call(
    event: FmgrHookEventType::Type,
    function: *mut pg_sys::FmgrInfo,
    private: *mut pg_sys::Datum,
) {
    if event != FmgrHookEventType::FHET_START {
        end_call(event == FmgrHookEventType::FHET_ABORT);
    }
    if let Some((_, Some(previous))) = PREVIOUS.get() {
        // SAFETY: the previous hook with the arguments that are meant for it.
        unsafe { pg_sys::ffi::pg_guard_ffi_boundary(|| previous(event, function, private)) };
    }
    // SAFETY: the server's record of the function that it calls.
    let oid = unsafe { (*function).fn_oid };
    match event {
        FmgrHookEventType::FHET_START => {
            // SAFETY: nothing else refers to the record during the hook.
            let record = unsafe { &mut *function };
            idle_triggers::before_call(record);
            functions::before_call(record);
            begin_call(oid);
        }
        FmgrHookEventType::FHET_END => process_state::after_call(oid),
        _ => {}
    }
}

/// The server reports no end of a call for which this raises an error, so nothing that can raise one comes after the first
/// step that is recorded.
fn begin_call(function: Oid) {
    // The server has not asked whether it must report a function that is SECURITY DEFINER or has a SET clause.
    process_state::before_call(function);
    let needs_renewal = own_snapshot::is_needed_by(function);
    let call = Call::begin(function);
    CALLS.with_borrow_mut(|calls| calls.push(call));
    own_snapshot::begin_call(needs_renewal);
}

fn end_call(has_failed: bool) {
    own_snapshot::end_call();
    if let Some(call) = CALLS.with_borrow_mut(Vec::pop) {
        call.end(has_failed);
    }
}
