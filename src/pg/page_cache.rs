//! The kernel's page cache: which pages of a file it has, and how much memory it may use.

use std::fs::{self, File};
use std::io;
use std::ops::Range;
use std::os::fd::AsRawFd;
use std::path::Path;

use super::pages::PAGE_BYTES;

/// For each of the server's pages in a file, whether the kernel has all of it.
pub(crate) fn cached_pages(file: &File) -> io::Result<Vec<bool>> {
    let length = file.metadata()?.len() as usize / PAGE_BYTES * PAGE_BYTES;
    if length == 0 {
        return Ok(Vec::new());
    }
    // SAFETY: the mapping is never read, so the file may shrink meanwhile. The vector has a byte for each of its pages.
    let (resident, size) = unsafe {
        let size = libc::sysconf(libc::_SC_PAGESIZE) as usize;
        let mut resident = vec![0_u8; length.div_ceil(size)];
        let start = libc::mmap(
            std::ptr::null_mut(),
            length,
            libc::PROT_NONE,
            libc::MAP_SHARED,
            file.as_raw_fd(),
            0,
        );
        if start == libc::MAP_FAILED {
            return Err(io::Error::last_os_error());
        }
        // After a failure no page counts as cached.
        libc::mincore(start, length, resident.as_mut_ptr());
        libc::munmap(start, length);
        (resident, size)
    };
    let is_cached = |start: usize| {
        let parts = &resident[start / size..(start + PAGE_BYTES).div_ceil(size)];
        parts.iter().all(|part| part & 1 != 0)
    };
    Ok((0..length).step_by(PAGE_BYTES).map(is_cached).collect())
}

/// Asks the kernel to read pages of a file, and does not wait for them.
pub(crate) fn read_ahead(file: &File, pages: &Range<u32>) {
    let [start, length] =
        [pages.start, pages.end - pages.start].map(|count| i64::from(count) * PAGE_BYTES as i64);
    // SAFETY: only advice, about an open file.
    unsafe { libc::posix_fadvise(file.as_raw_fd(), start, length, libc::POSIX_FADV_WILLNEED) };
}

/// The machine's memory, or the least limit of this process's control groups.
pub(crate) fn memory() -> u64 {
    // SAFETY: reads two constants of the system.
    let [pages, size] =
        [libc::_SC_PHYS_PAGES, libc::_SC_PAGESIZE].map(|name| unsafe { libc::sysconf(name) } as u64);
    let groups = fs::read_to_string("/proc/self/cgroup").unwrap_or_default();
    let mut least = pages.saturating_mul(size);
    for (controllers, group) in groups
        .lines()
        .filter_map(|line| line.split_once(':')?.1.split_once(":/"))
    {
        let (root, files): (&str, &[&str]) = match controllers {
            "" => ("/sys/fs/cgroup", &["memory.max", "memory.high"]),
            "memory" => ("/sys/fs/cgroup/memory", &["memory.limit_in_bytes"]),
            _ => continue,
        };
        let directories = Path::new(group)
            .ancestors()
            .map(|group| Path::new(root).join(group));
        let paths = directories.flat_map(|directory| files.iter().map(move |file| directory.join(file)));
        let limits = paths.filter_map(|path| fs::read_to_string(path).ok()?.trim().parse().ok());
        least = limits.fold(least, u64::min);
    }
    least
}
