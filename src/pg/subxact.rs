//! Subtransactions: for work that may fail while the transaction goes on, and for rows that need their own `xmin`.

use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;

use pg_ha_replication::apply::quarantine::{ErrorClass, classify};
use pgrx::{PgSqlErrorCode as Code, pg_sys};

use super::bgworker::{self, Caught};
use super::error::{Report, or_raise};

/// The id of the current subtransaction. Those that start later have higher ones.
pub(crate) fn current() -> pg_sys::SubTransactionId {
    // SAFETY: reads this process's transaction state.
    unsafe { pg_sys::GetCurrentSubTransactionId() }
}

/// Runs work in a subtransaction. On an error nothing of it is left, and the transaction around it is as it was; what
/// the work opened, and did not close, is closed.
///
/// # Errors
/// The error that was raised, or the one that `work` returned.
pub(crate) fn run<T, E>(work: impl FnOnce() -> Result<T, E>) -> Result<Result<T, E>, Caught> {
    let subtransaction = Subtransaction::begin();
    let outcome = bgworker::catch_within(work);
    subtransaction.end(matches!(outcome, Ok(Ok(_))));
    outcome
}

/// Runs work in a subtransaction, and returns an error that the same input would cause again. Any other is raised, such as a
/// cancel request or a lack of memory. Works in a callback of logical decoding too.
pub(crate) fn catch_permanent<T>(work: impl FnOnce() -> T) -> Result<T, Caught> {
    // SAFETY: a variable of this process. By it decoding notices that a streamed transaction has aborted.
    let streamed = unsafe { pg_sys::CheckXidAlive };
    match run(|| Ok::<T, std::convert::Infallible>(work())) {
        Ok(Ok(result)) => Ok(result),
        Err(error) if classify(&error.sqlstate_text()) == ErrorClass::Permanent => {
            // SAFETY: the rollback has reset it, but decoding goes on with the same transaction.
            unsafe { pg_sys::CheckXidAlive = streamed };
            Err(error)
        }
        Err(error) => Report::from(error).raise(),
    }
}

/// An open subtransaction, with the memory context and resource owner that its caller gets back.
struct Subtransaction {
    memory: pg_sys::MemoryContext,
    owner: pg_sys::ResourceOwner,
}

impl Subtransaction {
    #[inline(never)]
    fn begin() -> Self {
        // SAFETY: in a transaction; as PL/pgSQL's blocks with EXCEPTION do it.
        unsafe {
            let (memory, owner) = (pg_sys::CurrentMemoryContext, pg_sys::CurrentResourceOwner);
            pg_sys::BeginInternalSubTransaction(core::ptr::null());
            pg_sys::MemoryContextSwitchTo(memory);
            Self { memory, owner }
        }
    }

    #[inline(never)]
    fn end(self, commit: bool) {
        // SAFETY: pairs with `begin`; the context and the owner belong to the transaction around it, which goes on.
        unsafe {
            if commit {
                pg_sys::ReleaseCurrentSubTransaction();
            } else {
                pg_sys::RollbackAndReleaseCurrentSubTransaction();
            }
            pg_sys::MemoryContextSwitchTo(self.memory);
            pg_sys::CurrentResourceOwner = self.owner;
        }
    }
}

/// Runs queries in a subtransaction that is rolled back, which releases their locks. Those that the sequence functions
/// take belong to the whole transaction, and stay.
pub(crate) fn run_and_unlock<T>(work: impl FnOnce() -> T) -> T {
    or_raise(run_and_roll_back(work).map_err(Report::from))
}

/// Runs work in a subtransaction that is always rolled back, and catches its error.
pub(crate) fn run_and_roll_back<T>(work: impl FnOnce() -> T) -> Result<T, Caught> {
    let Err(result) = run(|| Err::<std::convert::Infallible, T>(work()))?;
    Ok(result)
}

// Declared here to be called without the guard that pgrx puts around each call.
unsafe extern "C-unwind" {
    fn BeginInternalSubTransaction(name: *const core::ffi::c_char);
    fn ReleaseCurrentSubTransaction();
    fn RollbackAndReleaseCurrentSubTransaction();
    fn CopyErrorData() -> *mut pg_sys::ErrorData;
    fn FlushErrorState();
    fn ReThrowError(error: *mut pg_sys::ErrorData) -> !;
}

static WRAPPING: AtomicBool = AtomicBool::new(false);

/// Whether the caller runs within [`wrap_rewrite`].
pub(crate) fn is_wrapping() -> bool {
    WRAPPING.load(Relaxed)
}

/// Runs a statement that may rewrite tables: in a subtransaction, and with scans that start at a table's first page, so
/// that rows keep their order. An ERROR is raised again with all of its fields.
///
/// # Safety
/// In a transaction. Neither `statement` nor a frame between the caller and the server has anything to drop.
pub(crate) unsafe fn wrap_rewrite(statement: impl FnOnce() + Copy) {
    // SAFETY: the caller's promise, and a setting of this process.
    unsafe {
        let outer = WRAPPING.swap(true, Relaxed);
        let synchronized = (&raw mut pg_sys::synchronize_seqscans).replace(false);
        let error = error_of(statement);
        pg_sys::synchronize_seqscans = synchronized;
        WRAPPING.store(outer, Relaxed);
        if let Some(error) = error {
            ReThrowError(error);
        }
    }
}

/// Runs a statement in a subtransaction. Returns false if a deadlock or a serialization failure has rolled that back. Any
/// other ERROR is raised again with all of its fields.
///
/// # Safety
/// As for [`wrap_rewrite`].
pub(crate) unsafe fn try_statement(statement: impl FnOnce() + Copy) -> bool {
    const CONFLICTS: [i32; 2] = [
        Code::ERRCODE_T_R_DEADLOCK_DETECTED as i32,
        Code::ERRCODE_T_R_SERIALIZATION_FAILURE as i32,
    ];
    // SAFETY: the caller's promise. The error is a copy in the caller's memory context.
    unsafe {
        match error_of(statement) {
            None => true,
            Some(error) if CONFLICTS.contains(&(*error).sqlerrcode) => false,
            Some(error) => ReThrowError(error),
        }
    }
}

/// Runs a statement in a subtransaction, and returns the ERROR that has rolled it back.
///
/// # Safety
/// As for [`wrap_rewrite`].
unsafe fn error_of(statement: impl FnOnce() + Copy) -> Option<*mut pg_sys::ErrorData> {
    // SAFETY: PG_TRY and PG_CATCH, as PL/pgSQL uses them around a subtransaction. No local changes after sigsetjmp.
    unsafe {
        let (memory, owner) = (pg_sys::CurrentMemoryContext, pg_sys::CurrentResourceOwner);
        let (handler, contexts) = (pg_sys::PG_exception_stack, pg_sys::error_context_stack);
        BeginInternalSubTransaction(core::ptr::null());
        pg_sys::CurrentMemoryContext = memory;
        let failed = cee_scape::call_with_sigsetjmp(false, |jump| {
            pg_sys::PG_exception_stack = std::ptr::from_ref(jump).cast_mut().cast();
            statement();
            ReleaseCurrentSubTransaction();
            0
        }) != 0;
        (pg_sys::PG_exception_stack, pg_sys::error_context_stack) = (handler, contexts);
        pg_sys::CurrentMemoryContext = memory;
        let error = failed.then(|| CopyErrorData());
        if failed {
            FlushErrorState();
            RollbackAndReleaseCurrentSubTransaction();
        }
        (pg_sys::CurrentMemoryContext, pg_sys::CurrentResourceOwner) = (memory, owner);
        error
    }
}
