//! Randomness from the server's own source.

use pgrx::pg_sys;

/// An unpredictable number. Falls back to the clock and process id if the system provides no randomness.
pub(crate) fn number() -> u64 {
    let mut bytes = [0_u8; 8];
    // SAFETY: fills the buffer that it is given.
    let filled = unsafe { pg_sys::pg_strong_random(bytes.as_mut_ptr().cast(), bytes.len()) };
    let number = u64::from_ne_bytes(bytes);
    if filled && number != 0 {
        return number;
    }
    let clock = super::now().cast_unsigned();
    clock.rotate_left(20) ^ u64::from(super::server::process_id().unsigned_abs()) | 1
}
