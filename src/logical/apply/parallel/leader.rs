//! The leader, the applier's side of parallel apply: decides whether the head of the queue becomes a run, and runs it.

use std::sync::atomic::Ordering::{Acquire, Relaxed};
use std::time::{Duration, Instant};

use pg_ha_replication::apply::parallel::governor::{self, Governor};

use super::pool::{MAX_IDLE, Pool, Readiness};
use crate::guc;
use crate::logical::apply::dispatch::Dispatcher;
use crate::logical::apply::feedback::Positions;
use crate::logical::apply::lookahead::Lookahead;
use crate::logical::catalog::worker_config::PlannedSubscription;
use crate::logical::ddl::freezer;
use crate::pg::origin::Origin;
use crate::pg::{bgworker, latch};
use crate::shmem::layout;

/// Fewer transactions are not worth waking the writers.
const MIN_RUN: usize = 8;

/// The time between two looks for idle writers.
const TRIM_INTERVAL: Duration = Duration::from_secs(1);

const TOO_FEW_WORKERS: &str = "too few of max_worker_processes are free";

pub(crate) struct Leader {
    shared: &'static layout::Subscription,
    /// The subscription's own limit, if it has one.
    option: Option<usize>,
    is_delayed: bool,
    governor: Governor,
    pool: Pool,
    run_length: usize,
    /// So many of the next messages are the applier's own.
    serial_messages: usize,
    /// The applier works alone until writers have started, which says nothing about their speed.
    awaits_writers: bool,
    /// The most writers that could be started, and when that was tried.
    shortage: Option<(usize, Instant)>,
    has_logged_shortage: bool,
    /// The time of work since the last call of [`Self::trim`].
    untrimmed: Duration,
    shown: Option<&'static str>,
}

impl Leader {
    pub(crate) fn new(shared: &'static layout::Subscription, subscription: &PlannedSubscription) -> Leader {
        shared.text.write(|text| text.apply_limit.clear());
        Leader {
            shared,
            option: subscription.options.apply_workers().map(usize::from),
            is_delayed: !subscription.apply_delay.is_zero(),
            governor: Governor::default(),
            pool: Pool::new(shared),
            run_length: 0,
            serial_messages: 0,
            awaits_writers: false,
            shortage: None,
            has_logged_shortage: false,
            untrimmed: Duration::ZERO,
            shown: None,
        }
    }

    fn limit(&self) -> usize {
        let wanted = self.option.unwrap_or_else(guc::apply_workers);
        self.shortage
            .map_or(wanted, |(possible, _)| possible.clamp(1, wanted))
    }

    /// Records the time that a message or a run has taken.
    pub(crate) fn record(&mut self, bytes: usize, time: Duration) {
        if !self.awaits_writers {
            self.governor.record(bytes, time, self.limit());
        }
        self.untrimmed += time;
        if self.untrimmed >= TRIM_INTERVAL {
            self.trim();
        }
    }

    /// The queue is empty. Returns the longest time until the next call.
    pub(crate) fn rest(&mut self) -> Duration {
        (self.serial_messages, self.awaits_writers) = (0, false);
        self.governor.interrupt();
        if self.trim() {
            return TRIM_INTERVAL;
        }
        self.governor = Governor::default();
        Duration::MAX
    }

    fn trim(&mut self) -> bool {
        self.untrimmed = Duration::ZERO;
        self.shortage.take_if(|(_, at)| at.elapsed() >= MAX_IDLE);
        self.pool
            .trim(Some(self.limit()).filter(|limit| *limit > 1).unwrap_or(0))
    }

    /// Has the writers apply the head of the queue, and returns its size. None: the applier must take the next message.
    pub(in crate::logical::apply) fn run(
        &mut self,
        queue: &mut Lookahead,
        apply: &mut Dispatcher,
        positions: &mut Positions,
    ) -> Option<usize> {
        let is_forced = guc::debug_parallel_apply();
        let (count, min_run) = if is_forced {
            (self.limit(), 1)
        } else {
            (self.governor.writers().min(self.limit()), MIN_RUN)
        };
        let is_serial = count < 2 || self.serial_messages > 0 || apply.in_transaction();
        self.serial_messages = self.serial_messages.saturating_sub(1);
        if is_serial {
            return None;
        }
        self.awaits_writers = false;
        if let Some(obstacle) = self.obstacle(apply) {
            self.show(Some(obstacle));
            return None;
        }
        let length = self.run_length.max(MIN_RUN * count);
        let frames = queue.frames(length);
        if frames.len() < min_run {
            self.serial_messages = frames.len();
            return None;
        }
        let plan = apply.plan_run(&frames, length);
        let planned = plan.transactions.len();
        if planned < min_run || !self.has_writers(count, is_forced) {
            self.serial_messages = plan.transactions.last().map_or(0, |last| last.frames.end);
            return None;
        }
        if self.pool.has_new_writer(count) {
            self.governor.warm_up();
        }
        let (started, watermark) = (Instant::now(), apply.provider_watermark());
        let mut shares = self.pool.shares(count, &plan, apply.tables(), watermark);
        plan.deal(&frames, &mut shares);
        Origin::leave_session();
        let committed = self.pool.run(planned, &shares);
        self.run_length = governor::next_run_length(committed, started.elapsed());
        let last = plan.transactions[..committed].last()?;
        apply.finish_run(&plan, last);
        positions.committed(last.end_lsn.0, self.shared.writers.local_end.load(Acquire));
        self.shared
            .writers
            .transactions
            .fetch_add(committed as u64, Relaxed);
        self.serial_messages = usize::from(committed < planned);
        Some(queue.discard(last.frames.end))
    }

    /// What keeps the whole stream from being applied in parallel.
    fn obstacle(&self, apply: &Dispatcher) -> Option<&'static str> {
        if self.is_delayed {
            Some("apply_delay is set")
        } else if freezer::has_locks() {
            Some("tables are locked for replicated DDL")
        } else {
            apply.early_obstacle()
        }
    }

    fn has_writers(&mut self, count: usize, waits: bool) -> bool {
        loop {
            match self.pool.prepare(count) {
                Readiness::Ready => {
                    self.show(self.shortage.map(|_| TOO_FEW_WORKERS));
                    return true;
                }
                Readiness::Starting if waits => {
                    latch::wait(TRIM_INTERVAL);
                    bgworker::handle_interrupts(0);
                    continue;
                }
                Readiness::Starting => self.awaits_writers = true,
                Readiness::Short(possible) => self.note_shortage(possible),
            }
            return false;
        }
    }

    fn note_shortage(&mut self, possible: usize) {
        self.shortage = Some((possible, Instant::now()));
        self.show(Some(TOO_FEW_WORKERS));
        if !std::mem::replace(&mut self.has_logged_shortage, true) {
            let name = self.shared.text.read(|text| text.name.as_str().to_owned());
            let how = match possible {
                0 | 1 => "serially".to_owned(),
                _ => format!("with only {possible} writers"),
            };
            pgrx::log!("pg_ha subscription \"{name}\" applies its backlog {how}: {TOO_FEW_WORKERS}");
        }
    }

    /// Sets `limited_by` in `ha.status_apply`.
    fn show(&mut self, reason: Option<&'static str>) {
        if std::mem::replace(&mut self.shown, reason) != reason {
            self.shared
                .text
                .write(|text| text.apply_limit.set(reason.unwrap_or_default()));
        }
    }
}
