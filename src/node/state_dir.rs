//! The state directory: what a node keeps outside its data directory, so that neither a base backup nor pg_rewind
//! carries one node's identity to another. Every file is checksummed, replaced as a whole or only appended to, and
//! on disk before anything relies on it.

use std::fs::{self, DirBuilder, File, OpenOptions, TryLockError};
use std::io::{self, Write};
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use pg_ha_durable as durable;
use pg_ha_model::record;
use pgrx::pg_sys::errcodes::PgSqlErrorCode as Code;
use serde::{Deserialize, Serialize};

use crate::guc;
use crate::pg::error::{Report, sentence};
use crate::pg::server;
use crate::shmem::databases;

/// A failed operation on a file of the state directory.
#[derive(Debug, thiserror::Error)]
pub(crate) enum Error {
    #[error("could not {action} \"{}\": {source}", path.display())]
    Io {
        action: &'static str,
        path: PathBuf,
        source: io::Error,
    },
    #[error("file \"{}\" is damaged: {reason}", path.display())]
    Damaged { path: PathBuf, reason: String },
    #[error("file \"{}\" is locked by another session", path.display())]
    Locked { path: PathBuf },
}

impl From<Error> for Report {
    fn from(error: Error) -> Report {
        match error {
            Error::Io { action, path, source } => {
                let code = match source.kind() {
                    io::ErrorKind::PermissionDenied => Code::ERRCODE_INSUFFICIENT_PRIVILEGE,
                    io::ErrorKind::StorageFull => Code::ERRCODE_DISK_FULL,
                    _ => Code::ERRCODE_IO_ERROR,
                };
                Report::new(code, format!("could not {action} \"{}\"", path.display()))
                    .detail(sentence(&source.to_string()))
                    .hint(
                        "The state directory (ha.state_directory) must be on a file system that the server's user \
                         can write to, outside the data directory.",
                    )
            }
            Error::Damaged { path, reason } => {
                report!(ERRCODE_DATA_CORRUPTED, "file \"{}\" is damaged", path.display())
                    .detail(sentence(&reason))
                    .hint("Restore the file, or remove it if this server should no longer be that node.")
            }
            Error::Locked { path } => report!(
                ERRCODE_OBJECT_IN_USE,
                "another session is changing this server's state directory"
            )
            .detail(format!("That session holds a lock on \"{}\".", path.display()))
            .hint("Wait until it is done, then try again."),
        }
    }
}

impl Error {
    pub(crate) fn io(action: &'static str, path: &Path) -> impl FnOnce(io::Error) -> Error {
        move |source| Error::Io {
            action,
            path: path.to_owned(),
            source,
        }
    }

    /// A report that has the cause in its message and no advice, for a worker's one-line messages.
    pub(crate) fn into_brief_report(self) -> Report {
        let message = self.to_string();
        Report::new(Report::from(self).code(), message)
    }
}

/// The state directory's path: `ha.state_directory`, or the data directory's path with `.ha` appended.
pub(crate) fn directory() -> PathBuf {
    match guc::state_directory() {
        Some(configured) => crate::pg::encoding::os_string(&configured).into(),
        None => {
            let mut path = server::data_directory().into_os_string();
            path.push(".ha");
            PathBuf::from(path)
        }
    }
}

/// Creates the state directory if it is missing, accessible only to the server's user.
pub(crate) fn ensure_directory() -> Result<PathBuf, Error> {
    ensure(directory())
}

/// The directory for the files of one database: the state directory itself, unless it is a further one.
pub(crate) fn database_directory(further: Option<u32>) -> PathBuf {
    match further {
        Some(oid) => directory().join(format!("database-{oid}")),
        None => directory(),
    }
}

/// The directory of this process's database.
pub(crate) fn own_directory() -> PathBuf {
    database_directory(databases::own_registration().map(|further| further.oid))
}

/// Creates it if it is missing.
pub(crate) fn ensure_own_directory() -> Result<PathBuf, Error> {
    ensure(own_directory())
}

/// Removes the files of a further database.
pub(crate) fn remove_database(oid: u32) -> Result<(), Error> {
    let path = database_directory(Some(oid));
    match fs::remove_dir_all(&path) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(Error::io("remove", &path)(error)),
        _ => Ok(()),
    }
}

fn ensure(directory: PathBuf) -> Result<PathBuf, Error> {
    if !directory.is_dir() {
        DirBuilder::new()
            .recursive(true)
            .mode(0o700)
            .create(&directory)
            .map_err(Error::io("create directory", &directory))?;
        if let Some(parent) = directory.parent() {
            sync_directory(parent)?;
        }
    }
    Ok(directory)
}

