//! Stands in for the WAL writer after the clock was set back.
//!
//! That one flushes when `wal_writer_delay` has passed by the wall clock, so not at all until the clock shows the old time
//! again. Without synchronous commits nothing reaches the disk then, nor walsenders: a new slot is never ready, and a
//! group takes its primary's disk for dead.

use std::time::{Duration, Instant};

use pgrx::prelude::*;

use crate::postgres::{clock, now, server, wal};

/// Time between two flushes: the WAL writer's usual one.
const DELAY: Duration = Duration::from_millis(200);

/// Microseconds by which a clock may fall behind without harm.
const HARMLESS: i64 = 1_000_000;

/// What the supervisor remembers of the clock.
pub(super) struct Flush {
    /// What it showed (TimestampTz), and when.
    seen: (i64, Instant),
    /// The latest time at which the WAL writer may have flushed.
    until: i64,
}

impl Flush {
    pub(super) fn new() -> Flush {
        Flush {
            seen: (now(), Instant::now()),
            // It may have been set back before this process began.
            until: clock::floor(),
        }
    }

    /// Flushes where the WAL writer does not; returns when to do so again.
    pub(super) fn tend(&mut self) -> Option<Duration> {
        let passed = i64::try_from(self.seen.1.elapsed().as_micros()).unwrap_or(i64::MAX);
        let expected = self.seen.0.saturating_add(passed);
        let time = now();
        self.seen = (time, Instant::now());
        if expected - time > HARMLESS {
            log!(
                "pg_ha finds that the clock of this server was set back by {} ms",
                (expected - time) / 1000
            );
            self.until = self.until.max(expected);
        }
        (time < self.until).then(|| {
            server::flush_wal(wal::end_of_records());
            DELAY
        })
    }
}
