//! WAL flusher: stands in for the WAL writer after a clock regression.
//!
//! The WAL writer flushes when `wal_writer_delay` has passed by the wall clock, so not at all until the clock shows the
//! old time again. Without synchronous commits nothing then reaches the disk or the walsenders: a new slot never
//! becomes ready, and a group considers its primary's disk dead.

use std::time::{Duration, Instant};

use pg_ha_model::PgTimestamp;
use pg_ha_replication::conflict::clock_floor::RegressionDetector;
use pgrx::prelude::*;

use crate::logical::clock;
use crate::pg::{now, server, wal};

/// Time between two flushes: the WAL writer's usual one.
const DELAY: Duration = Duration::from_millis(200);

/// The supervisor's state for detecting clock regressions.
pub(super) struct WalFlusher {
    clock: RegressionDetector,
    read_at: Instant,
}

impl WalFlusher {
    pub(super) fn new() -> WalFlusher {
        WalFlusher {
            // The clock may have stepped backwards before this process began.
            clock: RegressionDetector::new(PgTimestamp(now()), PgTimestamp(clock::floor())),
            read_at: Instant::now(),
        }
    }

    /// Flushes where the WAL writer does not; returns when to do so again.
    pub(super) fn maintain(&mut self) -> Option<Duration> {
        let elapsed = self.read_at.elapsed();
        if let Some(lost) = self.clock.read(PgTimestamp(now()), elapsed) {
            log!(
                "pg_ha detected that the system clock moved backwards by {} ms",
                lost.as_millis()
            );
        }
        self.read_at = Instant::now();
        self.clock.is_behind().then(|| {
            server::flush_wal(wal::end_of_records());
            DELAY
        })
    }
}
