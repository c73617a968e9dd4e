//! The journal: small files in the state directory with work for the next shutdown or start. Each is removed once its
//! work is done.

use std::fs::{self, File};
use std::io::{Seek, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use pg_ha_model::group::WalEnd;
use pg_ha_model::{Lsn, Timeline, record};
use serde::{Deserialize, Serialize};

use crate::node::state_dir::{
    Error, directory, ensure_directory, private_file, read_json, remove, sync_directory, write_json,
};

/// A restart request, valid only for one run of the postmaster.
#[derive(Debug, Serialize, Deserialize)]
struct RestartRequest {
    postmaster: i32,
    started_at: i64,
}

/// The path of the restart request.
pub(crate) fn restart_path() -> PathBuf {
    directory().join("restart")
}

/// Requests that this run of the postmaster restart in place when it exits.
pub(crate) fn request_restart(postmaster: i32, started_at: i64) -> Result<(), Error> {
    ensure_directory()?;
    let request = RestartRequest {
        postmaster,
        started_at,
    };
    write_json(&restart_path(), &request)
}

/// Consumes the restart request, and returns whether there was one for this run of the postmaster.
pub(crate) fn take_restart(postmaster: i32, started_at: i64) -> bool {
    let path = restart_path();
    let request: Option<RestartRequest> = read_json(&path).ok().flatten();
    let wanted =
        request.is_some_and(|request| request.postmaster == postmaster && request.started_at == started_at);
    // A request that cannot be removed would cause endless restarts.
    wanted && remove(&path).is_ok()
}

/// The last recorded position of the data.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct DataPosition {
    /// Of the last checkpoint.
    pub(crate) timeline: u32,
    pub(crate) lsn: u64,
    #[serde(default)]
    pub(crate) written: Option<WalTail>,
}

/// WAL that was on disk.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct WalTail {
    pub(crate) timeline: u32,
    /// The end position.
    pub(crate) lsn: u64,
    /// Its last bytes, which distinguish it from other WAL at the same position.
    pub(crate) bytes: Vec<u8>,
}

impl WalTail {
    pub(crate) fn end(&self) -> WalEnd {
        WalEnd {
            timeline: Timeline(self.timeline),
            lsn: Lsn(self.lsn),
        }
    }
}

/// The path of the recorded position.
pub(crate) fn reached_path() -> PathBuf {
    directory().join("reached")
}

/// Writes the position to [`reached_path`] without fsync: a lost write only means that stale data may go undetected.
/// The write can still block for longer than a lease after a checkpoint, so call this in a separate thread. It calls
/// nothing of PostgreSQL.
pub(crate) fn record_position(path: &Path, reached: &DataPosition) -> Result<(), Error> {
    let damaged = |reason| Error::Damaged {
        path: path.to_owned(),
        reason,
    };
    let payload = serde_json::to_vec(reached).map_err(|error| damaged(error.to_string()))?;
    let content = record::seal(&payload).map_err(|error| damaged(error.to_string()))?;
    private_file()
        .create(true)
        .truncate(false)
        .open(path)
        .and_then(|mut file| {
            file.write_all(&content)?;
            file.set_len(content.len() as u64)
        })
        .map_err(Error::io("write", path))
}

/// The last recorded position that reached the disk.
pub(crate) fn reached() -> Result<Option<DataPosition>, Error> {
    match read_json(&reached_path()) {
        Err(Error::Damaged { .. }) => Ok(None),
        read => read,
    }
}

/// Removes the position after the data were replaced.
pub(crate) fn remove_position() -> Result<(), Error> {
    remove(&reached_path())
}

/// Why this member's reported position does not count: it may have acknowledged WAL that it no longer has.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Incomplete {
    /// The data are stale, or another member's. The missing WAL can be fetched.
    Behind,
    /// The server ran as a primary on stale data, so its WAL has diverged from the other members'.
    Parted,
}

fn incomplete_path() -> PathBuf {
    directory().join("incomplete")
}

/// Stores the incomplete mark durably.
pub(crate) fn mark_incomplete(why: Incomplete) -> Result<(), Error> {
    ensure_directory()?;
    write_json(&incomplete_path(), &why)
}

/// Reads the incomplete mark. An unreadable one counts as the worst case.
pub(crate) fn incomplete() -> Option<Incomplete> {
    read_json(&incomplete_path()).unwrap_or(Some(Incomplete::Parted))
}

