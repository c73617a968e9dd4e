//! Drivers: the choice of the store for a location.

mod command;
mod directory;
mod pgbackrest;
mod signs;

use std::path::Path;

use fs_err as fs;
use pg_ha_backup_policy::config::{Driver, Repository};

use self::signs::{MARKER, is_pgbackrest};
use crate::error::{Error, Result};
use crate::files;
use crate::store::Store;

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
        Driver::Directory => Box::new(directory::Directory::new(repository)),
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
    let (path, signs) = (Path::new(location), [MARKER, "base", "wal"]);
    let names = files::names(path)?;
    Ok(is_pgbackrest(path) || names.iter().any(|name| signs.contains(&name.as_str())))
}

/// The driver whose repository a directory is.
pub(crate) fn of_directory(path: &Path) -> Option<Driver> {
    if path.join(MARKER).exists() {
        return Some(Driver::Directory);
    }
    is_pgbackrest(path).then_some(Driver::Pgbackrest)
}

/// The repository at a location that a person has typed, which may be a relative path.
pub(crate) fn recognize(
    location: &str,
    driver: Option<Driver>,
    repo: Option<u32>,
    key_file: Option<&str>,
) -> Result<Repository> {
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
    if key_file.is_some() && driver != Driver::Directory {
        return Err(
            Error::new(format!("the driver {} takes no key file", driver.name()))
                .hint("Leave --key-file out. The tool's own configuration has its keys."),
        );
    }
    let key_file = key_file.map(std::path::absolute).transpose()?;
    Ok(Repository {
        driver,
        location,
        repo,
        key_file: key_file.map(|path| path.to_string_lossy().into_owned()),
    })
}
