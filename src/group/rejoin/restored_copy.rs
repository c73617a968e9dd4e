//! The installation of the copy that `pg_ha restore --group` has prepared. Like a rejoin it runs before the server starts,
//! and has a journal by which the next start goes on after a crash. It only renames, so it needs no voter.

use std::io;
use std::path::{Path, PathBuf};

use fs_err as fs;
use pg_ha_backup_policy::group_restore::{READY_FILE, Readiness, former_data};
use pg_ha_failover::slots::archive::Watermark;
use pg_ha_model::Timeline;
use pg_ha_model::group::Restored;
use pg_ha_model::wal::SegmentName;
use serde::{Deserialize, Serialize};

use super::pgdata::{self, BACKUP_FILES, CONTROL_FILE, DIRECTORIES, TABLESPACES, WAL};
use super::staging::{CLONE, RESTORED, REWIND, link_if_missing, merge};
use super::{bridge_slot, io_error, journal, log, make_standby};
use crate::group::archive::state::ArchiveState;
use crate::group::restart::{self, BlockedShutdownSignals};
use crate::group::settings;
use crate::node::entries;
use crate::node::state_dir::{self, read_json, write_json};
use crate::pg::error::SqlResult;
use crate::pg::{disk, injection, server, wal};

#[derive(Serialize, Deserialize)]
struct Installation {
    copy: Readiness,
    /// The former data are out of the way.
    is_cleared: bool,
}

fn journal_path() -> PathBuf {
    state_dir::directory().join("restore")
}

/// None if there is no copy, or it is not ready.
pub(crate) fn readiness() -> Option<Readiness> {
    serde_json::from_slice(&std::fs::read(RESTORED.path().join(READY_FILE)).ok()?).ok()
}

/// Whether this server's data are from before the last restore of its group.
pub(super) fn has_abandoned_data() -> bool {
    let restored = entries::get(Restored::KEY).and_then(|text| Restored::parse(&text));
    (restored.zip(wal::own_timeline())).is_some_and(|(restored, own)| own < restored.timeline)
}

/// Makes the next start install the copy.
pub(crate) fn plan() -> SqlResult<()> {
    let copy = readiness().ok_or_else(|| {
        report!(
            ERRCODE_OBJECT_NOT_IN_PREREQUISITE_STATE,
            "the restored copy has been removed"
        )
    })?;
    let installation = Installation {
        copy,
        is_cleared: false,
    };
    Ok(write_json(&journal_path(), &installation)?)
}

/// Does not return after an installation: the process executes a new postmaster.
pub(super) fn install_if_planned() -> SqlResult<()> {
    let Some(mut installation) = read_json::<Installation>(&journal_path())? else {
        return Ok(());
    };
    let _until_done = BlockedShutdownSignals::hold();
    let data = server::data_directory();
    let copy = installation.copy;
    let former = former_data(copy.timeline);
    if !installation.is_cleared {
        if readiness() != Some(copy) && !data.join(&former).exists() {
            log("pg_ha: the restored copy has been removed; starting with the former data");
            return Ok(state_dir::remove(&journal_path())?);
        }
        log(&format!(
            "pg_ha: installing the restored copy; the former data are kept in \"{}\"",
            data.join(&former).display()
        ));
        set_aside(&data, &former).map_err(io_error("move the former data to", &data.join(&former)))?;
        injection::crash_point!("restore_set_aside");
        installation.is_cleared = true;
        write_json(&journal_path(), &installation)?;
    }
    RESTORED
        .install()
        .map_err(io_error("move the restored copy into", &data))?;
    injection::crash_point!("restore_installed");
    reset_state(copy)?;
    state_dir::remove(&journal_path())?;
    restart::exec_postmaster();
    Err(report!(
        ERRCODE_SYSTEM_ERROR,
        "pg_ha: could not restart the server after installing the restored copy"
    )
    .detail(io::Error::last_os_error().to_string())
    .hint("Start the server again."))
}

/// Moves PostgreSQL's files to the subdirectory `former` of the data directory and of each tablespace location, except those
/// that the postmaster needs to start. Can be repeated.
fn set_aside(data: &Path, former: &str) -> io::Result<()> {
    REWIND.install()?;
    CLONE.discard()?;
    let kept = data.join(former);
    fs::create_dir_all(kept.join(TABLESPACES))?;
    fs::set_permissions(&kept, fs::metadata(data)?.permissions())?;
    for tablespace in pgdata::tablespaces(data)? {
        let target = tablespace.location.join(former);
        let files = tablespace.location.join(pgdata::version_directory());
        fs::create_dir_all(&target)?;
        if files.exists() {
            fs::rename(files, target.join(pgdata::version_directory()))?;
        }
        pgdata::sync(&tablespace.location)?;
        link_if_missing(&target, &kept.join(TABLESPACES).join(&tablespace.oid))?;
        fs::remove_file(data.join(TABLESPACES).join(&tablespace.oid))?;
    }
    if disk::device(&data.join(WAL)) != disk::device(&kept) {
        give_up_wal(&data.join(WAL), &kept.join(WAL))?;
    }
    for directory in DIRECTORIES {
        fs::create_dir_all(kept.join(directory))?;
        for path in pgdata::data_entries(&data.join(directory))? {
            if let Some(name) = path.file_name().filter(|_| path != data.join(CONTROL_FILE)) {
                merge(&path, &kept.join(directory).join(name))?;
            }
        }
        pgdata::sync(&kept.join(directory))?;
    }
    for file in BACKUP_FILES.into_iter().filter(|file| data.join(file).exists()) {
        fs::rename(data.join(file), kept.join(file))?;
    }
    for file in ["PG_VERSION", CONTROL_FILE] {
        pgdata::copy_durably(&data.join(file), &kept.join(file))?;
    }
    pgdata::sync(data)
}

/// Empties a `pg_wal` that has a volume of its own. That volume is for the new WAL, the data's may have no room for the old,
/// and the archive has it. The former data keep the segment of their last checkpoint, if there is room.
fn give_up_wal(directory: &Path, kept: &Path) -> io::Result<()> {
    let size = wal::segment_size();
    let last = wal::checkpoint().map(|checkpoint| checkpoint.record.0 / size);
    fs::create_dir_all(kept)?;
    for path in pgdata::data_entries(directory)? {
        let name = path.file_name().unwrap_or_default();
        let segment = name.to_str().and_then(SegmentName::parse);
        let is_wanted = segment.map_or(path.extension() == Some("history".as_ref()), |it| {
            Some(it.number(size)) == last
        });
        if is_wanted && disk::space(kept)?.free >= 4 * size {
            pgdata::copy_durably(&path, &kept.join(name))?;
        }
        pgdata::remove(&path)?;
    }
    Ok(())
}

/// Makes the server a detached standby, and forgets what the state directory says about the former data.
fn reset_state(copy: Readiness) -> SqlResult<()> {
    settings::step_down()?;
    make_standby()?;
    let watermark = Watermark {
        timeline: Timeline(copy.fork.0),
        next: copy.fork.1,
        history: Timeline(copy.archived_history),
    };
    ArchiveState::complete_to(watermark).save()?;
    bridge_slot::discard().map_err(io_error("remove a file from", &state_dir::directory()))?;
    journal::remove_rejoin()?;
    journal::remove_position()?;
    journal::reset_failures()?;
    Ok(journal::clear_incomplete()?)
}
