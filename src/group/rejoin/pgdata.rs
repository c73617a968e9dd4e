//! Files of the data directory: which are PostgreSQL's and which are this member's own, and putting those aside.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use super::journal;
use crate::pg::server;

/// Whether a file or directory at the top of the data directory is PostgreSQL's own, and so comes from the source.
pub(super) fn is_servers_own(name: &str) -> bool {
    const FILES: [&str; 13] = [
        "PG_VERSION",
        "backup_label",
        "backup_label.old",
        "backup_manifest",
        "current_logfiles",
        "postmaster.opts",
        "postmaster.pid",
        "promote",
        "recovery.signal",
        "standby.signal",
        "tablespace_map",
        "tablespace_map.old",
        "log",
    ];
    FILES.contains(&name)
        || ["base", "global"].contains(&name)
        || (name.starts_with("pg_") && !name.ends_with(".conf"))
}

/// pg_rewind and base backups bring the source's configuration files: this member's own are put aside first.
pub(super) fn keep() -> io::Result<()> {
    let (data, kept) = (server::data_directory(), journal::kept_files());
    if kept.exists() {
        fs::remove_dir_all(&kept)?;
    }
    fs::create_dir_all(&kept)?;
    for entry in fs::read_dir(&data)? {
        let entry = entry?;
        let name = entry.file_name();
        if !is_servers_own(&name.to_string_lossy()) {
            copy_all(&entry.path(), &kept.join(&name))?;
        }
    }
    fs::File::open(&kept)?.sync_all()
}

/// Puts this member's files back. The copies stay until the next rewind: they harm nobody.
pub(super) fn restore() -> io::Result<()> {
    let (data, kept) = (server::data_directory(), journal::kept_files());
    for entry in fs::read_dir(&kept)? {
        let entry = entry?;
        let present = data.join(entry.file_name());
        // One that is as it was keeps its owner, too.
        let same = entry.file_type()?.is_file() && fs::read(&present).ok() == Some(fs::read(entry.path())?);
        if !same {
            copy_all(&entry.path(), &present)?;
        }
    }
    fs::File::open(&data)?.sync_all()
}

/// Puts back what a start reads of this member's configuration, as far as it is not there, while somebody may be replacing
/// it by another member's.
pub(super) fn restore_configuration() -> io::Result<()> {
    let (data, kept) = (server::data_directory(), journal::kept_files());
    let mut restored = Vec::new();
    for entry in fs::read_dir(&kept)? {
        let entry = entry?;
        let name = entry.file_name();
        if !entry.file_type()?.is_file() || !name.to_string_lossy().ends_with(".conf") {
            continue;
        }
        let (own, present) = (fs::read(entry.path())?, data.join(&name));
        if fs::read(&present).ok().as_ref() != Some(&own) {
            let (file, temporary) = write_beside(&present, &own)?;
            fs::rename(temporary, &present)?;
            restored.push(file);
        }
    }
    if restored.is_empty() {
        return Ok(());
    }
    // Only now, since this takes a while: we may be killed any moment.
    restored.iter().try_for_each(fs::File::sync_all)?;
    fs::File::open(&data)?.sync_all()
}

pub(super) fn copy_all(from: &Path, to: &Path) -> io::Result<()> {
    let kind = fs::symlink_metadata(from)?.file_type();
    if kind.is_symlink() {
        let target = fs::read_link(from)?;
        if fs::symlink_metadata(to).is_ok() {
            fs::remove_file(to)?;
        }
        return std::os::unix::fs::symlink(target, to);
    }
    if kind.is_dir() {
        fs::create_dir_all(to)?;
        for entry in fs::read_dir(from)? {
            let entry = entry?;
            copy_all(&entry.path(), &to.join(entry.file_name()))?;
        }
        return Ok(());
    }
    if !kind.is_file() {
        return Ok(());
    }
    // Whoever is interrupted finds the old file or the new one.
    let mut temporary = PathBuf::from(to).into_os_string();
    temporary.push(".pg_ha");
    // What an interruption left may be read-only.
    remove_if_there(Path::new(&temporary))?;
    fs::copy(from, &temporary)?;
    fs::File::open(&temporary)?.sync_all()?;
    fs::rename(&temporary, to)
}

/// Replaces a file: after a crash there is the old content or the new.
pub(super) fn write_durably(path: &Path, content: &[u8]) -> io::Result<()> {
    let (file, temporary) = write_beside(path, content)?;
    file.sync_all()?;
    fs::rename(&temporary, path)?;
    match path.parent() {
        Some(parent) => fs::File::open(parent)?.sync_all(),
        None => Ok(()),
    }
}

fn remove_if_there(path: &Path) -> io::Result<bool> {
    match fs::remove_file(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(false),
        removed => removed.map(|()| true),
    }
}

/// It is gone for good afterwards, whether or not it was there.
pub(super) fn remove_durably(path: &Path) -> io::Result<()> {
    if !remove_if_there(path)? {
        return Ok(());
    }
    match path.parent() {
        Some(parent) => fs::File::open(parent)?.sync_all(),
        None => Ok(()),
    }
}

/// Writes what is to replace a file, under another name.
fn write_beside(path: &Path, content: &[u8]) -> io::Result<(fs::File, PathBuf)> {
    use std::io::Write;
    use std::os::unix::fs::OpenOptionsExt;
    let mut temporary = PathBuf::from(path).into_os_string();
    temporary.push(".pg_ha");
    let mut file = fs::OpenOptions::new()
        .write(true)
        .create(true)
        .truncate(true)
        .mode(0o600)
        .open(&temporary)?;
    file.write_all(content)?;
    Ok((file, temporary.into()))
}
