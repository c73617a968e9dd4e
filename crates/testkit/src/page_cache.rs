//! The kernel's page cache: evicts single files from it, so that a server must read them from the disk.

use std::fs::File;
use std::path::Path;

use anyhow::{Context, Result};
use nix::fcntl::{PosixFadviseAdvice, posix_fadvise};

/// Writes a file out and drops its cached pages. Other files stay cached.
pub fn evict(path: &Path) -> Result<()> {
    let file = File::open(path).with_context(|| format!("cannot open {}", path.display()))?;
    file.sync_data()?;
    Ok(posix_fadvise(
        &file,
        0,
        0,
        PosixFadviseAdvice::POSIX_FADV_DONTNEED,
    )?)
}

/// The bytes that a process has had read from storage so far.
pub fn bytes_read(pid: u32) -> Result<u64> {
    let counters = std::fs::read_to_string(format!("/proc/{pid}/io"))?;
    let value = counters
        .lines()
        .find_map(|line| line.strip_prefix("read_bytes: "));
    Ok(value.context("the kernel does not count reads")?.parse()?)
}
