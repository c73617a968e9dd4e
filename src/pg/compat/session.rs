//! The timers, settings and privileges of a session.

use std::ffi::c_int;

use pgrx::pg_sys;

// Values of TimeoutId, which pgrx does not bind.
const STATEMENT_TIMEOUT: c_int = 3;
#[cfg(not(any(feature = "pg15", feature = "pg16")))]
const TRANSACTION_TIMEOUT: c_int = 8;
#[cfg(any(feature = "pg15", feature = "pg16"))]
const IDLE_SESSION_TIMEOUT: c_int = 8;
#[cfg(not(any(feature = "pg15", feature = "pg16")))]
const IDLE_SESSION_TIMEOUT: c_int = 9;
#[cfg(any(feature = "pg15", feature = "pg16"))]
const USER_TIMEOUT: c_int = 12;
#[cfg(not(any(feature = "pg15", feature = "pg16")))]
const USER_TIMEOUT: c_int = 13;

unsafe extern "C-unwind" {
    fn RegisterTimeout(id: c_int, handler: extern "C" fn()) -> c_int;
    safe fn enable_timeout_after(id: c_int, milliseconds: c_int);
    safe fn enable_timeout_every(id: c_int, first: pg_sys::TimestampTz, milliseconds: c_int);
    /// Removes a timer if it is set. It cannot raise.
    pub(crate) safe fn disable_timeout(id: c_int, keep_indicator: bool);
}

/// One of the ten timers that the server offers to extensions.
pub(crate) struct Timer(c_int);

impl Timer {
    /// Ends the process if no timer is left.
    ///
    /// # Safety
    /// `handler` is fit to run in a signal handler.
    pub(crate) unsafe fn register(handler: extern "C" fn()) -> Timer {
        // SAFETY: the caller's promise; for this id the server picks a free timer.
        Timer(unsafe { RegisterTimeout(USER_TIMEOUT, handler) })
    }

    /// Runs the handler at this interval, from now until the session's next error. It cannot raise.
    pub(crate) fn repeat(&self, milliseconds: c_int) {
        let now = crate::pg::now();
        enable_timeout_every(self.0, now + i64::from(milliseconds) * 1000, milliseconds);
    }

    /// It cannot raise.
    pub(crate) fn stop(&self) {
        disable_timeout(self.0, false);
    }
}

/// The socket of this backend's client, or -1.
pub(crate) fn client_socket() -> c_int {
    // SAFETY: null or a `Port`, which lives as long as the process. In all versions it begins with the socket.
    unsafe {
        pg_sys::MyProcPort
            .cast::<c_int>()
            .as_ref()
            .map_or(-1, |socket| *socket)
    }
}

/// Stops the timers of `statement_timeout` and `transaction_timeout`.
pub(crate) fn disable_statement_timeouts() {
    disable_timeout(STATEMENT_TIMEOUT, false);
    #[cfg(not(any(feature = "pg15", feature = "pg16")))]
    disable_timeout(TRANSACTION_TIMEOUT, false);
}

/// Stops the timer of `idle_session_timeout`.
pub(crate) fn disable_idle_timeout() {
    disable_timeout(IDLE_SESSION_TIMEOUT, false);
}

/// Whether a role may SET ROLE to another.
///
/// # Safety
/// In a transaction.
pub(crate) unsafe fn may_set_role(member: pg_sys::Oid, role: pg_sys::Oid) -> bool {
    #[cfg(feature = "pg15")]
    use pg_sys::is_member_of_role as test;
    #[cfg(not(feature = "pg15"))]
    use pg_sys::member_can_set_role as test;
    // SAFETY: cache lookups in the caller's transaction; an OID of no role has no members.
    unsafe { test(member, role) }
}

/// The server's records of all settings, placeholders included, sorted by name.
///
/// # Safety
/// No setting is defined while the result is used, and the current memory context stays.
pub(crate) unsafe fn all_settings<'a>() -> &'a [*mut pg_sys::config_generic] {
    #[cfg(feature = "pg15")]
    // SAFETY: the server's own array.
    let (settings, count) = unsafe { (pg_sys::get_guc_variables(), pg_sys::GetNumConfigOptions()) };
    #[cfg(not(feature = "pg15"))]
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
    // SAFETY: a catalog lookup in a transaction.
    let result = unsafe { pg_sys::pg_database_aclcheck(database, role, CONNECT) };
    #[cfg(not(feature = "pg15"))]
    // SAFETY: a catalog lookup in a transaction.
    let result = unsafe { pg_sys::object_aclcheck(pg_sys::DatabaseRelationId, database, role, CONNECT) };
    result == pg_sys::AclResult::ACLCHECK_OK
}

/// Cancels this process's statement after this time.
pub(crate) fn start_statement_timeout(milliseconds: c_int) {
    enable_timeout_after(STATEMENT_TIMEOUT, milliseconds);
}

pub(crate) fn stop_statement_timeout() {
    disable_timeout(STATEMENT_TIMEOUT, false);
}

/// Whether the functions that change large objects refuse to do so in a read-only transaction.
pub(crate) const READ_ONLY_COVERS_LARGE_OBJECTS: bool = cfg!(not(feature = "pg15"));
