//! Table sync state in shared memory: the running copies, and the rendezvous of a tablesync worker with the applier.
//!
//! A worker reads the table as of a position S of the provider. Meanwhile the applier skips the table's changes, and it
//! is at some other position when the copy is done. So the worker catches up: it streams and applies the changes of its
//! table alone, from S to the applier's position, and for the last stretch the applier waits:
//!
//! - `Starting`, `Copying`, `Indexing`, `CatchingUp`: the applier takes no notice.
//! - `Waiting`: the worker has nearly reached the applier and asks it to stop between two transactions. The applier
//!   writes its position to `target`, sets `Finishing` and waits.
//! - `Finishing`: the worker applies the rest up to `target` and commits everything, with the position that it reached.
//!   Then it releases its entry, and the applier rereads the catalog and continues: the table's changes up to that
//!   position were the worker's, and later ones are the applier's.
//!
//! A worker that copies several small tables together does this once for all of them, in the entry of the first.
//!
//! An applier that starts and finds a worker in `Finishing` waits too, so that it cannot pass the worker's final
//! position before that is committed. If the worker exits without a commit, the table's changes are still skipped and
//! it is copied again.

use std::sync::atomic::Ordering::{AcqRel, Acquire, Relaxed, Release};

use super::layout::RunningCopy;
use crate::pg;

/// How far a copy is.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum SyncPhase {
    Starting,
    Copying,
    Indexing,
    CatchingUp,
    Waiting,
    Finishing,
}

impl SyncPhase {
    const ALL: [SyncPhase; 6] = [
        SyncPhase::Starting,
        SyncPhase::Copying,
        SyncPhase::Indexing,
        SyncPhase::CatchingUp,
        SyncPhase::Waiting,
        SyncPhase::Finishing,
    ];

    /// The name in `ha.copy_states()`.
    pub(crate) fn as_str(self) -> &'static str {
        match self {
            SyncPhase::Starting => "starting",
            SyncPhase::Copying => "copying",
            SyncPhase::Indexing => "indexing",
            SyncPhase::CatchingUp | SyncPhase::Waiting | SyncPhase::Finishing => "catchup",
        }
    }
}

/// All entries in use.
pub(crate) fn all() -> impl Iterator<Item = &'static RunningCopy> {
    super::database()
        .map(|database| &database.copies)
        .into_iter()
        .flatten()
        .filter(|copy| copy.key.load(Acquire) != 0)
}

/// The entries of one subscription's copies.
pub(crate) fn of(subscription_id: i32) -> impl Iterator<Item = &'static RunningCopy> {
    all().filter(move |copy| copy.subscription_id() == subscription_id)
}

/// The entry of a table's copy, if it is running.
pub(crate) fn find(subscription_id: i32, table_id: i32) -> Option<&'static RunningCopy> {
    let key = key(subscription_id, table_id);
    all().find(|copy| copy.key.load(Acquire) == key)
}

/// The entries of one worker's tables, beginning with the table for which it was started.
pub(crate) fn led_by(index: usize) -> Vec<&'static RunningCopy> {
    let leader = super::database().and_then(|database| database.copies.get(index));
    let others = all().filter(|copy| {
        copy.leader.load(Acquire) == index as u32 + 1
            && leader.is_some_and(|leader| leader.subscription_id() == copy.subscription_id())
    });
    leader.into_iter().chain(others).collect()
}

/// Claims an entry; None when all are taken. `leader`: the entry of the table whose worker copies this one too. Only
/// the supervisor calls this.
pub(crate) fn claim(subscription_id: i32, table_id: i32, leader: Option<usize>) -> Option<usize> {
    let entries = &super::database()?.copies;
    let index = entries.iter().position(|copy| copy.key.load(Acquire) == 0)?;
    let copy = &entries[index];
    copy.pid.store(0, Relaxed);
    copy.leader
        .store(leader.map_or(0, |leader_index| leader_index as u32 + 1), Relaxed);
    copy.target.store(0, Relaxed);
    copy.rows.store(0, Relaxed);
    copy.bytes.store(0, Relaxed);
    copy.started_at.store(pg::now(), Relaxed);
    copy.set_phase(SyncPhase::Starting);
    copy.key.store(key(subscription_id, table_id), Release);
    Some(index)
}

impl RunningCopy {
    pub(crate) fn subscription_id(&self) -> i32 {
        (self.key.load(Acquire) >> 32) as i32
    }

    pub(crate) fn table_id(&self) -> i32 {
        self.key.load(Acquire) as u32 as i32
    }

    pub(crate) fn phase(&self) -> SyncPhase {
        let number = self.phase.load(Acquire) as usize;
        SyncPhase::ALL.get(number).copied().unwrap_or(SyncPhase::Starting)
    }

    pub(crate) fn set_phase(&self, phase: SyncPhase) {
        self.phase.store(phase as u32, Release);
    }

    /// The applier's response to a waiting worker: it has stopped at `position`.
    pub(crate) fn finish_at(&self, position: u64) -> bool {
        self.target.store(position, Release);
        self.phase
            .compare_exchange(
                SyncPhase::Waiting as u32,
                SyncPhase::Finishing as u32,
                AcqRel,
                Acquire,
            )
            .is_ok()
    }

    /// Whether a worker was started for this table, rather than for another one with which it is copied.
    pub(crate) fn leads(&self) -> bool {
        self.leader.load(Acquire) == 0
    }

    /// Releases the entry.
    pub(crate) fn release(&self) {
        self.pid.store(0, Release);
        self.leader.store(0, Release);
        self.key.store(0, Release);
    }
}

fn key(subscription_id: i32, table_id: i32) -> u64 {
    ((subscription_id as u32 as u64) << 32) | u64::from(table_id as u32)
}
