//! The hook that runs when a client has been authenticated, or has failed to be.

use std::ffi::c_int;
use std::sync::OnceLock;

use pgrx::{pg_guard, pg_sys};

use crate::logical::output::holdback;
use crate::pg::error;
use crate::router::login;

type AuthenticationHook = Option<unsafe extern "C-unwind" fn(*mut pg_sys::Port, c_int)>;

unsafe extern "C" {
    #[link_name = "ClientAuthentication_hook"]
    static mut AUTHENTICATION_HOOK: AuthenticationHook;
}

static PREVIOUS_HOOK: OnceLock<AuthenticationHook> = OnceLock::new();

/// Called once, in `_PG_init`.
pub(crate) fn register() {
    // SAFETY: in _PG_init, in a process with one thread; the function is of a library that is never unloaded.
    unsafe {
        if PREVIOUS_HOOK.set(AUTHENTICATION_HOOK).is_ok() {
            AUTHENTICATION_HOOK = Some(on_authentication);
        }
    }
}

#[pg_guard]
unsafe extern "C-unwind" fn on_authentication(port: *mut pg_sys::Port, status: c_int) {
    if let Some(Some(previous)) = PREVIOUS_HOOK.get() {
        // SAFETY: the previous hook gets what this one got.
        unsafe { pg_sys::ffi::pg_guard_ffi_boundary(|| previous(port, status)) };
    }
    // SAFETY: the server passes this process's port.
    error::or_raise(unsafe { login::check_superuser(port, status == pg_sys::STATUS_OK as c_int) });
    holdback::install();
}
