//! Notifications, as `NOTIFY` raises them.

use std::ffi::c_char;

use pgrx::pg_sys::{self, ffi::pg_guard_ffi_boundary};

use super::utility::Statement;
use super::{datum, encoding};

// Exported by the server and not bound by pgrx.
unsafe extern "C-unwind" {
    fn Async_Notify(channel: *const c_char, payload: *const c_char);
}

/// Notifies the listeners of a channel when the transaction commits.
pub(crate) fn raise(channel: &str, payload: &str) {
    let [channel, payload] = [channel, payload].map(|text| encoding::c_string(text).unwrap_or_default());
    // SAFETY: in a transaction; both texts are checked and copied.
    unsafe {
        pg_guard_ffi_boundary(|| Async_Notify(channel.as_ptr(), payload.as_ptr()));
    }
}

/// The fraction of the server's queue that is in use. A commit that finds it full fails.
pub(crate) fn queue_usage() -> f64 {
    // SAFETY: the function has no argument, and returns a float8.
    unsafe { pgrx::direct_function_call(pg_sys::pg_notification_queue_usage, &[]) }.unwrap_or_default()
}

/// The channel and payload of a `NOTIFY`.
pub(crate) fn of(statement: &Statement) -> Option<(String, String)> {
    let notify = statement.node::<pg_sys::NotifyStmt>()?;
    // SAFETY: the grammar gives a name, and a string or null.
    let text = |text: *mut c_char| (!text.is_null()).then(|| unsafe { datum::identifier(text) });
    Some((
        text(notify.conditionname)?,
        text(notify.payload).unwrap_or_default(),
    ))
}
