//! Retention in a repository of pgBackRest. Its command `expire` takes numbers of backups to keep, and removes WAL only by
//! those.

use std::process::Command;

use pg_ha_backup_policy::plan::Backup;

use super::{PgBackRest, current};
use crate::error::{Error, Result};
use crate::store::Store;

/// So many segments make room for the list of backups.
const SPARE_SEGMENTS: usize = 16;

fn path_of(stanza: &PgBackRest, label: &str) -> String {
    format!("backup/{}/{label}", stanza.stanza)
}

fn remove(stanza: &PgBackRest, path: &str) -> Result<()> {
    stanza
        .run(stanza.command("repo-rm").args(["--recurse", path]))
        .map(drop)
}

/// The labels of all backups that `expire` may count. A label begins with its time, and ends with its type: F, D or I.
///
/// `info` is not enough. It lacks a backup that has failed while it updated the list, which `expire` adds before it counts.
fn labels(stanza: &PgBackRest) -> Result<Vec<String>> {
    stanza.names(
        &format!("backup/{}", stanza.stanza),
        &["--filter=^[0-9]{8}-[0-9]{6}F"],
    )
}

/// The command that keeps the newest `full` full backups. With `any`, it keeps only so many full or differential backups
/// with the WAL between them.
fn keeping(stanza: &PgBackRest, full: usize, any: Option<usize>) -> Command {
    let (mut command, repo) = (stanza.command("expire"), stanza.repo());
    let count = any.map(|count| count.to_string());
    for (name, value) in [
        ("full-type", Some("count".to_owned())),
        ("full", Some(full.to_string())),
        ("diff", count.clone()),
        ("archive", count),
        ("archive-type", any.map(|_| "diff".to_owned())),
    ] {
        command.arg(match value {
            Some(value) => format!("--repo{repo}-retention-{name}={value}"),
            // In the user's configuration, it would remove backups and WAL within the recoverable window.
            None => format!("--reset-repo{repo}-retention-{name}"),
        });
    }
    command
}

/// Runs that command. `spare` are paths that it removes.
fn retain(stanza: &PgBackRest, full: usize, any: Option<usize>, spare: &[String]) -> Result<()> {
    let mut command = keeping(stanza, full, any);
    let is_full = |error: &Error| {
        ["No space left", "quota exceeded"]
            .iter()
            .any(|words| error.message.contains(words))
    };
    match stanza.run(&mut command) {
        // pgBackRest writes its list of backups before it removes any of their files, or WAL.
        Err(error) if is_full(&error) => {
            spare.iter().try_for_each(|path| remove(stanza, path))?;
            stanza.run(&mut command).map(drop)
        }
        result => result.map(drop),
    }
}

/// Removes one backup. pgBackRest refuses that for its only full one.
pub(super) fn reject(stanza: &PgBackRest, backup: &Backup) -> Result<()> {
    let mut command = keeping(stanza, labels(stanza)?.len() + 1, None);
    stanza
        .run(command.arg(format!("--set={}", backup.label)))
        .map(drop)
}

/// Removes what failed backups have left. pgBackRest keeps that to resume from, also if it has filled the repository.
fn remove_unfinished(stanza: &PgBackRest) -> Result<()> {
    let (labels, info) = (labels(stanza)?, stanza.info()?);
    // An administrator may be running a backup.
    if info["status"]["lock"]["backup"]["held"] == true {
        return Ok(());
    }
    for label in labels {
        let is_listed =
            (info["backup"].as_array().into_iter().flatten()).any(|entry| entry["label"] == *label);
        let path = path_of(stanza, &label);
        if !is_listed && stanza.names(&path, &["--filter=^backup.manifest$"])?.is_empty() {
            remove(stanza, &path)?;
        }
    }
    Ok(())
}

pub(super) fn expire(stanza: &PgBackRest, expired: &[&Backup]) -> Result<()> {
    remove_unfinished(stanza)?;
    let full = expired.iter().filter(|backup| backup.parent.is_none());
    let Some(last) = full.map(|backup| &backup.label).max() else {
        return Ok(());
    };
    // If a clock was set back, a backup that must stay can have an earlier label.
    let staying = stanza
        .list()?
        .into_iter()
        .filter(|backup| !expired.contains(&backup));
    let first = staying.map(|backup| backup.parent.unwrap_or(backup.label)).min();
    let is_kept = |label: &&String| *label > last || first.as_ref().is_some_and(|first| *label >= first);
    let labels = labels(stanza)?;
    let kept = labels.iter().filter(|label| label.ends_with('F')).filter(is_kept);
    let spare = Vec::from_iter(expired.iter().map(|backup| path_of(stanza, &backup.label)));
    retain(stanza, kept.count().max(1), None, &spare)
}

/// The paths of some segments between the end of a backup's full backup and its own start.
fn segments_before(stanza: &PgBackRest, backup: &Backup) -> Result<Vec<String>> {
    let info = stanza.info()?;
    let segment = |label: &str, end: &str| {
        current(&info, "backup").find(|entry| entry["label"] == label)?["archive"][end].as_str()
    };
    let after = backup.parent.as_ref().and_then(|full| segment(full, "stop"));
    let (Some(after), Some(before), Some(archive)) =
        (after, segment(&backup.label, "start"), stanza.archive()?)
    else {
        return Ok(Vec::new());
    };
    // A segment's name is followed by its checksum.
    let is_between = |path: &&String| {
        let name = path.rsplit('/').next().and_then(|file| file.split_once('-'));
        name.is_some_and(|(name, _)| after < name && name < before)
    };
    let paths = stanza.names(archive, &["--recurse"])?;
    let between = paths.iter().filter(is_between).take(SPARE_SEGMENTS);
    Ok(between.map(|path| format!("{archive}/{path}")).collect())
}

pub(super) fn trim(stanza: &PgBackRest, first: &Backup, earlier: &[&Backup]) -> Result<bool> {
    // pg_ha takes differential backups. One of pgBackRest's type incr needs those before it.
    if !first.label.ends_with('D') {
        return Ok(false);
    }
    let mut spare = segments_before(stanza, first)?;
    spare.extend(earlier.iter().map(|backup| path_of(stanza, &backup.label)));
    if !spare.is_empty() {
        let labels = labels(stanza)?;
        let kept = (labels.iter()).filter(|label| !label.ends_with('I') && **label >= first.label);
        retain(stanza, labels.len(), Some(kept.count().max(1)), &spare)?;
    }
    Ok(true)
}
