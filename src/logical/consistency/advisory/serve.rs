//! `ha.lock_request`: the backend that holds advisory locks here for a session of another group.

use std::cell::Cell;
use std::time::{Duration, Instant};

use serde::{Deserialize, Serialize};

use super::queue;
use crate::group::fence;
use crate::logical::wait::position;
use crate::node::local::reject_in_recovery;
use crate::node::peer::call::Call;
use crate::pg::advisory::AdvisoryLock;
use crate::pg::error::{Report, SqlResult};
use crate::pg::{latch, server, thread};
use crate::shmem;

/// How long a proxy outlives the lease of its server, and the time between two looks at it.
const FENCE_WATCH: (Duration, Duration) = (Duration::from_secs(3), Duration::from_millis(500));

thread_local! {
    static IS_WATCHED: Cell<bool> = const { Cell::new(false) };
}

/// Each is answered by a marker that follows all commits so far in this group's stream, or by null.
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Request {
    /// Null if the lock is not granted within that time.
    Acquire {
        lock: AdvisoryLock,
        wait_ms: u64,
        /// The proxy keeps its place in the queue, until it is granted the lock or gets a [`Request::Release`].
        #[serde(default)]
        in_turn: bool,
    },
    Release(Vec<AdvisoryLock>),
}

impl Call for Request {
    const FUNCTION: &str = "lock_request";

    fn invalid(error: serde_json::Error) -> Report {
        report!(ERRCODE_PROTOCOL_VIOLATION, "invalid lock request or answer")
            .detail(format!("It could not be parsed: {error}."))
            .hint("Install the same version of pg_ha on all nodes.")
    }
}

pub(crate) fn lock_request(request: &str) -> SqlResult<Option<u64>> {
    match serde_json::from_str(request).map_err(Request::invalid)? {
        Request::Release(locks) => {
            queue::leave();
            locks.into_iter().for_each(AdvisoryLock::unlock_for_session);
            Ok(None)
        }
        Request::Acquire {
            lock,
            wait_ms,
            in_turn,
        } => {
            watch_fence()?;
            let (was_held, limit) = (lock.is_held(), Duration::from_millis(wait_ms));
            let take = if in_turn {
                queue::lock_within
            } else {
                AdvisoryLock::lock_within
            };
            if !was_held && !take(lock, limit)? {
                return Ok(None);
            }
            let marker = marker()?;
            if !was_held {
                lock.keep_for_session();
            }
            Ok(Some(marker))
        }
    }
}

/// Ends this proxy when its server may have been replaced. The session would otherwise count on a part that excludes nobody.
fn watch_fence() -> SqlResult<()> {
    let Some(area) = shmem::area().filter(|_| !IS_WATCHED.get()) else {
        return Ok(());
    };
    let (fence, process) = (&area.fence, server::process_id());
    let watch = move || {
        let mut open_at = Instant::now();
        while open_at.elapsed() < FENCE_WATCH.0 {
            std::thread::sleep(FENCE_WATCH.1);
            if shmem::fence::closed(fence).is_none() {
                open_at = Instant::now();
            }
        }
        latch::terminate(process);
    };
    thread::spawn(watch).map_err(Report::io)?;
    IS_WATCHED.set(true);
    Ok(())
}

/// A primary that has been replaced must not grant a lock, nor answer for its group.
fn marker() -> SqlResult<u64> {
    reject_in_recovery("take part in an advisory lock")?;
    fence::require_open();
    Ok(position::write_marker())
}
