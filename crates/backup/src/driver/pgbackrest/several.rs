//! Several repositories of one stanza, of which one may be down.
//!
//! `archive-push` stores a file wherever it can, and fails if any repository has failed. PostgreSQL then offers the same
//! file again, so the working repositories would get no further WAL, and no backup in them could end. [`push`] sends them
//! the [backlog](pg_ha_backup_policy::backlog).

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

use fs_err as fs;
use pg_ha_backup_policy::backlog::{self, Backlog};
use pg_ha_backup_policy::config::STATE_VARIABLE;

use super::PgBackRest;
use crate::error::{Error, Result};
use crate::files;
use crate::process::{self, Output};

/// A command that runs this long has its repositories probed, and then again at the interval.
const FIRST_PROBE: Duration = Duration::from_secs(5);
const PROBE_INTERVAL: Duration = Duration::from_secs(30);
/// With [`FIRST_PROBE`] it is well below the 60 s for which a backup waits for its WAL.
const PROBE_TIMEOUT: Duration = Duration::from_secs(20);
/// One call of `archive_command` begins no further file after this time. A shutdown waits for it.
const BACKLOG_BUDGET: Duration = Duration::from_secs(30);

/// The repositories that have failed, with the reasons.
type Failures = BTreeMap<u32, String>;

fn describe(failures: &Failures) -> Error {
    let parts = failures
        .iter()
        .map(|(repo, reason)| format!("repo{repo}: {reason}"));
    Error::new(Vec::from_iter(parts).join("; "))
}

/// Reads the lines `repo2: [FileMissingError] ...` in an error of `archive-push`, each with the line that continues it.
fn parse_failures(stderr: &str) -> Failures {
    let start = |line: &str| {
        let (repo, reason) = line.strip_prefix("repo")?.split_once(": [")?;
        Some((repo.parse::<u32>().ok()?, format!("[{reason}")))
    };
    let (mut lines, mut failures) = (stderr.lines().map(str::trim).peekable(), Failures::new());
    while let Some(line) = lines.next() {
        if let Some((repo, reason)) = start(line) {
            let more = lines.next_if(|next| reason.ends_with(':') && start(next).is_none());
            failures.insert(
                repo,
                more.map_or(reason.clone(), |more| format!("{reason} {more}")),
            );
        }
    }
    failures
}

/// Keeps a command that has no option `--repo` away from some repositories, by giving each a path below `directory`.
pub(super) fn divert(command: &mut Command, repos: &[u32], directory: &Path) {
    for repo in repos {
        command.args([
            format!("--reset-repo{repo}-host"),
            format!("--repo{repo}-type=posix"),
            format!("--repo{repo}-path={}/repo{repo}", directory.display()),
        ]);
    }
}

/// Fails unless the repository answers in time, if only to say that it has no such file.
fn probe(stanza: &PgBackRest, repo: u32) -> Result<()> {
    let (mut command, started) = (stanza.for_all("repo-get"), Instant::now());
    command.args([
        &format!("--repo={repo}"),
        "--raw",
        "--ignore-missing",
        "--io-timeout=8",
    ]);
    command.arg(format!("archive/{}/archive.info", stanza.stanza));
    let mut output = process::watch(&mut command, || {
        if started.elapsed() < PROBE_TIMEOUT {
            Ok(())
        } else {
            Err(Error::new(format!(
                "no answer within {} s",
                PROBE_TIMEOUT.as_secs()
            )))
        }
    })?;
    output.stdout.clear();
    match output.status.code() {
        Some(1) => Ok(()),
        _ => output.success().map(drop),
    }
}

/// Runs a command, and kills it if one of these repositories stops answering. pgBackRest would wait for minutes, or on
/// a network file system for ever, and hold up the other repositories' work.
fn supervise(
    stanza: &PgBackRest,
    repos: &[u32],
    command: &mut Command,
    mut tick: impl FnMut(),
) -> (Result<Output>, Failures) {
    let (started, mut silent, mut misses) = (Instant::now(), Failures::new(), 0);
    let mut due = started + FIRST_PROBE;
    let output = process::watch(command, || {
        tick();
        if Instant::now() < due {
            return Ok(());
        }
        // The more work would be lost, the more probes must fail in a row.
        let tolerated = (started.elapsed().as_secs() / 60).min(2);
        let failed = |repo: &u32| Some((*repo, probe(stanza, *repo).err()?.message));
        let failures: Failures = repos.iter().filter_map(failed).collect();
        misses = if failures.is_empty() { 0 } else { misses + 1 };
        due = Instant::now() + PROBE_INTERVAL;
        if misses <= tolerated {
            return Ok(());
        }
        silent = failures;
        Err(describe(&silent))
    });
    (output, silent)
}

/// Runs a command that uses only the chosen repository.
pub(super) fn output(stanza: &PgBackRest, command: &mut Command, tick: impl FnMut()) -> Result<Output> {
    let (output, silent) = supervise(stanza, &[stanza.repo()], command, tick);
    silent
        .into_values()
        .next()
        .map_or(output, |reason| Err(Error::new(reason)))
}

