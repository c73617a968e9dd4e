//! A condition variable in shared memory, on which sessions wait for a worker.

use std::cell::UnsafeCell;
use std::time::Duration;

use pgrx::pg_sys;

use super::latch;

/// A condition variable in shared memory. It must be [`Condition::initialize`]d: unlike the rest of our shared memory,
/// its zero is not valid.
#[repr(C)]
pub(crate) struct Condition(UnsafeCell<pg_sys::ConditionVariable>);

// SAFETY: the server's functions change it under its own spinlock.
unsafe impl Sync for Condition {}

impl Condition {
    /// Call it before any process can use the variable.
    pub(crate) fn initialize(&self) {
        // SAFETY: it only sets the fields.
        unsafe { pg_sys::ConditionVariableInit(self.0.get()) };
    }

    pub(crate) fn wake_all(&self) {
        // SAFETY: an initialized variable.
        unsafe { pg_sys::ConditionVariableBroadcast(self.0.get()) };
    }

    /// Waits for [`Self::wake_all`], at most `timeout`. The first call returns at once, so test the condition between
    /// calls, and end with [`Self::stop_waiting`]. Raises what CHECK_FOR_INTERRUPTS raises.
    pub(crate) fn wait(&self, timeout: Duration, wait_event: u32) {
        // SAFETY: an initialized variable; an abort or exit takes this process off its list.
        unsafe {
            pg_sys::ConditionVariableTimedSleep(self.0.get(), latch::milliseconds(timeout), wait_event)
        };
    }

    /// Has the next [`Self::wake_all`] set this process's latch. Test the condition afterwards, and end with
    /// [`Self::stop_waiting`].
    pub(crate) fn listen(&self) {
        // SAFETY: an initialized variable; an abort or exit takes this process off its list.
        unsafe { pg_sys::ConditionVariablePrepareToSleep(self.0.get()) };
    }

    pub(crate) fn stop_waiting(&self) {
        // SAFETY: does nothing unless this process is on a list.
        unsafe { pg_sys::ConditionVariableCancelSleep() };
    }
}
