//! File operations: durable writes, listings, and directories that are removed again.

use std::fs::Permissions;
use std::io::{self, Write};
use std::os::unix::fs::{DirBuilderExt, PermissionsExt};
use std::path::{Path, PathBuf};

use fs_err as fs;
use pg_ha_durable as durable;

use crate::error::{Context, Result};
use crate::process;

/// None if the file does not exist.
pub(crate) fn if_exists<T>(result: io::Result<T>) -> Result<Option<T>> {
    match result {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        result => Ok(Some(result?)),
    }
}

/// `path` with more characters at its end.
pub(crate) fn with_suffix(path: &Path, suffix: &str) -> PathBuf {
    let mut text = path.as_os_str().to_owned();
    text.push(suffix);
    text.into()
}

/// Flushes the directory entry of `path`.
pub(crate) fn sync_parent(path: &Path) -> Result<()> {
    durable::sync_parent(path).context(|| format!("could not flush the directory of \"{}\"", path.display()))
}

/// Replaces a file atomically and durably. Several hosts may write the same file at once.
pub(crate) fn write_durably(path: &Path, content: &[u8]) -> Result<()> {
    let temporary = with_suffix(path, &format!(".{}-{}.tmp", std::process::id(), process::now()));
    durable::replace(path, &temporary, durable::PRIVATE, |file| file.write_all(content))
        .context(|| format!("could not store file \"{}\"", path.display()))
}

/// Creates a directory for the owner alone. Fails if it exists.
pub(crate) fn create_private(path: &Path) -> Result<()> {
    let created = std::fs::DirBuilder::new().mode(0o700).create(path);
    created.context(|| format!("could not create directory \"{}\"", path.display()))
}

/// Creates a directory durably, unless it exists.
pub(crate) fn ensure_directory(path: &Path) -> Result<()> {
    match create_private(path) {
        Ok(()) => sync_parent(path),
        Err(_) if path.is_dir() => Ok(()),
        failed => failed,
    }
}

/// The sorted names in a directory; none if it does not exist.
pub(crate) fn names(directory: &Path) -> Result<Vec<String>> {
    let mut names = Vec::new();
    for entry in if_exists(fs::read_dir(directory))?.into_iter().flatten() {
        names.push(entry?.file_name().to_string_lossy().into_owned());
    }
    names.sort();
    Ok(names)
}

/// Removes a file or a tree, if it exists. Does not follow symbolic links.
pub(crate) fn remove(path: &Path) -> Result<()> {
    let removed = match if_exists(fs::symlink_metadata(path))? {
        Some(found) if found.is_dir() => fs::remove_dir_all(path),
        _ => fs::remove_file(path),
    };
    if_exists(removed).map(drop)
}

/// Removes what a directory contains. The directory itself may be a mount point.
pub(crate) fn empty(directory: &Path) -> Result<()> {
    let names = names(directory)?;
    let mut own = names.iter().filter(|name| *name != "lost+found");
    own.try_for_each(|name| remove(&directory.join(name)))
}

/// The bytes below a path, through symbolic links. Files that vanish meanwhile count as empty.
pub(crate) fn size(path: &Path) -> u64 {
    match fs::metadata(path) {
        Ok(found) if found.is_dir() => {
            let names = names(path).unwrap_or_default();
            names.iter().map(|name| size(&path.join(name))).sum()
        }
        found => found.map_or(0, |found| found.len()),
    }
}

/// A private directory that is removed with this value.
pub(crate) struct Temporary(PathBuf);

impl Temporary {
    /// In the system's directory for temporary files, where a path is short enough for a socket.
    pub(crate) fn new() -> Result<Temporary> {
        let directory = Some(std::env::temp_dir()).filter(|path| path.as_os_str().len() < 60);
        let created = tempfile::Builder::new()
            .prefix("pg_ha_")
            .permissions(Permissions::from_mode(0o700))
            .tempdir_in(directory.unwrap_or_else(|| "/tmp".into()))
            .context(|| "could not create directory".to_owned())?;
        Ok(Temporary(created.keep()))
    }

    pub(crate) fn at(path: PathBuf) -> Result<Temporary> {
        create_private(&path).map(|()| Temporary(path))
    }

    pub(crate) fn path(&self) -> &Path {
        &self.0
    }
}

impl Drop for Temporary {
    fn drop(&mut self) {
        let _best_effort = remove(&self.0);
    }
}
