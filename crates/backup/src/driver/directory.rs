//! The driver `directory`: `pg_basebackup`'s archives and compressed WAL files in a directory that all members share.
//!
//! ```text
//! pg_ha_backup.json                       whose repository this is
//! pg_ha_config.toml                       the group's configuration
//! base/LABEL/                             backup.json, base.tar.zst, base.2.tar.zst, backup_manifest.zst, hashes
//! verified/LABEL.json                     the backup's last verification
//! verified/LABEL.names.json               the names in it
//! wal/0000000100000000/SEGMENT.zst
//! wal/00000002.history.zst
//! ```
//!
//! With a key, all files are encrypted and end in `.age`, except the marker, `backup.json` and `LABEL.json`.

mod archive;
mod base;
mod combine;
mod encryption;
mod extract;
mod take;
mod verified;

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use fs_err as fs;
use pg_ha_backup_policy::config::{DIRECTORY_FORMAT, DOCUMENT_FILE, Repository};
use pg_ha_backup_policy::job::Member;
use pg_ha_backup_policy::plan::Backup;
use pg_ha_backup_policy::wal::Segment;
use serde::{Deserialize, Serialize};

use super::signs::{MARKER, is_pgbackrest};
use crate::error::{Context, Error, Result};
use crate::evidence::Evidence;
use crate::keys::Keys;
use crate::owner::{self, Owner};
use crate::progress::Progress;
use crate::store::{self, Destination, Order, Store};
use crate::{files, process};

/// The content of [`MARKER`].
#[derive(Debug, Serialize, Deserialize)]
struct Marker {
    /// The version of the layout and of its JSON files. It is raised before the first file that needs that.
    format: u32,
    system_identifier: u64,
    group: String,
    major_version: u32,
    segment_size: u64,
    /// Each change of the key, oldest first.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    keys: Vec<encryption::KeyChange>,
}

impl Marker {
    fn owner(self) -> Owner {
        Owner {
            system_identifier: self.system_identifier,
            group: self.group,
        }
    }
}

pub(super) struct Directory {
    root: PathBuf,
    keys: Keys,
    /// The key of the server's group, in a server's commands. Whoever can write the marker cannot change that one.
    group_key: Option<String>,
}

impl Directory {
    pub(super) fn new(repository: &Repository) -> Directory {
        let config = owner::config().filter(|config| config.repository.is_at(repository));
        let (key_file, group_key) = config.map_or((None, None), |it| (it.repository.key_file, it.public_key));
        Directory {
            root: repository.location.as_str().into(),
            keys: Keys::new(repository.key_file.clone().or(key_file)),
            group_key,
        }
    }

    fn store_marker(&self, marker: &Marker) -> Result<()> {
        files::write_durably(&self.root.join(MARKER), &serde_json::to_vec_pretty(marker)?)
            .context(|| format!("could not write to location \"{}\"", self.root.display()))
    }

    fn marker(&self) -> Result<Marker> {
        store::require_directory(&self.root)?;
        let path = self.root.join(MARKER);
        let content = files::if_exists(fs::read(&path))?.ok_or_else(|| {
            Error::new(format!(
                "location \"{}\" has no file \"{MARKER}\"",
                self.root.display()
            ))
            .hint("The location must be the same storage on every member. Check that it is mounted.")
        })?;
        let marker: Marker =
            serde_json::from_slice(&content).context(|| format!("file \"{}\" is damaged", path.display()))?;
        if !(1..=DIRECTORY_FORMAT).contains(&marker.format) {
            let message = format!(
                "repository \"{}\" has format {}",
                self.root.display(),
                marker.format
            );
            return Err(Error::new(message).hint("Use the version of pg_ha that wrote it."));
        }
        Ok(marker)
    }

    fn foreign(&self, owner: &str) -> Error {
        owner::foreign(&self.root.to_string_lossy(), owner)
    }
}

impl Store for Directory {
    fn initialize(&self, member: &Member) -> Result<bool> {
        store::require_directory(&self.root)?;
        if fs::canonicalize(&self.root)?.starts_with(fs::canonicalize(&member.data_directory)?) {
            let message = format!(
                "location \"{}\" is inside the data directory",
                self.root.display()
            );
            return Err(Error::new(message).hint("Use storage that survives the loss of this server."));
        }
        let mut marker = Marker {
            format: 1,
            system_identifier: member.system_identifier,
            group: member.group.clone(),
            major_version: process::major_version()?,
            segment_size: member.segment_size,
            keys: Vec::new(),
        };
        if self.root.join(MARKER).exists() {
            let found = self.marker()?;
            (marker.format, marker.keys) = (found.format, found.keys.clone());
            found.owner().admit(&self.root.to_string_lossy(), member)?;
        } else if is_pgbackrest(&self.root) {
            // A restore would take it for this driver's from then on.
            return Err(self.foreign("pgBackRest"));
        } else if let Some(name) = ["base", "wal"].iter().find(|name| self.root.join(name).exists()) {
            // Retention would remove files from it.
            return Err(self.foreign(&format!(
                "something else: it has an entry \"{name}\" but no \"{MARKER}\""
            )));
        }
        // The marker is written also if it exists, to show that the location is writable.
        encryption::configure(self, marker, member)?;
        files::ensure_directory(&self.root.join("base"))?;
        files::ensure_directory(&self.root.join("wal"))?;
        Ok(true)
    }

