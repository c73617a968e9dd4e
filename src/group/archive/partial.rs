//! Keeps a segment available that a promotion has renamed to `*.partial` for the archive.
//!
//! A walsender reads the end of a timeline from the first segment of the next one. If that timeline ended in the same
//! segment, the promotion has renamed the file, and a standby that is two timelines behind could never stream again.

use std::fs::{self, File};
use std::io;
use std::path::Path;
use std::thread::JoinHandle;

use pg_ha_failover::slots::archive::{FileStatus, Observation};

use crate::pg::thread;
use crate::pg::wal::files::archiver;

/// The copy that gives such a segment its name again.
#[derive(Debug, Default)]
pub(crate) struct PartialSegment {
    copy: Option<JoinHandle<io::Result<()>>>,
}

impl PartialSegment {
    /// Starts the copy if it is needed, or collects its result.
    pub(crate) fn step(&mut self, seen: &Observation<'_>) -> io::Result<()> {
        if let Some(copy) = self.copy.take_if(|copy| copy.is_finished()) {
            return copy
                .join()
                .unwrap_or_else(|_| Err(io::Error::other("the thread panicked")));
        }
        let Some(file) = seen.history.only_segment_of_parent() else {
            return Ok(());
        };
        let target = archiver::wal_path(file);
        let source = target.with_extension("partial");
        if self.copy.is_none() && seen.primary && !seen.files.contains_key(&file) && source.exists() {
            // The archive must not get it under this name.
            archiver::set_status(file, FileStatus::Unmarked, FileStatus::Done)?;
            self.copy = Some(thread::spawn(move || copy(&source, &target))?);
        }
        Ok(())
    }
}

/// Not a link, since a checkpoint would recycle both names.
fn copy(source: &Path, target: &Path) -> io::Result<()> {
    // PostgreSQL removes files with this prefix after a crash.
    let temporary = target.with_file_name("xlogtemp.pg_ha_partial");
    let copied = fs::copy(source, &temporary)
        .and_then(|_| File::open(&temporary)?.sync_all())
        .and_then(|()| fs::rename(&temporary, target));
    if copied.is_err() {
        // The disk may be full.
        let _ = fs::remove_file(&temporary);
    }
    copied
}
