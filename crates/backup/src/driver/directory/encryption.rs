//! Which key a repository directory has, and its small files, which exist either in clear or encrypted.

use std::io::{Read, Write};
use std::path::{Path, PathBuf};

use pg_ha_backup_policy::config::{DIRECTORY_FORMAT, DOCUMENT_FILE};
use pg_ha_backup_policy::job::Member;
use pg_ha_backup_policy::plan::Backup;
use serde::{Deserialize, Serialize};

use super::{Directory, Marker, archive, base};
use crate::error::{Context, Error, Result};
use crate::keys::{self, Writer};
use crate::{files, process};

/// From this time on, new files have this key or none.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) struct KeyChange {
    at: i64,
    public_key: Option<String>,
}

fn last_key(marker: &Marker) -> Option<String> {
    marker.keys.last().and_then(|change| change.public_key.clone())
}

/// The name that the file `path` has with this key.
pub(super) fn name_with(path: &Path, public_key: Option<&str>) -> PathBuf {
    files::with_suffix(path, public_key.map_or("", |_| keys::SUFFIX))
}

/// The form in which the file `path` exists.
pub(super) fn find(path: &Path) -> Result<Option<PathBuf>> {
    for form in [files::with_suffix(path, keys::SUFFIX), path.to_owned()] {
        if files::if_exists(fs_err::metadata(&form))?.is_some() {
            return Ok(Some(form));
        }
    }
    Ok(None)
}

/// Replaces the file `path`, in whichever form it exists.
pub(super) fn store(
    path: &Path,
    content: &[u8],
    public_key: Option<&str>,
    checksum: Option<u128>,
) -> Result<()> {
    let mut writer = Writer::new(Vec::new(), public_key, checksum)?;
    writer.write_all(content)?;
    files::write_durably(&name_with(path, public_key), &writer.finish()?)?;
    files::remove(&files::with_suffix(path, public_key.map_or(keys::SUFFIX, |_| "")))
}

impl Directory {
    /// The key for a new file.
    pub(super) fn public_key(&self) -> Result<Option<String>> {
        let marker = self.marker()?;
        if self.group_key.is_some() && marker.format < DIRECTORY_FORMAT {
            let message = format!(
                "location \"{}\" is not the one that was given the key",
                self.root.display()
            );
            return Err(
                Error::new(message).hint("Check what is mounted there, or call ha.backup_configure() again.")
            );
        }
        Ok(self.group_key.clone().or_else(|| last_key(&marker)))
    }

    /// The clear content of the file `path`, in whichever form it exists.
    pub(super) fn load(&self, path: &Path) -> Result<Option<Vec<u8>>> {
        let Some(found) = find(path)? else { return Ok(None) };
        let mut content = Vec::new();
        let read = self.keys.open(&found)?.read_to_end(&mut content);
        read.context(|| format!("file \"{}\" is damaged", found.display()))?;
        Ok(Some(content))
    }
}

/// Stores the marker with the member's key. The files that never expire get that key too.
pub(super) fn configure(directory: &Directory, mut marker: Marker, member: &Member) -> Result<()> {
    let (former, key) = (last_key(&marker), member.public_key.as_deref());
    if former.is_some() && key.is_none() && !member.drops_key {
        let message = format!("location \"{}\" is encrypted", directory.root.display());
        return Err(Error::new(message)
            .hint("Pass its key_file. To go on without encryption, pass key_file => NULL."));
    }
    if former.as_deref() == key {
        return directory.store_marker(&marker);
    }
    let histories = archive::names(directory)?
        .into_iter()
        .filter(|name| name.ends_with(".history"));
    let lasting = histories.map(|name| archive::path_of(directory, &name));
    let mut contents = Vec::new();
    for path in lasting.chain([directory.root.join(DOCUMENT_FILE)]) {
        let content = directory.load(&path).map_err(|error| {
            error.hint(
                "Keep the former key in the key file, behind the new one. If it is lost, use a new location.",
            )
        })?;
        contents.extend(content.map(|content| (path, content)));
    }
    marker.format = DIRECTORY_FORMAT;
    marker.keys.push(KeyChange {
        at: process::now(),
        public_key: member.public_key.clone(),
    });
    directory.store_marker(&marker)?;
    contents.iter().try_for_each(|(path, content)| {
        let checksum = zstd::decode_all(&content[..])
            .ok()
            .map(|it| pg_ha_pages::checksum(&it));
        store(path, content, key, checksum)
    })
}

/// The keys of a backup's files, and of the WAL after it.
pub(super) fn needed_keys(directory: &Directory, backup: &Backup) -> Result<Vec<String>> {
    let description = base::description(directory, &backup.label)?;
    let changes = directory.marker()?.keys.into_iter();
    let later = changes.filter(|change| change.at > description.started_at);
    let mut needed = Vec::from_iter(description.public_key);
    for key in later.filter_map(|change| change.public_key) {
        needed.extend((!needed.contains(&key)).then_some(key));
    }
    Ok(needed)
}

/// See [`Survey::clear_files`](pg_ha_backup_policy::job::Survey::clear_files).
pub(super) fn clear_files(directory: &Directory) -> Result<Option<String>> {
    if directory.public_key()?.is_none() {
        return Ok(None);
    }
    let mut labels = Vec::from_iter(base::list(directory)?.into_iter().map(|backup| backup.label));
    labels.retain(|label| base::description(directory, label).is_ok_and(|it| it.public_key.is_none()));
    let backups = labels.last().map(|last| format!("the backups up to {last}"));
    let stored = archive::stored_names(directory)?.into_iter();
    let newest = stored.filter(|name| name.ends_with(archive::SUFFIX)).max();
    let wal = newest.map(|name| format!("the WAL up to {name}"));
    Ok(backups
        .into_iter()
        .chain(wal)
        .reduce(|first, second| format!("{first} and {second}")))
}
