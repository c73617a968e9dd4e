//! Checks of the group's backups. A group that has not configured any has none.

use pg_ha_backup_policy::registry::State;
use pg_ha_backup_policy::time;

use crate::backup::registry::Registry;
use crate::backup::{archive, status};
use crate::node::prerequisites::Check;
use crate::pg::server;

pub(super) fn all() -> Vec<Check> {
    let registry = Registry::load();
    // The primary shows the findings of its standbys too, and these would be the same.
    let known = registry.config.as_ref().zip(status::summarize(&registry));
    let Some((config, summary)) = known.filter(|_| !server::in_recovery()) else {
        return Vec::new();
    };
    let failure = |state: State| {
        let record = registry
            .records
            .iter()
            .rfind(|record| record.state == state && record.error.is_some())?;
        Some(format!("backup {} failed: {}", record.id, record.error.as_ref()?))
    };
    let describe = |what: &str, last: Option<i64>, failure: Option<String>| {
        let last = last.map_or_else(
            || format!("no backup is {what}"),
            |last| format!("last {what} at {}", time::format(last)),
        );
        [Some(last), failure]
            .into_iter()
            .flatten()
            .collect::<Vec<_>>()
            .join("; ")
    };
    let feeds = archive::feeds(&config.repository);
    let loss = registry.audit.finding(&registry.queue, &registry.records);
    let mut checks = vec![
        Check::new(
            "backup: repository",
            loss.is_none(),
            loss.as_deref().unwrap_or("has the backups and their WAL"),
            "has the backups and their WAL",
            "Check that the location is mounted, and that nothing else removes files from it. Put the files back, or \
             run SELECT ha.backup_start().",
        ),
        Check::new(
            "backup: age",
            !summary.backup_overdue,
            describe(
                "completed",
                summary.last_backup_at,
                failure(State::Failed).filter(|_| summary.backup_overdue),
            ),
            "a completed backup in every period of the schedule",
            "Look for errors in ha.backups, then run SELECT ha.backup_start(). If a backup stays pending, the backup \
             worker cannot start: raise max_worker_processes.",
        ),
        Check::new(
            "backup: verification",
            !summary.verification_overdue,
            describe(
                "verified",
                summary.last_verified_at,
                failure(State::Completed).filter(|_| summary.verification_overdue),
            ),
            "a recent backup that was restored and checked",
            "Run SELECT ha.backup_wait(ha.backup_verify()). If a backup has failed verification, take a new one first.",
        ),
        Check::new(
            "backup: archive_command",
            feeds,
            if feeds {
                "stores WAL with the backups"
            } else {
                "does not store WAL with the backups"
            },
            "stores WAL with the backups",
            format!(
                "A backup then restores only to its own end. Make archive_command also run: {}",
                config.repository.archive_command()
            ),
        ),
    ];
    checks.extend(registry.queue.expire_error.iter().map(|error| {
        Check::new(
            "backup: retention",
            false,
            error,
            "old backups and WAL are removed",
            "The repository grows until the cause is removed. The next backup tries again.",
        )
    }));
    checks
}
