//! The applier's chores: feedback, confirmations, statistics and pruning, each when it is due.

use std::time::{Duration, Instant};

use pg_ha_model::PgTimestamp;

use super::dispatch::Dispatcher;
use super::feedback::Positions;
use crate::guc;
use crate::logical::catalog::seen_origins;
use crate::logical::sequence;
use crate::pg::error::Report;
use crate::pg::{self, bgworker, latch};

/// Shortest time between saves of the provider's version vector.
const SAVE_INTERVAL: Duration = Duration::from_secs(1);

/// Shortest time between prunings of deduplication digests.
const PRUNE_INTERVAL: Duration = Duration::from_secs(10);

/// The time until the next pruning if the last one left some.
const PRUNE_BATCH_INTERVAL: Duration = Duration::from_millis(200);

/// Longest time between attempts to advance a sequence that local DDL has locked.
const SEQUENCE_RETRY_INTERVAL: Duration = Duration::from_millis(50);

/// The least time between two confirmations while messages keep arriving. Each flushes the WAL.
const CONFIRM_INTERVAL: Duration = Duration::from_millis(3);

pub(super) struct Chores {
    subscription_id: i32,
    /// The current time, taken from the last commit where possible to save a clock read.
    now: i64,
    published_at: i64,
    confirmed_at: i64,
    pruned_at: i64,
    prune_interval: Duration,
    saved_at: Instant,
    statistics: bgworker::Statistics,
}

impl Chores {
    pub(super) fn new(subscription_id: i32) -> Chores {
        let now = pg::now();
        Chores {
            subscription_id,
            now,
            published_at: now,
            confirmed_at: now,
            pruned_at: now,
            prune_interval: PRUNE_INTERVAL,
            saved_at: Instant::now(),
            statistics: bgworker::Statistics::new(),
        }
    }

    /// The time since `then`. A backward step of the clock counts as elapsed time too.
    fn since(&self, then: i64) -> Duration {
        Duration::from_micros(self.now.abs_diff(then))
    }

    pub(super) fn between_transactions(&mut self, apply: &mut Dispatcher) -> Result<(), Report> {
        // Refresh now, so that a later lock on the catalogs does not delay the next transaction.
        apply.refresh_paths()?;
        apply.refresh_quarantine()?;
        apply.begin_index()?;
        apply.disconnect_if_idle();
        crate::logical::ddl::trial::supervise()?;
        if sequence::has_deferred() {
            bgworker::in_transaction(sequence::pass_deferred)?;
        }
        if self.since(self.pruned_at) >= self.prune_interval {
            let retention = guc::duplicate_retention().as_micros() as i64;
            let more = apply.prune_digests(PgTimestamp(self.now.saturating_sub(retention)))?;
            self.pruned_at = self.now;
            self.prune_interval = if more {
                PRUNE_BATCH_INTERVAL
            } else {
                PRUNE_INTERVAL
            };
        }
        Ok(())
    }

    /// Sends feedback even if the applier is never idle. Returns the time since the last work or sleep.
    /// `may_have_committed`: if this process has ended a transaction since then, that was the last thing it did.
    pub(super) fn after_work(
        &mut self,
        apply: &mut Dispatcher,
        positions: &mut Positions,
        may_have_committed: bool,
    ) -> Result<Duration, Report> {
        let (before, ended) = (self.now, may_have_committed.then(pg::xact::ended_at));
        self.now = ended.filter(|ended| *ended > before).unwrap_or_else(pg::now);
        if self.since(self.confirmed_at) >= CONFIRM_INTERVAL && apply.confirm(positions.applied())? {
            self.confirmed_at = pg::now();
        }
        if self.since(self.published_at) >= positions.publish_interval() {
            self.published_at = self.now;
            positions.publish(!apply.in_transaction())?;
            if !apply.in_transaction() {
                self.statistics.write();
            }
        }
        Ok(self.since(before))
    }

    /// Does what is left once the queue is empty, and waits for a message or the next chore, but at most for `limit`.
    pub(super) fn sleep(
        &mut self,
        apply: &mut Dispatcher,
        positions: &mut Positions,
        limit: Duration,
    ) -> Result<(), Report> {
        apply.confirm(positions.applied())?;
        pg::walwriter::catch_up();
        let mut next = positions
            .publish(!apply.in_transaction())?
            .min(self.prune_interval);
        if !apply.in_transaction()
            && self.saved_at.elapsed() >= SAVE_INTERVAL
            && let Some((seen, watermark)) = apply.take_changed_seen()
        {
            self.saved_at = Instant::now();
            // If this fails, a restarted stream reports too many conflicts; no data is lost.
            let _ = bgworker::read(|| seen_origins::save(self.subscription_id, seen.iter(), watermark));
        }
        if !apply.in_transaction()
            && let Some(left) = self.statistics.write()
        {
            next = next.min(left);
        }
        if sequence::has_deferred() {
            next = next.min(SEQUENCE_RETRY_INTERVAL);
        }
        latch::wait(next.min(limit).min(apply.index_interval()));
        self.now = pg::now();
        self.published_at = self.now;
        Ok(())
    }
}
