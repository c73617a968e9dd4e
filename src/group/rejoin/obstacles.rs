//! Conditions on this server that would stop a rejoin: its own, or another member's that reads from it.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use super::pgdata::{self, DIRECTORIES};
use crate::pg::server;

/// How many directory entries are checked at most.
const MAX_ENTRIES: usize = 20_000;

/// An entry that the server's user cannot read. `pg_rewind` and `pg_basebackup` read everything that their source has.
pub(crate) struct Unreadable {
    pub(crate) path: PathBuf,
    pub(crate) error: io::Error,
}

/// The unreadable entries of the data directory and the tablespace locations. Only the first level of PostgreSQL's own
/// directories is checked, since the server creates what is below.
pub(crate) fn unreadable_entries() -> Vec<Unreadable> {
    let data = server::data_directory();
    let tablespaces = pgdata::tablespaces(&data).unwrap_or_default();
    let mut pending: Vec<PathBuf> = tablespaces
        .into_iter()
        .map(|tablespace| tablespace.location)
        .collect();
    pending.retain(|location| !location.starts_with(&data));
    pending.push(data.clone());
    let (mut found, mut budget) = (Vec::new(), MAX_ENTRIES);
    while let Some(directory) = pending.pop() {
        let is_postgres = DIRECTORIES.iter().any(|name| directory == data.join(name));
        for entry in fs::read_dir(&directory)
            .into_iter()
            .flatten()
            .flatten()
            .take(budget)
        {
            budget -= 1;
            let path = entry.path();
            match open(&path) {
                Err(error) if error.kind() == io::ErrorKind::PermissionDenied => {
                    found.push(Unreadable { path, error })
                }
                Ok(true)
                    if !is_postgres
                        && entry.file_name() != pgdata::version_directory()
                        && (!path.is_symlink() || path == data.join(pgdata::WAL)) =>
                {
                    pending.push(path);
                }
                _ => {}
            }
        }
    }
    found
}

/// Opens a regular file or a directory, and returns whether it is a directory.
fn open(path: &Path) -> io::Result<bool> {
    let metadata = fs::metadata(path)?;
    if metadata.is_dir() || metadata.is_file() {
        fs::File::open(path)?;
    }
    Ok(metadata.is_dir())
}

/// A tablespace location inside one of PostgreSQL's directories, whose contents a rejoin replaces.
pub(crate) fn misplaced_tablespace() -> Option<PathBuf> {
    let data = fs::canonicalize(server::data_directory()).ok()?;
    let locations = pgdata::tablespaces(&data).ok()?;
    locations
        .into_iter()
        .filter_map(|tablespace| fs::canonicalize(tablespace.location).ok())
        .find(|location| {
            DIRECTORIES
                .iter()
                .any(|name| location.starts_with(data.join(name)))
        })
}

/// The programs that a rejoin runs and this installation lacks.
pub(crate) fn missing_programs() -> Vec<PathBuf> {
    let programs = ["pg_rewind", "pg_basebackup", "psql"].map(server::program);
    programs.into_iter().filter(|program| !program.exists()).collect()
}
