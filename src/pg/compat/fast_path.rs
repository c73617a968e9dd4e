//! This process's relation locks, as far as versions differ.

use pgrx::pg_sys::{self, Oid};

/// The relations in this process's fast-path lock slots. A slot keeps its oid after the lock is released.
pub(crate) fn relations() -> impl Iterator<Item = Oid> {
    // SAFETY: this process's own entry, whose slots no other process writes.
    let (slots, count): (*const Oid, usize) = unsafe {
        #[cfg(any(feature = "pg15", feature = "pg16", feature = "pg17"))]
        let found = (
            (&raw const (*pg_sys::MyProc).fpRelId).cast(),
            pg_sys::FP_LOCK_SLOTS_PER_BACKEND as usize,
        );
        #[cfg(not(any(feature = "pg15", feature = "pg16", feature = "pg17")))]
        let found = (
            (*pg_sys::MyProc).fpRelId.cast_const(),
            pg_sys::FastPathLockGroupsPerBackend as usize * pg_sys::FP_LOCK_SLOTS_PER_GROUP as usize,
        );
        found
    };
    // SAFETY: the array has `count` slots, and lives as long as the process.
    (0..count)
        .map(move |slot| unsafe { slots.add(slot).read() })
        .filter(|oid| *oid != pg_sys::InvalidOid)
}

/// Whether this process holds a lock in exactly this mode.
pub(crate) fn is_held(tag: &pg_sys::LOCKTAG, mode: pg_sys::LOCKMODE) -> bool {
    // SAFETY: a lookup in this process's own lock table.
    unsafe {
        #[cfg(any(feature = "pg15", feature = "pg16"))]
        return pg_sys::LockHeldByMe(tag, mode);
        #[cfg(not(any(feature = "pg15", feature = "pg16")))]
        return pg_sys::LockHeldByMe(tag, mode, false);
    }
}
