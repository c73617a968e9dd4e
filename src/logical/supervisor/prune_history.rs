//! History pruning: keeps `ha.conflicts` within its bounds and removes finished exceptions, a batch at a time.

use std::time::{Duration, Instant};

use crate::logical::catalog::{conflict_history, exceptions};
use crate::pg::error::LastLogged;
use crate::pg::{bgworker, spi};
use crate::{guc, shmem};

/// Time between two checks,
const POLL_INTERVAL: Duration = Duration::from_secs(10);
/// and while more than one batch is left to prune.
const BATCH_INTERVAL: Duration = Duration::from_millis(200);

/// How many rows are examined as long as none is pruned,
const PROBE_BATCH: usize = 100;
/// and once one was.
const BATCH: usize = 20_000;

/// The supervisor's state for history pruning.
pub(super) struct HistoryPruner {
    next: Instant,
    batch: usize,
    last_logged: LastLogged,
}

impl HistoryPruner {
    pub(super) fn new() -> HistoryPruner {
        HistoryPruner {
            next: Instant::now(),
            batch: PROBE_BATCH,
            last_logged: LastLogged::default(),
        }
    }

    /// Prunes a batch if that is due; returns the time until the next check.
    pub(super) fn maintain(&mut self) -> Duration {
        let now = Instant::now();
        if now < self.next {
            return self.next - now;
        }
        if shmem::area().is_some_and(|area| shmem::fence::closed(&area.fence).is_some()) {
            // The fence is closed for a moment after each promotion; that is not worth a log line.
            return POLL_INTERVAL;
        }
        let max_rows = guc::max_conflicts();
        let milliseconds = |time: Duration| i64::try_from(time.as_millis()).unwrap_or(i64::MAX);
        let retention = milliseconds(guc::conflict_retention());
        let of_exceptions = milliseconds(guc::exception_retention());
        // The table may be locked, or no standby may be there to confirm: the supervisor must not wait.
        let purged = bgworker::with_setting(c"lock_timeout", c"100ms", || {
            bgworker::with_setting(c"synchronous_commit", c"off", || {
                bgworker::read(|| -> Result<usize, spi::Error> {
                    let conflicts = conflict_history::purge(max_rows, retention, self.batch)?;
                    Ok(conflicts + exceptions::purge(of_exceptions, self.batch)?)
                })
            })
        });
        let wait = match purged {
            Ok(count) => {
                self.last_logged.clear();
                self.batch = if count == 0 { PROBE_BATCH } else { BATCH };
                if count == 0 { POLL_INTERVAL } else { BATCH_INTERVAL }
            }
            Err(error) => {
                self.last_logged.log(
                    "pg_ha could not prune ha.conflict_history and ha.exceptions",
                    error,
                );
                POLL_INTERVAL
            }
        };
        self.next = Instant::now() + wait;
        wait
    }
}
