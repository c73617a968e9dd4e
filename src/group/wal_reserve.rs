//! The reserve: a server that archives keeps room on the disk of its WAL, by [`pg_ha_failover::wal_space::Reserve`].
//!
//! Only a running server archives. So one whose disk has filled for its archiver must be able to start again.

use std::fs;
use std::path::PathBuf;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant};

use pg_ha_failover::slots::archive::{FileStatus, WalFile};
use pg_ha_failover::wal_space::{Reserve, ReserveFile};
use pg_ha_failover::{ServerRole, ServerStatus};
use pg_ha_model::Lsn;
use pgrx::prelude::*;
use serde_json::json;

use super::wal_space;
use crate::node::events::{self, Severity};
use crate::node::state_dir;
use crate::pg::slot::holders;
use crate::pg::thread::Job;
use crate::pg::wal::files::archiver;
use crate::pg::{compat, disk, server, wal};
use crate::shmem;

const INTERVAL: Duration = Duration::from_millis(100);
/// Between two attempts to make room, or the file.
const RETRY_INTERVAL: Duration = Duration::from_secs(2);
/// The default of PostgreSQL, for a postmaster that has not read the control file yet.
const USUAL_SEGMENT: u64 = 16 << 20;

fn wal_directory() -> PathBuf {
    server::data_directory().join("pg_wal")
}

/// In the state directory if that is on the same disk, since `pg_rewind` copies what is in `pg_wal`.
fn path() -> PathBuf {
    let (state, wal) = (state_dir::directory(), wal_directory());
    if disk::device(&state) == disk::device(&wal) {
        state
    } else {
        wal
    }
    .join("pg_ha.reserve")
}

fn file() -> ReserveFile {
    match fs::metadata(path()).map(|found| found.len()) {
        Ok(0) => ReserveFile::Released,
        Ok(_) => ReserveFile::Whole,
        Err(_) => ReserveFile::Absent,
    }
}

/// Empties the file if the disk is full, before a start or a crash recovery. Returns whether it is empty.
pub(crate) fn release_if_needed() -> bool {
    let is_needed =
        || disk::space(&wal_directory()).is_ok_and(|space| Reserve::new(space, USUAL_SEGMENT).is_needed());
    if file() == ReserveFile::Whole && is_needed() && fs::write(path(), "").is_ok() {
        log!("pg_ha: the disk is full: released the reserve, and refusing writes until it is rebuilt");
    }
    file() == ReserveFile::Released
}

/// Whether writes are refused. Raises nothing.
#[inline]
pub(crate) fn is_refusing() -> bool {
    shmem::area().is_some_and(|area| area.is_disk_full.load(Relaxed))
}

/// Raises while writes are refused.
pub(crate) fn require_room() {
    if is_refusing() {
        report!(ERRCODE_DISK_FULL, "cannot write: the disk of pg_wal is nearly full")
            .detail("The rest is kept so that the server can run, and archive the WAL that waits.")
            .hint("Repair the archive, or free some space; DROP and TRUNCATE still work. Writes then resume by themselves.")
            .raise();
    }
}

/// The controller's part.
#[derive(Debug, Default)]
pub(super) struct Keeper {
    checked_at: Option<Instant>,
    tried_at: Option<Instant>,
    building: Option<Job<()>>,
}

fn is_due(last: &mut Option<Instant>, pause: Duration) -> bool {
    last.take_if(|at| at.elapsed() >= pause);
    last.is_none() && last.replace(Instant::now()).is_none()
}

fn waiting_segments() -> usize {
    let files = archiver::files().unwrap_or_default().into_iter();
    files
        .filter(|file| matches!(file, (WalFile::Segment { .. }, FileStatus::Ready)))
        .count()
}

