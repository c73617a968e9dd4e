//! Row counters of a transaction. They are published at commit, so a failed attempt counts nothing.

use std::sync::atomic::Ordering::Relaxed;

use pg_ha_replication::conflict::types::Operation;

use crate::shmem::layout::{self, TableCounters};

/// The changes of the open transaction.
#[derive(Default)]
pub(super) struct Counts {
    /// One entry for each table and operation, in order of first use.
    of: Vec<CountEntry>,
    skipped: u64,
}

struct CountEntry {
    operation: Operation,
    table: Option<&'static TableCounters>,
    rows: u64,
}

impl Counts {
    /// A row was written.
    pub(super) fn wrote(&mut self, operation: Operation, table: Option<&'static TableCounters>) {
        self.wrote_many(operation, table, 1);
    }

    /// So many rows were written.
    #[inline]
    pub(super) fn wrote_many(
        &mut self,
        operation: Operation,
        table: Option<&'static TableCounters>,
        rows: u64,
    ) {
        let address = |table: Option<&'static TableCounters>| table.map(std::ptr::from_ref);
        let same =
            |entry: &&mut CountEntry| entry.operation == operation && address(entry.table) == address(table);
        // The last one first: rows of one table come one after the other.
        if let Some(entry) = self.of.iter_mut().rev().find(same) {
            entry.rows += rows;
        } else {
            self.of.push(CountEntry {
                operation,
                table,
                rows,
            });
        }
    }

    /// A change lost its conflict, or found no row.
    pub(super) fn skipped(&mut self) {
        self.skipped += 1;
    }

    /// Resets the counters after an abort.
    pub(super) fn reset(&mut self) {
        self.of.clear();
        self.skipped = 0;
    }

    /// The transaction is committed.
    pub(super) fn publish(&mut self, shared: &layout::Subscription) {
        for entry in self.of.drain(..) {
            let (total, of_table) = match entry.operation {
                Operation::Insert => (&shared.inserted, entry.table.map(|table| &table.inserted)),
                Operation::Update => (&shared.updated, entry.table.map(|table| &table.updated)),
                Operation::Delete => (&shared.deleted, entry.table.map(|table| &table.deleted)),
            };
            total.fetch_add(entry.rows, Relaxed);
            if let Some(of_table) = of_table {
                of_table.fetch_add(entry.rows, Relaxed);
            }
        }
        if self.skipped > 0 {
            shared.skipped.fetch_add(self.skipped, Relaxed);
            self.skipped = 0;
        }
    }
}
