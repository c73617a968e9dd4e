//! A waiter's place in the queue of an advisory lock on this server.
//!
//! A waiter leaves the server's own queue between its looks for a deadlock, and shared requests would slip through then. So
//! an exclusive waiter stays marked, and a shared request first waits for those that were marked when it came.

use std::cell::Cell;
use std::time::{Duration, Instant};

use crate::pg::advisory::AdvisoryLock;
use crate::pg::error::SqlResult;
use crate::pg::lock_table::LockTable;
use crate::pg::{latch, server};

const POLL_INTERVAL: Duration = Duration::from_millis(20);

thread_local! {
    /// The lock that this process waits for. For a shared one, also the processes that are ahead.
    static PLACE: Cell<Option<(AdvisoryLock, Vec<i32>)>> = const { Cell::new(None) };
}

/// Like [`AdvisoryLock::lock_within`]. After a wait in vain, the place stays until [`leave`].
pub(super) fn lock_within(lock: AdvisoryLock, limit: Duration) -> SqlResult<bool> {
    let started = Instant::now();
    let mut ahead = match PLACE.take() {
        Some((awaited, ahead)) if awaited == lock => ahead,
        other => {
            PLACE.set(other);
            leave();
            join(lock)
        }
    };
    while !ahead.is_empty() {
        let table = LockTable::read();
        let waiters = table.holders(&lock.waiters_tag());
        // As in the server's queue, a process that others wait for goes first: it could be in their way.
        let is_in_the_way = table.behind(vec![server::process_id()]).len() > 1;
        ahead.retain(|pid| waiters.contains(pid) && !is_in_the_way);
        if !ahead.is_empty() && started.elapsed() >= limit {
            PLACE.set((!limit.is_zero()).then_some((lock, ahead)));
            return Ok(false);
        } else if !ahead.is_empty() {
            latch::pause(POLL_INTERVAL);
        }
    }
    PLACE.set(Some((lock, ahead)));
    let is_granted = lock.lock_within(limit)?;
    if is_granted || limit.is_zero() {
        leave();
    }
    Ok(is_granted)
}

/// Returns the processes that are ahead.
fn join(lock: AdvisoryLock) -> Vec<i32> {
    if !lock.is_shared {
        lock.set_waiting(true);
    } else if lock.has_waiters() && !lock.is_held_in_any_mode() {
        return LockTable::read().holders(&lock.waiters_tag());
    }
    Vec::new()
}

/// Needs no transaction, and raises nothing.
pub(super) fn leave() {
    if let Some((lock, _)) = PLACE.take().filter(|(lock, _)| !lock.is_shared) {
        lock.set_waiting(false);
    }
}
