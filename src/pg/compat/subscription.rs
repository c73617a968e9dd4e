//! The connections of PostgreSQL's own subscriptions, whose strings pg_ha can complete.

use std::ffi::{CStr, CString, c_char};
use std::sync::OnceLock;

use pg_ha_model::raw_text;
use pgrx::pg_guard;
use pgrx::pg_sys::{self, WalReceiverConn};

/// Returns the string to connect with instead, if any.
type Completion = fn(&str) -> Option<String>;

static COMPLETION: OnceLock<Completion> = OnceLock::new();
/// The function of `libpqwalreceiver`.
static ORIGINAL: OnceLock<pg_sys::walrcv_connect_fn> = OnceLock::new();

/// Lets `completion` see the connection strings that a superuser has given to subscriptions. For the postmaster, whose
/// children inherit that.
pub(crate) fn complete_with(completion: Completion) {
    if COMPLETION.set(completion).is_err() {
        return;
    }
    // SAFETY: the library points the variable at its table of functions when it is first loaded, and a later load does
    // nothing. The copy of that table is never freed.
    unsafe {
        pg_sys::load_file(c"$libdir/libpqwalreceiver".as_ptr(), false);
        let mut functions = *pg_sys::WalReceiverFunctions;
        ORIGINAL.get_or_init(|| functions.walrcv_connect);
        functions.walrcv_connect = Some(connect);
        pg_sys::WalReceiverFunctions = Box::leak(Box::new(functions));
    }
}

/// Has no destructors, since an ERROR of the original jumps over it.
unsafe extern "C-unwind" fn connect(
    conninfo: *const c_char,
    #[cfg(not(any(feature = "pg15", feature = "pg16")))] replication: bool,
    logical: bool,
    #[cfg(not(feature = "pg15"))] must_use_password: bool,
    application: *const c_char,
    error: *mut *mut c_char,
) -> *mut WalReceiverConn {
    // From 16 on other roles can create subscriptions too. They must use a password, and it must be their own.
    #[cfg(feature = "pg15")]
    let must_use_password = false;
    let Some(Some(original)) = ORIGINAL.get() else {
        return std::ptr::null_mut();
    };
    // SAFETY: the server's own arguments, and a string in the current memory context.
    unsafe {
        let is_eligible = logical && !must_use_password;
        original(
            if is_eligible {
                completed(conninfo)
            } else {
                conninfo
            },
            #[cfg(not(any(feature = "pg15", feature = "pg16")))]
            replication,
            logical,
            #[cfg(not(feature = "pg15"))]
            must_use_password,
            application,
            error,
        )
    }
}

/// # Safety
/// `conninfo` is a C string.
#[pg_guard]
unsafe extern "C-unwind" fn completed(conninfo: *const c_char) -> *const c_char {
    // SAFETY: promised by the caller.
    let given = raw_text::decode(unsafe { CStr::from_ptr(conninfo) }.to_bytes());
    let whole = COMPLETION.get().and_then(|complete| complete(&given));
    match whole.and_then(|whole| CString::new(raw_text::encode(&whole)).ok()) {
        // SAFETY: copies up to the zero byte.
        Some(whole) => unsafe { pg_sys::pstrdup(whole.as_ptr()) },
        None => conninfo,
    }
}
