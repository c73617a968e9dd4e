//! Heavyweight locks.

use pgrx::pg_sys;

/// Whether this process holds a lock in exactly this mode.
pub(crate) fn is_held(tag: &pg_sys::LOCKTAG, mode: pg_sys::LOCKMODE) -> bool {
    #[cfg(any(feature = "pg15", feature = "pg16"))]
    // SAFETY: a lookup in this process's own lock table.
    unsafe {
        pg_sys::LockHeldByMe(tag, mode)
    }
    #[cfg(not(any(feature = "pg15", feature = "pg16")))]
    // SAFETY: a lookup in this process's own lock table.
    unsafe {
        pg_sys::LockHeldByMe(tag, mode, false)
    }
}
