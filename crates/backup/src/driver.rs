//! Drivers: one interface to the tools that store backups and WAL.

mod command;
mod directory;
mod pgbackrest;

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use fs_err as fs;
use pg_ha_backup_policy::config::{Driver, Repository, first_repo};
use pg_ha_backup_policy::job::Member;
use pg_ha_backup_policy::plan::Backup;
use pg_ha_backup_policy::wal;

use crate::error::{Error, Result};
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

    /// The finished backups.
    fn list(&self) -> Result<Vec<Backup>>;

    /// Whether it has any backup, also one that [`Store::list`] leaves out.
    fn has_backups(&self) -> Result<bool> {
        Ok(!self.list()?.is_empty())
    }

    /// Those of which the archive has reached the end.
    fn restorable(&self) -> Result<Vec<Backup>> {
        self.list()
    }

    /// Takes a backup, which [`Store::list`] then shows.
    fn backup(&self, order: &Order<'_>, progress: &Progress) -> Result<()>;

    /// Unpacks a backup and checks its files.
    fn extract(&self, backup: &Backup, destination: &Destination, progress: &Progress) -> Result<()>;

    /// Removes these backups, which are the oldest, the WAL that only they need, and what interrupted backups have left.
    fn expire(&self, expired: &[&Backup]) -> Result<()>;

    /// Removes the `earlier` incremental backups that have the full backup of `first`, and the WAL that leads from that
    /// full backup to `first`. False: the driver cannot.
    fn trim(&self, _first: &Backup, _earlier: &[&Backup]) -> Result<bool> {
        Ok(false)
    }

    /// Removes backups that are not the oldest, if the driver can.
    fn discard(&self, _backups: &[&Backup]) -> Result<()> {
        Ok(())
    }
}

/// Reads a driver's name, for clap.
pub(crate) fn parse(name: &str) -> std::result::Result<Driver, &'static str> {
    Driver::parse(name).ok_or("the drivers are directory, pgbackrest and command")
}

pub(crate) fn open(repository: &Repository) -> Result<Box<dyn Store>> {
    let location = repository.location.as_str();
    if repository.driver != Driver::Pgbackrest && !location.starts_with('/') {
        return Err(Error::new(format!(
            "location \"{location}\" is not an absolute path"
        )));
    }
    let store: Box<dyn Store> = match repository.driver {
        Driver::Directory => Box::new(directory::Directory::new(location)),
        Driver::Pgbackrest => Box::new(pgbackrest::PgBackRest::new(location, repository.repo)?),
        Driver::Command => Box::new(command::Program::new(location)),
    };
    match repository.repo.filter(|repo| !store.repos().contains(repo)) {
        None => Ok(store),
        Some(repo) => Err(Error::new(format!("location \"{location}\" has no repo{repo}")).hint(
            "After a repository was removed from pgBackRest's configuration, call ha.backup_configure() again.",
        )),
    }
}

/// Reads the number of a repository, or a name such as `repo2`, for clap.
pub(crate) fn parse_repo(text: &str) -> std::result::Result<u32, &'static str> {
    let number = text.strip_prefix("repo").unwrap_or(text).parse();
    number.map_err(|_| "write the number of one of pgBackRest's repositories, such as 2")
}

/// The repositories of a location, or the one that was chosen.
pub(crate) fn repos(repository: &Repository) -> Result<Vec<u32>> {
    let store = open(repository)?;
    Ok(repository.repo.map_or_else(|| store.repos(), |repo| vec![repo]))
}

/// Whether some cluster has written to a location. A directory may be missing, or be another driver's.
pub(crate) fn is_used(repository: &Repository) -> Result<bool> {
    let location = repository.location.as_str();
    let is_directory = match repository.driver {
        Driver::Directory => true,
        Driver::Pgbackrest => location.starts_with('/') && pgbackrest::split_config(location).is_none(),
        Driver::Command => false,
    };
    if !is_directory {
        // One that cannot be read matters only if no other is used.
        let mut answer = Ok(false);
        for repo in repos(repository)? {
            match open(&repository.only(repo))?.is_used() {
                Ok(true) => return Ok(true),
                Ok(false) => {}
                failed => answer = failed,
            }
        }
        return answer;
    }
    let (path, signs) = (Path::new(location), [directory::MARKER, "base", "wal"]);
    let names = files::names(path)?;
    Ok(pgbackrest::is_repository(path) || names.iter().any(|name| signs.contains(&name.as_str())))
}

/// The driver whose repository a directory is.
pub(crate) fn of_directory(path: &Path) -> Option<Driver> {
    if path.join(directory::MARKER).exists() {
        return Some(Driver::Directory);
    }
    pgbackrest::is_repository(path).then_some(Driver::Pgbackrest)
}

/// The repository at a location that a person has typed, which may be a relative path.
pub(crate) fn recognize(location: &str, driver: Option<Driver>, repo: Option<u32>) -> Result<Repository> {
    let path = std::path::absolute(location)?;
    let is_stanza = !location.contains(['/', ':']) && !path.exists();
    let driver = match driver.or_else(|| of_directory(&path)) {
        Some(driver) => driver,
        None if pgbackrest::split_config(location).is_some() => Driver::Pgbackrest,
        None if path.is_file() => Driver::Command,
        None => {
            let problem = match files::if_exists(fs::read_dir(&path))? {
                Some(_) => "is not a backup repository",
                None => "does not exist",
            };
            return Err(Error::new(format!("location \"{location}\" {problem}")).hint(
                "Pass the location that was given to ha.backup_configure(). For the name of a pgBackRest stanza, \
                 add --driver pgbackrest.",
            ));
        }
    };
    let location = match driver {
        Driver::Pgbackrest if is_stanza => location.to_owned(),
        _ => path.to_string_lossy().into_owned(),
    };
    Ok(Repository {
        driver,
        location,
        repo,
    })
}

/// Fails unless `path` is a directory. A location is never created, since a missing one may be a missing mount.
fn require_directory(path: &Path) -> Result<()> {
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
fn as_wal_file(name: &str, text: &str, push: impl FnOnce(&Path) -> Result<()>) -> Result<()> {
    let private = Temporary::new()?;
    fs::create_dir_all(private.path().join("pg_wal/archive_status"))?;
    let path = private.path().join("pg_wal").join(name);
    fs::write(&path, text)?;
    push(&path)
}

/// The last component of a WAL file's path.
fn file_name(path: &Path) -> Result<&str> {
    let name = path.file_name().and_then(|name| name.to_str());
    name.filter(|name| wal::timeline_of(name).is_some())
        .ok_or_else(|| Error::new(format!("\"{}\" is not a WAL file", path.display())))
}
