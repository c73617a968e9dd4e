//! The store: one interface to the tools that keep backups and WAL, and what its drivers share.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use fs_err as fs;
use pg_ha_backup_policy::config::first_repo;
use pg_ha_backup_policy::job::Member;
use pg_ha_backup_policy::plan::Backup;
use pg_ha_backup_policy::wal;

use crate::error::{Error, Result};
use crate::evidence::Evidence;
use crate::files::{self, Temporary};
use crate::owner::Owner;
use crate::progress::Progress;

/// Where a backup is unpacked.
pub(crate) struct Destination {
    /// An empty directory.
    pub(crate) data: PathBuf,
    /// Gets one subdirectory per tablespace. The original locations may be in use.
    pub(crate) tablespaces: PathBuf,
}

/// A backup to take.
pub(crate) struct Order<'a> {
    pub(crate) member: &'a Member,
    /// The full backup on which it may build.
    pub(crate) parent: Option<&'a Backup>,
    /// The archive may lack the WAL before this position.
    pub(crate) wal_start: u64,
    /// A directory on the member that the backup may create for a while.
    pub(crate) scratch: &'a Path,
}

/// A repository, through its driver. All paths are absolute.
pub(crate) trait Store {
    /// All repositories of its location.
    fn repos(&self) -> Vec<u32> {
        vec![first_repo()]
    }

    /// Checks the repository, and prepares it if it is new. Returns whether standbys can take backups.
    fn initialize(&self, member: &Member) -> Result<bool>;

    /// The group that the repository names as its owner.
    fn owner(&self) -> Result<Option<Owner>>;

    /// Whether some cluster has written to the repository.
    fn is_used(&self) -> Result<bool> {
        Ok(!self.list()?.is_empty() || self.owner()?.is_some())
    }

    /// Names the owner of a repository that has none.
    fn claim(&self, owner: &Owner, member: &Member) -> Result<()>;

    /// The group's configuration, as `pg_ha config show` prints it.
    fn document(&self) -> Result<Option<String>>;

    /// Replaces it.
    fn store_document(&self, text: &str, member: &Member) -> Result<()>;

    /// Stores a WAL file durably, in all repositories of the location. Succeeds if the same file is there already.
    fn push(&self, path: &Path) -> Result<()>;

    /// Writes a WAL file to `path`, for the server in `data`. False: it is not archived.
    fn fetch(&self, data: &Path, name: &str, path: &Path) -> Result<bool>;

    /// Like [`Store::fetch`], for a recovery that will ask for the next segments. The driver may keep those in `spool`.
    fn fetch_in_turn(&self, _spool: &Path, data: &Path, name: &str, path: &Path) -> Result<bool> {
        self.fetch(data, name, path)
    }

    /// Ends what [`Store::fetch_in_turn`] has left running.
    fn end_fetching(&self, _spool: &Path) {}

    /// The content of an archived file. Needs no data directory.
    fn content(&self, name: &str) -> Result<Option<Vec<u8>>> {
        let directory = Temporary::new()?;
        let path = directory.path().join("file");
        let is_archived = self.fetch(directory.path(), name, &path)?;
        Ok(is_archived.then(|| fs::read(path)).transpose()?)
    }

    /// The history file of a timeline. Needs no data directory.
    fn history(&self, timeline: u32) -> Result<Option<String>> {
        let content = self.content(&wal::history_name(timeline))?;
        Ok(content.map(|content| String::from_utf8_lossy(&content).into_owned()))
    }

    /// The name of the last segment of the newest timeline, if there is one and the driver can tell.
    fn newest_segment(&self) -> Result<Option<String>>;

    /// The names of all archived files, if the driver can tell.
    fn archived(&self) -> Result<Option<BTreeSet<String>>> {
        Ok(None)
    }

    /// The size of a WAL segment, if the driver can tell without a data directory.
    fn segment_size(&self) -> Result<Option<u64>> {
        Ok(None)
    }

    /// The labels of those listed backups whose files are gone.
    fn damaged(&self, _backups: &[Backup]) -> Result<Vec<String>> {
        Ok(Vec::new())
    }

