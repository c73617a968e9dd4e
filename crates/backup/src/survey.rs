//! The survey of a repository: which backups have their files, and how far their WAL leads. It reads listings, not
//! contents; those are for a [verification](crate::verify).

use std::collections::BTreeSet;
use std::path::Path;

use pg_ha_backup_policy::config::shown_key;
use pg_ha_backup_policy::job::Survey;
use pg_ha_backup_policy::plan::{self, Backup};
use pg_ha_backup_policy::time;
use pg_ha_backup_policy::wal::{self, History, Segment};
use pg_ha_model::Lsn;
use serde_json::{Value, json};

use crate::error::{Cause, Result};
use crate::evidence::Evidence;
use crate::files::Temporary;
use crate::store::Store;
use crate::timeline;

/// What is wrong with a backup that [`Store::is_unsound`].
pub(crate) const UNSOUND: &str =
    "is incremental, and its server may have had the fault that restores deleted rows";

/// What is wrong with one of the [`suspects`].
pub(crate) const SUSPECT: &str = "has failed its verification, or shares its full backup with one that has";

/// The part of the archive that must be there.
pub(crate) struct Archive<'a> {
    pub(crate) history: &'a History,
    pub(crate) segment_size: u64,
    /// The number of the first segment that is not archived.
    pub(crate) end: u64,
    /// A data directory, which some drivers need to fetch WAL.
    pub(crate) data: &'a Path,
}

/// The labels of the listed backups whose files, or those of their full backup, are gone.
pub(crate) fn damaged(store: &dyn Store, backups: &[Backup]) -> Result<Vec<String>> {
    let damaged = store.damaged(backups)?;
    let is_intact =
        |label: &String| !damaged.contains(label) && backups.iter().any(|backup| backup.label == *label);
    let is_damaged =
        |backup: &&Backup| !is_intact(&backup.label) || !backup.parent.as_ref().is_none_or(is_intact);
    Ok(backups
        .iter()
        .filter(is_damaged)
        .map(|backup| backup.label.clone())
        .collect())
}

/// The labels of the backups that the repository's records of verifications speak against.
pub(crate) fn suspects(store: &dyn Store) -> Result<Vec<String>> {
    let evidence = store.evidence()?;
    if evidence.is_empty() {
        return Ok(Vec::new());
    }
    Ok(plan::suspects(&store.list()?, |label| {
        Some(evidence.get(label)?.verdict)
    }))
}

/// The labels of the listed backups that neither replace another nor serve as a parent: the [`damaged`], the [`suspects`],
/// the unsound, and those from before [`known_since`](pg_ha_backup_policy::registry::known_since) that have no record.
pub(crate) fn untrusted(store: &dyn Store, backups: &[Backup], known_since: i64) -> Result<Vec<String>> {
    let evidence = store.evidence()?;
    let is_unknown =
        |backup: &Backup| backup.finished_at < known_since && !evidence.contains_key(&backup.label);
    let is_doubtful = |backup: &&Backup| is_unknown(backup) || store.is_unsound(backup);
    let mut labels = [damaged(store, backups)?, suspects(store)?].concat();
    labels.extend(
        backups
            .iter()
            .filter(is_doubtful)
            .map(|backup| backup.label.clone()),
    );
    Ok(labels)
}

pub(crate) fn run(store: &dyn Store, backups: &[Backup], archive: Option<&Archive<'_>>) -> Result<Survey> {
    let damaged = damaged(store, backups)?;
    let mut intact: Vec<&Backup> = backups
        .iter()
        .filter(|backup| !damaged.contains(&backup.label))
        .collect();
    let labels = |backups: &[&Backup]| backups.iter().map(|backup| backup.label.clone()).collect();
    let mut survey = Survey {
        intact: labels(&intact),
        repos: store.repos(),
        clear_files: store.clear_files()?,
        ..Survey::default()
    };
    let Some(archive) = archive else { return Ok(survey) };
    intact.retain(|backup| !backup.has_wal);
    let (on_history, mut cut_off): (Vec<&Backup>, _) = intact
        .into_iter()
        .partition(|backup| archive.history.contains(backup.timeline, backup.stop_lsn));
    if let Some((name, behind)) = newest_absent(store, &on_history, archive)? {
        cut_off.extend(on_history.iter().filter(|backup| backup.start_lsn < behind));
        survey.absent_wal = Some(name);
    }
    survey.cut_off = labels(&cut_off);
    Ok(survey)
}

/// The newest file that these backups need and the archive lacks, and the position behind it.
fn newest_absent(
    store: &dyn Store,
    backups: &[&Backup],
    archive: &Archive<'_>,
) -> Result<Option<(String, u64)>> {
    let (history, size) = (archive.history, archive.segment_size);
    let starts: BTreeSet<u64> = backups.iter().map(|backup| backup.start_lsn / size).collect();
    let (Some(&first), Some(last)) = (starts.first(), archive.end.checked_sub(1)) else {
        return Ok(None);
    };
    let listed = store.archived()?;
    // Without a listing, each segment costs a download.
    let is_sampled =
        |number: &u64| listed.is_some() || [first, last].contains(number) || starts.last() == Some(number);
    let segment = |number| (history.segment(number, size).name(size), (number + 1) * size);
    let mut needed: Vec<(String, u64)> = (first..=last).filter(is_sampled).map(segment).collect();
    // A restore reads the history file of the timeline on which the archive ends.
    let timeline = history.segment(last, size).timeline;
    let fork = history.past.iter().rfind(|(past, _)| *past < timeline);
    let fork = fork.filter(|_| backups.iter().any(|backup| backup.timeline < timeline));
    needed.extend(fork.map(|(_, lsn)| (wal::history_name(timeline), *lsn)));
    needed.sort_by_key(|(_, behind)| std::cmp::Reverse(*behind));
    for (name, behind) in needed {
        let is_there = match &listed {
            Some(names) => names.contains(&name),
            None => store.fetch(archive.data, &name, &Temporary::new()?.path().join("file"))?,
        };
        if !is_there {
            return Ok(Some((name, behind)));
        }
    }
    Ok(None)
}

