//! Diverged WAL: before a rejoin discards the segments after the fork point, they are saved in `discarded` of the state
//! directory. `pg_waldump` can read them.

use std::fs::{self, File};
use std::io::{self, Read};
use std::path::{Path, PathBuf};

use pg_ha_failover::diverged_wal::{self, HEADER, Segment};
use pg_ha_failover::rejoin;
use pg_ha_model::group::WalEnd;
use pg_ha_model::wal::SegmentName;
use pg_ha_model::{Lsn, Timeline};
use pgrx::pg_sys::errcodes::PgSqlErrorCode as Code;
use serde_json::json;

use super::{journal, restored_copy};
use crate::guc;
use crate::node::events::{self, Severity};
use crate::node::state_dir;
use crate::pg::error::Report;
use crate::pg::{disk, server, wal};

/// The segments that were saved.
struct SavedWal {
    directory: PathBuf,
    files: usize,
    bytes: u64,
    /// The bytes that exceeded the size limit.
    left_out: u64,
}

/// The fork point between this server and the base backup in `other`.
pub(super) fn fork_from(other: &Path) -> Option<WalEnd> {
    let history = |directory: &Path, current: Timeline| {
        let mut all = wal::files::past_timelines(&directory.join("pg_wal"), current);
        all.push(WalEnd {
            timeline: current,
            lsn: Lsn(u64::MAX),
        });
        all
    };
    let theirs = wal::files::known_timelines(&other.join("pg_wal"))
        .into_iter()
        .max()?;
    let own = wal::checkpoint()?.timeline;
    let fork = rejoin::fork(&history(&server::data_directory(), own), &history(other, theirs))?;
    (fork.lsn.0 < u64::MAX).then_some(fork)
}

/// Saves the WAL after the fork or, if that is unknown, after the last checkpoint. A failure does not stop the rejoin.
pub(super) fn save(fork: Option<WalEnd>) {
    // The archive has that WAL, and the restored data may need its room.
    if restored_copy::has_abandoned_data() {
        return;
    }
    let limit = guc::discarded_wal_max_bytes();
    let last_checkpoint = || {
        let checkpoint = wal::checkpoint()?;
        Some(WalEnd {
            timeline: checkpoint.timeline,
            lsn: checkpoint.redo,
        })
    };
    let Some(from) = fork.or_else(last_checkpoint).filter(|_| limit > 0) else {
        return;
    };
    let (severity, message, details) = match copy(from, limit) {
        Ok(saved) if saved.files == 0 && saved.left_out == 0 => return,
        Ok(saved) => {
            let mut message = format!(
                "saved diverged WAL from {} on timeline {}: {} MB in \"{}\"",
                from.lsn,
                from.timeline,
                saved.bytes >> 20,
                saved.directory.display()
            );
            let mut severity = Severity::Info;
            if saved.left_out > 0 {
                severity = Severity::Warning;
                message.push_str(&format!(
                    "; the remaining {} MB exceeded \"ha.discarded_wal_max_size\" or half the free space",
                    saved.left_out >> 20
                ));
            }
            let details = json!({
                "directory": saved.directory,
                "timeline": from.timeline.0,
                "position": from.lsn.to_string(),
                "bytes": saved.bytes,
                "left_out": saved.left_out,
                "to_read": format!(
                    "pg_waldump -p '{}' -t {} -s {}",
                    saved.directory.display(), from.timeline, from.lsn
                ),
            });
            (severity, message, details)
        }
        Err(error) => (
            Severity::Warning,
            format!(
                "could not save diverged WAL from {} on timeline {}: {error}",
                from.lsn, from.timeline
            ),
            json!({ "timeline": from.timeline.0, "position": from.lsn.to_string() }),
        ),
    };
    let code = match severity {
        Severity::Info => Code::ERRCODE_SUCCESSFUL_COMPLETION,
        _ => Code::ERRCODE_WARNING,
    };
    Report::new(code, format!("pg_ha: {message}")).log();
    events::record("rejoin", severity, &message, details);
}

fn copy(from: WalEnd, limit: u64) -> io::Result<SavedWal> {
    let wal = server::data_directory().join("pg_wal");
    let mut found = segments(&wal, from)?;
    found.sort_unstable();
    let size =
        |segments: &[(Segment, PathBuf)]| segments.iter().map(|(segment, _)| segment.size).sum::<u64>();
    let all = size(&found);
    // The voter and the rejoin need the rest of the volume.
    let room = disk::space(&state_dir::directory())?.free / 2;
    while size(&found) > limit.min(room) {
        found.pop();
    }
    let bytes = size(&found);
    let home = journal::discarded_wal();
    let directory = home.join(format!(
        "{}-{}",
        from.timeline,
        from.lsn.to_string().replace('/', "-")
    ));
    // Repeat an interrupted attempt.
    if directory.exists() {
        fs::remove_dir_all(&directory)?;
    }
    if !found.is_empty() {
        evict_oldest(&home, bytes, limit)?;
        fs::create_dir_all(&directory)?;
        if let Err(error) = copy_durably(&found, &directory) {
            // On a full disk the rejoin needs the space more.
            fs::remove_dir_all(&directory)?;
            return Err(error);
        }
        for above in directory.ancestors().skip(1).take(2) {
            File::open(above)?.sync_all()?;
        }
    }
    Ok(SavedWal {
        directory,
        files: found.len(),
        bytes,
        left_out: all - bytes,
    })
}

/// The segments that hold diverged WAL.
fn segments(wal: &Path, from: WalEnd) -> io::Result<Vec<(Segment, PathBuf)>> {
    let mut found = Vec::new();
    for entry in fs::read_dir(wal)? {
        let entry = entry?;
        let name = entry.file_name().to_string_lossy().into_owned();
        if SegmentName::parse(&name).is_none() {
            continue;
        }
        let mut header = [0; HEADER];
        if File::open(entry.path())?.read_exact(&mut header).is_err() {
            continue;
        }
        if let Some(segment) = Segment::read(&name, &header).filter(|segment| segment.is_after(from)) {
            found.push((segment, entry.path()));
        }
    }
    Ok(found)
}

fn copy_durably(segments: &[(Segment, PathBuf)], directory: &Path) -> io::Result<()> {
    for (_, path) in segments {
        let target = directory.join(path.file_name().unwrap_or_default());
        fs::copy(path, &target)?;
        File::open(&target)?.sync_all()?;
    }
    File::open(directory)?.sync_all()
}

/// Removes previously saved WAL, oldest first, until `needed` bytes fit under the limit.
fn evict_oldest(home: &Path, needed: u64, limit: u64) -> io::Result<()> {
    if !home.exists() {
        return Ok(());
    }
    let mut earlier = Vec::new();
    for entry in fs::read_dir(home)? {
        let entry = entry?;
        let mut size = 0;
        for file in fs::read_dir(entry.path())? {
            size += file?.metadata()?.len();
        }
        earlier.push((entry.metadata()?.modified()?, entry.path(), size));
    }
    earlier.sort_unstable();
    let sizes: Vec<u64> = earlier.iter().map(|(_, _, size)| *size).collect();
    for (_, path, _) in earlier
        .iter()
        .take(diverged_wal::to_remove(&sizes, needed, limit))
    {
        fs::remove_dir_all(path)?;
    }
    Ok(())
}
