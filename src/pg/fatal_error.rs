//! The error that ends a worker: a FATAL, or an ERROR or panic that nothing caught. The server only logs it; this hands it
//! to the worker, which can then show it in `last_error`.

use std::cell::{Cell, RefCell};
use std::ffi::{CStr, c_char, c_int};

use pgrx::pg_sys::elog::PgLogLevel;
use pgrx::pg_sys::errcodes::PgSqlErrorCode;
use pgrx::{pg_guard, pg_sys};

use super::bgworker::{self, Caught};
use super::{encoding, server};

pub(crate) struct FatalError {
    pub(crate) error: Caught,
    /// The worker was in the middle of a transaction.
    pub(crate) in_transaction: bool,
}

impl FatalError {
    /// Whether a signal ended the worker: pg_terminate_backend, the supervisor or the postmaster.
    pub(crate) fn is_termination(&self) -> bool {
        self.error.sqlstate == PgSqlErrorCode::ERRCODE_ADMIN_SHUTDOWN
    }
}

type Handler = Box<dyn FnOnce(FatalError)>;

thread_local! {
    static PREVIOUS_HOOK: Cell<pg_sys::emit_log_hook_type> = const { Cell::new(None) };
    static HANDLER: RefCell<Option<Handler>> = const { RefCell::new(None) };
    static ERROR: RefCell<Option<FatalError>> = const { RefCell::new(None) };
}

/// Has `handler` run while this worker exits with an error, unless the server is stopping. Call it once. If the worker is
/// connected to its database by then, the handler may abort the open transaction and run one of its own.
pub(crate) fn on_exit(handler: impl FnOnce(FatalError) + 'static) {
    HANDLER.set(Some(Box::new(handler)));
    // SAFETY: this process's own hook.
    unsafe {
        PREVIOUS_HOOK.set(pg_sys::emit_log_hook);
        pg_sys::emit_log_hook = Some(on_emit_log);
    }
    bgworker::at_exit(run_handler, 0);
}

fn run_handler(_: usize) {
    if let (Some(error), Some(handler)) = (ERROR.take(), HANDLER.take())
        && !(error.is_termination() && server::is_stopping())
    {
        handler(error);
    }
}

/// An ERROR that is caught is never logged, so every one that comes here ends the worker.
#[pg_guard]
unsafe extern "C-unwind" fn on_emit_log(data: *mut pg_sys::ErrorData) {
    // SAFETY: the server passes the message that it is about to write, whose texts are null or zero-terminated. The
    // previous hook is called as the server would.
    unsafe {
        if let Some(previous) = PREVIOUS_HOOK.get() {
            pg_sys::ffi::pg_guard_ffi_boundary(|| previous(data));
        }
        if (*data).elevel < PgLogLevel::ERROR as c_int || ERROR.with_borrow(Option::is_some) {
            return;
        }
        let text = |text: *const c_char| {
            (!text.is_null()).then(|| encoding::decode(CStr::from_ptr(text).to_bytes()))
        };
        ERROR.set(Some(FatalError {
            error: Caught {
                sqlstate: PgSqlErrorCode::from((*data).sqlerrcode),
                message: text((*data).message).unwrap_or_default(),
                detail: text((*data).detail),
                hint: text((*data).hint),
            },
            in_transaction: bgworker::is_in_transaction(),
        }));
    }
}