/// What a repository offers to a restore, as far as that can be seen without a server.
pub(crate) struct Contents {
    /// The name of its last segment, if the driver can tell.
    pub(crate) newest: Option<String>,
    /// Oldest first.
    pub(crate) backups: Vec<Listed>,
}

pub(crate) struct Listed {
    pub(crate) backup: Backup,
    pub(crate) is_intact: bool,
    /// None if the driver cannot tell.
    pub(crate) reaches_end: Option<bool>,
    error: Option<String>,
    evidence: Option<Evidence>,
    /// See [`Store::needed_keys`].
    keys: Vec<String>,
}

impl Listed {
    /// A row of `pg_ha backup list --from`, with the column names of `ha.backups`.
    pub(crate) fn row(&self, repository: Option<&str>) -> Value {
        let (backup, evidence) = (&self.backup, self.evidence.as_ref());
        let names = evidence.and_then(|it| it.names.as_ref());
        json!({
            "verification": evidence.map(|it| if it.verdict.has_passed { "passed" } else { "failed" }),
            "verified_at": evidence.map(|it| time::format(it.verdict.at)),
            "verified_by": names.map(|it| &it.member),
            "verified_timeline": evidence.and_then(|it| it.timeline),
            "verified_lsn": evidence.and_then(|it| it.lsn.as_ref()),
            "verified_databases": names.map(|it| &it.databases),
            "verified_with": evidence.map(|it| &it.checks),
            "keys": Vec::from_iter(self.keys.iter().map(|key| shown_key(key))),
            "label": backup.label,
            "kind": if backup.parent.is_some() { "incremental" } else { "full" },
            "state": if self.is_intact { "completed" } else { "missing" },
            "finished_at": time::format(backup.finished_at),
            "timeline": backup.timeline,
            "start_lsn": Lsn(backup.start_lsn).to_string(),
            "stop_lsn": Lsn(backup.stop_lsn).to_string(),
            "bytes": backup.bytes,
            "reaches_end": self.reaches_end,
            "error": self.error,
            "repository": repository,
        })
    }
}

pub(crate) fn contents(store: &dyn Store) -> Result<Contents> {
    let (mut backups, newest) = (store.list()?, store.newest_segment()?);
    if backups.is_empty() {
        return Ok(Contents {
            newest,
            backups: Vec::new(),
        });
    }
    backups.sort_by_key(|backup| backup.finished_at);
    let (restorable, private) = (store.restorable()?, Temporary::new()?);
    let history = timeline::history(store, &backups, None, newest.as_deref());
    let lacks_key = history
        .as_ref()
        .is_err_and(|error| error.cause == Cause::MissingKey);
    // If only its history file is missing, the last timeline still says which backups lead to it.
    let last = newest.as_deref().and_then(wal::timeline_of).unwrap_or(1);
    let history = history.unwrap_or_else(|_| History::parse(last, ""));
    let archive = store.segment_size()?.filter(|_| !lacks_key).map(|size| Archive {
        history: &history,
        segment_size: size,
        end: (newest.as_deref().and_then(|name| Segment::parse(name, size)))
            .map_or(0, |last| last.number + 1),
        data: private.path(),
    });
    let survey = run(store, &backups, archive.as_ref())?;
    let (evidence, suspects) = (store.evidence()?, suspects(store)?);
    let listed = |backup: &Backup| {
        let evidence = evidence.get(&backup.label).cloned();
        let failure = evidence.as_ref().and_then(|it| it.names.as_ref()?.error.clone());
        let suspicion = suspects.contains(&backup.label).then(|| format!("it {SUSPECT}"));
        let (is_intact, is_cut_off) = (
            survey.intact.contains(&backup.label),
            survey.cut_off.contains(&backup.label),
        );
        let error = match &survey.absent_wal {
            _ if !is_intact => Some("its files are missing from the repository".to_owned()),
            _ if !restorable.contains(backup) => Some("its WAL is not in the archive".to_owned()),
            _ if !is_cut_off => None,
            Some(name) if history.contains(backup.timeline, backup.stop_lsn) => Some(format!(
                "it does not lead to the end: the archive lacks \"{name}\""
            )),
            _ => Some(format!("it does not lead to timeline {}", history.timeline)),
        };
        Listed {
            backup: backup.clone(),
            is_intact,
            reaches_end: archive.as_ref().map(|_| error.is_none() && !backup.has_wal),
            error: (error.or(failure).or(suspicion))
                .or_else(|| store.is_unsound(backup).then(|| format!("it {UNSOUND}"))),
            evidence,
            keys: store.needed_keys(backup).unwrap_or_default(),
        }
    };
    Ok(Contents {
        backups: backups.iter().map(listed).collect(),
        newest,
    })
}
