//! The warnings that a worker's statement raises, for which it has no client.

use std::cell::RefCell;
use std::ffi::{CStr, c_char, c_int};

use pgrx::pg_sys::elog::PgLogLevel;
use pgrx::{PgSqlErrorCode, pg_sys};

use super::error::Report;
use super::{encoding, server};

thread_local! {
    static COLLECTED: RefCell<Option<Vec<Report>>> = const { RefCell::new(None) };
}

/// Ends the collection, also after an error.
struct Collecting;

impl Drop for Collecting {
    fn drop(&mut self) {
        COLLECTED.take();
    }
}

/// Runs work in the open transaction, and returns its warnings too. They are logged as well.
pub(crate) fn during<R>(work: impl FnOnce() -> R) -> (R, Vec<Report>) {
    let _collecting = Collecting;
    COLLECTED.set(Some(Vec::new()));
    // The log hook sees only what is logged.
    let result = server::with_settings(&[(c"log_min_messages", c"warning")], work);
    (result, COLLECTED.take().unwrap_or_default())
}

/// The part of the log hook.
///
/// # Safety
/// `data` is a message of the server's, whose texts are null or zero-terminated.
pub(crate) unsafe fn note(data: &pg_sys::ErrorData) {
    if data.elevel != PgLogLevel::WARNING as c_int {
        return;
    }
    COLLECTED.with_borrow_mut(|collected| {
        let Some(collected) = collected else { return };
        // SAFETY: the caller's promise.
        let [message, detail, hint] =
            [data.message, data.detail, data.hint].map(|field| unsafe { text(field) });
        let mut report = Report::new(PgSqlErrorCode::from(data.sqlerrcode), message.unwrap_or_default());
        if let Some(detail) = detail {
            report = report.detail(detail);
        }
        if let Some(hint) = hint {
            report = report.hint(hint);
        }
        collected.push(report);
    });
}

/// # Safety
/// `field` is null or zero-terminated.
unsafe fn text(field: *const c_char) -> Option<String> {
    // SAFETY: not null here, and copied at once.
    (!field.is_null()).then(|| encoding::decode(unsafe { CStr::from_ptr(field) }.to_bytes()))
}
