//! The option `--backup-to` of the commands that create a group.

use std::os::unix::fs::DirBuilderExt;
use std::path::Path;

use pg_ha_backup_policy::config::{self, Driver, Repository};

use super::local::Local;
use super::options::ServerOptions;
use crate::cluster::connection::Connection;
use crate::host::{directory, machine};
use crate::terminal::error::{Context, Error, Result};

pub(crate) fn check(location: &Path, data_directory: &Path) -> Result<()> {
    let location = directory::absolute(location)?;
    if machine::is_writable(machine::existing_ancestor(&location)) && !location.starts_with(data_directory) {
        return Ok(());
    }
    Err(
        Error::new(format!("cannot write backups to \"{}\"", location.display()))
            .hint("Name a directory outside the data directory that this user can write to."),
    )
}

/// Refuses, before anything has changed, a server whose own archiver `ha.backup_configure()` would refuse.
pub(crate) fn check_archiver(location: &Path, local: &Local<'_>) -> Result<()> {
    let repository = Repository {
        driver: Driver::Directory,
        location: directory::absolute(location)?.display().to_string(),
        repo: None,
        key_file: None,
    };
    let command = local.configured("archive_command").unwrap_or_default();
    let library = local.configured("archive_library").unwrap_or_default();
    if config::users_archiver(&command, &library).is_none_or(|archiver| repository.is_fed_by(archiver)) {
        return Ok(());
    }
    Err(
        Error::new("the server's archiver does not store WAL in the backup location")
            .detail("A restore would lack every commit since the last backup.")
            .hint(repository.feeding_advice()),
    )
}

pub(crate) fn are_configured(connection: &Connection) -> Result<bool> {
    connection.exists("SELECT FROM ha.status_archive WHERE driver IS NOT NULL", &[])
}

/// Schedules daily backups, unless the group has backups already.
pub(crate) fn configure(
    options: &ServerOptions,
    location: Option<&Path>,
    connection: &Connection,
) -> Result<()> {
    let Some(location) = location else {
        return Ok(());
    };
    if are_configured(connection)? {
        return Ok(());
    }
    let location = directory::absolute(location)?;
    let shown = location.display().to_string();
    options.step(&format!("schedule daily backups to {shown}"), || {
        let created = std::fs::DirBuilder::new()
            .recursive(true)
            .mode(0o700)
            .create(&location);
        created.context(|| format!("could not create directory \"{shown}\""))?;
        connection.execute("SELECT ha.backup_configure('directory', $1, '@daily')", &[&shown])
    })
}
