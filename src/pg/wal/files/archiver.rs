//! PostgreSQL's archiver: its settings, its counters and its queue in `pg_wal/archive_status`. Works without a database.

use std::collections::BTreeMap;
use std::ffi::CStr;
use std::fs::{self, File};
use std::io;
use std::os::unix::process::CommandExt;
use std::path::PathBuf;
use std::process::Command;

use pg_ha_failover::slots::archive::{ArchiverStats, FileStatus, WalFile};
use pgrx::pg_sys;

use crate::pg::error::{Report, SqlResult};
use crate::pg::slot::logical;
use crate::pg::wal::{self, segment_size};
use crate::pg::{bgworker, server};

/// Whether `archive_mode` is `on` or `always`. A signal handler may ask.
pub(crate) fn is_enabled() -> bool {
    // SAFETY: a setting that does not change while the server runs. 0 is `off`.
    unsafe { pg_sys::XLogArchiveMode != 0 }
}

/// Whether the archiver also runs during recovery.
pub(crate) fn runs_always() -> bool {
    server::setting("archive_mode").is_some_and(|mode| mode == "always")
}

/// Whether this server would archive as a primary.
pub(crate) fn is_configured() -> bool {
    let is_set = |name: &&str| server::setting(name).is_some_and(|value| !value.is_empty());
    is_enabled() && ["archive_command", "archive_library"].iter().any(is_set)
}

/// `pg_stat_archiver`. Discards the process's statistics snapshot, so it is not for sessions.
pub(crate) fn stats() -> ArchiverStats {
    // SAFETY: copies the counters from shared memory into this process; the result is never null, and the name in it is
    // zero-terminated.
    unsafe {
        pg_sys::pgstat_clear_snapshot();
        let stats = &*pg_sys::pgstat_fetch_stat_archiver();
        let name = CStr::from_ptr(stats.last_failed_wal.as_ptr()).to_string_lossy();
        ArchiverStats {
            archived: stats.archived_count.unsigned_abs(),
            failed: stats.failed_count.unsigned_abs(),
            last_failed: WalFile::parse(&name, segment_size()),
        }
    }
}

/// Makes the archiver read its queue again now.
pub(crate) fn wake() {
    // SAFETY: sets a flag and a latch in shared memory; without an archiver there is no latch to set.
    unsafe {
        pg_sys::PgArchForceDirScan();
        pg_sys::PgArchWakeup();
    }
}

/// Completes the current segment of a primary.
pub(crate) fn switch_segment() -> SqlResult<()> {
    // An empty segment is not switched.
    logical::log_running_transactions();
    // SAFETY: what the checkpointer does for archive_timeout; needs no transaction, and raises during recovery.
    let switched = bgworker::catch(|| unsafe { pg_sys::RequestXLogSwitch(false) });
    switched.map(drop).map_err(|caught| {
        wal::release_after_error();
        Report::from(caught)
    })
}

/// The path of a file in `pg_wal`.
pub(crate) fn wal_path(file: WalFile) -> PathBuf {
    server::data_directory()
        .join("pg_wal")
        .join(file.name(segment_size()))
}

fn status_directory() -> PathBuf {
    server::data_directory().join("pg_wal/archive_status")
}

/// The path of the file that queues `file` for the archiver.
pub(crate) fn ready_path(file: WalFile) -> PathBuf {
    status_directory().join(format!("{}.ready", file.name(segment_size())))
}

/// The files in `pg_wal` with their status.
pub(crate) fn files() -> io::Result<BTreeMap<WalFile, FileStatus>> {
    let size = segment_size();
    let mut files = BTreeMap::new();
    for entry in fs::read_dir(server::data_directory().join("pg_wal"))? {
        let file = entry?
            .file_name()
            .to_str()
            .and_then(|name| WalFile::parse(name, size));
        files.extend(file.map(|file| (file, FileStatus::Unmarked)));
    }
    for entry in fs::read_dir(status_directory())? {
        let name = entry?.file_name();
        let (name, status) = match name.to_str().and_then(|name| name.rsplit_once('.')) {
            Some((name, "ready")) => (name, FileStatus::Ready),
            Some((name, "done")) => (name, FileStatus::Done),
            _ => continue,
        };
        // With both files the archiver still sends it.
        if let Some(known) = WalFile::parse(name, size).and_then(|file| files.get_mut(&file))
            && *known != FileStatus::Ready
        {
            *known = status;
        }
    }
    Ok(files)
}

/// Changes the status of a file from `seen`. If the archiver has finished the file since then, it stays archived.
pub(crate) fn set_status(file: WalFile, seen: FileStatus, status: FileStatus) -> io::Result<()> {
    let ready = ready_path(file);
    let done = ready.with_extension("done");
    let remove = |path: &PathBuf| match fs::remove_file(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        removed => removed,
    };
    match status {
        FileStatus::Done => File::create(&done).and_then(|_| remove(&ready)),
        FileStatus::Ready if ready.exists() || done.exists() => Ok(()),
        FileStatus::Ready => File::create(&ready).map(drop),
        // An error if a checkpoint has just removed the file as archived.
        FileStatus::Unmarked if seen == FileStatus::Done => {
            remove(&done).and_then(|()| fs::metadata(wal_path(file)).map(drop))
        }
        FileStatus::Unmarked => remove(&ready),
    }
}

/// Makes the changes of [`set_status`] durable.
pub(crate) fn sync_statuses() -> io::Result<()> {
    File::open(status_directory())?.sync_all()
}

/// A shell command that receives signals, even if the thread that starts it blocks them. Calls nothing of PostgreSQL.
pub(crate) fn shell(text: &str) -> Command {
    let mut command = Command::new("/bin/sh");
    command.args(["-c", text]);
    // SAFETY: runs in the child between fork and exec, and makes only async-signal-safe calls.
    unsafe {
        command.pre_exec(|| {
            let mut none: libc::sigset_t = std::mem::zeroed();
            libc::sigemptyset(&raw mut none);
            libc::sigprocmask(libc::SIG_SETMASK, &raw const none, std::ptr::null_mut());
            Ok(())
        });
    }
    command
}
