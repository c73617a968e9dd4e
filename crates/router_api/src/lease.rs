//! The word of the commit fence, which the router maps so that it needs no process of the server to see a lease end.
//!
//! It is the time until which the server accepts commits, in milliseconds of `CLOCK_BOOTTIME`.

use std::time::Duration;

/// The word of a server that needs no lease.
pub const OPEN: u64 = 0;
/// The word of a closed fence. The clock has passed it before any server can run.
pub const CLOSED: u64 = 1;

/// Clients wait this long for a fenced or silent server. If it returns sooner, their transactions go on.
pub const RELEASE_AFTER: Duration = Duration::from_secs(5);

/// Whether the fence is closed at this time.
pub fn is_fenced(word: u64, now_ms: u64) -> bool {
    word != OPEN && now_ms >= word
}
