//! The watch over free space. A restore shares its volumes with servers that run, and no estimate knows what the WAL will
//! write. So every wait and every loop of this program looks at them, and gives up at their [`floor`].

use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::{Mutex, MutexGuard, OnceLock, PoisonError};

use nix::sys::statvfs::statvfs;
use pg_ha_backup_policy::room::floor;
use pg_ha_host::server::LockLine;

use crate::error::{Error, Result};
use crate::progress::megabytes;

/// More would outrun most storage, and each needs up to 16 MB.
const MAX_THREADS: usize = 8;

struct Watch {
    /// The directories that this process fills. One that does not exist is not looked at.
    directories: Vec<PathBuf>,
    /// The device and the size of the WAL of each server that was running when the watch began.
    wal: Vec<(u64, u64)>,
    /// It stays, also when the failed step has removed its files.
    shortage: Option<Error>,
}

static WATCH: Mutex<Option<Watch>> = Mutex::new(None);

fn lock() -> MutexGuard<'static, Option<Watch>> {
    WATCH.lock().unwrap_or_else(PoisonError::into_inner)
}

/// The device of a path, through symbolic links.
pub(crate) fn device(path: &Path) -> Option<u64> {
    std::fs::metadata(path).ok().map(|found| found.dev())
}

/// The device and the size of a process's WAL, if it is a postmaster of this user.
fn wal_of(process: &std::fs::DirEntry) -> Option<(u64, u64)> {
    let data = process.path().join("cwd");
    if process.file_name() != *LockLine::Process.read(&data)? {
        return None;
    }
    let wal = data.join("pg_wal");
    let files = std::fs::read_dir(&wal).ok()?.flatten();
    let bytes = files.filter_map(|file| Some(file.metadata().ok()?.len())).sum();
    Some((device(&wal)?, bytes))
}

impl Watch {
    fn new() -> Watch {
        let processes = std::fs::read_dir("/proc").into_iter().flatten().flatten();
        Watch {
            directories: Vec::new(),
            wal: processes.filter_map(|process| wal_of(&process)).collect(),
            shortage: None,
        }
    }

    /// The error if the directory's volume cannot take so many more bytes.
    #[allow(clippy::useless_conversion, reason = "the types differ between platforms")]
    fn lack(&self, directory: &Path, bytes: u64) -> Option<Error> {
        let disk = statvfs(directory).ok()?;
        let free = u64::from(disk.blocks_available()) * u64::from(disk.fragment_size());
        let total = u64::from(disk.blocks()) * u64::from(disk.fragment_size());
        let own = device(directory)?;
        let wal = self.wal.iter().filter(|(device, _)| *device == own);
        let floor = floor(total, wal.map(|(_, bytes)| bytes).sum());
        if free >= bytes + floor {
            return None;
        }
        let needed = if bytes == 0 {
            "more".to_owned()
        } else {
            format!("about {}", megabytes(bytes + floor))
        };
        let error = Error::new(format!(
            "not enough space: the file system of \"{}\" has {} free, but a restore needs {needed}",
            directory.display(),
            megabytes(free)
        ));
        Some(error.hint(format!(
            "A restore leaves {} free there, so that servers can go on. Make room, or restore elsewhere.",
            megabytes(floor)
        )))
    }
}

/// The threads that may compress or unpack: one for each core, or for every second one on a host whose server runs.
pub(crate) fn threads() -> usize {
    static FOUND: OnceLock<usize> = OnceLock::new();
    *FOUND.get_or_init(|| {
        let cores = std::thread::available_parallelism().map_or(1, usize::from);
        let share = if Watch::new().wal.is_empty() {
            cores
        } else {
            cores / 2
        };
        share.clamp(1, MAX_THREADS)
    })
}

/// Fails unless a directory has room for so many bytes, and watches it from now on.
pub(crate) fn claim(directory: &Path, bytes: u64) -> Result<()> {
    let mut watch = lock();
    let watch = watch.get_or_insert_with(Watch::new);
    watch.directories.push(directory.to_owned());
    watch.shortage = watch.shortage.take().or_else(|| watch.lack(directory, bytes));
    watch.shortage.clone().map_or(Ok(()), Err)
}

/// Fails from the moment at which a watched volume is at its floor.
pub(crate) fn check() -> Result<()> {
    let mut watch = lock();
    let Some(watch) = watch.as_mut() else {
        return Ok(());
    };
    if watch.shortage.is_none() {
        watch.shortage = watch.directories.iter().find_map(|path| watch.lack(path, 0));
    }
    watch.shortage.clone().map_or(Ok(()), Err)
}

/// Ends the watch, after a last [`check`]. Its error is the cause of any other that the work has ended with.
pub(crate) fn release() -> Result<()> {
    let checked = check();
    lock().take();
    checked
}
