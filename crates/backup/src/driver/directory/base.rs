//! The base backups of a repository directory. A backup is written under a name that ends in `.partial`, and renamed
//! when it is complete.

use std::io::{BufReader, Read};
use std::path::{Path, PathBuf};

use fs_err as fs;
use pg_ha_backup_policy::plan::Backup;
use pg_ha_pages::split::MANIFEST;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::{Directory, verified};
use crate::error::{Context, Result};
use crate::{files, keys};

pub(super) const PARTIAL: &str = ".partial";
pub(super) const DESCRIPTION: &str = "backup.json";
/// The file of a full backup with the hashes of its pages.
pub(super) const HASHES: &str = "hashes";
pub(super) const COMPRESSED: &str = ".zst";

/// The content of [`DESCRIPTION`]. It is never encrypted, and names nothing of the user's.
#[derive(Serialize, Deserialize)]
pub(super) struct Description {
    #[serde(flatten)]
    pub(super) backup: Backup,
    #[serde(default)]
    pub(super) started_at: i64,
    /// The number of its files `base.tar.zst`, `base.2.tar.zst` and so on. None: it has the files of `pg_basebackup`, and
    /// if it is incremental, PostgreSQL has made it so.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) parts: Option<u32>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) public_key: Option<String>,
    /// Whether the server wrote sound WAL summaries, on which its own incremental backups rest.
    #[serde(default, skip_serializing)]
    pub(super) has_sound_summaries: bool,
}

pub(super) fn description(directory: &Directory, label: &str) -> Result<Description> {
    let content = fs::read(path_of(directory, label).join(DESCRIPTION))?;
    Ok(serde_json::from_slice(&content)?)
}

pub(super) fn path_of(directory: &Directory, label: &str) -> PathBuf {
    directory.root.join("base").join(label)
}

/// The name of a part in clear. They count from 1.
pub(super) fn part_name(number: u32) -> String {
    match number {
        1 => format!("base.tar{COMPRESSED}"),
        _ => format!("base.{number}.tar{COMPRESSED}"),
    }
}

/// A file's name without the suffixes of its encryption and its compression, and whether it is compressed.
pub(super) fn bare(name: &str) -> (&str, bool) {
    let name = name.strip_suffix(keys::SUFFIX).unwrap_or(name);
    name.strip_suffix(COMPRESSED)
        .map_or((name, false), |name| (name, true))
}

/// What a manifest in clear says. What `T` has no field for is not kept in memory.
pub(super) fn parse_manifest<T: DeserializeOwned>(manifest: impl Read) -> serde_json::Result<T> {
    serde_json::from_reader(BufReader::new(manifest))
}

/// The manifest of the backup at `path`, in whichever form it has.
pub(super) fn manifest_in(path: &Path) -> Result<PathBuf> {
    let name = files::names(path)?
        .into_iter()
        .find(|name| bare(name).0 == MANIFEST);
    Ok(path.join(name.as_deref().unwrap_or(MANIFEST)))
}

/// Lists the backups. A backup with a damaged description is an error: retention would otherwise remove its WAL, and a
/// restore would pass it over in silence.
pub(super) fn list(directory: &Directory) -> Result<Vec<Backup>> {
    let read = |label: String| {
        let backup = description(directory, &label)
            .context(|| format!("backup {label} has a damaged or missing \"{DESCRIPTION}\""));
        let hint = || {
            format!(
                "Move \"{}\" out of the repository.",
                path_of(directory, &label).display()
            )
        };
        let backup = backup.map_err(|error| error.hint(hint()))?.backup;
        Ok(Backup { label, ..backup })
    };
    let labels = files::names(&directory.root.join("base"))?.into_iter();
    labels.filter(|label| is_label(label)).map(read).collect()
}

/// Whether its files are fewer or shorter than when it was taken.
pub(super) fn is_damaged(directory: &Directory, backup: &Backup) -> bool {
    let path = path_of(directory, &backup.label);
    Some(files::size(&path).saturating_sub(files::size(&path.join(DESCRIPTION)))) < backup.bytes
}

/// See [`Store::is_unsound`](crate::store::Store::is_unsound).
pub(super) fn is_unsound(directory: &Directory, backup: &Backup) -> bool {
    let is_unsound = |it: Description| it.parts.is_none() && !it.has_sound_summaries;
    backup.parent.is_some() && description(directory, &backup.label).is_ok_and(is_unsound)
}

pub(super) fn is_label(name: &str) -> bool {
    name.bytes().all(|byte| byte.is_ascii_digit() || byte == b'-')
}

/// Removes these backups, and what interrupted ones have left.
pub(super) fn remove(directory: &Directory, expired: &[&Backup]) -> Result<()> {
    for backup in expired {
        let path = path_of(directory, &backup.label);
        let renamed = || fs::rename(&path, files::with_suffix(&path, PARTIAL));
        // A full file system may lack the room even for the longer name. Without this file the backup counts as damaged.
        if renamed().is_err() {
            fs::remove_file(manifest_in(&path)?)?;
            renamed()?;
        }
        files::sync_parent(&path)?;
    }
    let names = files::names(&directory.root.join("base"))?;
    let mut partial = names
        .iter()
        .filter(|name| name.strip_suffix(PARTIAL).is_some_and(is_label));
    partial.try_for_each(|name| files::remove(&path_of(directory, name)))?;
    verified::remove_orphans(directory)
}
