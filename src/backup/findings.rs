//! The backups' part of the primary's survey. The first database's supervisor renews it.

use std::time::{Duration, Instant};

use pg_ha_backup_policy::config::Config;
use pg_ha_backup_policy::registry::summary::{self, Summary};
use pg_ha_backup_policy::time;
use pg_ha_model::report::{Backups, Finding, Kind};

use super::archive;
use super::registry::Registry;
use crate::pg::bgworker;
use crate::pg::wal::files::archiver;
use crate::shmem::survey;

/// The least time between two looks, and the time between two while something is wrong.
const INTERVAL: Duration = Duration::from_secs(1);

/// The supervisor's state for this task.
#[derive(Default)]
pub(crate) struct BackupWatch {
    looked_at: Option<Instant>,
    /// What the last look has found.
    seen: Vec<Finding>,
}

impl BackupWatch {
    /// Publishes the findings that two looks in a row have made: a backup is overdue for a moment before its job is
    /// queued. So a first look that finds something leaves the backups unknown. Returns when to look again, if that is soon.
    pub(crate) fn maintain(&mut self, group: &str, primary: &str) -> Option<Duration> {
        if self.looked_at.is_none_or(|at| at.elapsed() >= INTERVAL) {
            let is_first = self.looked_at.replace(Instant::now()).is_none();
            let (backups, found) = look(group, primary);
            let before = std::mem::replace(&mut self.seen, found.clone());
            let lasting = Vec::from_iter(found.into_iter().filter(|finding| before.contains(finding)));
            if !is_first || self.seen.is_empty() {
                survey::set_backups(&backups, &lasting);
            }
        }
        (!self.seen.is_empty()).then_some(INTERVAL)
    }
}

fn summarize(registry: &Registry, config: &Config) -> Option<Summary> {
    let of_repo = |repo: &u32| {
        let (records, audit) = (registry.records_in(*repo), registry.audit(*repo));
        summary::summarize(config, &registry.queue, &records, &audit, None, super::now())
    };
    config.repos.iter().map(of_repo).reduce(Summary::merge)
}

fn is_archiver_failing() -> bool {
    archiver::is_enabled()
        && archiver::is_configured()
        && bgworker::read(archive::last_error).is_ok_and(|error| error.is_some())
}

/// The texts name no location, which may hold credentials.
fn look(group: &str, primary: &str) -> (Backups, Vec<Finding>) {
    let registry = Registry::load();
    let config = registry.config.as_ref();
    let summary = config.and_then(|config| summarize(&registry, config));
    let mut repos = config.iter().flat_map(|config| &config.repos);
    let findings = [
        is_archiver_failing().then(|| {
            let advice = format!("Remove the cause that last_error in ha.status_archive on {primary} names.");
            Finding::new(
                Kind::ArchiveFailing,
                primary,
                format!("{primary} cannot archive its WAL"),
                advice,
            )
        }),
        repos.any(|repo| registry.finding(*repo).is_some()).then(|| {
            let found = "the repository of the backups is incomplete, or cannot be read";
            Finding::new(
                Kind::Repository,
                group,
                found,
                format!("Run pg_ha doctor on {primary}."),
            )
        }),
        summary.is_some_and(|summary| summary.backup_overdue).then(|| {
            let advice = "Remove any cause that pg_ha backup list shows, and run: pg_ha backup";
            Finding::new(
                Kind::BackupOverdue,
                group,
                "the last backup has failed, or is late",
                advice,
            )
        }),
        summary
            .is_some_and(|summary| summary.verification_overdue)
            .then(|| {
                let found = "the last verification of a backup has failed, or is late";
                let advice =
                    "If it has failed, take a new backup with pg_ha backup. Then run: pg_ha backup verify";
                Finding::new(Kind::VerificationOverdue, group, found, advice)
            }),
    ];
    let backups = Backups {
        is_configured: config.is_some(),
        last_backup_at: summary
            .and_then(|summary| summary.last_backup_at)
            .map(time::format),
    };
    (backups, findings.into_iter().flatten().collect())
}
