//! The rows of `ha.backups` and `ha.status_archive`, as JSON objects with the views' column names.

use pg_ha_backup_policy::config::Config;
use pg_ha_backup_policy::job::Outcome;
use pg_ha_backup_policy::registry::audit::Audit;
use pg_ha_backup_policy::registry::summary::{self, Summary};
use pg_ha_backup_policy::registry::{Job, Record, State, Task};
use pg_ha_backup_policy::time;
use pg_ha_model::Lsn;
use serde_json::{Map, Value, json};

use super::archive::{self, Lead};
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

fn finished_row(
    record: &Record,
    repository: Option<&str>,
    audit: &Audit,
    verification: Option<&Job>,
) -> Value {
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
        "repository": repository,
    })
}

/// The rows of `ha.backups`.
pub(crate) fn backups() -> Vec<Value> {
    let registry = Registry::load();
    let verification = |id| registry.queue.find(Task::Verify, id);
    let name = |repo| registry.config.as_ref()?.repository.driver.repo_name(repo);
    let is_unfinished = |job: &&Job| job.task == Task::Backup && registry.record(job.backup_id).is_none();
    let unfinished = registry.queue.jobs.iter().filter(is_unfinished).map(|job| {
        json!({
            "backup_id": job.backup_id,
            "node_name": job.runner.as_ref().map(|(name, _)| name),
            "state": if job.runner.is_some() { "running" } else { "pending" },
            "started_at": job.runner.as_ref().map(|(_, since)| time::format(*since)),
            "verification": verification(job.backup_id).map(|_| "pending"),
            "progress": progress(job),
            "repository": name(job.repo),
        })
    });
    let finished = registry.records.iter().map(|record| {
        finished_row(
            record,
            name(record.repo).as_deref(),
            &registry.audit(record.repo),
            verification(record.id),
        )
    });
    finished.chain(unfinished).collect()
}

/// The summary of one repository.
pub(crate) fn summarize(registry: &Registry, config: &Config, lead: Option<&Lead>, repo: u32) -> Summary {
    summary::summarize(
        config,
        &registry.queue,
        &registry.records_in(repo),
        &registry.audit(repo),
        archive::last_commit(lead, repo).filter(|_| archive::feeds(&config.repository)),
        super::now(),
    )
}

/// The row of `ha.status_archive`, if this server archives. Needs a transaction.
pub(crate) fn archive() -> SqlResult<Option<Value>> {
    if !archiver::is_enabled() {
        return Ok(None);
    }
    let (registry, position, size) = (Registry::load(), archive::position(), wal::segment_size());
    // The columns that each repository has too.
    let columns = |next: Option<u64>, summary: Option<Summary>| {
        let time = |pick: fn(Summary) -> Option<i64>| summary.and_then(pick).map(time::format);
        // The first segment of a cluster has the number 1.
        let last = next
            .filter(|next| *next > 1)
            .map(|next| position.history.segment(next - 1, size));
        json!({
            "archived_through": last.map(|last| last.name(size)),
            "segments_waiting": next.map(|next| position.current.saturating_sub(next)),
            "recoverable_from": time(|summary| Some(summary.window?.0)),
            "recoverable_to": time(|summary| Some(summary.window?.1)),
            "last_backup_at": time(|summary| summary.last_backup_at),
            "last_verified_at": time(|summary| summary.last_verified_at),
            "backup_overdue": summary.map(|summary| summary.backup_overdue),
            "verification_overdue": summary.map(|summary| summary.verification_overdue),
        })
    };
    let (config, mut summaries, mut repositories) = (registry.config.as_ref(), Vec::new(), Map::new());
    if let Some(config) = config {
        let lead = position.lead(&config.repository);
        for &repo in &config.repos {
            let summary = summarize(&registry, config, lead.as_ref(), repo);
            let mut row = columns(position.next_in(lead.as_ref(), repo), Some(summary));
            row["error"] = registry.finding(repo).into();
            repositories.extend(config.repository.driver.repo_name(repo).map(|name| (name, row)));
            summaries.push(summary);
        }
    }
    let summary = summaries.into_iter().reduce(Summary::merge);
    let mut row = columns(position.next, summary);
    row["gaps"] = position.gaps.into();
    row["last_error"] = archive::last_error()?.into();
    row["next_backup_at"] = summary
        .and_then(|summary| summary.next_backup_at)
        .map(time::format)
        .into();
    if let Some(config) = config {
        row["driver"] = config.repository.driver.name().into();
        row["location"] = config.repository.location.clone().into();
        row["schedule"] = config.schedule.clone().into();
        row["retention"] = interval(config.retention).into();
    }
    if !repositories.is_empty() {
        row["repositories"] = repositories.into();
    }
    Ok(Some(row))
}
