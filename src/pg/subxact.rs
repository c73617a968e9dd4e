//! Work that may fail while the transaction around it goes on.

use pgrx::pg_sys;

use super::bgworker::{self, Caught};

/// Runs work in a subtransaction. On an error nothing of it is left, and the transaction around it is as it was; what
/// the work opened, and did not close, is closed.
///
/// # Errors
/// What was raised, or what the work itself returned as an error.
pub(crate) fn run<T, E>(work: impl FnOnce() -> Result<T, E>) -> Result<Result<T, E>, Caught> {
    // SAFETY: in a transaction; as PL/pgSQL's blocks with EXCEPTION do it: memory context and resource owner are the
    // caller's again.
    unsafe {
        let (memory, owner) = (pg_sys::CurrentMemoryContext, pg_sys::CurrentResourceOwner);
        pg_sys::BeginInternalSubTransaction(core::ptr::null());
        pg_sys::MemoryContextSwitchTo(memory);
        let outcome = bgworker::catch_within(work);
        if let Ok(Ok(_)) = outcome {
            pg_sys::ReleaseCurrentSubTransaction();
        } else {
            pg_sys::RollbackAndReleaseCurrentSubTransaction();
        }
        pg_sys::MemoryContextSwitchTo(memory);
        pg_sys::CurrentResourceOwner = owner;
        outcome
    }
}
