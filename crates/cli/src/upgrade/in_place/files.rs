//! An upgrade's operations on files and directories. Each is durable, and can be repeated.

use std::fs;
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};

use pg_ha_durable as durable;

use crate::terminal::error::{Context, Result};

/// Also true for a link that leads nowhere.
pub(super) fn exists(path: &Path) -> bool {
    path.symlink_metadata().is_ok()
}

/// The entries of a directory; none if it is missing.
pub(super) fn list(directory: &Path) -> Result<Vec<PathBuf>> {
    let entries: io::Result<Vec<PathBuf>> = match fs::read_dir(directory) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(Vec::new()),
        other => other.and_then(|entries| entries.map(|entry| Ok(entry?.path())).collect()),
    };
    entries.context(|| format!("could not read directory \"{}\"", directory.display()))
}

pub(super) fn name(path: &Path) -> String {
    path.file_name()
        .unwrap_or_default()
        .to_string_lossy()
        .into_owned()
}

pub(super) fn create_directory(path: &Path, mode: u32) -> Result<()> {
    durable::create_directory(path, mode)
        .context(|| format!("could not create directory \"{}\"", path.display()))
}

/// Renames `from`, if it exists. A directory that has entries is never replaced.
pub(super) fn rename(from: &Path, to: &Path) -> Result<()> {
    if !exists(from) {
        return Ok(());
    }
    durable::rename(from, to)
        .context(|| format!("could not rename \"{}\" to \"{}\"", from.display(), to.display()))
}

/// Removes a file, a link, or a directory with its contents.
pub(super) fn remove(path: &Path) -> Result<()> {
    durable::remove(path).context(|| format!("could not remove \"{}\"", path.display()))
}

/// Replaces `to` by a copy of a file, a link or a directory. Sockets are left out.
pub(super) fn copy(from: &Path, to: &Path) -> Result<()> {
    remove(to)?;
    durable::copy(from, to)
        .context(|| format!("could not copy \"{}\" to \"{}\"", from.display(), to.display()))
}

/// Replaces `link` by a symbolic link to `target`.
pub(super) fn link(target: &Path, link: &Path) -> Result<()> {
    remove(link)?;
    durable::link(target, link).context(|| format!("could not create link \"{}\"", link.display()))
}
