//! The writers of a subscription's parallel apply, and their current run.

use std::sync::atomic::Ordering::{Relaxed, SeqCst};
use std::sync::atomic::{AtomicI32, AtomicU32, AtomicU64};

use pg_ha_replication::apply::parallel::turns::Turns;
use pg_ha_replication::subscription_options::MAX_WORKERS;

use crate::pg::latch::{self, SharedLatch};

/// One writer's entry.
#[repr(C)]
pub(crate) struct WriterSlot {
    /// The queue of the writer that the applier wants here; 0 = none.
    pub(crate) queue: AtomicU32,
    pub(crate) pid: AtomicI32,
    /// The number of commits that it sleeps for; 0 = none.
    pub(crate) awaited: AtomicU32,
    /// Has an owner while the writer can take a share.
    pub(crate) latch: SharedLatch,
}

#[repr(C)]
pub(crate) struct Writers {
    pub(crate) turns: Turns,
    /// How many writers take part in the run, and how many of them have not finished.
    pub(crate) in_run: AtomicU32,
    pub(crate) unfinished: AtomicU32,
    /// The end of the last local commit record.
    pub(crate) local_end: AtomicU64,
    /// The transactions that writers have committed, and those that they have left to the applier.
    pub(crate) transactions: AtomicU64,
    pub(crate) handed_back: AtomicU64,
    pub(crate) slots: [WriterSlot; MAX_WORKERS as usize],
}

impl Writers {
    /// The process ids of those that run.
    pub(crate) fn pids(&self) -> impl Iterator<Item = i32> {
        self.slots
            .iter()
            .map(|slot| slot.pid.load(SeqCst))
            .filter(|pid| *pid != 0)
    }

    /// Ends all writers. One that has not entered its process id yet will find that it is not wanted.
    pub(crate) fn terminate(&self) {
        self.slots.iter().for_each(|slot| slot.queue.store(0, SeqCst));
        self.pids().for_each(latch::terminate);
    }

    /// Wakes the writers that sleep for at most so many commits.
    pub(crate) fn wake(&self, commits: u32) {
        for slot in self.slots.iter().take(self.in_run.load(Relaxed) as usize) {
            if (1..=commits).contains(&slot.awaited.load(SeqCst)) {
                slot.latch.set();
            }
        }
    }

    /// See [`Turns::stop_at`].
    pub(crate) fn stop_at(&self, number: u32) -> bool {
        let is_earlier = self.turns.stop_at(number);
        self.wake(u32::MAX);
        is_earlier
    }
}
