//! A copy of the server's lock table, read without SQL. A query would give the transaction a snapshot.

use pgrx::pg_sys::{self, LOCKTAG};

use super::memory;

/// One process's part in one lock. The process id of a prepared transaction is 0.
struct Entry {
    pid: i32,
    tag: LOCKTAG,
    is_held: bool,
    is_awaited: bool,
}

pub(crate) struct LockTable(Vec<Entry>);

fn fields(tag: &LOCKTAG) -> (u32, u32, u32, u16, u8) {
    (
        tag.locktag_field1,
        tag.locktag_field2,
        tag.locktag_field3,
        tag.locktag_field4,
        tag.locktag_type,
    )
}

impl LockTable {
    /// In a transaction.
    pub(crate) fn read() -> LockTable {
        // SAFETY: the server returns a copy with as many elements as it says, which is read before it is freed.
        memory::with_temporary(|| unsafe {
            let table = &*pg_sys::GetLockStatusData();
            let entries = (0..table.nelements as usize).map(|index| {
                let lock = &*table.locks.add(index);
                Entry {
                    pid: lock.leaderPid,
                    tag: lock.locktag,
                    is_held: lock.holdMask != 0,
                    is_awaited: lock.waitLockMode != 0,
                }
            });
            LockTable(entries.collect())
        })
    }

    pub(crate) fn holders(&self, tag: &LOCKTAG) -> Vec<i32> {
        let held = self
            .0
            .iter()
            .filter(|entry| entry.is_held && fields(&entry.tag) == fields(tag));
        held.map(|entry| entry.pid).collect()
    }

    pub(crate) fn holds_advisory_lock(&self, pid: i32) -> bool {
        let is_advisory =
            |entry: &Entry| entry.tag.locktag_type == pg_sys::LockTagType::LOCKTAG_ADVISORY as u8;
        self.0
            .iter()
            .any(|entry| entry.pid == pid && entry.is_held && is_advisory(entry))
    }

    /// These processes, and all that wait for one of them, directly or not.
    pub(crate) fn behind(&self, mut found: Vec<i32>) -> Vec<i32> {
        let waiters = self.0.iter().filter(|entry| entry.is_awaited);
        let mut waits: Vec<(i32, Vec<i32>)> = waiters.map(|entry| (entry.pid, blockers(entry.pid))).collect();
        while let Some(index) = waits
            .iter()
            .position(|(_, blockers)| blockers.iter().any(|pid| found.contains(pid)))
        {
            found.push(waits.swap_remove(index).0);
        }
        found
    }
}

fn blockers(pid: i32) -> Vec<i32> {
    // SAFETY: pg_blocking_pids(integer) returns an array of integers without nulls.
    memory::with_temporary(|| unsafe {
        pgrx::direct_function_call(pg_sys::pg_blocking_pids, &[Some(pid.into())])
    })
    .unwrap_or_default()
}

/// The running and prepared transactions that hold a lock in any mode, as numbers that are not reused soon.
pub(crate) fn transactions_holding(tag: &LOCKTAG) -> Vec<[u32; 2]> {
    // SAFETY: the server returns `count` virtual transaction ids, each of two 32-bit fields in every version.
    memory::with_temporary(|| unsafe {
        let mut count = 0;
        let found = pg_sys::GetLockConflicts(tag, pg_sys::AccessExclusiveLock as i32, &mut count);
        std::slice::from_raw_parts(found.cast::<[u32; 2]>(), count as usize).to_vec()
    })
}
