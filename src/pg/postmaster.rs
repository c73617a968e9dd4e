//! Facts about the installation and the lock file, for code that runs in the postmaster before the server is up.

use std::ffi::{c_char, c_int};

use pgrx::pg_sys;

/// `CATALOG_VERSION_NO`, from the control file; 0 if that cannot be read.
pub(crate) fn catalog_version() -> u32 {
    // It follows the system identifier and the control file's own version in every release.
    let control =
        std::fs::read(super::server::data_directory().join("global/pg_control")).unwrap_or_default();
    let bytes = control.get(12..16).and_then(|bytes| bytes.try_into().ok());
    bytes.map_or(0, u32::from_ne_bytes)
}

/// Writes the status of a standby that accepts no connections to `postmaster.pid`, which ends the wait of `pg_ctl`.
pub(crate) fn report_started_as_standby() {
    /// `LOCK_FILE_LINE_PM_STATUS` and `PM_STATUS_STANDBY` of pidfile.h.
    const STATUS: (c_int, *const c_char) = (8, c"standby ".as_ptr());
    // SAFETY: called in the postmaster, which has created its lock file; failures are only logged.
    unsafe { pg_sys::AddToDataDirLockFile(STATUS.0, STATUS.1) };
}
