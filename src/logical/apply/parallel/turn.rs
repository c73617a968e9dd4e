//! A writer's turn: waits for earlier commits, and lets the next writer commit as soon as possible.

use std::cell::Cell;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::{Relaxed, SeqCst};
use std::time::{Duration, Instant};

use pg_ha_replication::apply::parallel::turns::Permission;

use crate::logical::apply::error::ApplierError;
use crate::pg::latch;
use crate::pg::origin::Origin;
use crate::shmem::writers::{WriterSlot, Writers};

/// The next writer in line polls for this long. To sleep and be woken costs as much as a small transaction.
const SPIN_TIME: Duration = Duration::from_micros(100);

/// Every commit and stop wakes its waiters, so this is only a bound.
const MAX_SLEEP: Duration = Duration::from_secs(1);

/// Whether the open transaction has its turn. Every commit of every process reads it.
static IS_HELD: AtomicBool = AtomicBool::new(false);

thread_local! {
    static WRITERS: Cell<Option<&'static Writers>> = const { Cell::new(None) };
}

/// The place of one transaction in its run.
pub(in crate::logical::apply) struct Turn {
    pub(super) writers: &'static Writers,
    pub(super) slot: &'static WriterSlot,
    pub(super) number: u32,
}

impl Turn {
    /// Waits until so many transactions have committed. Fails if the run stops before this one.
    pub(in crate::logical::apply) fn await_commits(&self, commits: u32) -> Result<(), ApplierError> {
        let permission = || self.writers.turns.permission(self.number, commits);
        let mut since = None;
        loop {
            match permission() {
                Permission::Proceed => return Ok(()),
                Permission::RollBack => {
                    return Err(ApplierError::NotBeforeCommit("the run has stopped".to_owned()));
                }
                Permission::Wait(1) if since.get_or_insert_with(Instant::now).elapsed() < SPIN_TIME => {
                    std::hint::spin_loop();
                }
                Permission::Wait(_) => {
                    self.slot.awaited.store(commits, SeqCst);
                    if matches!(permission(), Permission::Wait(_)) {
                        latch::wait(MAX_SLEEP);
                    }
                    self.slot.awaited.store(0, SeqCst);
                }
            }
        }
    }

    /// Waits for all earlier transactions, and sets the origin up for the commit.
    pub(in crate::logical::apply) fn take(&self, origin: Origin) -> Result<(), ApplierError> {
        self.await_commits(self.number)?;
        origin.use_in_session();
        WRITERS.set(Some(self.writers));
        IS_HELD.store(true, Relaxed);
        Ok(())
    }
}

/// Whether [`pass`] must be called at the commit. Raises nothing.
#[inline]
pub(crate) fn is_held() -> bool {
    IS_HELD.load(Relaxed)
}

/// Passes the turn on, when the commit is visible but has yet to release its locks and memory.
pub(crate) fn pass() {
    release();
    if let Some(writers) = WRITERS.get() {
        writers.wake(writers.turns.pass());
    }
}

/// Frees the origin for another process.
pub(super) fn release() {
    IS_HELD.store(false, Relaxed);
    Origin::clear_session_origin();
    Origin::leave_session();
}
