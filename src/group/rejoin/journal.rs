//! What is to be done when the server ends or starts next: small files of the state directory, each gone once its work
//! is done.

use std::fs::{self, File};
use std::io::{Seek, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use pg_ha_model::group::WalEnd;
use pg_ha_model::{Lsn, Timeline, record};
use serde::{Deserialize, Serialize};

use crate::node::state_dir::{
    Error, directory, ensure_directory, private_file, read_sealed, remove, sync_directory, write_sealed,
};

/// A wish to be started again, by one run of the postmaster alone.
#[derive(Debug, Serialize, Deserialize)]
struct Restart {
    postmaster: i32,
    started_at: i64,
}

/// Where that stands.
pub(crate) fn restart_path() -> PathBuf {
    directory().join("restart")
}

/// The postmaster of this run shall become a new one when it ends.
pub(crate) fn want_restart(postmaster: i32, started_at: i64) -> Result<(), Error> {
    ensure_directory()?;
    let wish = Restart {
        postmaster,
        started_at,
    };
    write_json(&restart_path(), &wish)
}

/// Whether this run of the postmaster is to become a new one. The wish is fulfilled once.
pub(crate) fn take_restart(postmaster: i32, started_at: i64) -> bool {
    let path = restart_path();
    let wish: Option<Restart> = read_json(&path).ok().flatten();
    let wanted = wish.is_some_and(|wish| wish.postmaster == postmaster && wish.started_at == started_at);
    // A wish that cannot be taken away would be fulfilled again and again.
    wanted && remove(&path).is_ok()
}

/// How far the data are, as far as it was noted.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Reached {
    /// Of the last checkpoint.
    pub(crate) timeline: u32,
    pub(crate) lsn: u64,
    #[serde(default)]
    pub(crate) written: Option<Written>,
}

/// WAL that was on disk.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Written {
    pub(crate) timeline: u32,
    /// Where it ended.
    pub(crate) lsn: u64,
    /// The last of it, to be told from other WAL with the same position.
    pub(crate) bytes: Vec<u8>,
}

impl Written {
    pub(crate) fn end(&self) -> WalEnd {
        WalEnd {
            timeline: Timeline(self.timeline),
            lsn: Lsn(self.lsn),
        }
    }
}

/// Where that stands.
pub(crate) fn reached_path() -> PathBuf {
    directory().join("reached")
}

/// Notes it at [`reached_path`], and does not have it on disk when it returns: a note that is lost only means that older data
/// are not noticed by it. The disk may still hold it up, for longer than a lease after a checkpoint: to be called in a thread
/// of its own. It asks nothing of PostgreSQL.
pub(crate) fn note_reached(path: &Path, reached: &Reached) -> Result<(), Error> {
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

/// What was noted last, as far as that has reached the disk.
pub(crate) fn reached() -> Result<Option<Reached>, Error> {
    match read_json(&reached_path()) {
        Err(Error::Damaged { .. }) => Ok(None),
        read => read,
    }
}

/// The data are others now.
pub(crate) fn forget_reached() -> Result<(), Error> {
    remove(&reached_path())
}

/// Why what this member reports does not count: it may have acknowledged what its data do not have.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Incomplete {
    /// They are of an earlier time, or another member's. What is missing can be fetched.
    Behind,
    /// It has gone on from an earlier time as a primary, so that its WAL is no part of what the others have.
    Parted,
}

fn incomplete_path() -> PathBuf {
    directory().join("incomplete")
}

/// Notes it; durable once this returns.
pub(crate) fn note_incomplete(why: Incomplete) -> Result<(), Error> {
    ensure_directory()?;
    write_json(&incomplete_path(), &why)
}

/// What was noted. What cannot be read counts as the worst.
pub(crate) fn incomplete() -> Option<Incomplete> {
    read_json(&incomplete_path()).unwrap_or(Some(Incomplete::Parted))
}

/// It has everything again.
pub(crate) fn forget_incomplete() -> Result<(), Error> {
    remove(&incomplete_path())
}

