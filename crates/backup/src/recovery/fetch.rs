//! The `restore_command` of a recovery. Besides fetching a file, it records how far the recovery has come, and stops it
//! before a record that is [past the target](pg_ha_backup_policy::stop).

use std::path::Path;

use fs_err as fs;
use pg_ha_backup_policy::config::CONFINED_VARIABLE;
use pg_ha_backup_policy::restore_point::choice::label_of;
use pg_ha_backup_policy::scan::{Record, Scanner};
use pg_ha_backup_policy::stop::{Search, Stop};
use pg_ha_backup_policy::succession::{RETURN_MARK, UPGRADE_MARK};
use pg_ha_backup_policy::time;
use pg_ha_backup_policy::wal::{History, Segment};
use pg_ha_model::Lsn;
use serde::{Deserialize, Serialize};

use crate::error::{Error, Result};
use crate::files;
use crate::store::Store;

/// The subdirectory of the private one in which a driver keeps the segments that it has fetched ahead.
pub(super) const SPOOL: &str = "spool";

/// The file through which a recovery and its `restore_command` communicate.
#[derive(Serialize, Deserialize)]
pub(super) struct Journal {
    pub(super) history: History,
    /// The archive has segments of the last timeline, so those of its ancestors are needed only before the forks.
    pub(super) is_history_complete: bool,
    pub(super) segment_size: u64,
    pub(super) start_lsn: u64,
    pub(super) search: Search,
    /// The result of the search, once the server has it as its target.
    pub(super) stop_before: Option<u64>,
    /// The recovery must end at once if the data turn out to be sharded.
    pub(super) avoids_labels: bool,
    /// They did: the WAL before the target has a restore point of a sharded cluster.
    pub(super) has_label: bool,
    /// The highest number of a segment that the server has got.
    pub(super) last_segment: Option<u64>,
    /// The position and time of the last commit in those segments.
    pub(super) last_commit: Option<(u64, i64)>,
    /// The positions of the last [`UPGRADE_MARK`] and of the last [`RETURN_MARK`], or 0.
    pub(super) upgraded_at: u64,
    pub(super) returned_at: u64,
    /// Why the recovery was aborted.
    pub(super) error: Option<Error>,
}

impl Journal {
    pub(super) fn load(private: &Path) -> Result<Journal> {
        Ok(serde_json::from_slice(&fs::read(private.join("journal"))?)?)
    }

    pub(super) fn save(&self, private: &Path) -> Result<()> {
        fs::write(private.join("journal.new"), serde_json::to_vec(self)?)?;
        Ok(fs::rename(private.join("journal.new"), private.join("journal"))?)
    }

    /// The number of the first segment that the server has not got.
    pub(super) fn next_segment(&self) -> u64 {
        let first = self.start_lsn / self.segment_size;
        self.last_segment.map_or(first, |last| last + 1)
    }

    fn note_restore_point(&mut self, name: &[u8], lsn: u64) {
        if name == UPGRADE_MARK.as_bytes() {
            self.upgraded_at = self.upgraded_at.max(lsn);
        } else if name == RETURN_MARK.as_bytes() {
            self.returned_at = self.returned_at.max(lsn);
        }
    }

    /// A line of progress.
    pub(super) fn describe(&self, newest: Option<Segment>) -> String {
        let first = self.start_lsn / self.segment_size;
        let done = self.next_segment().saturating_sub(first);
        // The archive can have grown since it was listed.
        let total = newest.map(|newest| (newest.number + 1).saturating_sub(first));
        let total = total
            .filter(|total| done <= *total)
            .map(|total| format!(" of at most {total}"));
        let time = self
            .last_commit
            .map(|(_, time)| format!(", up to {}", time::format(time)));
        format!(
            "replaying WAL: segment {done}{}{}",
            total.unwrap_or_default(),
            time.unwrap_or_default()
        )
    }
}

/// Fetches a file for the recovery in `data`. False: it is not archived.
pub(crate) fn run(store: &dyn Store, private: &Path, data: &Path, name: &str, path: &Path) -> Result<bool> {
    let mut journal = Journal::load(private)?;
    let result = fetch(store, &mut journal, private, data, name, path);
    journal.error = result.as_ref().err().cloned();
    journal.save(private)?;
    result
}

fn fetch(
    store: &dyn Store,
    journal: &mut Journal,
    private: &Path,
    data: &Path,
    name: &str,
    path: &Path,
) -> Result<bool> {
    // PostgreSQL itself replays CREATE TABLESPACE at the original location, where a running server may have its files.
    if std::env::var_os(CONFINED_VARIABLE).is_none() {
        return Err(Error::new("the recovery's server has loaded another release of pg_ha")
            .hint("Install one release completely, and remove other copies from the backup's dynamic_library_path."));
    }
    let size = journal.segment_size;
    let Some(segment) = Segment::parse(name, size) else {
        return store.fetch(data, name, path);
    };
    // If a segment is missing, the server tries the older timelines, whose files have discarded WAL after the fork.
    let is_discarded = journal.is_history_complete && !journal.history.reads(segment, size);
    if is_discarded || !store.fetch_in_turn(&private.join(SPOOL), data, name, path)? {
        return Ok(false);
    }
    let (content, ahead) = (fs::read(path)?, files::with_suffix(path, ".next"));
    let read_other = |history: &History, number| -> Result<Option<Vec<u8>>> {
        let is_archived = store.fetch(data, &history.segment(number, size).name(size), &ahead)?;
        let content = is_archived.then(|| fs::read(&ahead)).transpose()?;
        files::remove(&ahead).map(|()| content)
    };
    while let Some(number) = journal.search.wants(segment.number) {
        if number == segment.number {
            journal.search.feed(&content);
            continue;
        }
        match read_other(&journal.history, number)? {
            None if number > segment.number => break,
            // An earlier one may have come with the backup.
            other => journal.search.feed(&other.unwrap_or_default()),
        }
    }
    if let (Some(Stop::Before(lsn)), None) = (journal.search.stop, journal.stop_before) {
        return Err(Error::new(format!(
            "the recovery must start again, to stop before {}",
            Lsn(lsn)
        )));
    }
    let records = Scanner::default().feed(&content);
    // The backup's first checkpoint is read before the segments in front of it.
    if segment.number <= journal.next_segment() {
        journal.last_segment = journal.last_segment.max(Some(segment.number));
        let commits = records.iter().filter_map(|(lsn, record)| match record {
            Record::Commit(time) => Some((*lsn, *time)),
            _ => None,
        });
        journal.last_commit = journal.last_commit.max(commits.max());
    }
    for (lsn, record) in records {
        if journal.avoids_labels
            && lsn >= journal.start_lsn
            && label_of(&record).is_some_and(|millis| journal.search.reaches(lsn, millis * 1000))
        {
            journal.has_label = true;
            return Err(Error::new(
                "the data are sharded; the recovery must start again, to stop at a restore point",
            ));
        }
        if let Record::RestorePoint { name, .. } = &record
            && lsn >= journal.start_lsn
        {
            journal.note_restore_point(name, lsn);
        }
    }
    Ok(true)
}
