//! Durable changes of files and directories: each is on disk when it returns. Errors are the system's own, so the caller
//! names the path.
#![forbid(unsafe_code)]

use std::fs::{self, DirBuilder, File, OpenOptions};
use std::io;
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt, symlink};
use std::path::Path;

/// The mode of a file that only its owner may read.
pub const PRIVATE: u32 = 0o600;
/// The mode of PostgreSQL's own files: the server's umask decides whether the group may read them.
pub const AS_DATA_FILES: u32 = 0o640;

/// Flushes a file or a directory.
pub fn sync(path: &Path) -> io::Result<()> {
    File::open(path)?.sync_all()
}

/// Flushes the directory entry of `path`.
pub fn sync_parent(path: &Path) -> io::Result<()> {
    path.parent().map_or(Ok(()), sync)
}

/// Replaces a file by what `fill` writes into `temporary`. After a crash it has the old content or the new. A link at
/// either name is replaced, never followed.
pub fn replace<R>(
    path: &Path,
    temporary: &Path,
    mode: u32,
    fill: impl FnOnce(&mut File) -> io::Result<R>,
) -> io::Result<R> {
    let result = replace_entry(path, temporary, mode, fill)?;
    sync_parent(path).map(|()| result)
}

/// Like [`replace`], but the caller flushes the directory.
pub fn replace_entry<R>(
    path: &Path,
    temporary: &Path,
    mode: u32,
    fill: impl FnOnce(&mut File) -> io::Result<R>,
) -> io::Result<R> {
    match fs::remove_file(temporary) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
        _ => {}
    }
    let mut file = OpenOptions::new()
        .write(true)
        .create_new(true)
        .mode(mode)
        .open(temporary)?;
    let replaced = fill(&mut file).and_then(|result| {
        file.sync_all()?;
        fs::rename(temporary, path).map(|()| result)
    });
    replaced.inspect_err(|_| drop(fs::remove_file(temporary)))
}

/// Creates a directory and its parents, unless they exist.
pub fn create_directory(path: &Path, mode: u32) -> io::Result<()> {
    DirBuilder::new().recursive(true).mode(mode).create(path)?;
    sync_parent(path)
}

/// Renames a file or a directory, and flushes the new entry.
pub fn rename(from: &Path, to: &Path) -> io::Result<()> {
    fs::rename(from, to)?;
    sync_parent(to)
}

/// Removes a file, a link, or a directory with its contents, if there is one.
pub fn remove(path: &Path) -> io::Result<()> {
    match path.symlink_metadata() {
        Err(_) => return Ok(()),
        Ok(found) if found.is_dir() => fs::remove_dir_all(path)?,
        Ok(_) => fs::remove_file(path)?,
    }
    sync_parent(path)
}

/// Copies a file, a link or a directory to a new name. Sockets are left out.
pub fn copy(from: &Path, to: &Path) -> io::Result<()> {
    copy_tree(from, to)?;
    sync_parent(to)
}

fn copy_tree(from: &Path, to: &Path) -> io::Result<()> {
    let found = from.symlink_metadata()?;
    if found.is_symlink() {
        return symlink(fs::read_link(from)?, to);
    } else if found.is_dir() {
        fs::create_dir(to)?;
        for entry in fs::read_dir(from)? {
            let name = entry?.file_name();
            copy_tree(&from.join(&name), &to.join(&name))?;
        }
        fs::set_permissions(to, found.permissions())?;
    } else if found.is_file() {
        fs::copy(from, to)?;
    } else {
        return Ok(());
    }
    sync(to)
}

/// Creates a symbolic link to `target`.
pub fn link(target: &Path, link: &Path) -> io::Result<()> {
    symlink(target, link)?;
    sync_parent(link)
}

#[cfg(test)]
mod tests {
    use std::io::Write;
    use std::os::unix::fs::MetadataExt;

    use super::*;

    #[test]
    fn a_replacement_follows_no_link_and_a_failed_one_leaves_the_old_file() {
        let directory = tempfile::tempdir().unwrap();
        let [path, temporary, other] = ["file", "new", "other"].map(|name| directory.path().join(name));
        fs::write(&other, "kept").unwrap();
        link(&other, &path).unwrap();
        link(&other, &temporary).unwrap();
        replace(&path, &temporary, PRIVATE, |file| file.write_all(b"first")).unwrap();
        assert_eq!(fs::read(&other).unwrap(), b"kept");
        assert_eq!(path.symlink_metadata().unwrap().mode() & 0o777, PRIVATE);

        let failed = replace(&path, &temporary, PRIVATE, |_| {
            Err::<(), _>(io::Error::other("full"))
        });
        assert!(failed.is_err() && !temporary.exists());
        assert_eq!(fs::read(&path).unwrap(), b"first");
    }
}
