//! Data directories and files, changed so that an interruption leaves the old state or the new one.
//!
//! A new data directory is built in a subdirectory of itself, which also works at a mount point. Renaming that
//! subdirectory commits it; moving its entries up can then be repeated. Only the subdirectory is ever removed.
//! The tablespaces of a base backup are built in the same way, and committed with their data directory.

use std::fs::{self, DirBuilder, File, Metadata, OpenOptions, Permissions};
use std::io::{self, ErrorKind, Read, Write};
use std::os::unix::fs::{DirBuilderExt, MetadataExt, OpenOptionsExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::time::Duration;

use nix::fcntl::{FcntlArg, FdFlag, OFlag, fcntl};
use pg_ha_durable::{self as durable, PRIVATE};
use pg_ha_model::raw_text;

use super::{machine, rights};
use crate::terminal::error::{Context, Error, Result};
use crate::terminal::poll::Poll;

const STAGING: &str = "pg_ha_incomplete";
const COMMITTED: &str = "pg_ha_complete";
/// A file beside [`STAGING`]. While it exists, `DIR.tablespaces` has only what an unfinished attempt has put there.
const OWNS_TABLESPACES: &str = "pg_ha_incomplete_tablespaces";

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Contents {
    /// Missing, empty, or with the remains of an interrupted attempt.
    Nothing,
    /// A data directory whose files are not all in place yet; see [`finish_commit`].
    Committed,
    DataDirectory,
}

/// The absolute form of a data directory's path.
pub(crate) fn absolute(path: &Path) -> Result<PathBuf> {
    // pg_ctl puts the path between double quotes and gives it to a shell.
    let usable = |text: &str| !text.contains(|c: char| c.is_control() || "\"$`\\".contains(c));
    let absolute = std::path::absolute(path).context(|| format!("invalid path \"{}\"", path.display()))?;
    if !absolute.to_str().is_some_and(usable) {
        return Err(Error::new(format!("cannot use the path {absolute:?}"))
            .detail("PostgreSQL's programs cannot handle \", $, `, \\ or control characters in a path."));
    }
    Ok(absolute.components().collect())
}

/// Whether two paths are one name in one directory. A link to a file is not that file: what it includes is looked for
/// beside the link.
pub(crate) fn is_same_entry(one: &Path, other: &Path) -> bool {
    let parent = |path: &Path| {
        path.parent()
            .map(|parent| parent.canonicalize().unwrap_or_else(|_| parent.to_owned()))
    };
    one.file_name() == other.file_name() && parent(one) == parent(other)
}

/// What the directory holds. Anything that is not PostgreSQL's is an error.
pub(crate) fn inspect(directory: &Path) -> Result<Contents> {
    let shown = directory.display();
    let entries = match fs::read_dir(directory) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(Contents::Nothing),
        other => other.context(|| format!("could not read directory \"{shown}\""))?,
    };
    if fs::metadata(directory).is_ok_and(|metadata| metadata.uid() != machine::user_id()) {
        return Err(
            Error::new(format!("directory \"{shown}\" belongs to another user"))
                .hint("Run the command as its owner, or change the owner."),
        );
    }
    if directory.join(COMMITTED).is_dir() {
        return Ok(Contents::Committed);
    }
    if directory.join("PG_VERSION").is_file() {
        return Ok(Contents::DataDirectory);
    }
    let is_foreign =
        |entry: &fs::DirEntry| entry.file_name() != STAGING && entry.file_name() != OWNS_TABLESPACES;
    match entries.flatten().find(is_foreign) {
        None => Ok(Contents::Nothing),
        Some(entry) => Err(not_empty(directory)
            .detail(format!(
                "It contains {:?} and is no data directory.",
                entry.file_name()
            ))
            .hint("Name an empty or new directory. At a mount point, use a subdirectory.")),
    }
}

pub(crate) fn not_empty(directory: &Path) -> Error {
    Error::new(format!("directory \"{}\" is not empty", directory.display()))
}

/// A data directory that is being built. Dropping it removes what was not committed.
pub(crate) struct NewDirectory {
    path: PathBuf,
    lock: File,
    created: bool,
    is_committed: bool,
    tablespaces: Vec<NewDirectory>,
}

