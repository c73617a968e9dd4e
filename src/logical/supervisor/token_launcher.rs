//! The token launcher: keeps the token worker running while the database has write sets.

use std::sync::atomic::Ordering::{Acquire, Release};
use std::time::{Duration, Instant};

use crate::pg::error::{LastLogged, Report};
use crate::pg::{bgworker, latch};
use crate::shmem::layout::Database;

/// Shortest time between two starts.
const START_INTERVAL: Duration = Duration::from_millis(100);

#[derive(Default)]
pub(super) struct TokenLauncher {
    wanted: bool,
    started: Option<Instant>,
    last_logged: LastLogged,
}

impl TokenLauncher {
    /// Called when the catalogs have been read at this generation.
    pub(super) fn plan(&mut self, database: &Database, generation: u64, has_write_sets: bool) {
        self.wanted = has_write_sets;
        database.tokens.leases.begin_as_primary();
        database
            .tokens
            .none_at
            .store(if has_write_sets { 0 } else { generation + 1 }, Release);
        // `/current` depends on it.
        crate::shmem::area().inspect(|area| area.router.note_progress());
        latch::wake(database.tokens.worker_pid.load(Acquire));
    }

    /// Starts the worker if necessary. Returns when to check again.
    pub(super) fn maintain(&mut self, database: &Database) -> Option<Duration> {
        if !self.wanted || database.tokens.worker_pid.load(Acquire) != 0 {
            return None;
        }
        if self.started.is_none_or(|at| at.elapsed() >= START_INTERVAL) {
            self.started = Some(Instant::now());
            if bgworker::start_token_worker().is_none() {
                let code = pgrx::PgSqlErrorCode::ERRCODE_CONFIGURATION_LIMIT_EXCEEDED;
                let error = Report::new(code, "all max_worker_processes are in use");
                self.last_logged
                    .log("pg_ha could not start the token worker", error);
            }
        }
        Some(START_INTERVAL)
    }
}
