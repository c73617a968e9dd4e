//! Signals: deferring one, and the few things that a handler may do. Only [`DeferrableSignal::intercept`] must not be called
//! in a handler.

use std::ffi::c_int;
use std::sync::OnceLock;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::SeqCst;

use pgrx::pg_sys;

type Handler = unsafe extern "C-unwind" fn(c_int);

/// A signal whose handler runs only when we say so. That handler may be the server's, or another extension's in its worker.
pub(crate) struct DeferrableSignal {
    number: c_int,
    original: OnceLock<Handler>,
    is_deferred: AtomicBool,
}

impl DeferrableSignal {
    pub(crate) const fn new(number: c_int) -> DeferrableSignal {
        DeferrableSignal {
            number,
            original: OnceLock::new(),
            is_deferred: AtomicBool::new(false),
        }
    }

    /// Puts `handler` in front of the present one. A signal without an ordinary handler is left alone. `pqsignal()` would
    /// not do, because from PostgreSQL 18 on it does not return the old handler.
    ///
    /// # Safety
    /// `handler` is fit to run as a signal handler.
    pub(crate) unsafe fn intercept(&self, handler: Handler) {
        // SAFETY: the structure outlives both calls. Without SA_SIGINFO, its address is that of a function with one argument.
        unsafe {
            let mut action: libc::sigaction = std::mem::zeroed();
            if libc::sigaction(self.number, std::ptr::null(), &raw mut action) != 0
                || matches!(action.sa_sigaction, libc::SIG_DFL | libc::SIG_IGN)
                || action.sa_flags & libc::SA_SIGINFO != 0
            {
                return;
            }
            let original = std::mem::transmute::<libc::sighandler_t, Handler>(action.sa_sigaction);
            if self.original.set(original).is_ok() {
                action.sa_sigaction = handler as libc::sighandler_t;
                libc::sigaction(self.number, &raw const action, std::ptr::null_mut());
            }
        }
    }

    pub(crate) fn defer(&self) {
        self.is_deferred.store(true, SeqCst);
    }

    pub(crate) fn is_deferred(&self) -> bool {
        self.is_deferred.load(SeqCst)
    }

    /// Runs the original handler.
    pub(crate) fn deliver(&self) {
        if let Some(original) = self.original.get() {
            // SAFETY: a handler of this signal, which may run at any moment.
            unsafe { original(self.number) };
        }
    }

    /// Runs the original handler if the signal has been deferred.
    pub(crate) fn deliver_deferred(&self) {
        if self.is_deferred.swap(false, SeqCst) {
            self.deliver();
        }
    }
}

/// Writes a line to the server's standard error, without the prefix of a log message.
pub(crate) fn log(line: &str) {
    // SAFETY: reads so many bytes of the text.
    unsafe { libc::write(libc::STDERR_FILENO, line.as_ptr().cast(), line.len()) };
}

/// Does nothing if the postmaster has exited.
pub(crate) fn send_to_postmaster(signal: c_int) {
    // SAFETY: neither call has memory effects. The postmaster's id cannot be reused while it is this process's parent.
    unsafe {
        if libc::getppid() == pg_sys::PostmasterPid {
            libc::kill(pg_sys::PostmasterPid, signal);
        }
    }
}
