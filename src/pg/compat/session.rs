//! The settings and privileges of a session.

use pgrx::pg_sys;

/// The server's records of all settings, placeholders included, sorted by name.
///
/// # Safety
/// No setting is defined while the result is used, and the current memory context stays.
pub(crate) unsafe fn all_settings<'a>() -> &'a [*mut pg_sys::config_generic] {
    #[cfg(feature = "pg15")]
    // SAFETY: the server's own array.
    let (settings, count) = unsafe { (pg_sys::get_guc_variables(), pg_sys::GetNumConfigOptions()) };
    #[cfg(any(feature = "pg16", feature = "pg17", feature = "pg18"))]
    // SAFETY: an array in the current memory context.
    let (settings, count) = unsafe {
        let mut count = 0;
        (pg_sys::get_guc_variables(&mut count), count)
    };
    // SAFETY: it has as many elements as the server says.
    unsafe { std::slice::from_raw_parts(settings, usize::try_from(count).unwrap_or_default()) }
}

/// Whether a role has the privilege CONNECT on a database.
///
/// # Safety
/// In a transaction.
pub(crate) unsafe fn may_connect(role: pg_sys::Oid, database: pg_sys::Oid) -> bool {
    const CONNECT: pg_sys::AclMode = 1 << 11;
    #[cfg(feature = "pg15")]
    // SAFETY: the caller's promise.
    let result = unsafe { pg_sys::pg_database_aclcheck(database, role, CONNECT) };
    #[cfg(any(feature = "pg16", feature = "pg17", feature = "pg18"))]
    // SAFETY: the caller's promise.
    let result = unsafe { pg_sys::object_aclcheck(pg_sys::DatabaseRelationId, database, role, CONNECT) };
    result == pg_sys::AclResult::ACLCHECK_OK
}
