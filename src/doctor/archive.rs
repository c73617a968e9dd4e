//! Checks of the WAL archive, and of other tools' slots that retain WAL.

use std::fs;
use std::time::Duration;

use pg_ha_failover::slots::archive::{FileStatus, TimelineHistory, WalFile};

use crate::group::archive::retention_limit;
use crate::group::archive::state::ArchiveState;
use crate::group::slot_sync::{self, physical};
use crate::node::prerequisites::Check;
use crate::pg::error::SqlResult;
use crate::pg::wal::files::{self, archiver};
use crate::pg::wal::{self};
use crate::pg::{server, spi};

/// An archiver that has finished nothing for this long, while a file waits, counts as stalled.
const STALLED: Duration = Duration::from_secs(30);

/// All archive and slot checks. A server without an archive and without such slots has none.
pub(super) fn all() -> SqlResult<Vec<Check>> {
    let mut checks = Vec::new();
    if archiver::is_enabled() {
        if !server::in_recovery() || archiver::runs_always() {
            checks.push(progress()?);
        }
        if let Some(state) = ArchiveState::load() {
            checks.push(gaps(&state));
            checks.push(takeover(&state));
        }
    }
    checks.extend(idle_slots()?);
    Ok(checks)
}

/// Whether the archiver is making progress.
fn progress() -> SqlResult<Check> {
    let check = |ok, found: String| {
        Check::new(
            "archiver",
            ok,
            found,
            "every completed WAL segment is archived",
            "Look for the error of archive_command or archive_library in the server log. Until it is fixed, WAL \
             accumulates on this server and, up to ha.max_archive_retained, on its standbys.",
        )
    };
    if !archiver::is_configured() {
        let found = "archive_mode is enabled, but neither archive_command nor archive_library is set";
        return Ok(check(false, found.to_owned()));
    }
    let files = match archiver::files() {
        Ok(files) => files,
        Err(error) => return Ok(check(false, format!("could not read pg_wal: {error}"))),
    };
    let waiting: Vec<WalFile> = files
        .into_iter()
        .filter_map(|(file, status)| (status == FileStatus::Ready).then_some(file))
        .collect();
    let Some(oldest) = waiting.first() else {
        return Ok(check(true, "no file is waiting".to_owned()));
    };
    let (failed, idle) = spi::read_one(
        "SELECT CASE WHEN last_failed_time > coalesce(last_archived_time, '-infinity') THEN last_failed_wal END, \
                extract(epoch FROM pg_catalog.clock_timestamp() - last_archived_time)::bigint \
           FROM pg_catalog.pg_stat_archiver",
        &[],
        columns!(Option<String>, Option<i64>),
    )?
    .unwrap_or_default();
    let waited = fs::metadata(archiver::ready_path(*oldest))
        .and_then(|found| found.modified())
        .map_or(0, |since| since.elapsed().unwrap_or_default().as_secs());
    let idle = idle.map_or(waited, |idle| idle.max(0).unsigned_abs().min(waited));
    let count = waiting.len();
    Ok(match failed {
        Some(name) => check(false, format!("failing on \"{name}\"; files waiting: {count}")),
        None if idle >= STALLED.as_secs() => {
            let name = oldest.name(wal::segment_size());
            check(
                false,
                format!("stalled on \"{name}\" for {idle} s; files waiting: {count}"),
            )
        }
        None => check(true, format!("files waiting: {count}")),
    })
}

