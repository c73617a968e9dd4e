//! The hidden setting by which a router or a command names its version, and is refused if that is too old.
#![allow(unsafe_code)]

use std::ffi::{CStr, CString, c_char, c_void};

use pg_ha_model::{TooOld, require_release};
use pgrx::guc::{GucContext, GucFlags, GucRegistry, GucSetting};
use pgrx::{PgSqlErrorCode, pg_guard, pg_sys};

static CLIENT_VERSION: GucSetting<Option<CString>> = GucSetting::<Option<CString>>::new(Some(c""));

/// Whether the session's client has named a version.
pub(crate) fn is_named() -> bool {
    CLIENT_VERSION.get().is_some_and(|version| !version.is_empty())
}

pub(super) fn define() {
    // SAFETY: the hook is guarded, and changes neither the value nor `extra`.
    unsafe {
        GucRegistry::define_string_guc_with_hooks(
            c"pg_ha.client_version",
            c"Names the version of the router or command that has opened this session.",
            c"",
            &CLIENT_VERSION,
            GucContext::Userset,
            GucFlags::NO_SHOW_ALL,
            Some(check_version),
            None,
            None,
        );
    }
}

#[pg_guard]
unsafe extern "C-unwind" fn check_version(
    value: *mut *mut c_char,
    _extra: *mut *mut c_void,
    _source: pg_sys::GucSource::Type,
) -> bool {
    // SAFETY: the server passes a pointer to null or to a zero-terminated string.
    let version = unsafe {
        (*value)
            .as_ref()
            .map(|text| CStr::from_ptr(text).to_string_lossy())
    };
    let Err(error) = require_release("the router or command", &version.unwrap_or_default()) else {
        return true;
    };
    // SAFETY: variables of this process, which the server reads before it resets the memory context.
    unsafe {
        pg_sys::GUC_check_errcode(PgSqlErrorCode::ERRCODE_OBJECT_NOT_IN_PREREQUISITE_STATE as i32);
        pg_sys::GUC_check_errmsg_string = server_copy(&error.to_string());
        pg_sys::GUC_check_errdetail_string = server_copy(TooOld::DETAIL);
        pg_sys::GUC_check_errhint_string = server_copy(&TooOld::hint());
    }
    false
}

/// A copy in the current memory context.
fn server_copy(text: &str) -> *mut c_char {
    let text = CString::new(text).unwrap_or_default();
    // SAFETY: the text is zero-terminated.
    unsafe { pg_sys::pstrdup(text.as_ptr()) }
}
