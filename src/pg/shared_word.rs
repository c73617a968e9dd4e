//! A shared word: one atomic number in a page that other programs, such as the router, can map.
//!
//! The postmaster makes the page, so its children have nothing to open. It is not a file on disk, where a write could block
//! or fail.

use std::ffi::CStr;
use std::fs::File;
use std::io::Write;
use std::os::fd::{AsRawFd, FromRawFd};
use std::ptr::null_mut;
use std::sync::OnceLock;
use std::sync::atomic::AtomicU64;

pub(crate) struct SharedWord {
    name: &'static CStr,
    page: OnceLock<Option<(File, &'static AtomicU64)>>,
}

impl SharedWord {
    /// The name appears in `/proc`.
    pub(crate) const fn new(name: &'static CStr) -> SharedWord {
        SharedWord {
            name,
            page: OnceLock::new(),
        }
    }

    /// Called in the postmaster. The page and its value outlive a crash reset.
    pub(crate) fn get_or_create(&self) -> Option<&'static AtomicU64> {
        Some(self.page.get_or_init(|| create(self.name)).as_ref()?.1)
    }

    /// None if the system has refused a page.
    pub(crate) fn get(&self) -> Option<&'static AtomicU64> {
        Some(self.page.get()?.as_ref()?.1)
    }

    /// Where a program of the same user finds the page while this process lives.
    pub(crate) fn path(&self) -> Option<String> {
        let (file, _) = self.page.get()?.as_ref()?;
        Some(format!("/proc/{}/fd/{}", std::process::id(), file.as_raw_fd()))
    }
}

fn create(name: &CStr) -> Option<(File, &'static AtomicU64)> {
    const LENGTH: usize = size_of::<AtomicU64>();
    // SAFETY: the new descriptor has no other owner. The mapping is aligned, lies within the file and is never removed.
    unsafe {
        let descriptor = libc::memfd_create(name.as_ptr(), libc::MFD_CLOEXEC);
        let mut file = (descriptor >= 0).then(|| File::from_raw_fd(descriptor))?;
        file.write_all(&[0; LENGTH]).ok()?;
        let access = libc::PROT_READ | libc::PROT_WRITE;
        let page = libc::mmap(null_mut(), LENGTH, access, libc::MAP_SHARED, descriptor, 0);
        (page != libc::MAP_FAILED).then(|| (file, AtomicU64::from_ptr(page.cast())))
    }
}