/// The payload of a one-record file; `None` if there is no such file.
pub(crate) fn read_sealed(path: &Path) -> Result<Option<Vec<u8>>, Error> {
    let content = match fs::read(path) {
        Ok(content) => content,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        Err(error) => return Err(Error::io("read", path)(error)),
    };
    let payload = record::unseal(&content).map_err(|reason| Error::Damaged {
        path: path.to_owned(),
        reason: reason.to_string(),
    })?;
    Ok(Some(payload.to_owned()))
}

/// Replaces a one-record file: after a crash there is the old content or the new, never a mixture.
pub(crate) fn write_sealed(path: &Path, payload: &[u8]) -> Result<(), Error> {
    let content = record::seal(payload).map_err(|reason| Error::Damaged {
        path: path.to_owned(),
        reason: reason.to_string(),
    })?;
    write(path, &content)
}

/// [`write_sealed`] for a value in JSON.
pub(crate) fn write_json(path: &Path, value: &impl Serialize) -> Result<(), Error> {
    let payload = serde_json::to_vec(value).map_err(|error| Error::Damaged {
        path: path.to_owned(),
        reason: error.to_string(),
    })?;
    write_sealed(path, &payload)
}

/// [`read_sealed`] for a value in JSON.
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

/// Replaces a file atomically and durably.
pub(crate) fn write(path: &Path, content: &[u8]) -> Result<(), Error> {
    let temporary = path.with_extension("new");
    durable::replace(path, &temporary, durable::PRIVATE, |file| file.write_all(content))
        .map_err(Error::io("write", path))
}

/// Removes a file durably; no error if it is not there.
pub(crate) fn remove(path: &Path) -> Result<(), Error> {
    match fs::remove_file(path) {
        Ok(()) => path.parent().map_or(Ok(()), sync_directory),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        Err(error) => Err(Error::io("remove", path)(error)),
    }
}

pub(crate) fn sync_directory(path: &Path) -> Result<(), Error> {
    File::open(path)
        .and_then(|directory| directory.sync_all())
        .map_err(Error::io("flush directory", path))
}

pub(crate) fn private_file() -> OpenOptions {
    let mut options = OpenOptions::new();
    options.write(true).mode(0o600);
    options
}

/// An exclusive lock between processes, held until the value is dropped (or its process ends, however it does).
pub(crate) struct Lock(#[allow(dead_code, reason = "held, never read")] File);

/// Takes the lock file `name` in the state directory, waiting at most `timeout`.
pub(crate) fn lock(name: &str, timeout: Duration) -> Result<Lock, Error> {
    let path = ensure_directory()?.join(name);
    let file = private_file()
        .create(true)
        .truncate(false)
        .open(&path)
        .map_err(Error::io("open", &path))?;
    let deadline = Instant::now() + timeout;
    loop {
        match file.try_lock() {
            Ok(()) => return Ok(Lock(file)),
            Err(TryLockError::WouldBlock) if Instant::now() < deadline => {
                std::thread::sleep(Duration::from_millis(5));
            }
            Err(TryLockError::WouldBlock) => return Err(Error::Locked { path }),
            Err(TryLockError::Error(error)) => return Err(Error::io("lock", &path)(error)),
        }
    }
}

/// Makes sure that the state directory is there and can be written to.
pub(crate) fn probe() -> Result<(), String> {
    // Creating a directory would wait for a frozen disk even if it exists.
    let path = match directory() {
        path if path.is_dir() => path,
        _ => ensure_directory().map_err(|error| error.to_string())?,
    };
    crate::pg::thread::probe_disk(move || probe_at(&path).map_err(|error| error.to_string()))
}

/// Checks that `directory` takes a new file with content, and that Raft's log in it can be appended to. Calls nothing of
/// PostgreSQL, so it can run in a thread.
pub(crate) fn probe_at(directory: &Path) -> Result<(), Error> {
    let path = directory.join("probe");
    let mut file = private_file()
        .create(true)
        .truncate(true)
        .open(&path)
        .map_err(Error::io("create", &path))?;
    // A full disk still has room for an empty file.
    let written = file.write_all(&[0xA5; 8192]).map_err(Error::io("write", &path));
    let ignore_missing = |error: io::Error| match error.kind() {
        io::ErrorKind::NotFound => Ok(()),
        _ => Err(error),
    };
    fs::remove_file(&path)
        .or_else(ignore_missing)
        .map_err(Error::io("remove", &path))?;
    written?;
    let log = directory.join("consensus");
    let opened = OpenOptions::new().read(true).append(true).open(&log);
    opened
        .map(drop)
        .or_else(ignore_missing)
        .map_err(Error::io("open", &log))
}