    fn owner(&self) -> Result<Option<Owner>> {
        Ok(Some(self.marker()?.owner()))
    }

    fn claim(&self, _owner: &Owner, member: &Member) -> Result<()> {
        self.initialize(member).map(drop)
    }

    fn document(&self) -> Result<Option<String>> {
        let content = self.load(&self.root.join(DOCUMENT_FILE))?;
        Ok(content.map(String::from_utf8).transpose()?)
    }

    fn store_document(&self, text: &str, _member: &Member) -> Result<()> {
        let path = self.root.join(DOCUMENT_FILE);
        encryption::store(&path, text.as_bytes(), self.public_key()?.as_deref(), None)
    }

    fn push(&self, path: &Path) -> Result<()> {
        archive::push(self, path)
    }

    fn fetch(&self, _data: &Path, name: &str, path: &Path) -> Result<bool> {
        self.marker()?;
        let content = archive::read(self, name)?;
        Ok(content
            .map(|content| fs::write(path, content))
            .transpose()?
            .is_some())
    }

    fn newest_segment(&self) -> Result<Option<String>> {
        archive::newest(self)
    }

    fn archived(&self) -> Result<Option<BTreeSet<String>>> {
        archive::names(self).map(Some)
    }

    fn segment_size(&self) -> Result<Option<u64>> {
        Ok(Some(self.marker()?.segment_size.max(1)))
    }

    fn damaged(&self, backups: &[Backup]) -> Result<Vec<String>> {
        let damaged = backups.iter().filter(|backup| base::is_damaged(self, backup));
        Ok(damaged.map(|backup| backup.label.clone()).collect())
    }

    fn is_unsound(&self, backup: &Backup) -> bool {
        base::is_unsound(self, backup)
    }

    fn record(&self, label: &str, evidence: &Evidence) -> Result<()> {
        verified::store(self, label, evidence)
    }

    fn evidence(&self) -> Result<BTreeMap<String, Evidence>> {
        verified::load(self)
    }

    fn needed_keys(&self, backup: &Backup) -> Result<Vec<String>> {
        encryption::needed_keys(self, backup)
    }

    fn clear_files(&self) -> Result<Option<String>> {
        encryption::clear_files(self)
    }

    fn list(&self) -> Result<Vec<Backup>> {
        self.marker()?;
        base::list(self)
    }

    fn restorable(&self) -> Result<Vec<Backup>> {
        let size = self.marker()?.segment_size;
        let newest = self
            .newest_segment()?
            .and_then(|name| Segment::parse(&name, size));
        let (timeline, end) = newest.map_or((0, 0), |newest| (newest.timeline, (newest.number + 1) * size));
        let mut backups = self.list()?;
        backups.retain(|backup| backup.has_wal || (backup.timeline, backup.stop_lsn) <= (timeline, end));
        Ok(backups)
    }

    fn backup(&self, order: &Order<'_>, progress: &Progress) -> Result<()> {
        take::run(self, order, progress)
    }

    fn extract(&self, backup: &Backup, destination: &Destination, progress: &Progress) -> Result<()> {
        process::require_major_version(self.marker()?.major_version)?;
        extract::run(self, backup, destination, progress)
    }

    fn scratch_bytes(&self, label: &str) -> Result<u64> {
        extract::scratch_bytes(self, label)
    }

    fn expire(&self, expired: &[&Backup]) -> Result<()> {
        let size = self.marker()?.segment_size;
        base::remove(self, expired)?;
        match self.list()?.iter().map(|backup| backup.start_lsn).min() {
            Some(start) => archive::remove(self, size, |number| number < start / size.max(1)),
            None => Ok(()),
        }
    }

    fn trim(&self, first: &Backup, earlier: &[&Backup]) -> Result<bool> {
        let size = self.marker()?.segment_size.max(1);
        base::remove(self, earlier)?;
        let kept = self.list()?;
        let is_needed = |number| {
            (kept.iter()).any(|kept| (kept.start_lsn / size..=kept.stop_lsn / size).contains(&number))
        };
        archive::remove(self, size, |number| {
            number < first.start_lsn / size && !is_needed(number)
        })?;
        Ok(true)
    }

    fn reject(&self, backup: &Backup) -> Result<()> {
        base::remove(self, &[backup])
    }

    fn discard(&self, backups: &[&Backup]) -> Result<()> {
        base::remove(self, backups)
    }
}