impl NewDirectory {
    pub(crate) fn claim(path: &Path) -> Result<NewDirectory> {
        let failed = || format!("could not create directory \"{}\"", path.display());
        let created = !path.exists();
        DirBuilder::new()
            .recursive(true)
            .mode(0o700)
            .create(path)
            .context(failed)?;
        let lock = File::open(path).context(failed)?;
        // The programs of an interrupted run may take a moment to end.
        let mut poll = Poll::within(Duration::from_secs(10));
        while lock.try_lock().is_err() {
            if !poll.goes_on() {
                return Err(Error::new(format!(
                    "another process is filling \"{}\"",
                    path.display()
                )));
            }
        }
        // Children inherit the lock, so it lasts as long as any of them could write, even if this process is killed.
        fcntl(&lock, FcntlArg::F_SETFD(FdFlag::empty())).context(failed)?;
        if inspect(path)? != Contents::Nothing {
            return Err(not_empty(path));
        }
        fs::set_permissions(path, Permissions::from_mode(0o700)).context(failed)?;
        remove_unfinished(path).context(failed)?;
        Ok(NewDirectory {
            path: path.to_owned(),
            lock,
            created,
            is_committed: false,
            tablespaces: Vec::new(),
        })
    }

    /// Where to build the data directory. It does not exist yet.
    pub(crate) fn staging(&self) -> PathBuf {
        self.path.join(STAGING)
    }

    /// Claims the location of a tablespace. Returns where to build it; the link in `pg_tblspc` must lead there.
    pub(crate) fn claim_tablespace(&mut self, location: &Path) -> Result<PathBuf> {
        let tablespace = NewDirectory::claim(location)?;
        let staging = tablespace.staging();
        self.tablespaces.push(tablespace);
        Ok(staging)
    }

    /// Returns `DIR.tablespaces`, for the tablespaces of a backup. If it is empty now, it goes with an unfinished attempt.
    pub(crate) fn claim_tablespaces_beside(&self) -> Result<PathBuf> {
        let beside = tablespaces_beside(&self.path);
        let is_empty = fs::read_dir(&beside).map_or_else(
            |error| error.kind() == ErrorKind::NotFound,
            |mut entries| entries.next().is_none(),
        );
        if is_empty {
            let marker = self.path.join(OWNS_TABLESPACES);
            File::create(&marker)
                .and_then(|_| self.lock.sync_all())
                .context(|| format!("could not write \"{}\"", marker.display()))?;
        }
        Ok(beside)
    }

    pub(crate) fn commit(mut self) -> Result<()> {
        let staging = self.staging();
        let failed = || format!("could not rename \"{}\"", staging.display());
        fs::rename(&staging, self.path.join(COMMITTED)).context(failed)?;
        self.is_committed = true;
        for tablespace in &mut self.tablespaces {
            tablespace.is_committed = true;
        }
        self.lock.sync_all().context(failed)?;
        finish_commit(&self.path)
    }
}

impl Drop for NewDirectory {
    fn drop(&mut self) {
        if !self.is_committed {
            let _ = remove_unfinished(&self.path);
            if self.created {
                // Fails unless it is empty.
                let _ = fs::remove_dir(&self.path);
            }
        }
        let _ = self.lock.unlock();
    }
}

fn tablespaces_beside(directory: &Path) -> PathBuf {
    with_suffix(directory, ".tablespaces")
}

fn unless_missing(result: io::Result<()>) -> io::Result<()> {
    result.or_else(|error| (error.kind() == ErrorKind::NotFound).then_some(()).ok_or(error))
}

/// Removes what an attempt that was not committed has left.
fn remove_unfinished(directory: &Path) -> io::Result<()> {
    let marker = directory.join(OWNS_TABLESPACES);
    if marker.exists() {
        let beside = tablespaces_beside(directory);
        if beside.exists() {
            for entry in fs::read_dir(&beside)? {
                fs::remove_dir_all(entry?.path())?;
            }
            // It may be a mount point or a link.
            let _ = fs::remove_dir(&beside);
        }
        fs::remove_file(marker)?;
    }
    unless_missing(fs::remove_dir_all(directory.join(STAGING)))
}

