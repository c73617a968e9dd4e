//! The origin, position and time that this process's WAL records and commits carry. Nothing here raises.

use pgrx::pg_sys;

struct Variables {
    origin: *mut u16,
    position: *mut pg_sys::XLogRecPtr,
    time: *mut pg_sys::TimestampTz,
}

#[inline]
fn variables() -> Variables {
    #[cfg(any(feature = "pg15", feature = "pg16", feature = "pg17", feature = "pg18"))]
    {
        Variables {
            origin: &raw mut pg_sys::replorigin_session_origin,
            position: &raw mut pg_sys::replorigin_session_origin_lsn,
            time: &raw mut pg_sys::replorigin_session_origin_timestamp,
        }
    }
    #[cfg(not(any(feature = "pg15", feature = "pg16", feature = "pg17", feature = "pg18")))]
    // SAFETY: only addresses within a variable of this process are computed.
    unsafe {
        let state = &raw mut pg_sys::replorigin_xact_state;
        Variables {
            origin: &raw mut (*state).origin,
            position: &raw mut (*state).origin_lsn,
            time: &raw mut (*state).origin_timestamp,
        }
    }
}

/// 0: the changes are local.
#[inline]
pub(crate) fn id() -> u16 {
    // SAFETY: a variable of this process.
    unsafe { *variables().origin }
}

/// The commit time at the origin, or 0.
#[inline]
pub(crate) fn time() -> pg_sys::TimestampTz {
    // SAFETY: a variable of this process.
    unsafe { *variables().time }
}

/// # Safety
/// When the transaction ends, the origin is 0, `DoNotReplicateId`, or the one that this process has set up.
#[inline]
pub(crate) unsafe fn set_id(origin: u16) {
    // SAFETY: a variable of this process.
    unsafe { *variables().origin = origin };
}

/// # Safety
/// As [`set_id`].
#[inline]
pub(crate) unsafe fn set(origin: u16, position: pg_sys::XLogRecPtr, time: pg_sys::TimestampTz) {
    let variables = variables();
    // SAFETY: variables of this process.
    unsafe { (*variables.origin, *variables.position, *variables.time) = (origin, position, time) };
}
