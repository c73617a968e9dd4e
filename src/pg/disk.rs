//! The file systems of the data directory. Nothing here calls PostgreSQL, so it can run in a thread.

use std::ffi::CString;
use std::fs::{self, OpenOptions};
use std::io::{self, Write};
use std::mem::MaybeUninit;
use std::os::fd::AsRawFd;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::Path;

use pg_ha_failover::wal_space::Space;

/// More than the relation cache file, which a new session may have to write.
const PROBE_BYTES: usize = 256 * 1024;

/// The space of the file system that a path is on.
pub(crate) fn space(path: &Path) -> io::Result<Space> {
    let path = CString::new(path.as_os_str().as_bytes())?;
    let mut found = MaybeUninit::<libc::statvfs>::uninit();
    // SAFETY: the path is zero-terminated, and the structure is read only after the call has filled it.
    let found = unsafe {
        if libc::statvfs(path.as_ptr(), found.as_mut_ptr()) != 0 {
            return Err(io::Error::last_os_error());
        }
        found.assume_init()
    };
    let bytes = |blocks| u64::try_from(u128::from(blocks) * u128::from(found.f_frsize)).unwrap_or(u64::MAX);
    Ok(Space {
        free: bytes(found.f_bavail),
        total: bytes(found.f_blocks),
    })
}

/// The device of the file system that a path is on, through symbolic links.
pub(crate) fn device(path: &Path) -> Option<u64> {
    fs::metadata(path).ok().map(|found| found.dev())
}

/// Replaces a file by one that takes up so many bytes of the disk, or leaves it as it is.
pub(crate) fn allocate(path: &Path, bytes: u64) -> io::Result<()> {
    let temporary = path.with_extension("new");
    let mut options = OpenOptions::new();
    let file = options
        .write(true)
        .create(true)
        .truncate(true)
        .mode(0o600)
        .open(&temporary)?;
    // SAFETY: an open descriptor.
    match unsafe { libc::posix_fallocate(file.as_raw_fd(), 0, bytes.cast_signed()) } {
        0 => fs::rename(temporary, path),
        error => fs::remove_file(temporary).and(Err(io::Error::from_raw_os_error(error))),
    }
}

/// Checks that the directories of the tables and of the WAL take a new file with content.
pub(crate) fn probe(data_directory: &Path) -> Result<(), String> {
    ["base", "pg_wal"].into_iter().try_for_each(|name| {
        let directory = data_directory.join(name);
        write_temporary_file(&directory)
            .map_err(|error| format!("could not write to \"{}\": {error}", directory.display()))
    })
}

fn write_temporary_file(directory: &Path) -> io::Result<()> {
    // Backup tools skip names with this prefix.
    let path = directory.join("pgsql_tmp.pg_ha");
    let mut options = OpenOptions::new();
    let mut file = options
        .write(true)
        .create(true)
        .truncate(false)
        .mode(0o600)
        .open(&path)?;
    match fs::remove_file(&path) {
        // Another process probes at the same time.
        Err(error) if error.kind() == io::ErrorKind::NotFound => {}
        removed => removed?,
    }
    file.write_all(&vec![0xA5; PROBE_BYTES])
}
