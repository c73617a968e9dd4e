//! Latches: waking other workers, and waiting without blocking signals or interrupts.

use std::convert::Infallible;
use std::sync::atomic::AtomicPtr;
use std::sync::atomic::Ordering::SeqCst;
use std::time::{Duration, Instant};

use pgrx::pg_sys;

/// Wakes the worker with this process id: SIGUSR1's handler sets its latch. Does nothing for 0.
pub(crate) fn wake(pid: i32) {
    signal(pid, libc::SIGUSR1);
}

/// A place in shared memory for a process's latch. Setting that costs less than [`wake`], and nothing while it is busy.
#[repr(C)]
pub(crate) struct SharedLatch(AtomicPtr<pg_sys::Latch>);

impl SharedLatch {
    /// Enters the latch of this worker.
    pub(crate) fn own(&self) {
        // SAFETY: a worker has its process entry from its start.
        self.0
            .store(unsafe { &raw mut (*pg_sys::MyProc).procLatch }, SeqCst);
    }

    pub(crate) fn disown(&self) {
        self.0.store(core::ptr::null_mut(), SeqCst);
    }

    pub(crate) fn has_owner(&self) -> bool {
        !self.0.load(SeqCst).is_null()
    }

    pub(crate) fn set(&self) {
        let latch = self.0.load(SeqCst);
        if !latch.is_null() {
            // SAFETY: process entries are never freed, and have the same address in all processes.
            unsafe { pg_sys::SetLatch(latch) };
        }
    }
}

/// Runs `work`, which must end by itself, and only then acts on a request to cancel or terminate.
pub(crate) fn uninterrupted<T>(work: impl FnOnce() -> T) -> T {
    // SAFETY: HOLD_INTERRUPTS() and RESUME_INTERRUPTS(), on the backend's only thread. An ERROR resets the counter.
    unsafe { pg_sys::InterruptHoldoffCount += 1 };
    let result = work();
    // SAFETY: as above.
    unsafe { pg_sys::InterruptHoldoffCount = pg_sys::InterruptHoldoffCount.saturating_sub(1) };
    result
}

/// The SIGUSR1 handler that makes [`wake`] work in a worker to which the server sends no such signals.
pub(crate) unsafe extern "C-unwind" fn on_wake(_signal: libc::c_int) {
    unsafe extern "C-unwind" {
        // pgrx wraps it in a function that guards against errors, which cannot be called here.
        fn SetLatch(latch: *mut pg_sys::Latch);
    }
    // SAFETY: made for signal handlers; what it may change of the interrupted code is given back.
    unsafe {
        let errno = *libc::__errno_location();
        SetLatch(pg_sys::MyLatch);
        *libc::__errno_location() = errno;
    }
}

/// Sends SIGTERM to the worker with this process id. Does nothing for 0.
pub(crate) fn terminate(pid: i32) {
    signal(pid, libc::SIGTERM);
}

/// Lets a stopped process continue, so that it handles the signals that it has received.
pub(crate) fn resume(pid: i32) {
    signal(pid, libc::SIGCONT);
}

/// Cancels the statement of the session with this process id.
pub(crate) fn cancel(pid: i32) {
    signal(pid, libc::SIGINT);
}

fn signal(pid: i32, signal: i32) {
    if pid > 0 {
        // SAFETY: kill has no memory effects; the id comes from shared memory, where its owner clears it before it
        // exits, and the server resets that memory when a process dies without doing so.
        unsafe { libc::kill(pid, signal) };
    }
}

/// Waits for this process's latch, at most `timeout`, and resets it. Exits the process if the postmaster died;
/// raises what CHECK_FOR_INTERRUPTS raises.
pub(crate) fn wait(timeout: Duration) {
    wait_quietly(timeout, pg_sys::PG_WAIT_EXTENSION);
    pgrx::check_for_interrupts();
}

/// As [`wait`], but leaves interrupts pending. `what` is the wait event.
pub(crate) fn wait_quietly(timeout: Duration, what: u32) {
    let events = pg_sys::WL_LATCH_SET | pg_sys::WL_TIMEOUT | pg_sys::WL_EXIT_ON_PM_DEATH;
    // SAFETY: MyLatch is this process's own latch, valid for its life.
    unsafe {
        let occurred = pg_sys::WaitLatch(pg_sys::MyLatch, events as i32, milliseconds(timeout), what) as u32;
        if occurred & pg_sys::WL_LATCH_SET != 0 {
            pg_sys::ResetLatch(pg_sys::MyLatch);
        }
    }
}

/// As [`wait_quietly`], for a transaction that has committed. False if the postmaster has died: an exit would try to abort
/// the transaction, and panic.
pub(crate) fn wait_after_commit(timeout: Duration, what: u32) -> bool {
    let events = pg_sys::WL_LATCH_SET | pg_sys::WL_TIMEOUT | pg_sys::WL_POSTMASTER_DEATH;
    // SAFETY: MyLatch is this process's own latch, valid for its life.
    unsafe {
        let occurred = pg_sys::WaitLatch(pg_sys::MyLatch, events as i32, milliseconds(timeout), what) as u32;
        pg_sys::ResetLatch(pg_sys::MyLatch);
        occurred & pg_sys::WL_POSTMASTER_DEATH == 0
    }
}

/// A timeout in the range that the server's wait functions accept.
pub(super) fn milliseconds(timeout: Duration) -> i64 {
    i64::try_from(timeout.as_millis())
        .unwrap_or(i64::MAX)
        .min(i64::from(i32::MAX))
}

/// A pause in a retry loop of an ordinary session: interruptible, and ends early when the latch is set.
pub(crate) fn pause(timeout: Duration) {
    wait(timeout);
}

/// Polls for at most `limit`, often at first. Returns whether `is_done` has returned true.
pub(crate) fn try_poll<E>(limit: Duration, mut is_done: impl FnMut() -> Result<bool, E>) -> Result<bool, E> {
    let started = Instant::now();
    while !is_done()? {
        let waited = started.elapsed();
        if waited >= limit {
            return Ok(false);
        }
        let interval = (waited / 8).min(Duration::from_millis(20)).min(limit - waited);
        pause(interval.max(Duration::from_millis(1)));
    }
    Ok(true)
}

/// [`try_poll`] for a condition that cannot fail.
pub(crate) fn poll(limit: Duration, mut is_done: impl FnMut() -> bool) -> bool {
    let Ok(is_done) = try_poll::<Infallible>(limit, || Ok(is_done()));
    is_done
}
