//! Temporary memory contexts, for loops that would otherwise keep each iteration's allocations until the transaction ends.

use pgrx::pg_sys;

/// Runs `work`, and frees what it has allocated in the current memory context. The result must not point into that.
pub(crate) fn with_temporary<R>(work: impl FnOnce() -> R) -> R {
    let context = TemporaryContext::enter();
    let result = work();
    context.leave();
    result
}

/// A child of the memory context that was current before it. After an error it is freed with that parent.
struct TemporaryContext {
    own: pg_sys::MemoryContext,
    parent: pg_sys::MemoryContext,
}

impl TemporaryContext {
    #[inline(never)]
    fn enter() -> Self {
        // SAFETY: there is always a current context, and the name is static.
        unsafe {
            let own = pg_sys::AllocSetContextCreateInternal(
                pg_sys::CurrentMemoryContext,
                c"pg_ha temporary".as_ptr(),
                pg_sys::ALLOCSET_DEFAULT_MINSIZE as usize,
                pg_sys::ALLOCSET_DEFAULT_INITSIZE as usize,
                pg_sys::ALLOCSET_DEFAULT_MAXSIZE as usize,
            );
            let parent = pg_sys::MemoryContextSwitchTo(own);
            Self { own, parent }
        }
    }

    #[inline(never)]
    fn leave(self) {
        // SAFETY: the context is deleted once, and after it has ceased to be the current one.
        unsafe {
            pg_sys::MemoryContextSwitchTo(self.parent);
            pg_sys::MemoryContextDelete(self.own);
        }
    }
}
