//! The progress of the WAL archive, as this member knows it.

use std::path::PathBuf;

use pg_ha_backup_policy::backlog::{self, Backlog};
use pg_ha_backup_policy::config::{ARCHIVE_ERROR_FILE, Repository};
use pg_ha_backup_policy::scan::{Record, Scanner};
use pg_ha_backup_policy::wal::History;
use pg_ha_failover::slots::archive::{FileStatus, WalFile};

use crate::group::archive::state::ArchiveState;
use crate::node::state_dir;
use crate::node::state_dir::{read_json, write_json};
use crate::pg::error::SqlResult;
use crate::pg::wal::files::{self, archiver};
use crate::pg::{server, spi, wal};

/// How many newly archived segments are searched for a commit at one time.
const SEARCHED: usize = 4;

pub(crate) struct Position {
    pub(crate) history: History,
    /// The number of the first segment that is not archived.
    pub(crate) next: Option<u64>,
    /// The number of the segment that is being written.
    pub(crate) current: u64,
    pub(crate) gaps: usize,
}

pub(crate) fn position() -> Position {
    let (end, size) = (wal::end(), wal::segment_size());
    let past = files::past_timelines(&server::data_directory().join("pg_wal"), end.timeline);
    let history = History {
        timeline: end.timeline.0,
        past: past.iter().map(|end| (end.timeline.0, end.lsn.0)).collect(),
    };
    let state = ArchiveState::load();
    let next = match &state {
        Some(state) => state.report.watermark().and_then(|mark| match mark.timeline.0 {
            timeline if timeline == history.timeline => Some(mark.next),
            timeline => {
                let (_, fork) = history.past.iter().find(|(past, _)| *past == timeline)?;
                Some(mark.next.min(fork / size))
            }
        }),
        None if server::in_recovery() => None,
        None => next_in_queue(),
    };
    Position {
        history,
        next,
        current: end.lsn.0 / size,
        gaps: state.map_or(0, |state| state.report.gaps().len() + state.damaged.len()),
    }
}

/// How far some repositories of a location are, while WAL waits for the others.
pub(crate) struct Lead {
    /// The repositories that are not ahead.
    pub(crate) behind: Vec<u32>,
    /// The number of the first segment that the others lack.
    pub(super) next: u64,
}

impl Position {
    /// None while all repositories have the same WAL. Only the primary knows.
    pub(crate) fn lead(&self, location: &Repository) -> Option<Lead> {
        let archived = self.next.filter(|_| !server::in_recovery())?;
        let json = std::fs::read(state_dir::directory().join(backlog::FILE)).ok()?;
        let backlog: Backlog = serde_json::from_slice(&json).ok()?;
        let next = backlog.next_ahead(archived, &self.history, wal::segment_size());
        (backlog.location == location.location && next > archived).then_some(Lead {
            behind: backlog.behind,
            next,
        })
    }

    /// The number of the first segment that a repository lacks.
    pub(super) fn next_in(&self, lead: Option<&Lead>, repo: u32) -> Option<u64> {
        let lead = lead.filter(|lead| !lead.behind.contains(&repo));
        lead.map(|lead| lead.next).or(self.next)
    }
}

/// The first segment that is not archived, on a primary that never had a standby.
fn next_in_queue() -> Option<u64> {
    let files = archiver::files().ok()?;
    let numbers = |wanted: FileStatus| {
        files.iter().filter_map(move |(file, status)| match file {
            WalFile::Segment { number, .. } if *status == wanted => Some(*number),
            _ => None,
        })
    };
    // A checkpoint may have removed the archived ones.
    let after_done = numbers(FileStatus::Done).max().map(|last| last + 1);
    numbers(FileStatus::Ready)
        .min()
        .or(after_done)
        .or(numbers(FileStatus::Unmarked).min())
}

/// Whether this member's archiver stores WAL in the repository.
pub(crate) fn feeds(repository: &Repository) -> bool {
    let setting = |name| server::setting(name).filter(|value| !value.is_empty());
    let archiver = setting("archive_library").or_else(|| setting("archive_command"));
    archiver::is_enabled() && archiver.is_some_and(|archiver| repository.is_fed_by(&archiver))
}

/// Why the archiver is failing, if it is. Needs a transaction.
pub(crate) fn last_error() -> SqlResult<Option<String>> {
    if !archiver::is_configured() {
        return Ok(Some(
            "neither archive_command nor archive_library is set".to_owned(),
        ));
    }
    if server::in_recovery() && !archiver::runs_always() {
        return Ok(None);
    }
    let failed = spi::read_one(
        "SELECT last_failed_wal FROM pg_catalog.pg_stat_archiver \
          WHERE last_failed_time > coalesce(last_archived_time, '-infinity')",
        &[],
        |row| row.get::<String>(1),
    )?;
    Ok(failed.map(|name| {
        let saved =
            std::fs::read_to_string(state_dir::directory().join(ARCHIVE_ERROR_FILE)).unwrap_or_default();
        let reason = saved.strip_prefix(&name).and_then(|rest| rest.strip_prefix('\n'));
        format!(
            "could not archive \"{name}\": {}",
            reason.unwrap_or("see the server log")
        )
    }))
}

fn commit_path() -> PathBuf {
    state_dir::directory().join("archived-commit")
}

fn lead_commit_path() -> PathBuf {
    state_dir::directory().join("archived-commit-ahead")
}

/// The time of the newest commit that this member has seen in a segment that a repository has.
pub(crate) fn last_commit(lead: Option<&Lead>, repo: u32) -> Option<i64> {
    let ahead = lead.and_then(|lead| {
        let (behind, time): (Vec<u32>, i64) = read_json(&lead_commit_path()).ok()??;
        (behind == lead.behind && !behind.contains(&repo)).then_some(time)
    });
    ahead.max(read_json(&commit_path()).ok().flatten())
}

/// Looks for the last commit in the segments from `seen` that are archived now, or that only the repositories in the
/// `lead` have. They are read from `pg_wal`, where they stay until a checkpoint.
pub(super) fn record_last_commit(
    position: &Position,
    lead: Option<&Lead>,
    seen: u64,
) -> Result<(), state_dir::Error> {
    let size = wal::segment_size();
    let last_in = |number: u64| {
        let name = position.history.segment(number, size).name(size);
        let content = std::fs::read(server::data_directory().join("pg_wal").join(name)).ok()?;
        let records = Scanner::default().feed(&content).into_iter();
        let times = records.filter_map(|(_, record)| match record {
            Record::Commit(time) => Some(time),
            _ => None,
        });
        times.max()
    };
    let end = lead.map(|lead| lead.next).or(position.next).unwrap_or(0);
    match ((seen..end).rev().take(SEARCHED).find_map(last_in), lead) {
        (Some(time), Some(lead)) => write_json(&lead_commit_path(), &(&lead.behind, time)),
        (Some(time), None) => write_json(&commit_path(), &time),
        (None, _) => Ok(()),
    }
}
