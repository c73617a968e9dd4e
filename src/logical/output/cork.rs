//! The cork: batches small transactions into one socket write.
//!
//! A walsender writes each message to its socket at once. That costs more than decoding a small transaction, and wakes
//! the receiver each time. The output plugin lets messages accumulate in the connection's buffer instead, while the
//! walsender's communication methods (see `holdback.rs`) report that nothing is pending. A single transaction thus
//! shares its write with the following keepalive.
//!
//! Nothing stays buffered while the process sleeps. The walsender tries to flush after each record and again before it
//! waits for WAL, and a second attempt at the same position succeeds. Anything but a whole transaction is flushed at
//! once.
#![allow(unsafe_code)]

use std::cell::Cell;

use pgrx::pg_sys;

/// So many bytes are enough for one write.
const FLUSH_BYTES: usize = 8 * 1024;
/// No transaction waits for longer than it takes to decode so much WAL.
const MAX_WAL_DELAY: u64 = 32 * 1024;

#[derive(Clone, Copy)]
struct Corked {
    bytes: usize,
    /// The position in the WAL at which it is sent at the latest.
    until: u64,
    /// The walsender's position at its last flush attempt; None if a transaction was added since.
    attempt: Option<u64>,
}

thread_local! {
    static CORKED: Cell<Option<Corked>> = const { Cell::new(None) };
}

/// Corks the transaction that ends at `end`. Called before its last message.
pub(crate) fn add_transaction(bytes: usize, end: u64) {
    let (before, until) = CORKED
        .get()
        .map_or((0, end + MAX_WAL_DELAY), |so_far| (so_far.bytes, so_far.until));
    let waits = before + bytes < FLUSH_BYTES;
    CORKED.set(waits.then_some(Corked {
        bytes: before + bytes,
        until,
        attempt: None,
    }));
}

/// Allows the next flush. Returns whether any data was corked.
pub(crate) fn release() -> bool {
    CORKED.take().is_some()
}

pub(super) fn is_corked() -> bool {
    CORKED.get().is_some()
}

/// Whether the walsender's flush attempt is deferred.
pub(crate) fn defers() -> bool {
    let Some(corked) = CORKED.get() else {
        return false;
    };
    // SAFETY: the entry of this walsender, whose position no other process writes.
    let decoded = unsafe { pg_sys::MyWalSnd.as_ref() }.map_or(u64::MAX, |sender| sender.sentPtr);
    let defers = decoded < corked.until && corked.attempt != Some(decoded);
    CORKED.set(defers.then_some(Corked {
        attempt: Some(decoded),
        ..corked
    }));
    defers
}
