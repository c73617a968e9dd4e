//! The applier's side of table synchronization: tracks the tables that the stream must skip, and performs the
//! rendezvous with tablesync workers (see [`tablesync`]). All of it runs between transactions.

use std::collections::HashMap;
use std::sync::atomic::Ordering::{AcqRel, Acquire, Release};
use std::time::Duration;

use super::feedback::Positions;
use super::relation_map::{TableSyncState, Tables};
use crate::logical::catalog::subscription_tables as catalog;
use crate::node::events::{self, Severity};
use crate::pg::error::Report;
use crate::pg::{bgworker, latch};
use crate::shmem::tablesync::{self, SyncPhase};
use crate::shmem::{self, layout};

/// The applier's view of the tables that are being copied.
pub(super) struct SyncStates {
    shared: &'static layout::Subscription,
    subscription_id: i32,
    /// The catalog generation of this view.
    generation: Option<u64>,
    /// Copied tables, each with the LSN from which the stream applies its changes.
    copied: Vec<(i32, String, u64)>,
}

impl SyncStates {
    pub(super) fn new(shared: &'static layout::Subscription, subscription_id: i32) -> SyncStates {
        // A tablesync worker may still be waiting for the previous applier's position.
        shared.sync_requested.store(1, Release);
        SyncStates {
            shared,
            subscription_id,
            generation: None,
            copied: Vec::new(),
        }
    }

    /// Answers tablesync workers and reloads changed table states. Two atomic loads if there is nothing to do.
    pub(super) fn refresh(&mut self, positions: &mut Positions, tables: &mut Tables) -> Result<(), Report> {
        let position = positions.applied();
        let Some(database) = shmem::database() else {
            return Ok(());
        };
        if self.shared.sync_requested.load(Acquire) != 0 && self.shared.sync_requested.swap(0, AcqRel) != 0 {
            self.rendezvous(position);
        }
        let current = database.catalog_generation.load(Acquire);
        if self.generation != Some(current) {
            self.reload(tables)?;
            self.generation = Some(current);
            self.shared.sync_state_generation.store(current, Release);
            for copy in tablesync::of(self.subscription_id) {
                latch::wake(copy.pid.load(Acquire));
            }
        }
        if self.copied.iter().any(|(_, _, from)| *from <= position) {
            // Record the position first: the skipped changes must not be resent once the filter is gone.
            positions.record()?;
            self.mark_ready(position)?;
        }
        Ok(())
    }

    /// Sends this applier's position to the waiting tablesync workers, and waits until they have finished.
    fn rendezvous(&self, position: u64) {
        for copy in tablesync::of(self.subscription_id) {
            if copy.finish_at(position) {
                latch::wake(copy.pid.load(Acquire));
            }
        }
        while tablesync::of(self.subscription_id).any(|copy| copy.phase() == SyncPhase::Finishing) {
            bgworker::handle_interrupts(0);
            latch::wait(Duration::from_secs(1));
        }
    }

    fn reload(&mut self, tables: &mut Tables) -> Result<(), Report> {
        let id = self.subscription_id;
        let found = bgworker::read(|| catalog::syncing(id))?;
        self.copied = found
            .iter()
            .filter_map(|table| {
                let name = pgrx::spi::quote_qualified_identifier(&table.schema, &table.name);
                table.from.map(|from| (table.table_id, name, from))
            })
            .collect();
        let states: HashMap<(String, String), TableSyncState> = found
            .into_iter()
            .map(|table| {
                let state = table.from.map_or(TableSyncState::Closed, TableSyncState::Beyond);
                ((table.schema, table.name), state)
            })
            .collect();
        tables.set_sync_states(states);
        Ok(())
    }

    /// Marks the copied tables as ready whose LSNs the stream has reached.
    fn mark_ready(&mut self, position: u64) -> Result<(), Report> {
        let ready: Vec<(i32, String)> = self
            .copied
            .iter()
            .filter(|(_, _, from)| *from <= position)
            .map(|(id, name, _)| (*id, name.clone()))
            .collect();
        let ids: Vec<i32> = ready.iter().map(|(id, _)| *id).collect();
        bgworker::read(|| catalog::set_ready(&ids))?;
        self.copied.retain(|(_, _, from)| *from > position);
        let subscription = self.shared.text.read(|text| text.name.as_str().to_owned());
        // One event for all of them, since the stream waits for each event's disk write.
        let tables: Vec<String> = ready.into_iter().map(|(_, table)| table).collect();
        let what = match tables.as_slice() {
            [table] => format!("table {table} of subscription \"{subscription}\" is copied and replicates"),
            tables => format!(
                "{} tables of subscription \"{subscription}\" are copied and replicate",
                tables.len()
            ),
        };
        events::record(
            "table_copied",
            Severity::Info,
            &what,
            serde_json::json!({ "subscription": subscription, "tables": tables }),
        );
        shmem::catalog_changed();
        Ok(())
    }
}
