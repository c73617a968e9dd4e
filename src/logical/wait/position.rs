//! A position in a group's stream: the marker that names one, and a session's wait until it is applied here.

use std::sync::atomic::Ordering::Acquire;
use std::time::Duration;

use crate::pg::error::SqlResult;
use crate::pg::{latch, origin, server, spi};
use crate::shmem::subscription;

/// Writes a marker that follows all commits so far in this node's stream, and returns its end. It is flushed, because only
/// flushed WAL is sent.
pub(crate) fn write_marker() -> u64 {
    write_named_marker("")
}

/// The same with a text, which is only for people who read the WAL.
pub(crate) fn write_named_marker(name: &str) -> u64 {
    let end = origin::log_message(spi::SYNC_MESSAGE, name, false);
    server::flush_wal(end);
    end
}

/// Whether a subscription has applied its provider's changes up to this position.
pub(crate) fn is_applied(subscription_id: i32, position: u64) -> bool {
    subscription::find(subscription_id).map_or(0, |stream| stream.applied_lsn.load(Acquire)) >= position
}

/// Waits on behalf of a client's statement until `is_reached` returns true. Returns false after the timeout. The caller
/// looks for deadlocks in `is_reached`, and ends the wait with an error.
pub(crate) fn wait(
    timeout: Option<Duration>,
    is_reached: impl FnMut() -> SqlResult<bool>,
) -> SqlResult<bool> {
    latch::try_poll(timeout.unwrap_or(Duration::MAX), is_reached)
}
