//! The join launcher: keeps the join worker running while `ha.join_state` has a step for it, and starts it now and then
//! while another node joins.

use std::sync::atomic::Ordering::Acquire;
use std::time::{Duration, Instant};

use pg_ha_join::step::Step;

use crate::guc;
use crate::pg::bgworker;
use crate::pg::error::{LastLogged, Report};
use crate::shmem::{self, layout};

/// Shortest time between two starts.
const START_INTERVAL: Duration = Duration::from_millis(300);
/// Longest time between two starts for the watch on joining nodes.
const WATCH_INTERVAL: Duration = Duration::from_secs(5);

#[derive(Default)]
pub(super) struct JoinLauncher {
    wanted: bool,
    watches: bool,
    /// The catalogs have changed since the last start.
    is_due: bool,
    started: Option<Instant>,
    last_logged: LastLogged,
}

impl JoinLauncher {
    /// Called when the catalogs have changed.
    pub(super) fn plan(&mut self, step: Option<Step>, watches: bool) {
        (self.watches, self.is_due) = (watches, true);
        self.wanted = step.is_some_and(Step::needs_worker);
        shmem::set_database_closed(step.is_some_and(|step| !step.accepts_writes()));
    }

    /// Starts the worker if necessary. Returns when to check again.
    pub(super) fn maintain(&mut self, database: &layout::Database) -> Option<Duration> {
        if !(self.wanted || self.watches) || database.join_worker_pid.load(Acquire) != 0 {
            return None;
        }
        let interval = if self.wanted || self.is_due {
            START_INTERVAL
        } else {
            guc::join_timeout().map_or(WATCH_INTERVAL, |timeout| {
                timeout.clamp(START_INTERVAL, WATCH_INTERVAL)
            })
        };
        if self.started.is_none_or(|at| at.elapsed() >= interval) {
            (self.started, self.is_due) = (Some(Instant::now()), false);
            if bgworker::start_join_worker().is_none() {
                let code = pgrx::PgSqlErrorCode::ERRCODE_CONFIGURATION_LIMIT_EXCEEDED;
                let error = Report::new(code, "all max_worker_processes are in use");
                self.last_logged
                    .log("pg_ha could not start the join worker", error);
            }
        }
        Some(interval)
    }
}