impl Keeper {
    pub(super) fn step(&mut self, status: &ServerStatus) {
        let is_primary = status.role == ServerRole::Primary;
        self.building.take_if(|job| job.is_finished());
        if !is_primary && status.role != ServerRole::Standby
            || self.building.is_some()
            || !is_due(&mut self.checked_at, INTERVAL)
        {
            return;
        }
        if !archiver::is_enabled() || !archiver::is_configured() {
            if is_refusing() {
                let _usually_absent = fs::remove_file(path());
            }
            return set_refusing(false);
        }
        let Ok(space) = disk::space(&wal_directory()) else {
            return;
        };
        let reserve = Reserve::new(space, wal::segment_size());
        let file = file();
        let waiting = if is_primary && reserve.is_low() {
            waiting_segments()
        } else {
            0
        };
        set_refusing(reserve.refuses(file, waiting, is_refusing()));
        let should_build = reserve.should_build(file) && (is_primary || file == ReserveFile::Released);
        if should_build && is_due(&mut self.tried_at, RETRY_INTERVAL) {
            let path = path();
            self.building = Job::start(move || drop(disk::allocate(&path, reserve.size))).ok();
        } else if is_refusing() && is_primary && is_due(&mut self.tried_at, RETRY_INTERVAL) {
            make_room(status.end.lsn, reserve.shortfall(file));
        } else if !is_primary && reserve.is_low() && is_due(&mut self.tried_at, RETRY_INTERVAL) {
            remove_archived(status.checkpoint, status.end.lsn);
        }
    }
}

/// Only a checkpoint removes what has been archived, and it keeps some of that as spare segments.
fn make_room(end: Lsn, shortfall: u64) {
    let size = wal::segment_size();
    let statuses = archiver::files().unwrap_or_default();
    let oldest = statuses
        .iter()
        .find(|(file, _)| matches!(file, WalFile::Segment { .. }));
    let is_removable = |(file, status): (&WalFile, &FileStatus)| {
        matches!(file, WalFile::Segment { number, .. } if *number < end.0 / size)
            && *status == FileStatus::Done
    };
    if oldest.is_some_and(is_removable) {
        wal::request_checkpoint();
    }
    // The server makes a spare segment anew when it finds none. It opens one only under the lock.
    let segments = statuses.into_keys().rev().filter_map(|file| match file {
        WalFile::Segment { number, .. } if number > end.0 / size + 2 => Some((file, number)),
        _ => None,
    });
    for (file, number) in segments.take(shortfall.div_ceil(size) as usize) {
        let path = archiver::wal_path(file);
        let _tried_again = wal::unless_writing(|last| (number > last + 2).then(|| fs::remove_file(&path)));
    }
}

/// Does on a standby what its next restartpoint would. That needs a new checkpoint record, which a full disk cannot take.
fn remove_archived(redo: Lsn, end: Lsn) {
    let kept = Lsn(end
        .0
        .saturating_sub(wal_space::size_setting("wal_keep_size").unwrap_or(0)));
    let is_summarizing = server::setting("summarize_wal").is_some_and(|value| value == "on");
    let summarized = is_summarizing.then(compat::wal::summarizer_position);
    let slots = holders::all().into_iter().map(|slot| slot.restart);
    let needed = slots.chain(summarized).fold(redo.min(kept), Lsn::min);
    let first_needed = needed.0 / wal::segment_size();
    for (file, status) in archiver::files().unwrap_or_default() {
        let is_old = matches!(file, WalFile::Segment { number, .. } if number < first_needed);
        if is_old && status == FileStatus::Done && fs::remove_file(archiver::wal_path(file)).is_ok() {
            let _removed_meanwhile = fs::remove_file(archiver::ready_path(file).with_extension("done"));
        }
    }
}

fn set_refusing(refuses: bool) {
    let has_changed = shmem::area().is_some_and(|area| area.is_disk_full.swap(refuses, Relaxed) != refuses);
    if !has_changed || server::in_recovery() {
        return;
    }
    let (kind, severity, message) = if refuses {
        (
            "disk_full",
            Severity::Error,
            "refusing writes: the disk is nearly full, and WAL waits for the archive",
        )
    } else {
        (
            "disk_has_room",
            Severity::Info,
            "the disk has room again, and writes are accepted",
        )
    };
    log!("pg_ha controller: {message}");
    events::record(kind, severity, message, json!({}));
}
