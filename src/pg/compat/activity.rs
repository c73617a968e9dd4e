//! The activity of processes on PostgreSQL 15 to 19: transactions, and the `pg_stat_activity` row of a process without
//! a database.

use pgrx::pg_sys;

#[cfg(any(feature = "pg15", feature = "pg16"))]
unsafe extern "C-unwind" {
    fn SharedInvalBackendInit(send_only: bool);
}

#[cfg(not(any(feature = "pg15", feature = "pg16")))]
unsafe extern "C-unwind" {
    fn WaitEventExtensionNew(name: *const core::ffi::c_char) -> u32;
}

/// Whether another process has a transaction open.
///
/// # Safety
/// `process` points into the server's array of processes.
pub(crate) unsafe fn is_in_transaction(process: *const pg_sys::PGPROC) -> bool {
    // SAFETY: the caller's promise; the local transaction id is one word, which others may read without a lock.
    unsafe {
        #[cfg(any(feature = "pg15", feature = "pg16"))]
        let id = &raw const (*process).lxid;
        #[cfg(not(any(feature = "pg15", feature = "pg16")))]
        let id = &raw const (*process).vxid.lxid;
        id.read_volatile() != 0
    }
}

/// Does the part of connecting that needs no catalogs, so that it works during recovery too. The row goes with the process.
///
/// # Safety
/// Once, at the start of a background worker that never connects.
pub(crate) unsafe fn show_this_process() {
    // SAFETY: the caller's promise; the order is that of InitPostgres. Before 17 the row's number is an index into the
    // shared invalidation array. Like the startup process, this one joins it as send-only.
    unsafe {
        #[cfg(any(feature = "pg15", feature = "pg16"))]
        pg_sys::ffi::pg_guard_ffi_boundary(|| SharedInvalBackendInit(true));
        pg_sys::pgstat_beinit();
        pg_sys::InitializeSessionUserIdStandalone();
        #[cfg(any(feature = "pg15", feature = "pg16", feature = "pg17"))]
        pg_sys::pgstat_bestart();
        #[cfg(not(any(feature = "pg15", feature = "pg16", feature = "pg17")))]
        {
            pg_sys::pgstat_bestart_initial();
            pg_sys::pgstat_bestart_final();
        }
    }
}

/// A wait event of type `Extension`. It has this name from PostgreSQL 17 on.
pub(crate) fn wait_event(name: &core::ffi::CStr) -> u32 {
    #[cfg(any(feature = "pg15", feature = "pg16"))]
    {
        let _ = name;
        pg_sys::PG_WAIT_EXTENSION
    }
    #[cfg(not(any(feature = "pg15", feature = "pg16")))]
    {
        // SAFETY: the name is copied. A name that is known already gets the same number.
        unsafe { pg_sys::ffi::pg_guard_ffi_boundary(|| WaitEventExtensionNew(name.as_ptr())) }
    }
}
