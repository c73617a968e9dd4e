//! The feeder, the applier's side of early apply: starts the early applier, passes it the chunks from the spool, and
//! tells it to commit. It waits for the early applier only at that commit.

use std::collections::HashSet;
use std::sync::atomic::Ordering::{Acquire, Release};
use std::time::Duration;

use pg_ha_replication::protocol::codec::StreamCommit;

use super::{CommitOrder, KIND_CHUNK, KIND_COMMIT, log_fallback};
use crate::guc;
use crate::logical::apply::dispatch::Dispatcher;
use crate::logical::apply::error::{ApplierError, ClassifiedError};
use crate::logical::apply::feedback::Positions;
use crate::logical::apply::spool::{Cursor, SpooledTransaction};
use crate::pg::bgworker::{self, WorkerGuard};
use crate::pg::error::Report;
use crate::pg::latch;
use crate::pg::shm_mq::{SendResult, Sender};
use crate::shmem::{self, layout};

const QUEUE_BYTES: usize = 1024 * 1024;

/// Longest wait for the early applier without a look at it. Its progress and its exit both set the latch.
const MAX_WAIT: Duration = Duration::from_secs(1);

/// The early apply of one stream: at most one transaction at a time.
pub(crate) struct Feeder {
    shared: &'static layout::Subscription,
    /// The subscription's options allow early apply.
    is_allowed: bool,
    /// The transaction for which a worker is to be started.
    next: Option<u32>,
    feed: Option<Feed>,
    /// The worker, until it has exited. It outlasts a canceled feed.
    worker: Option<WorkerGuard>,
    /// The transactions in progress that had their attempt, or cannot have one.
    excluded: HashSet<u32>,
}

/// The queue to an early applier whose work is still wanted.
struct Feed {
    xid: u32,
    queue: Sender,
    cursor: Cursor,
    /// The catalog generation at which the transaction was found eligible.
    generation: u64,
}

impl Feed {
    /// Sends as many chunks as the queue takes. `Done`: all are sent.
    fn send(&mut self, spooled: &SpooledTransaction) -> Result<SendResult, Report> {
        let mut sent = self.queue.flush();
        while sent == SendResult::Done
            && let Some(frame) = spooled.next(&mut self.cursor)?
        {
            sent = self.queue.send(&[KIND_CHUNK], frame, false);
        }
        Ok(sent)
    }
}

fn catalog_generation() -> u64 {
    shmem::database().map_or(0, |database| database.catalog_generation.load(Acquire))
}

impl Feeder {
    pub(crate) fn new(shared: &'static layout::Subscription, is_allowed: bool) -> Feeder {
        Feeder {
            shared,
            is_allowed,
            next: None,
            feed: None,
            worker: None,
            excluded: HashSet::new(),
        }
    }

    /// A transaction has grown to this size in the spool.
    pub(crate) fn grew(&mut self, xid: u32, bytes: u64) {
        if self.is_allowed
            && self.next.is_none()
            && guc::early_apply_threshold().is_some_and(|threshold| bytes >= threshold)
            && !self.excluded.contains(&xid)
        {
            self.next = Some(xid);
        }
    }

    /// A subtransaction was rolled back. The early applier has no savepoints.
    pub(crate) fn subtransaction_aborted(&mut self, xid: u32) {
        if self.withdraw(xid) {
            log_fallback(self.shared, "it has rolled back to a savepoint");
        }
        self.excluded.insert(xid);
    }

    /// A transaction has left the spool. What was not committed early is rolled back.
    pub(crate) fn ended(&mut self, xid: u32) {
        self.withdraw(xid);
        self.excluded.remove(&xid);
    }

    /// Returns whether the transaction was being applied.
    fn withdraw(&mut self, xid: u32) -> bool {
        self.next.take_if(|next| *next == xid);
        let is_fed = self.feed.as_ref().is_some_and(|feed| feed.xid == xid);
        if is_fed {
            self.cancel();
        }
        is_fed
    }

