//! The memory that all clients together make the router keep: their statements, buffers and waiting notifications.

use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::Relaxed;

use crate::wire::SqlError;

/// It leaves a router with 256 MB room for the copies that it makes of one long statement.
const MIN_LIMIT: usize = 96 << 20;
/// Clients with less than this may exceed the limit by a quarter, so that the large ones are refused first.
pub(crate) const LARGE: usize = 1 << 20;

static USED: AtomicUsize = AtomicUsize::new(0);
static LIMIT: AtomicUsize = AtomicUsize::new(MIN_LIMIT);

/// Takes the size of the memory that the process may use.
pub fn set_size(size: usize) {
    LIMIT.store(MIN_LIMIT.max(size / 16), Relaxed);
}

/// Refuses a client that has `own` bytes counted, and needs `more`.
pub fn check(own: usize, more: usize) -> Result<(), SqlError> {
    let limit = LIMIT.load(Relaxed);
    if USED.load(Relaxed) + more <= limit + if own + more < LARGE { limit / 4 } else { 0 } {
        return Ok(());
    }
    Err(
        SqlError::new("54000", "the router has no memory left for this client")
            .detail(format!(
                "It keeps at most {} MB of statements and messages for all clients.",
                limit >> 20
            ))
            .hint("Close statements that are no longer used, or give the router more memory."),
    )
}

/// Bytes that count until it is dropped.
#[derive(Default)]
pub struct Charge(usize);

impl Charge {
    /// Counts so many bytes.
    pub fn new(bytes: usize) -> Charge {
        USED.fetch_add(bytes, Relaxed);
        Charge(bytes)
    }

    /// Counts so many in their place.
    pub fn set(&mut self, bytes: usize) {
        USED.fetch_add(bytes.wrapping_sub(std::mem::replace(&mut self.0, bytes)), Relaxed);
    }
}

impl Drop for Charge {
    fn drop(&mut self) {
        if self.0 > 0 {
            USED.fetch_sub(self.0, Relaxed);
        }
    }
}
