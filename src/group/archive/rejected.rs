//! Copies of files that the archive kept rejecting. They are probably duplicates, but no probe could confirm it.

use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};
use std::thread::JoinHandle;

use pg_ha_failover::slots::archive::WalFile;

use crate::node::state_dir;
use crate::pg::thread;
use crate::pg::wal::files::archiver;

/// The most copies that are kept; the oldest are removed.
const MAX_COPIES: usize = 16;

/// Where the copies are.
pub(crate) fn directory() -> PathBuf {
    state_dir::directory().join("rejected_wal")
}

/// Copies a file of `pg_wal` durably, in a thread.
pub(crate) fn start_copy(file: WalFile) -> io::Result<JoinHandle<io::Result<()>>> {
    let (source, directory) = (archiver::wal_path(file), directory());
    thread::spawn(move || copy(&source, &directory))
}

fn copy(source: &Path, directory: &Path) -> io::Result<()> {
    fs::create_dir_all(directory)?;
    let mut copies: Vec<_> = fs::read_dir(directory)?
        .filter_map(|entry| {
            let entry = entry.ok()?;
            Some((entry.metadata().ok()?.modified().ok()?, entry.path()))
        })
        .collect();
    copies.sort();
    for (_, path) in copies.iter().rev().skip(MAX_COPIES - 1) {
        fs::remove_file(path)?;
    }
    let target = directory.join(source.file_name().unwrap_or_default());
    fs::copy(source, &target)?;
    File::open(&target)?.sync_all()?;
    File::open(directory)?.sync_all()
}
