//! The rows of `ha.backups` and `ha.status_archive`, as JSON objects with the views' column names.

use pg_ha_backup_policy::job::Outcome;
use pg_ha_backup_policy::registry::audit::Audit;
use pg_ha_backup_policy::registry::summary::{self, Summary};
use pg_ha_backup_policy::registry::{Job, Record, State, Task};
use pg_ha_backup_policy::time;
use pg_ha_model::Lsn;
use serde_json::{Value, json};

use super::archive;
use super::registry::Registry;
use crate::pg::error::SqlResult;
use crate::pg::wal::{self, files::archiver};

fn interval(micros: i64) -> String {
    let (days, rest) = (micros / time::DAY, micros % time::DAY);
    format!("P{days}DT{}.{:06}S", rest / time::SECOND, rest % time::SECOND)
}

fn progress(job: &Job) -> Option<&str> {
    match (&job.outcome, &job.runner) {
        (Some(Outcome::Copied(_)), _) | (None, None) if job.mark.is_some() => {
            Some("waiting for the WAL archive")
        }
        _ => job.progress.as_deref(),
    }
}

fn finished_row(record: &Record, audit: &Audit, verification: Option<&Job>) -> Value {
    let backup = record.backup.as_ref();
    let loss = match &audit.absent_wal {
        _ if audit.is_missing(record) => {
            (audit.error.clone()).or_else(|| Some("its files are missing from the repository".to_owned()))
        }
        Some(name) if record.state == State::Completed && audit.cut_off.contains(&record.id) => Some(
            format!("it does not lead to the present: the archive lacks \"{name}\""),
        ),
        _ => None,
    };
    json!({
        "backup_id": record.id,
        "node_name": record.node,
        "kind": backup.map(|backup| if backup.parent.is_some() { "incremental" } else { "full" }),
        "state": match record.state {
            _ if audit.is_missing(record) => "missing",
            State::Completed => "completed",
            State::Failed => "failed",
            State::Expired => "expired",
        },
        "started_at": time::format(record.started_at),
        "finished_at": time::format(record.finished_at),
        "timeline": backup.map(|backup| backup.timeline),
        "start_lsn": backup.map(|backup| Lsn(backup.start_lsn).to_string()),
        "stop_lsn": backup.map(|backup| Lsn(backup.stop_lsn).to_string()),
        "bytes": backup.and_then(|backup| backup.bytes),
        "verified_at": record.verified.map(|(at, _)| time::format(at)),
        "restore_time": record.verified.map(|(_, took)| interval(took)),
        "error": record.error.clone().or(loss),
        "label": backup.map(|backup| &backup.label),
        "verification": match verification {
            Some(job) if job.runner.is_some() => Some("running"),
            Some(_) => Some("pending"),
            None if record.error.is_some() && record.state != State::Failed => Some("failed"),
            None => record.verified.map(|_| "passed"),
        },
        "progress": verification.and_then(progress),
    })
}

/// The rows of `ha.backups`.
pub(crate) fn backups() -> Vec<Value> {
    let registry = Registry::load();
    let verification = |id| registry.queue.find(Task::Verify, id);
    let is_unfinished = |job: &&Job| job.task == Task::Backup && registry.record(job.backup_id).is_none();
    let unfinished = registry.queue.jobs.iter().filter(is_unfinished).map(|job| {
        json!({
            "backup_id": job.backup_id,
            "node_name": job.runner.as_ref().map(|(name, _)| name),
            "state": if job.runner.is_some() { "running" } else { "pending" },
            "started_at": job.runner.as_ref().map(|(_, since)| time::format(*since)),
            "verification": verification(job.backup_id).map(|_| "pending"),
            "progress": progress(job),
        })
    });
    let finished = registry
        .records
        .iter()
        .map(|record| finished_row(record, &registry.audit, verification(record.id)));
    finished.chain(unfinished).collect()
}

/// None if backups are not configured.
pub(crate) fn summarize(registry: &Registry) -> Option<Summary> {
    let config = registry.config.as_ref()?;
    let last_commit = archive::last_commit().filter(|_| archive::feeds(&config.repository));
    Some(summary::summarize(
        config,
        &registry.queue,
        &registry.records,
        &registry.audit,
        last_commit,
        super::now(),
    ))
}

/// The row of `ha.status_archive`, if this server archives. Needs a transaction.
pub(crate) fn archive() -> SqlResult<Option<Value>> {
    if !archiver::is_enabled() {
        return Ok(None);
    }
    let (registry, position, size) = (Registry::load(), archive::position(), wal::segment_size());
    let (config, summary) = (registry.config.as_ref(), summarize(&registry));
    let time = |pick: fn(Summary) -> Option<i64>| summary.and_then(pick).map(time::format);
    // The first segment of a cluster has the number 1.
    let last = position
        .next
        .filter(|next| *next > 1)
        .map(|next| position.history.segment(next - 1, size));
    Ok(Some(json!({
        "archived_through": last.map(|last| last.name(size)),
        "segments_waiting": position.next.map(|next| position.current.saturating_sub(next)),
        "gaps": position.gaps,
        "last_error": archive::last_error()?,
        "recoverable_from": time(|summary| Some(summary.window?.0)),
        "recoverable_to": time(|summary| Some(summary.window?.1)),
        "driver": config.map(|config| config.repository.driver.name()),
        "location": config.map(|config| &config.repository.location),
        "schedule": config.map(|config| &config.schedule),
        "retention": config.map(|config| interval(config.retention)),
        "next_backup_at": time(|summary| summary.next_backup_at),
        "last_backup_at": time(|summary| summary.last_backup_at),
        "last_verified_at": time(|summary| summary.last_verified_at),
        "backup_overdue": summary.map(|summary| summary.backup_overdue),
        "verification_overdue": summary.map(|summary| summary.verification_overdue),
    })))
}