/// Stores a file in all repositories but those that are `left_out`. Returns those that did not take it.
fn try_push(stanza: &PgBackRest, data: &Path, path: &Path, left_out: &[u32]) -> Result<Failures> {
    let mut command = stanza.archive_push(data);
    // An asynchronous process would write the same files at the same time.
    command.arg("--no-archive-async");
    let (diverted, repos): (Vec<u32>, Vec<u32>) =
        stanza.repos.iter().partition(|repo| left_out.contains(repo));
    divert(&mut command, &diverted, Path::new("/dev/null"));
    let (output, silent) = supervise(stanza, &repos, command.arg(path), || ());
    if !silent.is_empty() {
        return Ok(silent);
    }
    let output = output?;
    let mut failures = parse_failures(&output.stderr);
    if failures.is_empty() {
        output.success()?;
    }
    for repo in &stanza.missing {
        failures.insert(
            *repo,
            "pgBackRest's configuration on this member lacks it".to_owned(),
        );
    }
    failures.retain(|repo, _| !left_out.contains(repo));
    Ok(failures)
}

/// Stores a file in all repositories but those that are `left_out`.
pub(super) fn push_except(stanza: &PgBackRest, data: &Path, path: &Path, left_out: &[u32]) -> Result<()> {
    match try_push(stanza, data, path, left_out)? {
        failures if failures.is_empty() => Ok(()),
        failures => Err(describe(&failures)),
    }
}

/// None outside a server's `archive_command`.
pub(super) fn backlog_file() -> Option<PathBuf> {
    Some(PathBuf::from(std::env::var_os(STATE_VARIABLE)?).join(backlog::FILE))
}

/// Stores a WAL file in all repositories. If some fail or are still catching up, the others get all that waits.
pub(super) fn push(stanza: &PgBackRest, data: &Path, path: &Path) -> Result<()> {
    let failures = try_push(stanza, data, path, &[])?;
    let behind: Vec<u32> = failures.keys().copied().collect();
    if let Some(file) = backlog_file().filter(|_| stanza.repos.iter().any(|repo| !behind.contains(repo)))
        && let Err(error) = send_backlog(stanza, data, path, behind, &file)
    {
        eprintln!(
            "pg_ha: warning: could not send later WAL to the other repositories: {}",
            error.message
        );
    }
    if failures.is_empty() {
        Ok(())
    } else {
        Err(describe(&failures))
    }
}

/// `behind` are the repositories that have just refused the file at `path`.
fn send_backlog(stanza: &PgBackRest, data: &Path, path: &Path, behind: Vec<u32>, file: &Path) -> Result<()> {
    let stored =
        files::if_exists(fs::read(file))?.and_then(|json| serde_json::from_slice::<Backlog>(&json).ok());
    let applies = |stored: &Backlog| {
        stored.location == stanza.location && (behind.is_empty() || stored.behind == behind)
    };
    // The archiver is done with a file that all repositories have, although it has not said so yet.
    let done = path
        .file_name()
        .and_then(|name| name.to_str())
        .filter(|_| behind.is_empty());
    let mut backlog = stored.filter(applies).unwrap_or_else(|| Backlog {
        location: stanza.location.clone(),
        behind,
        ..Backlog::default()
    });
    let (wal, started) = (data.join("pg_wal"), Instant::now());
    let statuses = wal.join("archive_status");
    backlog.sent.retain(|name| {
        Some(name.as_str()) != done
            && wal.join(name).exists()
            && !statuses.join(format!("{name}.done")).exists()
    });
    if done.is_some() && backlog.sent.is_empty()
        || backlog
            .behind
            .iter()
            .any(|repo| !stanza.repos.contains(repo) && !stanza.missing.contains(repo))
    {
        return files::remove(file);
    }
    let save = |backlog: &Backlog| -> Result<()> {
        let new = files::with_suffix(file, ".new");
        fs::write(&new, serde_json::to_vec(backlog)?)?;
        Ok(fs::rename(&new, file)?)
    };
    save(&backlog)?;
    let names = files::names(&statuses)?;
    let mut waiting: Vec<&str> = names
        .iter()
        .filter_map(|name| name.strip_suffix(".ready"))
        .collect();
    waiting.retain(|name| Some(*name) != done && !backlog.sent.contains(*name) && wal.join(name).exists());
    // In the archiver's order.
    waiting.sort_by_key(|name| !name.ends_with(".history"));
    for name in waiting
        .into_iter()
        .take_while(|_| started.elapsed() < BACKLOG_BUDGET)
    {
        push_except(stanza, data, &wal.join(name), &backlog.behind)?;
        backlog.sent.insert(name.to_owned());
        save(&backlog)?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_error_names_the_repositories_that_have_failed() {
        let stderr = "ERROR: [104]: archive-push command encountered error(s):\n       \
                      repo2: [FileMissingError] unable to load info file 'a' or 'b':\n       \
                      FileMissingError: no file\n       HINT: has a stanza-create been performed?\n       \
                      repo13: [FileWriteError] unable to write '/repo1: [x': [28] No space left on device\n";
        assert_eq!(
            describe(&parse_failures(stderr)).message,
            "repo2: [FileMissingError] unable to load info file 'a' or 'b': FileMissingError: no file; \
             repo13: [FileWriteError] unable to write '/repo1: [x': [28] No space left on device"
        );
        for end in 0..stderr.len() {
            assert!(
                parse_failures(&stderr[..end])
                    .keys()
                    .all(|repo| [2, 13].contains(repo))
            );
        }
        let duplicate =
            "ERROR: [045]: WAL file 'a' already exists in the repo1 archive with a different checksum";
        assert!(parse_failures(duplicate).is_empty());
    }
}
