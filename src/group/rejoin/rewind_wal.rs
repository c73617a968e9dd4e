//! The target's WAL during a rewind. The [source](super::rewind_source) does not list the segments that both have, and
//! pg_rewind removes what its source does not list. So it works on a directory of hard links, and those segments stay.
//!
//! Until pg_rewind changes a file, `pg_wal` is as it was. From then on any interruption leads to a re-clone, which empties
//! `pg_wal`.

use std::io::{self, Read};
use std::path::{Path, PathBuf};

use fs_err as fs;
use fs_err::os::unix::fs::symlink;
use pg_ha_failover::diverged_wal::{HEADER, Segment};
use pg_ha_failover::rejoin::shared_wal::OwnSegments;
use pg_ha_model::group::WalEnd;
use pg_ha_model::wal::SegmentName;

use super::pgdata::{self, WAL};
use super::staging::REWIND;
use crate::pg::{server, wal};

fn own_directory() -> PathBuf {
    server::data_directory().join(WAL)
}

/// Within `pg_wal`, which is often a file system of its own.
fn links_directory() -> PathBuf {
    own_directory().join("pg_ha_rewind")
}

/// Gives pg_rewind the directory of links, and returns the segments that it need not copy. None: the file system has no
/// hard links, and pg_rewind works on `pg_wal` itself.
pub(super) fn link() -> io::Result<Option<OwnSegments>> {
    let links = links_directory();
    pgdata::remove(&links)?;
    let linked = link_files(&links).ok().zip(wal::own_timeline());
    let Some((segments, timeline)) = linked else {
        return unlink().map(|()| None);
    };
    stage(&links)?;
    Ok(Some(OwnSegments::newest(&segments, timeline)))
}

/// Returns the whole segments among the files.
fn link_files(links: &Path) -> io::Result<Vec<Segment>> {
    let files = pgdata::data_entries(&own_directory())?;
    fs::create_dir(links)?;
    fs::set_permissions(links, fs::metadata(own_directory())?.permissions())?;
    let mut segments = Vec::new();
    for path in files.iter().filter(|path| path.is_file()) {
        let name = path.file_name().unwrap_or_default();
        fs::hard_link(path, links.join(name))?;
        let (mut file, mut header) = (fs::File::open(path)?, [0; HEADER]);
        let length = file.metadata()?.len();
        let segment = file
            .read_exact(&mut header)
            .ok()
            .and_then(|()| Segment::read(name.to_str()?, &header));
        segments.extend(segment.filter(|segment| segment.size == length));
    }
    Ok(segments)
}

/// Makes this the `pg_wal` of the staging directory.
fn stage(directory: &Path) -> io::Result<()> {
    let staged = REWIND.path().join(WAL);
    pgdata::remove(&staged)?;
    symlink(directory, &staged)
}

/// Undoes [`link`].
pub(super) fn unlink() -> io::Result<()> {
    stage(&own_directory())?;
    pgdata::remove(&links_directory())
}

/// After a rewind that has changed files: `pg_wal` gets what pg_rewind has left, and keeps the shared segments.
pub(super) fn install(own: OwnSegments, fork: Option<WalEnd>) -> io::Result<()> {
    let (directory, links) = (own_directory(), links_directory());
    let is_shared = |path: &Path| {
        let name = path
            .file_name()
            .and_then(|name| SegmentName::parse(name.to_str()?));
        name.zip(fork)
            .is_some_and(|(name, fork)| own.shares(name, fork, wal::segment_size()))
    };
    for path in pgdata::data_entries(&directory)? {
        if path != links && !is_shared(&path) {
            pgdata::remove(&path)?;
        }
    }
    for path in pgdata::data_entries(&links)? {
        fs::rename(&path, directory.join(path.file_name().unwrap_or_default()))?;
    }
    unlink()?;
    pgdata::sync(&directory)
}