/// Moves each tablespace of a committed data directory from its subdirectory to its location.
fn finish_tablespaces(committed: &Path) -> io::Result<()> {
    let links = committed.join("pg_tblspc");
    // It has moved already, and so have they.
    if !links.exists() {
        return Ok(());
    }
    for link in fs::read_dir(&links)?.collect::<io::Result<Vec<_>>>()? {
        let target = fs::read_link(link.path()).unwrap_or_default();
        let Some(location) = target.parent().filter(|_| target.ends_with(STAGING)) else {
            continue;
        };
        for entry in fs::read_dir(&target)?.collect::<io::Result<Vec<_>>>()? {
            fs::rename(entry.path(), location.join(entry.file_name()))?;
        }
        durable::sync(location)?;
        let new = committed.join("pg_ha_new_link");
        unless_missing(fs::remove_file(&new))?;
        std::os::unix::fs::symlink(location, &new)?;
        fs::rename(&new, link.path())?;
        durable::sync(&links)?;
        fs::remove_dir(&target)?;
    }
    Ok(())
}

/// Moves the committed files into place. `PG_VERSION` is last, so that no server starts on a part of them.
pub(crate) fn finish_commit(directory: &Path) -> Result<()> {
    let committed = directory.join(COMMITTED);
    let move_up = || {
        unless_missing(fs::remove_file(directory.join(OWNS_TABLESPACES)))?;
        finish_tablespaces(&committed)?;
        let entries = fs::read_dir(&committed)?.map(|entry| Ok(entry?.file_name()));
        let mut names = entries.collect::<io::Result<Vec<_>>>()?;
        names.sort_by_key(|name| name == "PG_VERSION");
        for name in names {
            fs::rename(committed.join(&name), directory.join(&name))?;
        }
        fs::remove_dir(&committed)?;
        durable::sync(directory)
    };
    move_up().context(|| format!("could not move the files out of \"{}\"", committed.display()))
}

/// Replaces a file atomically and durably. It keeps its owner and its mode; a new one is private.
pub(crate) fn write_file(path: &Path, contents: impl AsRef<[u8]>) -> Result<()> {
    rights::write_through(path, |file| {
        let old = file.symlink_metadata().ok().filter(Metadata::is_file);
        let mode = old.as_ref().map_or(PRIVATE, Metadata::mode);
        replace(file, contents.as_ref(), mode, old.as_ref())
    })
}

/// Makes a file that all may read, in place of any file or link of that name.
pub(crate) fn install_file(path: &Path, contents: &[u8]) -> Result<()> {
    replace(path, contents, 0o644, None)
}

/// Rewrites a text file in any encoding, if `change` changes it. A missing file counts as empty.
pub(crate) fn edit_file(path: &Path, change: impl FnOnce(&str) -> String) -> Result<()> {
    edit(path, 0, change)
}

/// Like [`edit_file`], and afterwards only its owner can read it.
pub(crate) fn edit_private_file(path: &Path, change: impl FnOnce(&str) -> String) -> Result<()> {
    edit(path, 0o077, change)
}

/// `forbidden`: the bits that the file's mode loses.
fn edit(path: &Path, forbidden: u32, change: impl FnOnce(&str) -> String) -> Result<()> {
    rights::write_through(path, |file| {
        let found = read_entry(file).context(|| format!("could not read \"{}\"", file.display()))?;
        let (bytes, old) = found.unzip();
        let mode = old.as_ref().map_or(PRIVATE, Metadata::mode);
        let text = raw_text::decode(&bytes.unwrap_or_default());
        let changed = change(&text);
        if changed == text && mode & forbidden == 0 {
            return Ok(());
        }
        replace(file, &raw_text::encode(&changed), mode & !forbidden, old.as_ref())
    })
}

