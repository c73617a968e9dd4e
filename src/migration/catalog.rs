//! The update of an outdated catalog to that of the previous release, which a database's supervisor runs before it starts
//! any worker. The last step stays the owner's, because the previous library cannot run on the current catalog.

use std::time::{Duration, Instant};

use pg_ha_model::{Backoff, CatalogState, Millis, Release};
use pgrx::PgSqlErrorCode as Code;

use super::outcome::{Outcome, Problem};
use crate::node::events::{self, Severity};
use crate::node::release::catalog_state;
use crate::pg::error::{Report, SqlResult};
use crate::pg::{bgworker, session, spi, warnings};
use crate::shmem::{self, fence};

/// Everything that reads one of our tables queues behind the update's request for its lock.
const LOCK_TIMEOUT: &std::ffi::CStr = c"500ms";

/// The time between two looks at a closed fence.
const FENCE_INTERVAL: Duration = Duration::from_millis(50);

/// The transactions that have held a lock on one of our relations, or on a replicated table, since before the attempt.
const BLOCKERS: &str = "
    SELECT DISTINCT coalesce('prepared transaction ' || quote_literal(p.gid), 'process ' || l.pid)
      FROM pg_locks l
      JOIN pg_class c ON c.oid = l.relation
      LEFT JOIN pg_stat_activity a USING (pid)
      LEFT JOIN (pg_locks x JOIN pg_prepared_xacts p ON p.transaction = x.transactionid)
             ON x.virtualtransaction = l.virtualtransaction AND l.pid IS NULL
     WHERE l.granted AND l.database = (SELECT oid FROM pg_database WHERE datname = current_database())
       AND coalesce(p.prepared, a.xact_start) < now() - current_setting('lock_timeout')::interval
       AND (c.relnamespace = 'ha'::regnamespace
            OR l.mode <> 'AccessShareLock' AND c.oid IN (SELECT relation FROM ha.replication_set_tables))
     ORDER BY 1";

/// Tries the update until it has succeeded.
pub(crate) struct CatalogUpdater {
    pauses: Backoff,
    next_attempt: Instant,
    failure: Option<Report>,
}

impl CatalogUpdater {
    pub(crate) fn new() -> CatalogUpdater {
        CatalogUpdater {
            pauses: Backoff::new(Millis(250), Millis(5000)),
            next_attempt: Instant::now(),
            failure: None,
        }
    }

    /// Updates the catalog if an attempt is due. Returns when to read the catalog again.
    pub(crate) fn maintain(&mut self) -> Duration {
        if shmem::area().is_some_and(|area| fence::closed(&area.fence).is_some()) {
            return FENCE_INTERVAL;
        }
        if Instant::now() < self.next_attempt {
            return self.next_attempt.saturating_duration_since(Instant::now());
        }
        let attempt = || bgworker::read(update).map_err(with_blockers);
        match bgworker::with_setting(c"lock_timeout", LOCK_TIMEOUT, attempt) {
            Ok(Some(warnings)) => report_success(&warnings),
            Ok(None) => {}
            Err(error) => self.report_failure(error),
        }
        self.next_attempt = Instant::now() + Duration::from_millis(self.pauses.next().0);
        Duration::ZERO
    }

    /// Reports an error once, however often it comes.
    fn report_failure(&mut self, error: Report) {
        if self.failure.as_ref() == Some(&error) {
            return;
        }
        let problem = Problem::of(&error);
        error.log_as("pg_ha could not update its catalog");
        record(
            Severity::Error,
            &format!("could not update the catalog: {}", problem.text),
        );
        if let Err(error) = Outcome::Failed(problem).store() {
            Report::from(error).log_as("pg_ha could not store why its catalog is outdated");
        }
        self.failure = Some(error);
    }
}

/// Returns the scripts' warnings, or None if the owner has updated the catalog meanwhile.
fn update() -> SqlResult<Option<Vec<Problem>>> {
    if catalog_state() != CatalogState::Outdated {
        return Ok(None);
    }
    let statement = format!("ALTER EXTENSION pg_ha UPDATE TO '{}'", Release::PREVIOUS);
    let (result, warnings) = warnings::during(|| session::run_sql(&statement));
    result?;
    let warnings: Vec<Problem> = warnings.iter().map(Problem::of).collect();
    // Before the commit, so that no crash loses them.
    Outcome::Updated(warnings.clone()).store()?;
    Ok(Some(warnings))
}

fn with_blockers(error: Report) -> Report {
    if ![
        Code::ERRCODE_LOCK_NOT_AVAILABLE,
        Code::ERRCODE_T_R_DEADLOCK_DETECTED,
    ]
    .contains(&error.code())
    {
        return error;
    }
    let blockers: Vec<String> =
        bgworker::read(|| spi::read(BLOCKERS, &[], |row| row.get(1))).unwrap_or_default();
    if blockers.is_empty() {
        return error;
    }
    Report::new(error.code(), "could not lock a table that the update changes")
        .detail(format!("Locks are held by {}.", blockers.join(", ")))
        .hint("End each such transaction: with COMMIT PREPARED, ROLLBACK PREPARED or pg_terminate_backend().")
}

fn report_success(warnings: &[Problem]) {
    let message = format!("updated the catalog to that of {}", Release::PREVIOUS);
    report!(ERRCODE_SUCCESSFUL_COMPLETION, "pg_ha has {message}").log();
    record(Severity::Info, &message);
    for warning in warnings {
        record(Severity::Warning, &warning.text);
    }
}

fn record(severity: Severity, message: &str) {
    events::record("catalog", severity, message, serde_json::json!({}));
}
