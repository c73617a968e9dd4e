//! The pool: an applier's writer processes. They start when a run needs them, and end when none has for a while.

use std::sync::atomic::Ordering::{Acquire, Release, SeqCst};
use std::time::{Duration, Instant};

use pg_ha_model::PgTimestamp;
use pg_ha_replication::apply::parallel::plan::RunPlan;
use pg_ha_replication::apply::parallel::share::ShareEncoder;
use rustc_hash::FxHashMap;

use crate::logical::apply::relation_map::Tables;
use crate::node::capacity;
use crate::pg::bgworker::{self, WorkerGuard};
use crate::pg::latch;
use crate::pg::shm_mq::Sender;
use crate::shmem::layout;
use crate::shmem::writers::WriterSlot;

const QUEUE_BYTES: usize = 256 * 1024;

/// A writer ends after this time without a run. It is longer than the time between the governor's trials.
pub(super) const MAX_IDLE: Duration = Duration::from_secs(10);

/// Writers leave so many of `max_worker_processes` to the workers that nothing can do without.
const RESERVED_WORKERS: usize = 4;

/// A run that takes longer is stopped after the transactions that are in progress.
const MAX_RUN_TIME: Duration = Duration::from_secs(1);

struct Writer {
    slot: &'static WriterSlot,
    process: WorkerGuard,
    queue: Sender,
    /// The serial numbers of the descriptions that it has, by table.
    described: FxHashMap<u32, u64>,
    used_at: Instant,
}

/// Whether the writers for a run are there.
#[derive(PartialEq, Eq)]
pub(super) enum Readiness {
    Ready,
    Starting,
    /// No more than this number can be had.
    Short(usize),
}

pub(super) struct Pool {
    shared: &'static layout::Subscription,
    writers: Vec<Writer>,
}

impl Pool {
    pub(super) fn new(shared: &'static layout::Subscription) -> Pool {
        Pool {
            shared,
            writers: Vec::new(),
        }
    }

    /// Starts the missing ones of `count` writers, without waiting for them.
    pub(super) fn prepare(&mut self, count: usize) -> Readiness {
        let is_gone = |writer: &Writer| !writer.slot.latch.has_owner() && !writer.process.is_running();
        if let Some(first) = self.writers.iter().position(is_gone) {
            let never_worked = self.writers[first].described.is_empty();
            self.shrink_to(first);
            if never_worked {
                return Readiness::Short(first);
            }
        }
        let missing = self
            .shared
            .writers
            .slots
            .get(self.writers.len()..count)
            .unwrap_or_default();
        if missing.iter().any(|slot| slot.pid.load(SeqCst) != 0) {
            return Readiness::Starting;
        }
        if !missing.is_empty() {
            let free = bgworker::read(capacity::free_background_workers).unwrap_or(0);
            let possible = self.writers.len() + free.saturating_sub(RESERVED_WORKERS);
            if possible < count {
                return Readiness::Short(possible);
            }
        }
        for slot in missing {
            match self.start(slot) {
                Some(writer) => self.writers.push(writer),
                None => return Readiness::Short(self.writers.len()),
            }
        }
        if self
            .writers
            .iter()
            .take(count)
            .all(|writer| writer.slot.latch.has_owner())
        {
            Readiness::Ready
        } else {
            Readiness::Starting
        }
    }

    fn start(&self, slot: &'static WriterSlot) -> Option<Writer> {
        let (queue, number) = bgworker::catch(|| Sender::create(QUEUE_BYTES)).ok()?;
        slot.queue.store(number, SeqCst);
        Some(Writer {
            slot,
            process: bgworker::start_writer(self.shared.index()?, number)?,
            queue,
            described: FxHashMap::default(),
            used_at: Instant::now(),
        })
    }

    /// Ends the writers beyond `limit`, and the idle ones. Returns whether any are left.
    pub(super) fn trim(&mut self, limit: usize) -> bool {
        let last_in_use = self
            .writers
            .iter()
            .rposition(|writer| writer.used_at.elapsed() < MAX_IDLE);
        self.shrink_to(last_in_use.map_or(0, |last| limit.min(last + 1)));
        !self.writers.is_empty()
    }

    fn shrink_to(&mut self, count: usize) {
        for writer in self.writers.drain(count..) {
            writer.slot.queue.store(0, SeqCst);
        }
    }

    /// Whether one of the first `count` writers has had no run yet.
    pub(super) fn has_new_writer(&self, count: usize) -> bool {
        self.writers
            .iter()
            .take(count)
            .any(|writer| writer.described.is_empty())
    }

    /// Begins the shares of the first `count` writers.
    pub(super) fn shares(
        &mut self,
        count: usize,
        plan: &RunPlan,
        tables: &Tables,
        watermark: PgTimestamp,
    ) -> Vec<ShareEncoder> {
        let begin = |writer: &mut Writer| {
            let mut descriptions = Vec::new();
            for relation in plan.relations() {
                if let Some((serial, description)) = tables.description(relation)
                    && writer.described.insert(relation, serial) != Some(serial)
                {
                    descriptions.extend_from_slice(description);
                }
            }
            ShareEncoder::new(watermark, &descriptions)
        };
        self.writers.iter_mut().take(count).map(begin).collect()
    }

    /// Runs so many transactions, and waits until each has committed or rolled back. Returns how many have committed.
    pub(super) fn run(&mut self, transactions: usize, shares: &[ShareEncoder]) -> usize {
        let (state, started) = (&self.shared.writers, Instant::now());
        state.turns.begin(transactions as u32);
        state.in_run.store(shares.len() as u32, Release);
        state.unfinished.store(shares.len() as u32, Release);
        let writers = &mut self.writers[..shares.len()];
        for (writer, share) in writers.iter_mut().zip(shares) {
            writer.used_at = started;
            writer.queue.send(&[], share.as_bytes(), false);
        }
        while state.unfinished.load(Acquire) != 0 {
            if writers.iter().any(|writer| !writer.slot.latch.has_owner()) {
                // The next stream starts when all have exited, at the origin's progress.
                self.shared.set_error("a writer of the applier ended");
                bgworker::exit(0);
            }
            if started.elapsed() >= MAX_RUN_TIME {
                state.stop_at(state.turns.committed() + shares.len() as u32);
            }
            latch::wait(MAX_RUN_TIME);
            bgworker::handle_interrupts(0);
            for writer in writers.iter_mut() {
                writer.queue.flush();
            }
        }
        state.turns.committed() as usize
    }
}
