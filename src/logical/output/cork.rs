//! Small transactions go to the subscriber together.
//!
//! A walsender writes each message to its socket at once, which costs more than to decode a small transaction, and wakes
//! the receiver each time. pg_ha's output plugin lets them gather in the connection's buffer instead: the functions by
//! which the walsender speaks (see `hold.rs`) then say that nothing is pending. A transaction by itself so shares its write
//! with the keepalive that follows it.
//!
//! Nothing stays there while the process sleeps. The walsender tries to flush after each record, and once more before it
//! waits for WAL: an attempt since which it has not moved on goes through. So does everything but a whole transaction.
#![allow(unsafe_code)]

use std::cell::Cell;

use pgrx::pg_sys;

/// So many bytes are enough for one write.
const ENOUGH: usize = 8 * 1024;
/// No transaction waits for longer than it takes to decode so much WAL.
const STRETCH: u64 = 32 * 1024;

#[derive(Clone, Copy)]
struct Gathered {
    bytes: usize,
    /// The position in the WAL at which it is sent at the latest.
    until: u64,
    /// How far the walsender was at its last attempt to flush; None: a transaction has come since.
    attempt: Option<u64>,
}

thread_local! {
    static GATHERED: Cell<Option<Gathered>> = const { Cell::new(None) };
}

/// Before the last message of a transaction that ends at `end`: it waits for company.
pub(crate) fn gather(bytes: usize, end: u64) {
    let (before, until) = GATHERED
        .get()
        .map_or((0, end + STRETCH), |so_far| (so_far.bytes, so_far.until));
    let waits = before + bytes < ENOUGH;
    GATHERED.set(waits.then_some(Gathered {
        bytes: before + bytes,
        until,
        attempt: None,
    }));
}

/// The next attempt to flush goes through. True if something was waiting for that.
pub(crate) fn release() -> bool {
    GATHERED.take().is_some()
}

pub(super) fn is_gathering() -> bool {
    GATHERED.get().is_some()
}

/// The walsender wants to flush: whether that is left for later.
pub(crate) fn defers() -> bool {
    let Some(gathered) = GATHERED.get() else {
        return false;
    };
    // SAFETY: the entry of this walsender, whose position nobody else writes.
    let decoded = unsafe { pg_sys::MyWalSnd.as_ref() }.map_or(u64::MAX, |sender| sender.sentPtr);
    let defers = decoded < gathered.until && gathered.attempt != Some(decoded);
    GATHERED.set(defers.then_some(Gathered {
        attempt: Some(decoded),
        ..gathered
    }));
    defers
}
