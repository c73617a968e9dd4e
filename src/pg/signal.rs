//! Signals: deferring one, and the few things that a handler may do. Only [`DeferrableSignal::intercept`] must not be called
//! in a handler.

use std::ffi::{c_int, c_void};
use std::sync::OnceLock;
use std::sync::atomic::Ordering::SeqCst;
use std::sync::atomic::{AtomicBool, AtomicU64};

use pgrx::pg_sys;

use super::compat;

type Handler = unsafe extern "C-unwind" fn(c_int);
/// A handler that was installed with `SA_SIGINFO`.
type InformedHandler = unsafe extern "C-unwind" fn(c_int, *mut libc::siginfo_t, *mut c_void);

/// The size of `siginfo_t`, in words.
const INFO_WORDS: usize = size_of::<libc::siginfo_t>() / size_of::<u64>();

/// By number, the signals whose original handler is an [`InformedHandler`], each with our own handler.
static INFORMED: [OnceLock<(&DeferrableSignal, Handler)>; 32] = [const { OnceLock::new() }; 32];

#[derive(Clone, Copy)]
enum Original {
    Plain(Handler),
    Informed(InformedHandler),
}

/// A signal whose handler runs only when we say so. That handler may be the server's, or another extension's in its worker.
pub(crate) struct DeferrableSignal {
    number: c_int,
    original: OnceLock<Original>,
    /// The last `siginfo_t`, for an [`InformedHandler`].
    info: [AtomicU64; INFO_WORDS],
    is_deferred: AtomicBool,
}

impl DeferrableSignal {
    pub(crate) const fn new(number: c_int) -> DeferrableSignal {
        DeferrableSignal {
            number,
            original: OnceLock::new(),
            info: [const { AtomicU64::new(0) }; INFO_WORDS],
            is_deferred: AtomicBool::new(false),
        }
    }

    /// Puts `handler` in front of the present one. A signal without an ordinary handler is left alone. `pqsignal()` would
    /// not do, because from PostgreSQL 18 on it does not return the old handler.
    ///
    /// # Safety
    /// `handler` is fit to run as a signal handler.
    pub(crate) unsafe fn intercept(&'static self, handler: Handler) {
        // SAFETY: the structure outlives both calls. SA_SIGINFO tells which arguments the function at its address has.
        unsafe {
            let mut action: libc::sigaction = std::mem::zeroed();
            if libc::sigaction(self.number, std::ptr::null(), &raw mut action) != 0
                || matches!(action.sa_sigaction, libc::SIG_DFL | libc::SIG_IGN)
            {
                return;
            }
            let (original, replacement) = if action.sa_flags & libc::SA_SIGINFO == 0 {
                let original = std::mem::transmute::<libc::sighandler_t, Handler>(action.sa_sigaction);
                (Original::Plain(original), handler as libc::sighandler_t)
            } else if compat::HANDLERS_TAKE_SENDER
                && let Some(entry) = INFORMED.get(self.number as usize)
            {
                entry.get_or_init(|| (self, handler));
                let original =
                    std::mem::transmute::<libc::sighandler_t, InformedHandler>(action.sa_sigaction);
                (
                    Original::Informed(original),
                    keep_info as InformedHandler as libc::sighandler_t,
                )
            } else {
                return;
            };
            if self.original.set(original).is_ok() {
                action.sa_sigaction = replacement;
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
        match self.original.get() {
            // SAFETY: a handler of this signal, which may run at any moment.
            Some(Original::Plain(original)) => unsafe { original(self.number) },
            Some(Original::Informed(original)) => {
                let mut info = self.info.each_ref().map(|word| word.load(SeqCst));
                // SAFETY: as above. The words are a copy of a `siginfo_t`, and the server's handler ignores the context.
                unsafe { original(self.number, info.as_mut_ptr().cast(), std::ptr::null_mut()) };
            }
            None => {}
        }
    }

    /// Runs the original handler if the signal has been deferred.
    pub(crate) fn deliver_deferred(&self) {
        if self.is_deferred.swap(false, SeqCst) {
            self.deliver();
        }
    }
}

/// Notes who has sent a signal, and calls our handler of it.
unsafe extern "C-unwind" fn keep_info(number: c_int, info: *mut libc::siginfo_t, _context: *mut c_void) {
    let Some((signal, handler)) = INFORMED.get(number as usize).and_then(OnceLock::get) else {
        return;
    };
    // SAFETY: the kernel passes a whole `siginfo_t`, and the handler was given for this signal.
    unsafe {
        for (word, value) in signal.info.iter().zip(info.cast::<[u64; INFO_WORDS]>().read()) {
            word.store(value, SeqCst);
        }
        handler(number);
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
