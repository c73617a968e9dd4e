//! Errors and log lines in databases whose encoding is not UTF-8.
//!
//! pgrx passes Rust's UTF-8 to `ereport` as it is. It also gives a handler the server's error as UTF-8, with U+FFFD in
//! place of the other bytes.
//!
//! Both are repaired in one place: an error context callback at the bottom of the server's stack, which sees every
//! message as it is finished. It converts ours, and saves the bytes of errors for those that catch them.

use std::cell::RefCell;
use std::ffi::{CStr, CString, c_char, c_int, c_void};
use std::sync::OnceLock;

use pgrx::pg_sys::elog::PgLogLevel;
use pgrx::pg_sys::errcodes::PgSqlErrorCode;
use pgrx::{pg_guard, pg_sys};

use super::encoding;

/// The prefix of the function names in our messages: `Report` gives this one, and `log!` the module path.
pub(super) const OUR_FUNCTIONS: &str = "pg_ha";

/// A function that replaces one text of the message that is being finished.
type Setter = unsafe extern "C-unwind" fn(*const c_char, ...) -> c_int;

static PREVIOUS_HOOK: OnceLock<pg_sys::emit_log_hook_type> = OnceLock::new();

static mut CALLBACK: pg_sys::ErrorContextCallback = pg_sys::ErrorContextCallback {
    previous: std::ptr::null_mut(),
    callback: Some(on_message),
    arg: std::ptr::null_mut(),
};

thread_local! {
    /// Message, detail and hint of the last error, where they are not ASCII.
    static LAST_ERROR: RefCell<Vec<CString>> = const { RefCell::new(Vec::new()) };
}

/// Called once, in the postmaster. A session's first transaction installs the callback. The server empties the stack
/// after each error, then logs the error and aborts the transaction; either installs it again.
pub(crate) fn register() {
    // SAFETY: hooks are set while libraries are loaded, before any other process exists.
    unsafe {
        pg_sys::RegisterXactCallback(Some(on_transaction), std::ptr::null_mut());
        if PREVIOUS_HOOK.set(pg_sys::emit_log_hook).is_ok() {
            pg_sys::emit_log_hook = Some(on_emit_log);
        }
    }
}

/// Puts the callback at the bottom of the stack, unless it is there or not needed.
pub(super) fn install() {
    if encoding::is_utf8() {
        return;
    }
    let ours = &raw mut CALLBACK;
    // SAFETY: the entries of the stack are alive. Each is popped by restoring its `previous`, so ours stays.
    unsafe {
        let mut link = &raw mut pg_sys::error_context_stack;
        while !(*link).is_null() && *link != ours {
            link = &raw mut (**link).previous;
        }
        *link = ours;
    }
}

/// A message, detail or hint of the error that was just caught, given pgrx's copy of it.
pub(crate) fn original(copy: &str) -> String {
    saved_original(copy.as_bytes())
        .map_or_else(|| copy.to_owned(), |bytes| encoding::decode(bytes.as_bytes()))
}

fn saved_original(copy: &[u8]) -> Option<CString> {
    LAST_ERROR.with_borrow(|texts| {
        let same = |text: &&CString| text.to_string_lossy().as_bytes() == copy;
        texts.iter().find(same).cloned()
    })
}

unsafe extern "C-unwind" fn on_transaction(_event: pg_sys::XactEvent::Type, _argument: *mut c_void) {
    install();
}

unsafe extern "C-unwind" fn on_emit_log(data: *mut pg_sys::ErrorData) {
    // SAFETY: the server passes the message that it is about to write; the previous hook is called as the server would,
    // and this frame has nothing to drop.
    unsafe {
        if (*data).elevel == PgLogLevel::ERROR as c_int {
            install();
        }
        if let Some(Some(previous)) = PREVIOUS_HOOK.get() {
            previous(data);
        }
    }
}

#[pg_guard]
unsafe extern "C-unwind" fn on_message(_argument: *mut c_void) {
    unsafe extern "C-unwind" {
        fn geterrcode() -> c_int;
        fn in_error_recursion_trouble() -> bool;
        fn errmsg_internal(format: *const c_char, ...) -> c_int;
        fn errdetail_internal(format: *const c_char, ...) -> c_int;
        fn errhint(format: *const c_char, ...) -> c_int;
    }
    // SAFETY: a message is being finished, which these functions read and change. The copy is made outside the error's
    // own memory context, as the server requires, and not where allocating is forbidden or has just failed.
    unsafe {
        if pg_sys::CritSectionCount > 0
            || in_error_recursion_trouble()
            || geterrcode() == PgSqlErrorCode::ERRCODE_OUT_OF_MEMORY as c_int
        {
            return;
        }
        let context = pg_sys::MemoryContextSwitchTo(pg_sys::TopMemoryContext);
        let data = pg_sys::CopyErrorData();
        pg_sys::MemoryContextSwitchTo(context);
        let text = |text: *const c_char| (!text.is_null()).then(|| CStr::from_ptr(text));
        let is_ours =
            text((*data).funcname).is_some_and(|name| name.to_bytes().starts_with(OUR_FUNCTIONS.as_bytes()));
        let is_error = (*data).elevel >= PgLogLevel::ERROR as c_int;
        let fields: [(*mut c_char, Setter); 3] = [
            ((*data).message, errmsg_internal),
            ((*data).detail, errdetail_internal),
            ((*data).hint, errhint),
        ];
        let mut texts = Vec::new();
        for (field, replace) in fields {
            let Some(found) = text(field).filter(|found| !found.to_bytes().is_ascii()) else {
                continue;
            };
            let ours = found.to_str().ok().filter(|_| is_ours);
            let right = ours.and_then(|text| encoding::c_string(text).ok());
            if let Some(right) = &right {
                replace(c"%s".as_ptr(), right.as_ptr());
            }
            texts.push(right.unwrap_or_else(|| found.to_owned()));
        }
        pg_sys::FreeErrorData(data);
        if is_error && !texts.is_empty() {
            LAST_ERROR.set(texts);
        }
    }
}
