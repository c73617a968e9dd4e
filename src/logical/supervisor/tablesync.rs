//! Tablesync launcher: starts workers for the tables whose copy is due, a few at a time. A table whose copy keeps
//! failing gets a growing delay; the others do not wait for it.
//!
//! A process, a slot and the rendezvous with the applier cost more than a small table's rows. Small tables therefore
//! share one worker, which copies them in one transaction. If one of them makes that fail, each is copied separately.

use std::collections::{HashMap, HashSet};
use std::sync::atomic::Ordering::{Acquire, Relaxed};
use std::time::{Duration, Instant};

use pg_ha_model::{Backoff, Millis};

use super::POLL_INTERVAL;
use crate::guc;
use crate::logical::catalog::subscription_tables::PendingTable;
use crate::logical::catalog::worker_config::PlannedSubscription;
use crate::pg::bgworker;
use crate::shmem::{subscription, tablesync};

/// A worker that has not registered after this long never will: the server could not start it.
const START_TIMEOUT: Duration = Duration::from_secs(10);

/// A table is small up to this many bytes.
const SMALL_TABLE_BYTES: i64 = 1 << 20;

/// Most tables that one worker copies together.
const MAX_BATCH_TABLES: usize = 100;

/// The retry state of the tables whose copy is due, by their id.
#[derive(Default)]
pub(super) struct TablesyncLauncher {
    tables: HashMap<i32, TableState>,
}

struct TableState {
    backoff: Backoff,
    /// While its worker is believed to run: the tables that the worker copies together.
    running: Option<Vec<i32>>,
    next_start: Instant,
    /// A copy together with others failed because of one of them.
    alone: bool,
}

impl TablesyncLauncher {
    /// Starts the workers that can be started; returns the time until the next check.
    pub(super) fn maintain(&mut self, pending: &[PendingTable], planned: &[PlannedSubscription]) -> Duration {
        if pending.is_empty() && self.tables.is_empty() && tablesync::all().next().is_none() {
            return POLL_INTERVAL;
        }
        let by_id: HashMap<i32, &PendingTable> =
            pending.iter().map(|table| (table.table_id, table)).collect();
        self.tables.retain(|id, _| by_id.contains_key(id));
        // Includes the workers of tables whose copy is no longer wanted.
        let newest = crate::pg::now() - START_TIMEOUT.as_micros() as i64;
        let mut running = HashSet::new();
        for copy in tablesync::all() {
            if copy.pid.load(Acquire) == 0 && copy.started_at.load(Relaxed) < newest {
                copy.release();
            } else {
                running.insert((copy.subscription_id(), copy.table_id()));
            }
        }
        let now = Instant::now();
        let mut next = POLL_INTERVAL;
        // Tables that could be started now, by subscription.
        let mut due: HashMap<i32, Vec<&PendingTable>> = HashMap::new();
        for table in pending {
            let state = self.tables.entry(table.table_id).or_insert_with(|| TableState {
                backoff: Backoff::new(
                    Millis(guc::retry_min().as_millis() as u64),
                    Millis(guc::retry_max().as_millis() as u64),
                ),
                running: None,
                next_start: now,
                alone: false,
            });
            if running.contains(&(table.subscription_id, table.table_id)) {
                state.running.get_or_insert_default();
                continue;
            }
            if let Some(batch) = state.running.take() {
                state.next_start = now + Duration::from_millis(state.backoff.next().0);
                state.alone |= batch
                    .iter()
                    .any(|id| by_id.get(id).is_some_and(|table| table.failed));
            }
            if now < state.next_start {
                next = next.min(state.next_start - now);
            } else {
                due.entry(table.subscription_id).or_default().push(table);
            }
        }
        for (subscription_id, due) in due {
            let limit = planned
                .iter()
                .find(|subscription| subscription.id == subscription_id)
                .and_then(|subscription| subscription.options.copy_workers())
                .map_or_else(guc::sync_workers, usize::from);
            next = next.min(self.start(subscription_id, limit, &due, now));
        }
        next
    }

    /// Starts workers for a subscription's tables, so that up to `limit` run.
    fn start(&mut self, subscription_id: i32, limit: usize, due: &[&PendingTable], now: Instant) -> Duration {
        if !subscription::find(subscription_id).is_some_and(|shared| shared.is_wanted()) {
            return POLL_INTERVAL;
        }
        let busy = tablesync::of(subscription_id).filter(|copy| copy.leads()).count();
        // The end of one of those that run wakes this process.
        let free = limit.saturating_sub(busy);
        let mut left: Vec<&PendingTable> = due.to_vec();
        for remaining in (1..=free).rev() {
            let Some(first) = left.first().copied() else { break };
            let mut batch = vec![first];
            if self.may_share(first) {
                // Spread the small tables over the free workers.
                let sharing = left.iter().filter(|table| self.may_share(table)).count();
                let most = sharing.div_ceil(remaining).min(MAX_BATCH_TABLES);
                let others = left.iter().skip(1).filter(|table| self.may_share(table));
                batch.extend(others.take(most.saturating_sub(1)).copied());
            }
            let taken: HashSet<i32> = batch.iter().map(|table| table.table_id).collect();
            left.retain(|table| !taken.contains(&table.table_id));
            if let Some(pause) = self.start_one(&batch, now) {
                return pause;
            }
        }
        POLL_INTERVAL
    }

    fn may_share(&self, table: &PendingTable) -> bool {
        let alone = self.tables.get(&table.table_id).is_some_and(|state| state.alone);
        table.expected_bytes <= SMALL_TABLE_BYTES && !table.failed && !alone
    }

    /// Starts one worker; returns how long to wait if the server has no free worker slot.
    fn start_one(&mut self, batch: &[&PendingTable], now: Instant) -> Option<Duration> {
        let (first, others) = batch.split_first()?;
        let leader = tablesync::claim(first.subscription_id, first.table_id, None)?;
        let mut ids = vec![first.table_id];
        for other in others {
            if tablesync::claim(other.subscription_id, other.table_id, Some(leader)).is_none() {
                break;
            }
            ids.push(other.table_id);
        }
        if bgworker::start_tablesync_worker(leader).is_some() {
            for id in &ids {
                if let Some(state) = self.tables.get_mut(id) {
                    state.running = Some(ids.clone());
                }
            }
            return None;
        }
        for copy in tablesync::led_by(leader).iter().rev() {
            copy.release();
        }
        pgrx::log!(
            "pg_ha could not start copying table \"{}\": all max_worker_processes are in use",
            first.qualified_name()
        );
        let mut pause = POLL_INTERVAL;
        for id in &ids {
            if let Some(state) = self.tables.get_mut(id) {
                state.next_start = now + Duration::from_millis(state.backoff.next().0);
                pause = pause.min(state.next_start - now);
            }
        }
        Some(pause)
    }
}
