//! `pg_ha_backup`, the extension's program for backups: finding the one that fits a repository.

use std::path::Path;
use std::process::Command;

use pg_ha_backup_policy::succession;

use super::programs::Programs;
use crate::terminal::error::{Error, Result};

pub(crate) const DRIVERS: [&str; 3] = ["directory", "pgbackrest", "command"];

/// The major version of the backups in a repository of the driver `directory`.
fn major_version(location: &str) -> Option<u32> {
    let marker = std::fs::read(Path::new(location).join("pg_ha_backup.json")).ok()?;
    let marker: serde_json::Value = serde_json::from_slice(&marker).ok()?;
    u32::try_from(marker.get("major_version")?.as_u64()?).ok()
}

/// `pg_ha_backup` of an installation that fits the repository, and that installation's major version.
pub(crate) fn find(location: &str, bindir: Option<&Path>, major: Option<u32>) -> Result<(Command, u32)> {
    let programs = Programs::find(
        bindir,
        major_version(location)
            .or(succession::major_version(location))
            .or(major),
    )?;
    Ok((of(&programs), programs.major))
}

/// `pg_ha_backup` of an installation.
pub(crate) fn of(programs: &Programs) -> Command {
    // In the caller's directory, since the paths may be relative.
    let mut command = Command::new(programs.bindir.join("pg_ha_backup"));
    command.env_remove("PG_HA_BINDIR");
    command
}

/// The locations that upgrades in place have begun after this one.
pub(crate) fn later_locations(location: &str) -> Vec<String> {
    succession::later(location, |directory| {
        let entries = std::fs::read_dir(directory).into_iter().flatten().flatten();
        entries
            .filter_map(|entry| entry.file_name().into_string().ok())
            .collect()
    })
}

pub(crate) fn could_not_run(command: &Command, error: &std::io::Error) -> Error {
    Error::new(format!(
        "could not run \"{}\": {error}",
        command.get_program().display()
    ))
    .hint("The program is installed with the extension.")
}

/// Reads the option `--key-file`, for clap. The path is made absolute before the command changes its user or directory.
pub(crate) fn parse_key_file(text: &str) -> std::result::Result<String, String> {
    let path = std::path::absolute(text).map_err(|error| error.to_string())?;
    Ok(path.to_string_lossy().into_owned())
}
