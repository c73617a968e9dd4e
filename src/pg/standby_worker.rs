//! Dynamic background workers that also run on a standby, and that their parent starts again and again.

use std::ptr::NonNull;

use pgrx::bgworkers::{BackgroundWorkerBuilder, BgWorkerStartTime};
use pgrx::pg_sys;

/// The handle of such a worker. Unlike pgrx's it is freed when dropped; the worker runs on.
pub(crate) struct StandbyWorker(NonNull<pg_sys::BackgroundWorkerHandle>);

impl StandbyWorker {
    /// Registers a worker that starts once the server accepts sessions. None: all worker slots are in use.
    pub(crate) fn start(kind: &str, function: &str, argument: usize) -> Option<StandbyWorker> {
        StandbyWorker::start_with(kind, function, argument, "")
    }

    /// The same, with a text that the worker finds as its `extra`.
    pub(crate) fn start_with(
        kind: &str,
        function: &str,
        argument: usize,
        extra: &str,
    ) -> Option<StandbyWorker> {
        let builder = BackgroundWorkerBuilder::new(kind)
            .set_type(kind)
            .set_library("pg_ha")
            .set_function(function)
            .set_argument(Some(pg_sys::Datum::from(argument)))
            .set_extra(extra)
            .enable_spi_access()
            // After enable_spi_access, which resets the start time.
            .set_start_time(BgWorkerStartTime::ConsistentState)
            .set_restart_time(None);
        let mut worker = pg_sys::BackgroundWorker::from(&builder);
        let mut handle = std::ptr::null_mut();
        // SAFETY: both pointers are valid for the call. The handle is allocated in a context that is never reset.
        unsafe {
            let before = pg_sys::MemoryContextSwitchTo(pg_sys::TopMemoryContext);
            pg_sys::RegisterDynamicBackgroundWorker(&mut worker, &mut handle);
            pg_sys::MemoryContextSwitchTo(before);
        }
        NonNull::new(handle).map(StandbyWorker)
    }

    /// Sets its latch, if it runs.
    pub(crate) fn wake(&self) {
        let mut pid = 0;
        // SAFETY: the handle is valid until this value is dropped.
        if unsafe { pg_sys::GetBackgroundWorkerPid(self.0.as_ptr(), &mut pid) }
            == pg_sys::BgwHandleStatus::BGWH_STARTED
        {
            super::latch::wake(pid);
        }
    }

    /// Whether it runs, or has yet to start.
    pub(crate) fn is_alive(&self) -> bool {
        let mut pid = 0;
        // SAFETY: the handle is valid until this value is dropped.
        let status = unsafe { pg_sys::GetBackgroundWorkerPid(self.0.as_ptr(), &mut pid) };
        status != pg_sys::BgwHandleStatus::BGWH_STOPPED
    }
}

impl Drop for StandbyWorker {
    fn drop(&mut self) {
        // SAFETY: allocated by the registration, and freed once.
        unsafe { pg_sys::pfree(self.0.as_ptr().cast()) };
    }
}
