//! Temporary memory contexts, for loops that would otherwise keep each iteration's allocations until the transaction ends.

use pgrx::pg_sys;

/// Runs `work`, and frees what it has allocated in the current memory context. The result must not point into that.
pub(crate) fn with_temporary<R>(work: impl FnOnce() -> R) -> R {
    // SAFETY: the context is a child of the current one, so after an error it is freed with its parent.
    let (temporary, previous) = unsafe {
        let temporary = pg_sys::AllocSetContextCreateInternal(
            pg_sys::CurrentMemoryContext,
            c"pg_ha temporary".as_ptr(),
            pg_sys::ALLOCSET_DEFAULT_MINSIZE as usize,
            pg_sys::ALLOCSET_DEFAULT_INITSIZE as usize,
            pg_sys::ALLOCSET_DEFAULT_MAXSIZE as usize,
        );
        (temporary, pg_sys::MemoryContextSwitchTo(temporary))
    };
    let result = work();
    // SAFETY: the context made above, which is no longer the current one.
    unsafe {
        pg_sys::MemoryContextSwitchTo(previous);
        pg_sys::MemoryContextDelete(temporary);
    }
    result
}
