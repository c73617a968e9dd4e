//! Times: microseconds on a monotonic clock, passed in by the caller.

use std::time::Duration;

/// A duration in the unit of that clock.
pub const fn micros(duration: Duration) -> u64 {
    duration.as_micros() as u64
}
