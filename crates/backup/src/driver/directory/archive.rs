//! The WAL archive of a repository directory. Each file is one zstd frame with a checksum.

use std::collections::BTreeSet;
use std::io::Write;
use std::path::{Path, PathBuf};

use fs_err as fs;
use pg_ha_backup_policy::wal::{self, History, Segment};

use super::{Directory, encryption};
use crate::error::{Context, Error, Result};
use crate::{files, keys, store};

/// The fastest level: the archiver is one process, and has to keep up with a bulk load.
const LEVEL: i32 = 1;
pub(super) const SUFFIX: &str = ".zst";

/// The path of a file in clear.
pub(super) fn path_of(directory: &Directory, name: &str) -> PathBuf {
    let mut path = directory.root.join("wal");
    path.extend(name.get(..16).filter(|_| !name.ends_with(".history")));
    path.join(format!("{name}{SUFFIX}"))
}

fn decompress(path: &Path, compressed: &[u8]) -> Result<Vec<u8>> {
    let content = match compressed {
        [] => Err(Error::new("it is empty")),
        compressed => zstd::decode_all(compressed).map_err(Error::from),
    };
    content.context(|| format!("archived file \"{}\" is damaged", path.display()))
}

/// The content of an archived file.
pub(super) fn read(directory: &Directory, name: &str) -> Result<Option<Vec<u8>>> {
    let path = path_of(directory, name);
    directory
        .load(&path)?
        .map(|compressed| decompress(&path, &compressed))
        .transpose()
}

pub(super) fn push(directory: &Directory, source: &Path) -> Result<()> {
    let (marker, name) = (directory.marker()?, store::file_name(source)?);
    let content = fs::read(source)?;
    let own_identifier = marker.system_identifier.to_ne_bytes();
    if wal::is_segment_name(name) && content.get(24..32) != Some(&own_identifier[..]) {
        return Err(directory.foreign(&format!("another cluster than WAL segment {name}")));
    }
    let path = path_of(directory, name);
    let is_placeholder = |content: &[u8]| {
        name.ends_with(".history")
            && History::parse(0, &String::from_utf8_lossy(content))
                .past
                .is_empty()
    };
    // Recovery does not depend on these, and two members write different ones under one name.
    let may_differ = name.ends_with(".partial") || name.ends_with(".backup") || is_placeholder(&content);
    if let Some(found) = encryption::find(&path)? {
        match directory.keys.open(&found) {
            Err(_) if may_differ => return Ok(()),
            // A file that no key opens is never replaced.
            Err(error) if keys::checksum_of(&found) != Some(pg_ha_pages::checksum(&content)) => {
                return Err(error);
            }
            // Its writer may have died before it flushed the directory.
            Err(_) => return files::sync_parent(&path),
            Ok(stored) => match zstd::decode_all(stored)
                .ok()
                .filter(|archived| !archived.is_empty())
            {
                Some(archived) if archived == content => return files::sync_parent(&path),
                Some(_) if may_differ => return Ok(()),
                Some(archived) if !is_placeholder(&archived) => {
                    let message = format!("archived file \"{}\" exists with other contents", found.display());
                    let hint = "Check that no server outside the group archives to this location.";
                    return Err(Error::new(message).hint(hint));
                }
                // A damaged copy is replaced.
                _ => {}
            },
        }
    }
    let mut encoder = zstd::Encoder::new(Vec::new(), LEVEL)?;
    encoder.include_checksum(true)?;
    encoder.write_all(&content)?;
    files::ensure_directory(path.parent().unwrap_or(&path))?;
    let key = directory.public_key()?;
    let checksum = key.as_ref().map(|_| pg_ha_pages::checksum(&content));
    encryption::store(&path, &encoder.finish()?, key.as_deref(), checksum)
}

/// The name that PostgreSQL knows a stored file by.
fn wal_name(stored: &str) -> Option<&str> {
    stored
        .strip_suffix(keys::SUFFIX)
        .unwrap_or(stored)
        .strip_suffix(SUFFIX)
}

/// The directories that hold segments, oldest first.
fn subdirectories(directory: &Directory) -> Result<Vec<PathBuf>> {
    let root = directory.root.join("wal");
    let names = files::names(&root)?.into_iter();
    let own = names.filter(|name| name.len() == 16 && name.bytes().all(|digit| digit.is_ascii_hexdigit()));
    Ok(own.map(|name| root.join(name)).collect())
}

/// The names in all directories of the archive.
pub(super) fn stored_names(directory: &Directory) -> Result<Vec<String>> {
    let paths = subdirectories(directory)?
        .into_iter()
        .chain([directory.root.join("wal")]);
    let names: Result<Vec<Vec<String>>> = paths.map(|path| files::names(&path)).collect();
    Ok(names?.concat())
}

/// The names of all archived files.
pub(super) fn names(directory: &Directory) -> Result<BTreeSet<String>> {
    let stored = stored_names(directory)?;
    Ok(stored
        .iter()
        .filter_map(|name| wal_name(name))
        .map(str::to_owned)
        .collect())
}

pub(super) fn newest(directory: &Directory) -> Result<Option<String>> {
    for subdirectory in subdirectories(directory)?.iter().rev() {
        let names = files::names(subdirectory)?;
        let mut archived = names.iter().filter_map(|name| wal_name(name));
        if let Some(name) = archived.rfind(|name| wal::is_segment_name(name)) {
            return Ok(Some(name.to_owned()));
        }
    }
    Ok(None)
}

/// Removes the files of all timelines that belong to the segments with these numbers. History files stay.
pub(super) fn remove(
    directory: &Directory,
    segment_size: u64,
    is_wanted: impl Fn(u64) -> bool,
) -> Result<()> {
    let is_old = |name: &str| {
        let segment = name.get(..24).and_then(|name| Segment::parse(name, segment_size));
        segment.is_some_and(|segment| is_wanted(segment.number))
    };
    for subdirectory in subdirectories(directory)? {
        let names = files::names(&subdirectory)?;
        for name in names.iter().filter(|name| is_old(name)) {
            files::remove(&subdirectory.join(name))?;
        }
        if !names.is_empty() && names.iter().all(|name| is_old(name)) {
            let _in_use_again = fs::remove_dir(&subdirectory);
        }
    }
    Ok(())
}