    fn cancel(&mut self) {
        self.shared.cancel_early_apply();
        self.feed = None;
    }

    /// Cancels the feed if its transaction is no longer eligible.
    fn recheck(&mut self, apply: &Dispatcher) {
        let Some(feed) = &self.feed else { return };
        let obstacle = if guc::early_apply_threshold().is_none() {
            Some("\"ha.early_apply_threshold\" was turned off")
        } else if feed.generation != catalog_generation() {
            Some("nodes, subscriptions or their tables have changed")
        } else {
            apply.early_obstacle()
        };
        if let Some(obstacle) = obstacle {
            log_fallback(self.shared, obstacle);
            self.cancel();
        }
    }

    /// Starts, feeds or cancels the early applier, without waiting. Call it before each message of the stream, so that
    /// no chunk overtakes a transaction that was quarantined.
    pub(crate) fn advance<'s>(
        &mut self,
        apply: &Dispatcher,
        spooled: impl FnOnce(u32) -> Option<&'s SpooledTransaction>,
    ) -> Result<(), Report> {
        if self.worker.take_if(|worker| !worker.is_running()).is_some() {
            self.cancel();
        }
        if let (Some(xid), None) = (self.next, &self.worker) {
            self.start(xid, apply);
        }
        self.recheck(apply);
        if let Some(feed) = &mut self.feed
            && let Some(spooled) = spooled(feed.xid)
        {
            feed.send(spooled)?;
        }
        Ok(())
    }

    fn start(&mut self, xid: u32, apply: &Dispatcher) {
        let generation = catalog_generation();
        if apply.in_transaction() || self.shared.sync_state_generation.load(Acquire) != generation {
            return;
        }
        self.next = None;
        self.excluded.insert(xid);
        if let Some(obstacle) = apply.early_obstacle() {
            return log_fallback(self.shared, obstacle);
        }
        let (queue, number) = match bgworker::catch(|| Sender::create(QUEUE_BYTES)) {
            Ok(created) => created,
            Err(caught) => return log_fallback(self.shared, &caught.message),
        };
        self.shared.early_queue.store(number, Release);
        self.worker = self
            .shared
            .index()
            .and_then(|index| bgworker::start_early_applier(index, number));
        if self.worker.is_none() {
            return log_fallback(self.shared, "all max_worker_processes are in use");
        }
        self.feed = Some(Feed {
            xid,
            queue,
            cursor: Cursor::default(),
            generation,
        });
    }

    /// Has the early applier finish and commit this transaction. Returns false if it remains to be applied.
    pub(crate) fn commit(
        &mut self,
        commit: &StreamCommit<'_>,
        spooled: &SpooledTransaction,
        apply: &mut Dispatcher,
        positions: &mut Positions,
    ) -> Result<bool, Report> {
        self.recheck(apply);
        let (Some(feed), Some(worker)) = (&mut self.feed, &self.worker) else {
            return Ok(false);
        };
        if feed.xid != commit.begin.xid {
            return Ok(false);
        }
        let hand_over = |order: &CommitOrder, positions: &mut Positions| {
            let mut order = Some(serde_json::to_vec(order).map_err(ApplierError::Message)?);
            // Only after its exit is the outcome certain, and the origin free again.
            while worker.is_running() {
                if feed.send(spooled).map_err(ApplierError::Bookkeeping)? == SendResult::Done
                    && let Some(order) = order.take()
                {
                    feed.queue.send(&[KIND_COMMIT], &order, false);
                }
                let next = positions.publish(false).map_err(ApplierError::Bookkeeping)?;
                latch::wait(next.min(MAX_WAIT));
                bgworker::handle_interrupts(0);
            }
            Ok(())
        };
        apply
            .commit_early(commit, positions, hand_over)
            .map_err(|failure| ClassifiedError::of(&failure).report)
    }
}
