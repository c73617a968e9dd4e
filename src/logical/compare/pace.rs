//! The throttle of a scan, which also reports its progress.
//!
//! The query calls `ha.compare_pace` for a sample of its rows. So a table is read by one ordinary sequential scan, with
//! one snapshot and a ring buffer. Scans of block ranges would evict the applications' pages from shared buffers.

use std::cell::Cell;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant};

use pg_ha_replication::compare::Throttle;
use pgrx::pg_sys;

use crate::pg::{latch, server};
use crate::shmem;

/// The condition, always true, that paces the scan of table `t`.
pub(super) const CONDITION: &str = "CASE WHEN random() < 0.02 THEN ha.compare_pace(t.ctid) ELSE true END";

const BLOCK_BYTES: u64 = pg_sys::BLCKSZ as u64;

#[derive(Clone, Copy)]
struct Scan {
    started: Instant,
    throttle: Throttle,
    progress: Option<usize>,
    block: u32,
    /// The blocks of the table that the scan has passed.
    passed: u64,
    reads_at_start: u64,
}

thread_local! {
    static RUNNING: Cell<Option<Scan>> = const { Cell::new(None) };
}

/// Paces the queries of this backend until it is dropped.
pub(super) struct Pace(());

impl Pace {
    /// `max_rate` is in bytes per second, and `progress` the index of an entry in shared memory.
    pub(super) fn begin(max_rate: u64, progress: Option<usize>) -> Pace {
        RUNNING.set(Some(Scan {
            started: Instant::now(),
            throttle: Throttle::new(max_rate),
            progress,
            block: 0,
            passed: 0,
            reads_at_start: server::blocks_read(),
        }));
        Pace(())
    }
}

impl Drop for Pace {
    fn drop(&mut self) {
        RUNNING.set(None);
    }
}

/// `ha.compare_pace`: the scan has reached this block. Does nothing outside a comparison.
pub(crate) fn reached(block: u32) {
    let Some(mut scan) = RUNNING.get() else { return };
    // The rows of a foreign table have no block. A lower block belongs to the next partition.
    if block != u32::MAX {
        scan.passed += u64::from(block.checked_sub(scan.block).unwrap_or(block + 1));
        scan.block = block;
    }
    if let Some(entry) = scan.progress.and_then(|index| shmem::compare::all().get(index)) {
        entry.scanned_bytes.store(scan.passed * BLOCK_BYTES, Relaxed);
    }
    // Reads include those of TOAST values.
    let blocks = scan
        .passed
        .max(server::blocks_read().saturating_sub(scan.reads_at_start));
    let due = scan.throttle.due(blocks * BLOCK_BYTES, scan.started.elapsed());
    RUNNING.set(Some(scan));
    loop {
        match due.saturating_sub(scan.started.elapsed()) {
            left if left < Duration::from_millis(2) => return,
            left => latch::pause(left),
        }
    }
}
