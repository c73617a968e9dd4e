//! Quarantine maintenance: holds back the watermarks for subscriptions without a running applier, and retries
//! quarantined transactions when their table is altered.

use std::collections::HashMap;
use std::sync::atomic::Ordering::Acquire;
use std::time::{Duration, Instant};

use pg_ha_model::{NodeId, PgTimestamp};
use pgrx::prelude::*;

use super::{Kept, LOOK};
use crate::guc;
use crate::logical::catalog::exceptions;
use crate::logical::catalog::worker_config::PlannedSubscription;
use crate::pg::bgworker::{self, Running};
use crate::pg::server;
use crate::shmem::{layout, watermarks};

/// Holds back the watermarks after a start, before any stream can report this node's progress. `oldest`: for each
/// subscription, the commit time of its oldest quarantined transaction.
pub(super) fn hold_back(place: usize, subscription: &PlannedSubscription, oldest: &[(i32, i64)]) {
    if let Some((_, oldest)) = oldest.iter().find(|(id, _)| *id == subscription.id) {
        let provider = NodeId::new(subscription.provider_node.cast_unsigned()).ok();
        let origin = provider.filter(|_| subscription.forward_origins.is_empty());
        watermarks::hold_back(place, Some(PgTimestamp(*oldest)), origin);
    }
}

/// Time between two checks for altered tables.
const MENDING: Duration = Duration::from_secs(1);
/// The pause after a check is at least this many times as long as the check took.
const REST: u32 = 20;
/// The longest pause between retries for the same table. After twice as long without a retry the back-off resets.
const LONGEST: Duration = Duration::from_secs(300);

/// Retries quarantined transactions after a table with quarantined changes was altered here.
#[derive(Default)]
pub(super) struct Mended {
    next: Option<Instant>,
    /// The quarantine retry worker that was started last; it is terminated when this is dropped.
    running: Option<Running>,
    /// For which table that was, and when.
    last: Option<(String, Instant)>,
    /// Doubles while the table stays the same: a job may truncate it every minute, which is no reason to retry.
    pause: Duration,
    complained: bool,
}

impl Mended {
    /// Checks for altered tables if that is due; returns the time until the next check.
    pub(super) fn tend(&mut self, kept: &HashMap<i32, Kept>) -> Duration {
        let left = self.next.map_or(Duration::ZERO, |next| {
            next.saturating_duration_since(Instant::now())
        });
        if !left.is_zero() {
            return left;
        }
        let waits = kept
            .values()
            .any(|kept| watermarks::held_by(kept.place).is_some());
        let runs = self.running.as_ref().is_some_and(Running::is_running);
        let began = Instant::now();
        let pause = if !waits {
            LOOK
        } else if runs || !guc::exception_auto_retry() || server::in_recovery() {
            MENDING
        } else {
            // Many changes may be quarantined, and each check reads them.
            self.look().max(began.elapsed() * REST)
        };
        self.next = Some(Instant::now() + pause);
        pause
    }

    fn look(&mut self) -> Duration {
        match bgworker::read(exceptions::mended_table) {
            Ok(Some(table)) => {
                let again = self
                    .last
                    .as_ref()
                    .is_some_and(|(last, at)| *last == table && at.elapsed() < LONGEST * 2);
                if again {
                    self.pause = (self.pause * 2).min(LONGEST);
                } else {
                    log!("pg_ha is retrying quarantined transactions because table \"{table}\" was altered");
                    self.pause = MENDING;
                }
                self.last = Some((table, Instant::now()));
                self.running = bgworker::start_retrier(0);
                self.pause
            }
            Ok(None) => {
                self.complained = false;
                MENDING
            }
            Err(error) => {
                if !self.complained {
                    error.log_as("pg_ha could not check whether quarantined transactions can be retried");
                    self.complained = true;
                }
                LOOK
            }
        }
    }
}

/// Releases the watermarks from transactions that have since been retried or discarded.
#[derive(Default)]
pub(super) struct Holds {
    looked: Option<Instant>,
    complained: bool,
}

impl Holds {
    /// Updates the holds if that is due; returns the time until the next check.
    pub(super) fn tend(&mut self, area: &layout::Area, kept: &HashMap<i32, Kept>) -> Duration {
        if let Some(left) = self.looked.and_then(|at| LOOK.checked_sub(at.elapsed())) {
            return left;
        }
        self.looked = Some(Instant::now());
        let unattended = kept.iter().filter_map(|(id, kept)| {
            let idle = area.subscriptions[kept.place].applier_pid.load(Acquire) == 0;
            Some((*id, kept.place, watermarks::held_by(kept.place)?)).filter(|_| idle)
        });
        let unattended: Vec<(i32, usize, PgTimestamp)> = unattended.collect();
        if unattended.is_empty() {
            return LOOK;
        }
        match bgworker::read(exceptions::oldest_pending) {
            Ok(oldest) => {
                self.complained = false;
                for (id, place, held) in unattended {
                    let left = oldest.iter().find(|(subscription, _)| *subscription == id);
                    watermarks::hold_less(place, held, left.map(|(_, time)| PgTimestamp(*time)));
                }
            }
            Err(error) if !self.complained => {
                error.log_as("pg_ha could not read ha.exceptions");
                self.complained = true;
            }
            Err(_) => {}
        }
        LOOK
    }
}
