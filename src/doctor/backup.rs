//! Checks of the group's backups. A group that has not configured any has none.

use std::collections::BTreeSet;

use pg_ha_backup_policy::config::Config;
use pg_ha_backup_policy::registry::State;
use pg_ha_backup_policy::time;

use crate::backup::archive::Lead;
use crate::backup::registry::Registry;
use crate::backup::{archive, keys, program, status};
use crate::node::prerequisites::Check;
use crate::pg::server;

/// Whether a repository passes a check, and what was found.
type Verdict = (bool, String);

/// The verdict on all repositories. If there are several, it names those that fail, or else all.
fn judge(config: &Config, verdict: impl Fn(u32) -> Verdict) -> Verdict {
    let verdicts: Vec<(u32, Verdict)> = config.repos.iter().map(|repo| (*repo, verdict(*repo))).collect();
    let all_ok = verdicts.iter().all(|(_, (ok, _))| *ok);
    let shown = verdicts.into_iter().filter(|(_, (ok, _))| *ok == all_ok);
    let found = shown.map(|(repo, (_, found))| match config.distinguish(repo) {
        Some(name) => format!("{name}: {found}"),
        None => found,
    });
    (all_ok, Vec::from_iter(found).join("; "))
}

/// When a repository's last backup was `what`, with the last error in a backup of that `state` if one is overdue.
fn age(
    registry: &Registry,
    repo: u32,
    (what, state): (&str, State),
    last: Option<i64>,
    is_overdue: bool,
) -> Verdict {
    let mut found = last.map_or_else(
        || format!("no backup is {what}"),
        |last| format!("last {what} at {}", time::format(last)),
    );
    let records = registry.records.iter().rev();
    let mut records = records.filter(|record| is_overdue && record.repo == repo && record.state == state);
    if let Some((id, error)) = records.find_map(|record| Some((record.id, record.error.as_ref()?))) {
        found = format!("{found}; backup {id} failed: {error}");
    }
    (!is_overdue, found)
}

fn repository(registry: &Registry, config: &Config, lead: Option<&Lead>) -> Check {
    const WANTED: &str = "has the backups and their WAL";
    let (ok, found) = judge(config, |repo| {
        let is_behind = lead.is_some_and(|lead| lead.behind.contains(&repo));
        let behind =
            is_behind.then(|| "lacks WAL that another repository has, and that stays in pg_wal".to_owned());
        let problem = registry.finding(repo).or(behind);
        (problem.is_none(), problem.unwrap_or_else(|| WANTED.to_owned()))
    });
    let new: BTreeSet<&u32> = registry
        .audits
        .values()
        .flat_map(|audit| &audit.new_repos)
        .collect();
    let new = new.into_iter().filter(|repo| !config.repos.contains(repo));
    let mut problems =
        Vec::from_iter(new.map(|repo| format!("repo{repo}: is not set up, and gets no backups")));
    let hint = if !problems.is_empty() {
        "Call ha.backup_configure() again."
    } else if config.repos.len() > 1 {
        "WAL stays in pg_wal until every repository has it. Repair this one and run SELECT ha.backup_start(). Or remove \
         it from pgBackRest's configuration on all members, and call ha.backup_configure() again."
    } else {
        "Check that the location is mounted, and that nothing else removes files from it. Put the files back, or run \
         SELECT ha.backup_start(). If the location is empty now, first call ha.backup_configure() again."
    };
    let all_ok = ok && problems.is_empty();
    problems.extend((all_ok || !ok).then_some(found));
    Check::new("backup: repository", all_ok, problems.join("; "), WANTED, hint)
}

/// Each member has its own copy of pgBackRest's configuration. A standby's is not used until it takes over.
fn own_configuration(config: &Config) -> Check {
    const WANTED: &str = "has all of the group's repositories";
    let problem = match program::own_repos(&config.repository) {
        Ok(own) => {
            let missing = config.repos.iter().filter(|repo| !own.contains(repo));
            let names = Vec::from_iter(missing.map(|repo| format!("repo{repo}")));
            (!names.is_empty()).then(|| format!("lacks {}", names.join(" and ")))
        }
        Err(reason) => Some(reason),
    };
    Check::new(
        "backup: configuration",
        problem.is_none(),
        problem.unwrap_or_else(|| WANTED.to_owned()),
        WANTED,
        "While this member is the primary, WAL stays in pg_wal. Give pgBackRest the same configuration on all members. \
         To remove a repository, call ha.backup_configure() again.",
    )
}

pub(super) fn all() -> Vec<Check> {
    let registry = Registry::load();
    let Some(config) = &registry.config else {
        return Vec::new();
    };
    // The primary shows the findings of its standbys too, and these would be the same.
    let mut checks = Vec::new();
    if !server::in_recovery() {
        checks = of_group(&registry, config);
    }
    checks.extend((config.repos.len() > 1).then(|| own_configuration(config)));
    checks.extend(config.public_key.as_deref().map(|key| own_key(config, key)));
    checks
}

fn own_key(config: &Config, public_key: &str) -> Check {
    const WANTED: &str = "has the key of the backups";
    let problem = keys::own_problem(&config.repository, public_key);
    Check::new(
        "backup: key",
        problem.is_none(),
        problem.unwrap_or_else(|| WANTED.to_owned()),
        WANTED,
        "This member still archives, but cannot take, verify or restore a backup. Copy the key file from another member. \
         If no copy is left, the backups are lost: configure a new key and a new location at once.",
    )
}

fn of_group(registry: &Registry, config: &Config) -> Vec<Check> {
    let lead = archive::position().lead(&config.repository);
    let summary = |repo| status::summarize(registry, config, lead.as_ref(), repo);
    let completed = judge(config, |repo| {
        let summary = summary(repo);
        age(
            registry,
            repo,
            ("completed", State::Failed),
            summary.last_backup_at,
            summary.backup_overdue,
        )
    });
    let verified = judge(config, |repo| {
        let summary = summary(repo);
        age(
            registry,
            repo,
            ("verified", State::Completed),
            summary.last_verified_at,
            summary.verification_overdue,
        )
    });
    let expired = judge(config, |repo| {
        let error = registry.queue.expire_error(repo);
        (error.is_none(), error.unwrap_or_default().to_owned())
    });
    let feeds = archive::feeds(&config.repository);
    let mut checks = vec![
        repository(registry, config, lead.as_ref()),
        Check::new(
            "backup: age",
            completed.0,
            completed.1,
            "a completed backup in every period of the schedule",
            "Look for errors in ha.backups, then run SELECT ha.backup_start(). If the repository is full, first call \
             ha.backup_configure() with a shorter retention. If a backup stays pending, the backup worker cannot \
             start: raise max_worker_processes.",
        ),
        Check::new(
            "backup: verification",
            verified.0,
            verified.1,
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
                "A backup then restores only to its own end. Correct that, and call ha.backup_configure() again. {}",
                config.repository.feeding_advice()
            ),
        ),
    ];
    let clear = registry
        .audits
        .values()
        .find_map(|audit| audit.clear_files.as_ref());
    checks.extend(clear.filter(|_| config.public_key.is_some()).map(|files| {
        Check::new(
            "backup: encryption",
            false,
            format!("{files} are not encrypted"),
            "all files are encrypted",
            "They are from before the key, and expire with the retention. A shorter retention removes them earlier.",
        )
    }));
    if !expired.0 {
        checks.push(Check::new(
            "backup: retention",
            false,
            expired.1,
            "old backups and WAL are removed",
            "The repository grows until the cause is removed. The primary tries again every minute.",
        ));
    }
    checks
}
