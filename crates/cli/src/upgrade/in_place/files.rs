//! Durable operations on files and directories. Each can be repeated.

use std::fs::{self, DirBuilder, File};
use std::io::{self, ErrorKind};
use std::os::unix::fs::{DirBuilderExt, symlink};
use std::path::{Path, PathBuf};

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

fn sync_parent(path: &Path) -> io::Result<()> {
    path.parent()
        .map_or(Ok(()), |parent| File::open(parent)?.sync_all())
}

pub(super) fn create_directory(path: &Path, mode: u32) -> Result<()> {
    let created = DirBuilder::new().recursive(true).mode(mode).create(path);
    created
        .and_then(|()| sync_parent(path))
        .context(|| format!("could not create directory \"{}\"", path.display()))
}

/// Renames `from`, if it exists. A directory that has entries is never replaced.
pub(super) fn rename(from: &Path, to: &Path) -> Result<()> {
    if !exists(from) {
        return Ok(());
    }
    fs::rename(from, to)
        .and_then(|()| sync_parent(to))
        .context(|| format!("could not rename \"{}\" to \"{}\"", from.display(), to.display()))
}

/// Removes a file, a link, or a directory with its contents.
pub(super) fn remove(path: &Path) -> Result<()> {
    let removed = match path.symlink_metadata() {
        Err(_) => return Ok(()),
        Ok(found) if found.is_dir() => fs::remove_dir_all(path),
        Ok(_) => fs::remove_file(path),
    };
    removed
        .and_then(|()| sync_parent(path))
        .context(|| format!("could not remove \"{}\"", path.display()))
}

/// Replaces `to` by a copy of a file, a link or a directory. Sockets are left out.
pub(super) fn copy(from: &Path, to: &Path) -> Result<()> {
    fn copy_all(from: &Path, to: &Path) -> io::Result<()> {
        let found = from.symlink_metadata()?;
        if found.is_symlink() {
            return symlink(fs::read_link(from)?, to);
        } else if found.is_dir() {
            fs::create_dir(to)?;
            for entry in fs::read_dir(from)? {
                let name = entry?.file_name();
                copy_all(&from.join(&name), &to.join(&name))?;
            }
            fs::set_permissions(to, found.permissions())?;
        } else if found.is_file() {
            fs::copy(from, to)?;
        } else {
            return Ok(());
        }
        File::open(to)?.sync_all()
    }
    remove(to)?;
    copy_all(from, to)
        .and_then(|()| sync_parent(to))
        .context(|| format!("could not copy \"{}\" to \"{}\"", from.display(), to.display()))
}

/// Replaces `link` by a symbolic link to `target`.
pub(super) fn link(target: &Path, link: &Path) -> Result<()> {
    remove(link)?;
    symlink(target, link)
        .and_then(|()| sync_parent(link))
        .context(|| format!("could not create link \"{}\"", link.display()))
}