    /// Whether PostgreSQL has made a backup incremental, perhaps in a release whose WAL summaries bring deleted rows back.
    fn is_unsound(&self, _backup: &Backup) -> bool {
        false
    }

    /// Stores the record of a backup's last verification, if the driver can.
    fn record(&self, _label: &str, _evidence: &Evidence) -> Result<()> {
        Ok(())
    }

    /// Those records, by label.
    fn evidence(&self) -> Result<BTreeMap<String, Evidence>> {
        Ok(BTreeMap::new())
    }

    /// The public keys whose secret ones a restore from this backup needs, if pg_ha has encrypted it.
    fn needed_keys(&self, _backup: &Backup) -> Result<Vec<String>> {
        Ok(Vec::new())
    }

    /// See [`Survey::clear_files`](pg_ha_backup_policy::job::Survey::clear_files).
    fn clear_files(&self) -> Result<Option<String>> {
        Ok(None)
    }

    /// The finished backups.
    fn list(&self) -> Result<Vec<Backup>>;

    /// Whether it has any backup, also one that [`Store::list`] leaves out.
    fn has_backups(&self) -> Result<bool> {
        Ok(!self.list()?.is_empty())
    }

    /// The backups whose end the archive has reached.
    fn restorable(&self) -> Result<Vec<Backup>> {
        self.list()
    }

    /// Takes a backup, which [`Store::list`] then shows.
    fn backup(&self, order: &Order<'_>, progress: &Progress) -> Result<()>;

    /// Unpacks a backup and checks its files.
    fn extract(&self, backup: &Backup, destination: &Destination, progress: &Progress) -> Result<()>;

    /// The room that [`Store::extract`] needs for a while, beside that of the result.
    fn scratch_bytes(&self, _label: &str) -> Result<u64> {
        Ok(0)
    }

    /// Removes these backups, which are the oldest, the WAL that only they need, and what interrupted backups have left.
    fn expire(&self, expired: &[&Backup]) -> Result<()>;

    /// Removes the `earlier` incremental backups that have the full backup of `first`, and the WAL that leads from that
    /// full backup to `first`. False: the driver cannot.
    fn trim(&self, _first: &Backup, _earlier: &[&Backup]) -> Result<bool> {
        Ok(false)
    }

    /// Removes the newest backup, and no WAL.
    fn reject(&self, _backup: &Backup) -> Result<()> {
        Err(Error::new("the driver removes only the oldest backups"))
    }

    /// Removes backups that are not the oldest, if the driver can.
    fn discard(&self, _backups: &[&Backup]) -> Result<()> {
        Ok(())
    }
}

/// Fails unless `path` is a directory. A location is never created, since a missing one may be a missing mount.
pub(crate) fn require_directory(path: &Path) -> Result<()> {
    match files::if_exists(fs::metadata(path))? {
        Some(found) if found.is_dir() => Ok(()),
        Some(_) => Err(Error::new(format!(
            "location \"{}\" is not a directory",
            path.display()
        ))),
        None => Err(
            Error::new(format!("location \"{}\" does not exist", path.display()))
                .hint("Create or mount it on every member, writable by the server's user."),
        ),
    }
}

/// Calls `push` with a file of this name and text. Like a WAL file, it is in a `pg_wal`.
pub(crate) fn as_wal_file(name: &str, text: &str, push: impl FnOnce(&Path) -> Result<()>) -> Result<()> {
    let private = Temporary::new()?;
    fs::create_dir_all(private.path().join("pg_wal/archive_status"))?;
    let path = private.path().join("pg_wal").join(name);
    fs::write(&path, text)?;
    push(&path)
}

/// The last component of a WAL file's path.
pub(crate) fn file_name(path: &Path) -> Result<&str> {
    let name = path.file_name().and_then(|name| name.to_str());
    name.filter(|name| wal::timeline_of(name).is_some())
        .ok_or_else(|| Error::new(format!("\"{}\" is not a WAL file", path.display())))
}
