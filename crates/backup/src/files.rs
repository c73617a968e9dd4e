//! File operations: durable writes, listings, and directories that are removed again.

use std::fs::Permissions;
use std::io::{self, Read, Write};
use std::os::unix::fs::{DirBuilderExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};

use fs_err as fs;
use pg_ha_backup_policy::group_restore;
use pg_ha_backup_policy::room::Sizes;
use pg_ha_durable as durable;

use crate::error::{Context, Result};
use crate::process;

/// The flushes that wait at once. They share the commits of the file system's journal.
const SYNC_THREADS: usize = 32;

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

/// Flushes a data directory, with its tablespaces. Files may vanish meanwhile.
pub(crate) fn sync_tree(data: &Path) -> Result<()> {
    let mut paths = Vec::new();
    list_tree(data, &mut paths)?;
    let tablespaces = names(&data.join("pg_tblspc"))?.into_iter();
    let links = tablespaces.map(|name| data.join("pg_tblspc").join(name));
    for link in links
        .chain([data.join("pg_wal")])
        .filter(|path| path.is_symlink())
    {
        if let Some(location) = if_exists(fs::canonicalize(link))? {
            list_tree(&location, &mut paths)?;
            // The administrator's own directories need not be readable.
            let _best_effort = durable::sync_parent(&location);
        }
    }
    let flush = |path: &PathBuf| {
        let flushed = if_exists(durable::sync(path));
        flushed
            .map(drop)
            .context(|| format!("could not flush \"{}\"", path.display()))
    };
    process::in_parallel(&paths, SYNC_THREADS, flush, || ())
}

/// A reader that adds up its bytes, for another thread's report of progress.
pub(crate) struct Counted<'a, R>(pub(crate) R, pub(crate) &'a AtomicU64);

impl<R: Read> Read for Counted<'_, R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let count = self.0.read(buffer)?;
        self.1.fetch_add(count as u64, Ordering::Relaxed);
        Ok(count)
    }
}

/// The sum of [`Counted`] readers.
pub(crate) fn count(counter: &AtomicU64) -> u64 {
    counter.load(Ordering::Relaxed)
}

/// Adds the files and directories of a tree. Does not follow symbolic links.
fn list_tree(directory: &Path, paths: &mut Vec<PathBuf>) -> Result<()> {
    for entry in if_exists(fs::read_dir(directory))?.into_iter().flatten() {
        let entry = entry?;
        match if_exists(entry.file_type())? {
            Some(kind) if kind.is_file() => paths.push(entry.path()),
            Some(kind) if kind.is_dir() && entry.file_name() != "lost+found" => {
                list_tree(&entry.path(), paths)?
            }
            _ => {}
        }
    }
    paths.push(directory.to_owned());
    Ok(())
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

/// The sizes of a data directory's subdirectories, and of each of its tablespaces, by their paths within it.
pub(crate) fn sizes(data: &Path) -> Sizes {
    let below = |directory: &str| names(&data.join(directory)).unwrap_or_default().into_iter();
    let apart = ["pg_tblspc", group_restore::DIRECTORY];
    let directories = below("").filter(|name| is_of_postgres(name) && !apart.contains(&name.as_str()));
    let mut sizes = Sizes::from_iter(directories.map(|name| (name.clone(), size(&data.join(name)))));
    for tablespace in below("pg_tblspc").map(|oid| format!("pg_tblspc/{oid}")) {
        // A location may have the data from before an earlier restore, too.
        let versions = below(&tablespace).filter(|name| name.starts_with("PG_"));
        let bytes = versions
            .map(|name| size(&data.join(&tablespace).join(name)))
            .sum();
        sizes.insert(tablespace, bytes);
    }
    sizes
}

/// The size of a server's tables and indexes.
pub(crate) fn data_size(data: &Path) -> u64 {
    let is_data = |name: &String| matches!(&**name, "base" | "global") || name.starts_with("pg_tblspc/");
    sizes(data)
        .iter()
        .filter(|(name, _)| is_data(name))
        .map(|(_, bytes)| bytes)
        .sum()
}

/// Whether a server writes into a directory of this name in its data directory. `pg_log` is only a custom.
pub(crate) fn is_of_postgres(name: &str) -> bool {
    matches!(name, "base" | "global") || name.starts_with("pg_") && name != "pg_log"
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
