//! The marks around rows that stand for a table's rewrite. On a plain server logical decoding does not see a rewrite, so
//! an applier keeps these rows from other readers of its slots.

use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;

use crate::pg::{origin, xact};

/// Prefix of the transactional message, which says `on` or `off`.
pub(crate) const MESSAGE: &str = "pg_ha.rewritten";

static ARE_ARRIVING: AtomicBool = AtomicBool::new(false);

/// Writes the marks around the rows that `send` sends.
pub(crate) fn marked<R>(send: impl FnOnce() -> R) -> R {
    origin::log_message(MESSAGE, "on", true);
    let result = send();
    origin::log_message(MESSAGE, "off", true);
    result
}

/// Takes note of a mark in the transaction that is being applied.
pub(crate) fn receive(content: &[u8]) {
    ARE_ARRIVING.store(content == b"on", Relaxed);
    if are_arriving() {
        xact::after_commit(|| ARE_ARRIVING.store(false, Relaxed));
        xact::on_abort(|| ARE_ARRIVING.store(false, Relaxed));
    }
}

/// Whether the applier is between two marks.
#[inline]
pub(crate) fn are_arriving() -> bool {
    ARE_ARRIVING.load(Relaxed)
}