/// The contents and the metadata of one and the same file. `None` if it is missing, or a link.
fn read_entry(path: &Path) -> io::Result<Option<(Vec<u8>, Metadata)>> {
    let flags = OFlag::O_NOFOLLOW | OFlag::O_NONBLOCK;
    let mut file = match OpenOptions::new()
        .read(true)
        .custom_flags(flags.bits())
        .open(path)
    {
        Err(error) if error.kind() == ErrorKind::NotFound || path.is_symlink() => return Ok(None),
        opened => opened?,
    };
    let mut bytes = Vec::new();
    file.read_to_end(&mut bytes)?;
    Ok(Some((bytes, file.metadata()?)))
}

/// Puts a new file in the place of a directory's entry, with the owner of `old`. It follows no link in that directory.
fn replace(path: &Path, contents: &[u8], mode: u32, old: Option<&Metadata>) -> Result<()> {
    let temporary = with_suffix(path, ".pg_ha_new");
    let replaced = durable::replace_entry(path, &temporary, PRIVATE, |file| {
        if let Some(old) = old {
            // Only root can give a file away, and it must not take one from its user.
            _ = std::os::unix::fs::fchown(&*file, Some(old.uid()), Some(old.gid()));
        }
        file.set_permissions(Permissions::from_mode(mode))?;
        file.write_all(contents)
    });
    // A user may be able to write a directory, and not to open it.
    let parent = path.parent().and_then(|parent| File::open(parent).ok());
    replaced
        .and_then(|()| parent.map_or(Ok(()), |parent| parent.sync_all()))
        .context(|| format!("could not write \"{}\"", path.display()))
}

pub(crate) fn with_suffix(path: &Path, suffix: &str) -> PathBuf {
    let mut name = path.as_os_str().to_owned();
    name.push(suffix);
    name.into()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_interrupted_commit_is_finished_and_foreign_files_are_refused() {
        let temporary = tempfile::tempdir().unwrap();
        let root = temporary.path().to_owned();
        fs::create_dir_all(root.join(STAGING)).unwrap();
        assert_eq!(inspect(&root).unwrap(), Contents::Nothing);
        drop(NewDirectory::claim(&root).unwrap());
        assert!(root.is_dir() && !root.join(STAGING).exists());

        fs::write(root.join("moved"), "").unwrap();
        assert!(NewDirectory::claim(&root).is_err() && root.join("moved").exists());

        fs::create_dir(root.join(COMMITTED)).unwrap();
        fs::write(root.join(COMMITTED).join("PG_VERSION"), "15").unwrap();
        assert_eq!(inspect(&root).unwrap(), Contents::Committed);
        finish_commit(&root).unwrap();
        assert_eq!(inspect(&root).unwrap(), Contents::DataDirectory);
    }

    #[test]
    fn a_link_at_the_temporary_name_is_not_followed() {
        let temporary = tempfile::tempdir().unwrap();
        let root = temporary.path().to_owned();
        fs::write(root.join("other"), "kept").unwrap();
        std::os::unix::fs::symlink("other", root.join("file.pg_ha_new")).unwrap();
        write_file(&root.join("file"), "new").unwrap();
        assert_eq!(fs::read_to_string(root.join("other")).unwrap(), "kept");
        assert_eq!(fs::read_to_string(root.join("file")).unwrap(), "new");
    }

    #[test]
    fn tablespaces_beside_go_only_with_the_attempt_that_has_found_none() {
        let temporary = tempfile::tempdir().unwrap();
        let root = temporary.path().to_owned();
        let fill = |directory: &NewDirectory| {
            let tablespace = directory.claim_tablespaces_beside().unwrap().join("16384");
            fs::create_dir_all(&tablespace).unwrap();
            fs::create_dir(directory.staging()).unwrap();
            tablespace
        };
        let data = root.join("data");
        let tablespace = fill(&NewDirectory::claim(&data).unwrap());
        assert!(!tablespace.exists());

        let directory = NewDirectory::claim(&data).unwrap();
        fill(&directory);
        directory.commit().unwrap();
        assert!(tablespace.exists() && fs::read_dir(&data).unwrap().next().is_none());

        // They are those of an earlier server now.
        fill(&NewDirectory::claim(&data).unwrap());
        assert!(tablespace.exists());
    }
}
