//! The atomic and durable replacement of a file.

use std::fs::{self, File, OpenOptions};
use std::io;
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;

/// The mode of a file that only the server's user may read.
pub(crate) const PRIVATE: u32 = 0o600;
/// The mode of PostgreSQL's own files: the server's umask decides whether the group may read them.
pub(crate) const AS_DATA_FILES: u32 = 0o640;

/// Replaces a file by what `fill` writes into `temporary`. After a crash it has the old content or the new.
pub(crate) fn replace<R>(
    path: &Path,
    temporary: &Path,
    mode: u32,
    fill: impl FnOnce(&mut File) -> io::Result<R>,
) -> io::Result<R> {
    match fs::remove_file(temporary) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
        _ => {}
    }
    let mut file = OpenOptions::new()
        .write(true)
        .create_new(true)
        .mode(mode)
        .open(temporary)?;
    let result = fill(&mut file)?;
    file.sync_all()?;
    fs::rename(temporary, path)?;
    if let Some(directory) = path.parent() {
        File::open(directory)?.sync_all()?;
    }
    Ok(result)
}