/// Whether a change of primary has left the archive incomplete.
fn gaps(state: &ArchiveState) -> Check {
    let current = wal::end().timeline;
    let history = TimelineHistory {
        current,
        past: files::past_timelines(&server::data_directory().join("pg_wal"), current),
        segment_size: wal::segment_size(),
    };
    let name = |number| history.segment(number).name(history.segment_size);
    let (mut found, mut hints) = (Vec::new(), Vec::new());
    for gap in state.report.gaps() {
        found.push(format!(
            "segments {} to {} were not archived",
            name(gap.first),
            name(gap.last)
        ));
    }
    if !found.is_empty() {
        hints.push(
            "A restore from an older backup ends before these segments. Start the former primary, which archives \
             them, or take a new base backup on the primary.",
        );
    }
    if !state.damaged.is_empty() {
        found.push(format!(
            "the archive has a truncated or different copy of {}",
            state.damaged.join(", ")
        ));
        hints.push("Remove the damaged files from the archive; this server then archives them again.");
    }
    let ok = found.is_empty();
    let found = if ok { "none".to_owned() } else { found.join("; ") };
    Check::new("archive: gaps", ok, found, "none", hints.join(" "))
}

/// Whether the next primary could continue the archive.
fn takeover(state: &ArchiveState) -> Check {
    let (limit, setting) = retention_limit();
    let mut found = Vec::new();
    if server::in_recovery() && state.report.watermark().is_some() && !archiver::is_configured() {
        found.push("neither archive_command nor archive_library is set on this standby".to_owned());
    }
    if state.report.unretained > 0 {
        let count = state.report.unretained;
        found.push(format!(
            "this standby does not retain {count} segments that wait for the archive"
        ));
    }
    found.extend(
        state
            .unconfigured
            .iter()
            .map(|name| format!("member \"{name}\" is not set up to archive")),
    );
    found.extend(
        (state.incomplete.iter())
            .map(|name| format!("member \"{name}\" does not retain all WAL that waits for the archive")),
    );
    let ok = found.is_empty();
    Check::new(
        pg_ha_model::marker::ARCHIVE_TAKEOVER,
        ok,
        if ok {
            "no obstacle".to_owned()
        } else {
            found.join("; ")
        },
        format!(
            "every standby can archive, and retains the WAL that waits, up to {} MB ({setting})",
            limit >> 20
        ),
        "A promotion of such a standby leaves a gap in the archive. Set archive_mode and archive_command on every \
         member, and let the primary's archiver catch up.",
    )
}

/// Slots of other tools that have no client and retain more than a segment, or have lost their WAL. A primary's lost
/// logical slots have a check of their own.
fn idle_slots() -> SqlResult<Vec<Check>> {
    let slots = spi::read(
        "SELECT slot_name::text, restart_lsn::text, wal_status IS NOT DISTINCT FROM 'lost' \
           FROM pg_catalog.pg_replication_slots WHERE NOT active AND plugin IS DISTINCT FROM 'pg_ha' \
            AND (slot_type = 'physical' OR wal_status IS DISTINCT FROM 'lost' OR pg_catalog.pg_is_in_recovery()) \
          ORDER BY 1",
        &[],
        columns!(String, Option<String>, bool),
    )?;
    // The primary reports the slots of which a standby has copies.
    let mut copies: Vec<String> = Vec::new();
    if server::in_recovery() {
        copies.extend(physical::load().into_keys());
        copies.extend(slot_sync::state::list().unwrap_or_default());
    }
    let end = wal::end().lsn;
    let check = |(name, restart, lost): (String, Option<String>, bool)| {
        let retained = restart
            .and_then(|restart| restart.parse().ok())
            .map_or(0, |restart| end.bytes_since(restart));
        let found = match lost {
            _ if physical::is_internal(&name) || copies.contains(&name) => return None,
            true => "idle, and has lost the WAL that its client needs".to_owned(),
            false if retained > wal::segment_size() => {
                let retention = super::slots::describe(&name);
                format!(
                    "idle, and {}",
                    retention.unwrap_or_else(|| format!("retains {} MB of WAL", retained >> 20))
                )
            }
            false => return None,
        };
        let hint = format!(
            "Connect its client to the primary, or drop it: SELECT pg_drop_replication_slot({}). A slot of the primary \
             retains WAL on every member.",
            pgrx::spi::quote_literal(&name)
        );
        Some(Check::new(
            format!("slot \"{name}\""),
            false,
            found,
            "a client that keeps up",
            hint,
        ))
    };
    Ok(slots.into_iter().filter_map(check).collect())
}
