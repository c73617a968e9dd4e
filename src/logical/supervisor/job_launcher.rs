//! The job launcher: keeps a worker running while indexes of other groups are to be built or dropped. It cancels the
//! worker if an applier needs its table, and the job then starts again.

use std::sync::atomic::Ordering::Acquire;
use std::time::Duration;

use pgrx::bgworkers::{BackgroundWorkerStatus, DynamicBackgroundWorker};

use crate::logical::catalog::{ddl_jobs, ddl_locks};
use crate::pg::error::{LastLogged, SqlResult};
use crate::pg::{bgworker, latch, spi};
use crate::shmem::freeze;

const CHECK_INTERVAL: Duration = Duration::from_millis(200);

#[derive(Default)]
pub(super) struct JobLauncher {
    worker: Option<DynamicBackgroundWorker>,
    /// The catalog generation at which there was no job.
    idle_at: Option<u64>,
    last_logged: LastLogged,
}

impl JobLauncher {
    /// Returns when to check again.
    pub(super) fn maintain(&mut self, generation: u64) -> Option<Duration> {
        if self.idle_at != Some(generation)
            && let Err(error) = self.step(generation)
        {
            self.last_logged
                .log("pg_ha could not run a job of replicated DDL", error);
        }
        (self.idle_at != Some(generation)).then_some(CHECK_INTERVAL)
    }

    fn step(&mut self, generation: u64) -> SqlResult<()> {
        match self.worker.as_ref().map(DynamicBackgroundWorker::pid) {
            Some(Ok(worker)) => return bgworker::read(|| give_way(worker)),
            Some(Err(BackgroundWorkerStatus::NotYetStarted)) => return Ok(()),
            _ => self.worker = None,
        }
        if bgworker::read(ddl_jobs::pending)?.is_empty() && bgworker::read(ddl_jobs::next_refresh)?.is_none()
        {
            self.idle_at = Some(generation);
            return Ok(());
        }
        let is_full = || {
            report!(
                ERRCODE_CONFIGURATION_LIMIT_EXCEEDED,
                "all max_worker_processes are in use"
            )
        };
        self.worker = Some(bgworker::start_job_worker().ok_or_else(is_full)?);
        Ok(())
    }
}

/// Makes a job's worker give way to the appliers that wait for it. A freezer does not count: it goes on applying
/// between its attempts, and its origin waits as it would on one server.
fn give_way(worker: i32) -> Result<(), spi::Error> {
    let applying = freeze::appliers().filter(|(_, part)| part.locking.load(Acquire) == 0);
    let appliers = applying
        .map(|(entry, _)| entry.applier_pid.load(Acquire))
        .collect();
    for (applier, _) in ddl_locks::awaited_relations(appliers)? {
        if ddl_locks::blockers(applier)?.contains(&worker) {
            latch::cancel(worker);
        }
    }
    Ok(())
}
