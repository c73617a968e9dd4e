//! The compare launcher: starts the compare worker at the times of `ha.compare_schedule`.

use std::time::Duration;

use pg_ha_backup_policy::schedule::Schedule;

use crate::guc;
use crate::pg;
use crate::pg::bgworker::{self, WorkerGuard};
use crate::pg::error::{LastLogged, Report};

#[derive(Default)]
pub(super) struct CompareLauncher {
    /// The schedule, and its next time in microseconds since 1970.
    next: Option<(Schedule, i64)>,
    worker: Option<WorkerGuard>,
    last_logged: LastLogged,
}

impl CompareLauncher {
    /// Starts the worker if it is due. Returns when to check again. As in cron, a time that was missed is skipped, and
    /// so is one at which the previous run has not ended.
    pub(super) fn maintain(&mut self, is_member: bool) -> Option<Duration> {
        let Some(schedule) = guc::compare_schedule().filter(|_| is_member) else {
            // This ends a running worker.
            (self.next, self.worker) = (None, None);
            return None;
        };
        let now = pg::unix_time(pg::now());
        let is_due = self
            .next
            .is_some_and(|(known, at)| known == schedule && at <= now);
        if is_due && !self.worker.as_ref().is_some_and(WorkerGuard::is_running) {
            self.worker = bgworker::start_compare_worker();
            if self.worker.is_none() {
                let code = pgrx::PgSqlErrorCode::ERRCODE_CONFIGURATION_LIMIT_EXCEEDED;
                let error = Report::new(code, "all max_worker_processes are in use");
                self.last_logged
                    .log("pg_ha could not start the scheduled comparison", error);
                return None;
            }
            self.last_logged.clear();
        }
        let at = schedule.next_after(now)?;
        self.next = Some((schedule, at));
        Some(Duration::from_micros(at.abs_diff(now)))
    }
}
