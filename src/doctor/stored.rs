//! The stored findings: those of the monitor's last doctor, for `pg_ha status`.
//!
//! Only the monitor stores them. Its texts are redacted, and no session's settings or rights have shaped them.

use std::collections::BTreeSet;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::sync::atomic::Ordering::{Acquire, Relaxed};

use pg_ha_model::PgTimestamp;
use pg_ha_model::report::{Finding, Kind};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::node::prerequisites::Check;
use crate::pg::error::SqlResult;
use crate::pg::{self, server};
use crate::shmem::{self, findings, survey};
use crate::status;

#[derive(Serialize, Deserialize)]
struct Report {
    began: i64,
    /// The [`state`] at that time.
    state: u64,
    findings: Vec<Check>,
}

/// A run of the doctor that has begun.
pub(super) struct Run {
    began: PgTimestamp,
    state: u64,
}

impl Run {
    pub(super) fn begin() -> SqlResult<Run> {
        Ok(Run {
            began: now(),
            state: state()?,
        })
    }

    /// Begins a run of the monitor, if the findings are to be renewed. No check rests in it, or their age would be false.
    pub(super) fn begin_if_wanted() -> SqlResult<Option<Run>> {
        if !findings::with(|stored| std::mem::take(&mut stored.is_wanted)) {
            return Ok(None);
        }
        for database in shmem::databases::all() {
            database.table_checks_due_at.store(0, Relaxed);
            database.healthy_at.store(0, Relaxed);
        }
        Run::begin().map(Some)
    }

    /// Ends a run of the monitor.
    pub(super) fn store(self, checks: &[Check]) {
        let mut failed: Vec<Check> = checks.iter().filter(|check| !check.ok).cloned().collect();
        super::redact(&mut failed);
        let report = json!(Report {
            began: self.began.0,
            state: self.state,
            findings: failed,
        });
        let text = report.to_string();
        let ended = now();
        findings::with(|stored| {
            stored.schedule.note_periodic_run(self.began, ended);
            // A text that is cut short is no JSON, and counts as none.
            stored.report.set(&text);
        });
    }

    /// Ends a run of a session. A status must not contradict it afterwards.
    pub(super) fn compare(self, checks: &[Check]) {
        if shmem::databases::is_further() {
            return;
        }
        let differs = load().is_some_and(|report| names(&report.findings) != names(checks));
        let ended = now();
        findings::with(|stored| {
            stored.schedule.note_full_run(self.began, ended);
            if differs {
                stored.report.clear();
            }
        });
    }
}

/// Passes the monitor's findings on to the other members. A session's are shaped by its rights, and only outdate them.
pub(super) fn share(checks: &[Check]) {
    if server::in_recovery() || shmem::databases::is_further() {
        return;
    }
    let failed = checks.iter().filter(|check| !check.ok);
    if pg::bgworker::is_own() {
        let findings = failed.map(|check| Finding::new(Kind::Doctor, &check.name, &check.found, &check.hint));
        survey::set_doctor(findings.collect());
    } else if let Some(shared) = survey::doctor()
        && !(shared.findings.iter().map(|finding| &finding.subject)).eq(failed.map(|check| &check.name))
    {
        survey::outdate_doctor();
    }
}

fn now() -> PgTimestamp {
    PgTimestamp(pg::now())
}

/// The names of the failed checks.
pub(super) fn names(checks: &[Check]) -> BTreeSet<String> {
    let failed = checks.iter().filter(|check| !check.ok);
    failed.map(|check| check.name.clone()).collect()
}

/// A digest of what this server knows without a check: its role, the changes of the `ha.*` catalogs, each node's state
/// and whether it has an error, and each database's supervisor and stopped subscriptions.
pub(super) fn state() -> SqlResult<u64> {
    let mut digest = DefaultHasher::new();
    server::in_recovery().hash(&mut digest);
    for database in shmem::databases::all() {
        database.catalog_generation.load(Acquire).hash(&mut digest);
    }
    for node in status::nodes() {
        (node.state, node.last_error.is_some()).hash(&mut digest);
    }
    for database in status::databases::replicated()? {
        (database.supervisor_pid, database.stopped).hash(&mut digest);
    }
    Ok(digest.finish())
}

fn load() -> Option<Report> {
    serde_json::from_str(&findings::with(|stored| stored.report.to_option())?).ok()
}

/// The findings and their age in seconds. None if the caller had better run the doctor: because that is quick, or
/// because the findings are old, or from before a change of state or a reload.
pub(crate) fn recent() -> SqlResult<Option<Value>> {
    let now = now();
    let schedule = findings::with(|stored| {
        stored.schedule.note_question(now);
        stored.schedule
    });
    let Some(report) = load().filter(|_| !shmem::databases::is_further()) else {
        return Ok(None);
    };
    let is_current = schedule.accepts(PgTimestamp(report.began), now)
        && report.began > server::reloaded_at()
        && report.state == state()?;
    let age = (now.0 - report.began) as f64 / 1e6;
    Ok(is_current.then(|| json!({"age": age, "findings": report.findings})))
}
