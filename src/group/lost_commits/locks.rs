//! The locks of transactions that were open when a stale member's WAL ended.
//!
//! A standby holds a transaction's exclusive locks until it replays that transaction's end. Here that never comes, and the
//! tables with the lost rows could not be read. Only the startup process can release its locks, and it runs an extension's
//! code only at a reload. So the controller asks for one.
//!
//! The member must have diverged. It then replays nothing of the new generation until it has been rewound and restarted.

use std::cell::Cell;
use std::sync::atomic::Ordering::{Acquire, Release};
use std::time::{Duration, Instant};

use crate::group::restart;
use crate::pg::wal;
use crate::shmem;

/// Between two looks at the list.
const INTERVAL: Duration = Duration::from_millis(500);

thread_local! {
    static CHECKED_AT: Cell<Option<Instant>> = const { Cell::new(None) };
}

/// Asks for the release once replay has ended. For the controller of a stale member.
pub(crate) fn request_release() {
    let Some(area) = shmem::area() else { return };
    if CHECKED_AT.get().is_some_and(|at| at.elapsed() < INTERVAL) {
        return;
    }
    CHECKED_AT.set(Some(Instant::now()));
    if wal::receiver_runs() || !wal::recovery_waits_for_wal() {
        return;
    }
    let end = wal::replayed().0;
    if area.unlocked_wal_end.load(Acquire) != end
        && super::summary().is_some_and(|list| list.wal.fork != list.wal.end)
    {
        area.unlocked_wal_end.store(end, Release);
        restart::reload();
    }
}

/// Releases the locks if that was requested. For the startup process, at a reload.
pub(crate) fn release_if_requested() {
    let requested = shmem::area().map_or(0, |area| area.unlocked_wal_end.load(Acquire));
    if requested != 0 && requested == wal::replayed().0 {
        wal::release_replayed_locks();
    }
}