/// How far a server has come on its way to become a standby of another history.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Step {
    /// Nothing has been changed yet.
    Planned,
    /// The data directory is neither the old nor the new one: it must not be started before this is through.
    Rewinding,
    /// A new base backup is complete beside the old data, which go now.
    Removing,
    /// The old data are gone; the new ones take their place.
    Moving,
    /// The data are those of the source; what is left is configuration.
    Rewound,
}

/// A rewind, or a new base backup, that is to be done before the server starts next.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Rejoin {
    pub(crate) step: Step,
    /// All data anew by a base backup, rather than a rewind.
    pub(crate) clone: bool,
    /// Name of the member whose history is taken.
    pub(crate) source_name: String,
    /// How to reach it for rewinding.
    pub(crate) source_dsn: String,
    /// Names and connection strings of the other members with data, from which a base backup can be taken as well.
    #[serde(default)]
    pub(crate) others: Vec<(String, String)>,
    /// The settings with which the server follows its source afterwards.
    pub(crate) settings: Vec<(String, Option<String>)>,
    pub(crate) attempts: u32,
}

fn rejoin_path() -> PathBuf {
    directory().join("rejoin")
}

/// The rewind that is planned or under way.
pub(crate) fn rejoin() -> Result<Option<Rejoin>, Error> {
    read_json(&rejoin_path())
}

/// Notes how far it is; durable once this returns.
pub(crate) fn note_rejoin(rejoin: &Rejoin) -> Result<(), Error> {
    ensure_directory()?;
    write_json(&rejoin_path(), rejoin)
}

/// It is done, or given up before anything was changed.
pub(crate) fn forget_rejoin() -> Result<(), Error> {
    remove(&rejoin_path())
}

fn failures_path() -> PathBuf {
    directory().join("rejoin-failures")
}

/// How often in a row this server could not be mended; the next try goes further.
pub(crate) fn failures() -> u32 {
    read_json(&failures_path()).ok().flatten().unwrap_or(0)
}

/// Whether it is too early for the next try: each takes a restart of the server, and what is in its way may need somebody
/// to remove it.
pub(crate) fn failed_just_now() -> bool {
    const LONGEST_SECONDS: u64 = 300;
    let pause = Duration::from_secs(LONGEST_SECONDS.min(1 << failures().min(10)));
    let last = fs::metadata(failures_path()).and_then(|file| file.modified());
    last.is_ok_and(|last| last.elapsed().is_ok_and(|age| age < pause))
}

/// One more.
pub(crate) fn count_failure() -> Result<(), Error> {
    write_json(&failures_path(), &failures().saturating_add(1))
}

/// It follows again.
pub(crate) fn forget_failures() -> Result<(), Error> {
    remove(&failures_path())
}

/// What the program prints that works on the data directory.
fn output_path() -> PathBuf {
    directory().join("rejoin-output")
}

/// A new file for what a program prints. Each message is on disk before the program goes on, also where the disk is full:
/// the file has its length from the beginning.
pub(crate) fn new_output() -> Result<File, Error> {
    const LENGTH: usize = 64 * 1024;
    ensure_directory()?;
    let path = output_path();
    let mut file = private_file()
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

/// What the last program printed; None where that cannot be told.
pub(crate) fn output() -> Option<String> {
    let bytes = fs::read(output_path()).ok()?;
    Some(String::from_utf8_lossy(&bytes).trim().to_owned())
}

/// Where WAL is kept that this server has given up.
pub(crate) fn discarded_wal() -> PathBuf {
    directory().join("discarded")
}

/// Where release 0.1.0 kept copies of the member's own files during a rejoin.
pub(crate) fn kept_files() -> PathBuf {
    directory().join("kept-files")
}

pub(crate) fn write_json(path: &Path, value: &impl Serialize) -> Result<(), Error> {
    let payload = serde_json::to_vec(value).map_err(|error| Error::Damaged {
        path: path.to_owned(),
        reason: error.to_string(),
    })?;
    write_sealed(path, &payload)
}

pub(crate) fn read_json<T: for<'de> Deserialize<'de>>(path: &Path) -> Result<Option<T>, Error> {
    let Some(payload) = read_sealed(path)? else {
        return Ok(None);
    };
    serde_json::from_slice(&payload)
        .map(Some)
        .map_err(|error| Error::Damaged {
            path: path.to_owned(),
            reason: error.to_string(),
        })
}
