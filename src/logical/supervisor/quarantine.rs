//! Quarantine maintenance: holds back the watermarks for subscriptions without a running applier, and retries
//! quarantined transactions when their table is altered.

use std::collections::HashMap;
use std::sync::atomic::Ordering::Acquire;
use std::time::{Duration, Instant};

use pg_ha_model::{NodeId, PgTimestamp};
use pgrx::prelude::*;

use super::{POLL_INTERVAL, Supervised};
use crate::guc;
use crate::logical::catalog::exceptions;
use crate::logical::catalog::worker_config::PlannedSubscription;
use crate::pg::bgworker::{self, WorkerGuard};
use crate::pg::{server, spi};
use crate::shmem::{layout, watermarks};

/// Holds back the watermarks after a start, before any stream can report this node's progress. `oldest`: for each
/// subscription, the commit time of its oldest quarantined transaction.
pub(super) fn hold_back(shmem_index: usize, subscription: &PlannedSubscription, oldest: &[(i32, i64)]) {
    if let Some((_, oldest)) = oldest.iter().find(|(id, _)| *id == subscription.id) {
        let provider = NodeId::new(subscription.provider_node.cast_unsigned()).ok();
        let origin = provider.filter(|_| subscription.forward_origins.is_empty());
        watermarks::hold_back(shmem_index, Some(PgTimestamp(*oldest)), origin);
    }
}

/// Time between two checks for altered tables.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// The pause after a check is at least this many times as long as the check took.
const IDLE_FACTOR: u32 = 20;
/// The longest pause between retries for the same table. After twice as long without a retry the back-off resets.
const MAX_PAUSE: Duration = Duration::from_secs(300);

/// Retries quarantined transactions after a table with quarantined changes was altered here, or while one awaits its
/// provider.
#[derive(Default)]
pub(super) struct AutoRetry {
    next: Option<Instant>,
    /// The quarantine retry worker that was started last; it is terminated when this is dropped.
    running: Option<WorkerGuard>,
    /// Why, and when.
    last: Option<(String, Instant)>,
    /// Doubles while the reason stays the same: a job may truncate a table every minute, which is no reason to retry.
    pause: Duration,
    error_logged: bool,
}

impl AutoRetry {
    /// Checks for altered tables if that is due; returns the time until the next check.
    pub(super) fn maintain(&mut self, supervised: &HashMap<i32, Supervised>) -> Duration {
        let left = self.next.map_or(Duration::ZERO, |next| {
            next.saturating_duration_since(Instant::now())
        });
        if !left.is_zero() {
            return left;
        }
        let any_quarantined = supervised
            .values()
            .any(|supervised| watermarks::held_by(supervised.shmem_index).is_some());
        let runs = self.running.as_ref().is_some_and(WorkerGuard::is_running);
        let began = Instant::now();
        let pause = if !any_quarantined {
            POLL_INTERVAL
        } else if runs || !guc::exception_auto_retry() || server::in_recovery() {
            CHECK_INTERVAL
        } else {
            // Many changes may be quarantined, and each check reads them.
            self.retry_if_due().max(began.elapsed() * IDLE_FACTOR)
        };
        self.next = Some(Instant::now() + pause);
        pause
    }

    fn retry_if_due(&mut self) -> Duration {
        match bgworker::read(reason_to_retry) {
            Ok(Some(reason)) => {
                let again = self
                    .last
                    .as_ref()
                    .is_some_and(|(last, at)| *last == reason && at.elapsed() < MAX_PAUSE * 2);
                if again {
                    self.pause = (self.pause * 2).min(MAX_PAUSE);
                } else {
                    log!("pg_ha is retrying quarantined transactions because {reason}");
                    self.pause = CHECK_INTERVAL;
                }
                self.last = Some((reason, Instant::now()));
                self.running = bgworker::start_retry_worker(0);
                self.pause
            }
            Ok(None) => {
                self.error_logged = false;
                CHECK_INTERVAL
            }
            Err(error) => {
                if !self.error_logged {
                    error.log_as("pg_ha could not check whether quarantined transactions can be retried");
                    self.error_logged = true;
                }
                POLL_INTERVAL
            }
        }
    }
}

fn reason_to_retry() -> Result<Option<String>, spi::Error> {
    if let Some(table) = exceptions::altered_table()? {
        return Ok(Some(format!("table \"{table}\" was altered")));
    }
    let table = exceptions::awaiting_table()?;
    Ok(table.map(|table| format!("a change of table \"{table}\" awaits its provider")))
}

/// Releases the watermarks from transactions that have since been retried or discarded.
#[derive(Default)]
pub(super) struct WatermarkHolds {
    checked_at: Option<Instant>,
    error_logged: bool,
}

impl WatermarkHolds {
    /// Updates the holds if that is due; returns the time until the next check.
    pub(super) fn maintain(
        &mut self,
        database: &layout::Database,
        supervised: &HashMap<i32, Supervised>,
    ) -> Duration {
        if let Some(left) = self
            .checked_at
            .and_then(|at| POLL_INTERVAL.checked_sub(at.elapsed()))
        {
            return left;
        }
        self.checked_at = Some(Instant::now());
        let unattended = supervised.iter().filter_map(|(id, supervised)| {
            let idle = database.subscriptions[supervised.shmem_index]
                .applier_pid
                .load(Acquire)
                == 0;
            idle.then_some((
                *id,
                supervised.shmem_index,
                watermarks::held_by(supervised.shmem_index)?,
            ))
        });
        let unattended: Vec<(i32, usize, PgTimestamp)> = unattended.collect();
        if unattended.is_empty() {
            return POLL_INTERVAL;
        }
        match bgworker::read(exceptions::oldest_pending) {
            Ok(oldest) => {
                self.error_logged = false;
                for (id, shmem_index, held) in unattended {
                    let left = oldest.iter().find(|(subscription, _)| *subscription == id);
                    watermarks::relax_hold(shmem_index, held, left.map(|(_, time)| PgTimestamp(*time)));
                }
            }
            Err(error) if !self.error_logged => {
                error.log_as("pg_ha could not read ha.exceptions");
                self.error_logged = true;
            }
            Err(_) => {}
        }
        POLL_INTERVAL
    }
}
