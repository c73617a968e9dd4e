//! Admission of remote versions: one that is far ahead of the local clock waits for it.
//!
//! It would raise the floor, and every local commit would fail until that time. To the conflict rule, the wait is a slow
//! link like any other.

use std::time::{Duration, Instant};

use pg_ha_model::PgTimestamp;
use pg_ha_replication::conflict::clock_floor::{self, lead};

use crate::guc::{self, ClockSkewAction};
use crate::node::wrong_clock;
use crate::pg::error::SqlResult;
use crate::pg::{bgworker, latch, now};

/// Longest wait without reading the clock, which may be adjusted.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// How long to wait before asking again, if `version` is more than `tolerance` ahead and must wait.
pub(crate) fn pause_for(version: PgTimestamp, tolerance: Duration) -> Option<Duration> {
    let now = PgTimestamp(now());
    let lead = lead(version, now);
    if lead <= tolerance || guc::clock_skew_action() != ClockSkewAction::refuse {
        return None;
    }
    let floor = PgTimestamp(super::built_floor());
    clock_floor::is_premature(version, now, floor, guc::max_clock_skew(), tolerance)
        .then_some(lead.min(POLL_INTERVAL))
}

/// Whether `version` would block local commits.
pub(crate) fn is_premature(version: PgTimestamp) -> bool {
    pause_for(version, guc::max_clock_skew()).is_some()
}

/// Waits until `version` is not premature, in a worker that may hold locks. Fails if that takes longer than
/// `ha.connect_timeout`.
pub(crate) fn wait_briefly(version: PgTimestamp) -> SqlResult<()> {
    let started = Instant::now();
    while let Some(pause) = pause_for(version, guc::max_clock_skew()) {
        if started.elapsed() + lead(version, PgTimestamp(now())) > guc::connect_timeout() {
            return Err(wrong_clock::explain_wait(version));
        }
        latch::wait(pause);
        bgworker::handle_interrupts(0);
    }
    Ok(())
}
