//! The progress of this process's comparison, and the rows of `ha.status_compare`.

use std::sync::atomic::Ordering::{Relaxed, Release};

use serde_json::{Value, json};

use crate::pg;
use crate::shmem::compare::{self, ComparisonProgress};

/// What a comparison runs for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Purpose {
    Diff,
    Repair,
    Join,
    Part,
    Schedule,
}

const PURPOSES: [&str; 5] = ["diff", "repair", "join", "part", "schedule"];

#[derive(Debug, Clone, Copy)]
pub(super) enum Phase {
    Preparing,
    Scanning,
    Listing,
    Confirming,
}

const PHASES: [&str; 4] = ["preparing", "scanning", "listing", "confirming"];

/// An entry in shared memory, if one was free. Dropping this releases it.
pub(super) struct Progress(Option<usize>);

impl Progress {
    pub(super) fn begin(purpose: Purpose) -> Progress {
        let progress = Progress(compare::claim());
        progress.update(|entry| {
            entry.purpose.store(purpose as u32, Relaxed);
            entry.started_at.store(pg::now(), Relaxed);
            entry.differences.store(0, Relaxed);
        });
        progress.set_tables(0, 0);
        progress.set_table(0, 0, 0);
        progress.set_phase(Phase::Preparing);
        progress
    }

    /// The entry that the local scan reports to.
    pub(super) fn index(&self) -> Option<usize> {
        self.0
    }

    fn update(&self, change: impl FnOnce(&ComparisonProgress)) {
        if let Some(entry) = self.0.and_then(|index| compare::all().get(index)) {
            change(entry);
        }
    }

    pub(super) fn set_tables(&self, done: usize, total: usize) {
        self.update(|entry| {
            entry.tables_done.store(done as u64, Relaxed);
            entry.tables_total.store(total as u64, Relaxed);
        });
    }

    pub(super) fn set_table(&self, relation: u32, node_id: i32, bytes: u64) {
        self.update(|entry| {
            entry.relation.store(relation, Relaxed);
            entry.node_id.store(node_id, Relaxed);
            entry.total_bytes.store(bytes, Relaxed);
        });
    }

    pub(super) fn set_phase(&self, phase: Phase) {
        self.update(|entry| {
            entry.scanned_bytes.store(0, Relaxed);
            entry.phase.store(phase as u32, Relaxed);
        });
    }

    pub(super) fn add_differences(&self, count: u64) {
        self.update(|entry| {
            entry.differences.fetch_add(count, Relaxed);
        });
    }
}

impl Drop for Progress {
    fn drop(&mut self) {
        self.update(|entry| entry.pid.store(0, Release));
    }
}

/// The running comparisons, as a JSON array.
pub(crate) fn running() -> Value {
    let row = |entry: &ComparisonProgress| {
        Some(json!({
            "pid": entry.owner()?,
            "purpose": PURPOSES.get(entry.purpose.load(Relaxed) as usize),
            "phase": PHASES.get(entry.phase.load(Relaxed) as usize),
            "relation": entry.relation.load(Relaxed),
            "node_id": entry.node_id.load(Relaxed),
            "tables_done": entry.tables_done.load(Relaxed),
            "tables_total": entry.tables_total.load(Relaxed),
            "scanned_bytes": entry.scanned_bytes.load(Relaxed),
            "total_bytes": entry.total_bytes.load(Relaxed),
            "differences": entry.differences.load(Relaxed),
            "started_at": pg::unix_time(entry.started_at.load(Relaxed)),
        }))
    };
    compare::all().iter().filter_map(row).collect()
}