/// Removes the mark once the member has caught up.
pub(crate) fn clear_incomplete() -> Result<(), Error> {
    remove(&incomplete_path())
}

/// The progress of a rejoin.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum RejoinStep {
    /// Nothing has been changed yet.
    Planned,
    /// The data directory is inconsistent, and must not be started before the rejoin is complete.
    Rewinding,
    /// A new base backup is complete, and the old data are being removed.
    Removing,
    /// The old data are removed, and the new ones are being moved into place.
    Moving,
    /// The data are the source's; only the configuration remains to be done.
    Rewound,
}

/// A rewind, or a new base backup, that is to be done before the server starts next.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Rejoin {
    pub(crate) step: RejoinStep,
    /// Take a new base backup instead of rewinding.
    pub(crate) clone: bool,
    #[serde(flatten)]
    pub(crate) source: Source,
    pub(crate) attempts: u32,
}

/// The member whose history a rejoin takes.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Source {
    #[serde(rename = "source_name")]
    pub(crate) name: String,
    #[serde(rename = "source_dsn")]
    pub(crate) dsn: String,
    /// Names and connection strings of the other members with data, from which a base backup can be taken as well.
    #[serde(default)]
    pub(crate) others: Vec<(String, String)>,
    /// The names of the members in other regions.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(crate) remote: Vec<String>,
    /// The settings with which the server follows it afterwards.
    pub(crate) settings: Vec<(String, Option<String>)>,
}

fn rejoin_path() -> PathBuf {
    directory().join("rejoin")
}

/// The rewind that is planned or under way.
pub(crate) fn rejoin() -> Result<Option<Rejoin>, Error> {
    read_json(&rejoin_path())
}

/// Stores the rejoin's progress durably.
pub(crate) fn save_rejoin(rejoin: &Rejoin) -> Result<(), Error> {
    ensure_directory()?;
    write_json(&rejoin_path(), rejoin)
}

/// Removes a rejoin that is complete, or was abandoned before anything was changed.
pub(crate) fn remove_rejoin() -> Result<(), Error> {
    remove(&rejoin_path())
}

fn failures_path() -> PathBuf {
    directory().join("rejoin-failures")
}

/// The number of consecutive failed rejoins, by which the next attempt escalates.
pub(crate) fn failures() -> u32 {
    read_json(&failures_path()).ok().flatten().unwrap_or(0)
}

/// Whether it is too early for the next attempt. Each one restarts the server, and the obstacle may need an operator.
pub(crate) fn is_backing_off() -> bool {
    const LONGEST_PAUSE: Duration = Duration::from_secs(300);
    let pause = Duration::from_secs(1 << failures().min(10)).min(LONGEST_PAUSE);
    let last = fs::metadata(failures_path()).and_then(|file| file.modified());
    last.is_ok_and(|last| last.elapsed().is_ok_and(|age| age < pause))
}

/// Counts a failed rejoin.
pub(crate) fn count_failure() -> Result<(), Error> {
    write_json(&failures_path(), &failures().saturating_add(1))
}

/// Resets the count once the server streams again.
pub(crate) fn reset_failures() -> Result<(), Error> {
    remove(&failures_path())
}

/// The path of the output of the program that works on the data directory.
fn output_path() -> PathBuf {
    directory().join("rejoin-output")
}

/// Creates the file for a program's output. Each message is on disk before the program continues. The file is
/// preallocated, so that this also works on a full disk.
pub(crate) fn new_output() -> Result<File, Error> {
    const LENGTH: usize = 64 * 1024;
    ensure_directory()?;
    let path = output_path();
    let mut file = private_file()
        .read(true)
        .create(true)
        .truncate(true)
        .custom_flags(libc::O_DSYNC)
        .open(&path)
        .map_err(Error::io("create", &path))?;
    file.write_all(&[b'\n'; LENGTH])
        .and_then(|()| file.rewind())
        .map_err(Error::io("write", &path))?;
    path.parent().map_or(Ok(()), sync_directory)?;
    Ok(file)
}

/// The last program's output; None if it cannot be read.
pub(crate) fn output() -> Option<String> {
    let bytes = fs::read(output_path()).ok()?;
    Some(String::from_utf8_lossy(&bytes).trim().to_owned())
}

/// The directory in which diverged WAL is saved.
pub(crate) fn discarded_wal() -> PathBuf {
    directory().join("discarded")
}

/// Where release 0.1.0 kept copies of the member's own files during a rejoin.
pub(crate) fn kept_files() -> PathBuf {
    directory().join("kept-files")
}
