//! The data directory: which of its entries are PostgreSQL's, and durable file operations on it.
//!
//! PostgreSQL's entries are a closed list. Everything else belongs to the member, whatever its name.

use std::ffi::OsString;
use std::io::{self, Write};
use std::path::{Path, PathBuf};

use fs_err as fs;
use pg_ha_durable as durable;
use pgrx::pg_sys;

use super::journal;
use crate::pg::{postmaster, server};

pub(super) const WAL: &str = "pg_wal";
pub(super) const TABLESPACES: &str = "pg_tblspc";
pub(super) const CONTROL_FILE: &str = "global/pg_control";

/// The directories that `initdb` creates, the same in PostgreSQL 15 to 19.
pub(super) const DIRECTORIES: [&str; 17] = [
    "base",
    "global",
    "pg_commit_ts",
    "pg_dynshmem",
    "pg_logical",
    "pg_multixact",
    "pg_notify",
    "pg_replslot",
    "pg_serial",
    "pg_snapshots",
    "pg_stat",
    "pg_stat_tmp",
    "pg_subtrans",
    TABLESPACES,
    "pg_twophase",
    WAL,
    "pg_xact",
];

/// The files that describe a base backup or a rewind.
pub(super) const BACKUP_FILES: [&str; 3] = ["backup_label", "backup_manifest", "tablespace_map"];

/// A link in `pg_tblspc`.
pub(crate) struct Tablespace {
    pub(super) oid: OsString,
    pub(crate) location: PathBuf,
}

/// The tablespaces of a data directory.
pub(crate) fn tablespaces(data: &Path) -> io::Result<Vec<Tablespace>> {
    let links = data.join(TABLESPACES);
    let mut found = Vec::new();
    for link in data_entries(&links)?.iter().filter(|path| path.is_symlink()) {
        found.push(Tablespace {
            oid: link.file_name().unwrap_or_default().to_owned(),
            location: links.join(fs::read_link(link)?),
        });
    }
    Ok(found)
}

/// The one entry of a tablespace location that is this server's, such as `PG_15_202209061`.
pub(crate) fn version_directory() -> &'static str {
    static NAME: std::sync::OnceLock<String> = std::sync::OnceLock::new();
    NAME.get_or_init(|| {
        format!(
            "PG_{}_{}",
            pg_sys::PG_MAJORVERSION_NUM,
            postmaster::catalog_version()
        )
    })
}

/// The entries of one of PostgreSQL's directories, without the `lost+found` of a mount point.
pub(super) fn data_entries(directory: &Path) -> io::Result<Vec<PathBuf>> {
    let listing = match fs::read_dir(directory) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
        listing => listing?,
    };
    let mut paths = listing
        .map(|entry| Ok(entry?.path()))
        .collect::<io::Result<Vec<_>>>()?;
    paths.retain(|path| !path.ends_with("lost+found"));
    Ok(paths)
}

/// Removes PostgreSQL's files, except those that the postmaster needs to start and the links to tablespaces.
pub(super) fn remove_data() -> io::Result<()> {
    let data = server::data_directory();
    for tablespace in tablespaces(&data)? {
        remove(&tablespace.location.join(version_directory()))?;
    }
    for directory in DIRECTORIES {
        for path in data_entries(&data.join(directory))? {
            if path != data.join(CONTROL_FILE) && !(directory == TABLESPACES && path.is_symlink()) {
                remove(&path)?;
            }
        }
    }
    BACKUP_FILES
        .iter()
        .try_for_each(|file| remove(&data.join(file)))?;
    sync(&data)
}

/// Finishes a rejoin that release 0.1.0 began. It let `pg_rewind` overwrite the member's files, and kept copies of them in
/// the state directory.
pub(super) fn restore_kept_files() -> io::Result<()> {
    fn restore(from: &Path, to: &Path) -> io::Result<()> {
        for path in data_entries(from)? {
            let name = path.file_name().unwrap_or_default();
            if path.is_symlink() || name == version_directory() {
                continue;
            }
            if path.is_dir() {
                fs::create_dir_all(to.join(name))?;
                restore(&path, &to.join(name))?;
            } else {
                copy_durably(&path, &to.join(name))?;
            }
        }
        Ok(())
    }
    restore(&journal::kept_files(), &server::data_directory())?;
    remove(&journal::kept_files())
}

/// Copies a file. After a crash the destination has the old content or the new.
pub(super) fn copy_durably(from: &Path, to: &Path) -> io::Result<()> {
    let mut source = fs::File::open(from)?;
    replace(to, |file| {
        io::copy(&mut source, file)?;
        file.set_permissions(source.metadata()?.permissions())
    })
}

/// Replaces a file's content. After a crash it has the old content or the new.
pub(super) fn write_durably(path: &Path, content: &[u8]) -> io::Result<()> {
    replace(path, |file| file.write_all(content))
}

fn replace(path: &Path, fill: impl FnOnce(&mut std::fs::File) -> io::Result<()>) -> io::Result<()> {
    durable::replace(path, &path.with_added_extension("pg_ha"), durable::PRIVATE, fill).map_err(|error| {
        io::Error::new(
            error.kind(),
            format!("could not write \"{}\": {error}", path.display()),
        )
    })
}

/// Removes a file if it exists, and makes that durable.
pub(super) fn remove_durably(path: &Path) -> io::Result<()> {
    remove(path)?;
    path.parent().map_or(Ok(()), sync)
}

/// Removes a file or a directory tree if it exists.
pub(super) fn remove(path: &Path) -> io::Result<()> {
    match fs::symlink_metadata(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        Ok(found) if found.is_dir() => fs::remove_dir_all(path),
        _ => fs::remove_file(path),
    }
}

/// Flushes a file or a directory to disk.
pub(super) fn sync(path: &Path) -> io::Result<()> {
    fs::File::open(path)?.sync_all()
}
