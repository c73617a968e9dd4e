//! The WAL archive of a repository directory. Each file is one zstd frame with a checksum.

use std::collections::BTreeSet;
use std::io::Write;
use std::path::{Path, PathBuf};

use fs_err as fs;
use pg_ha_backup_policy::wal::{self, History, Segment};

use super::Directory;
use crate::error::{Context, Error, Result};
use crate::files;
use crate::store;

/// The fastest level: the archiver is one process, and has to keep up with a bulk load.
const LEVEL: i32 = 1;
const SUFFIX: &str = ".zst";

fn path_of(directory: &Directory, name: &str) -> PathBuf {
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
    let compressed = files::if_exists(fs::read(&path))?;
    compressed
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
    let compressed = files::if_exists(fs::read(&path))?;
    // A damaged copy is replaced.
    match compressed.and_then(|compressed| decompress(&path, &compressed).ok()) {
        // Its writer may have died before it flushed the directory.
        Some(archived) if archived == content => return files::sync_parent(&path),
        // Recovery does not depend on these, and two members write different ones under one name.
        Some(_) if name.ends_with(".partial") || name.ends_with(".backup") || is_placeholder(&content) => {
            return Ok(());
        }
        Some(archived) if !is_placeholder(&archived) => {
            let message = format!("archived file \"{}\" exists with other contents", path.display());
            return Err(
                Error::new(message).hint("Check that no server outside the group archives to this location.")
            );
        }
        _ => {}
    }
    let mut encoder = zstd::Encoder::new(Vec::new(), LEVEL)?;
    encoder.include_checksum(true)?;
    encoder.write_all(&content)?;
    files::ensure_directory(path.parent().unwrap_or(&path))?;
    files::write_durably(&path, &encoder.finish()?)
}

/// The directories that hold segments, oldest first.
fn subdirectories(directory: &Directory) -> Result<Vec<PathBuf>> {
    let root = directory.root.join("wal");
    let names = files::names(&root)?.into_iter();
    let own = names.filter(|name| name.len() == 16 && name.bytes().all(|digit| digit.is_ascii_hexdigit()));
    Ok(own.map(|name| root.join(name)).collect())
}

/// The names of all archived files.
pub(super) fn names(directory: &Directory) -> Result<BTreeSet<String>> {
    let mut found = BTreeSet::new();
    for path in subdirectories(directory)?
        .into_iter()
        .chain([directory.root.join("wal")])
    {
        let names = files::names(&path)?;
        found.extend(
            names
                .iter()
                .filter_map(|name| name.strip_suffix(SUFFIX))
                .map(str::to_owned),
        );
    }
    Ok(found)
}

pub(super) fn newest(directory: &Directory) -> Result<Option<String>> {
    for subdirectory in subdirectories(directory)?.iter().rev() {
        let names = files::names(subdirectory)?;
        let mut archived = names.iter().filter_map(|name| name.strip_suffix(SUFFIX));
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
