//! The system interfaces for which the router's libraries have no safe form.
#![allow(unsafe_code)]

use std::fs::File;
use std::io;
use std::os::fd::{AsRawFd, FromRawFd, OwnedFd, RawFd};
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::SeqCst;

use nix::libc;

const WORD: usize = size_of::<AtomicU64>();

/// The first word of a file that other processes have mapped, and that none shortens.
pub(crate) struct SharedWord(*mut libc::c_void);

// SAFETY: a mapping belongs to no thread.
unsafe impl Send for SharedWord {}

impl SharedWord {
    pub(crate) fn open(path: &str) -> io::Result<SharedWord> {
        // An atomic load may need a writable page.
        let file = File::options().read(true).write(true).open(path)?;
        if file.metadata()?.len() != WORD as u64 {
            return Err(io::ErrorKind::InvalidData.into());
        }
        let access = libc::PROT_READ | libc::PROT_WRITE;
        // SAFETY: a new mapping, at an address that the system chooses.
        let page = unsafe {
            libc::mmap(
                std::ptr::null_mut(),
                WORD,
                access,
                libc::MAP_SHARED,
                file.as_raw_fd(),
                0,
            )
        };
        if page == libc::MAP_FAILED {
            return Err(io::Error::last_os_error());
        }
        Ok(SharedWord(page))
    }

    pub(crate) fn load(&self) -> u64 {
        // SAFETY: the page is aligned and mapped until the drop, and all processes access the word atomically.
        unsafe { AtomicU64::from_ptr(self.0.cast()) }.load(SeqCst)
    }
}

impl Drop for SharedWord {
    fn drop(&mut self) {
        // SAFETY: this value's own mapping, to which no reference is left.
        unsafe { libc::munmap(self.0, WORD) };
    }
}

/// A descriptor that becomes readable when a process exits. Linux has it from 5.3 on.
pub(crate) fn process_descriptor(pid: i32) -> io::Result<OwnedFd> {
    // SAFETY: the call takes no pointer, and its descriptor has no other owner.
    unsafe {
        match libc::syscall(libc::SYS_pidfd_open, pid, 0) {
            ..0 => Err(io::Error::last_os_error()),
            descriptor => Ok(OwnedFd::from_raw_fd(descriptor as RawFd)),
        }
    }
}

/// Takes a descriptor that this process has inherited, if that is a listening socket. Called before the process has made one.
pub(crate) fn inherited_listener(descriptor: RawFd) -> Option<OwnedFd> {
    let mut listens: libc::c_int = 0;
    let mut length = size_of::<libc::c_int>() as libc::socklen_t;
    // SAFETY: the call writes one integer, and fails for a number that is no socket's. Nothing else in the process owns a
    // listening socket yet.
    unsafe {
        let result = libc::getsockopt(
            descriptor,
            libc::SOL_SOCKET,
            libc::SO_ACCEPTCONN,
            (&raw mut listens).cast(),
            &raw mut length,
        );
        (result == 0 && listens != 0).then(|| OwnedFd::from_raw_fd(descriptor))
    }
}

/// Milliseconds of `CLOCK_BOOTTIME`, the clock of the server's lease.
pub(crate) fn boottime_ms() -> u64 {
    // SAFETY: the structure consists of integers, and the call writes nothing else.
    let time = unsafe {
        let mut time: libc::timespec = std::mem::zeroed();
        libc::clock_gettime(libc::CLOCK_BOOTTIME, &raw mut time);
        time
    };
    time.tv_sec.unsigned_abs() * 1000 + time.tv_nsec.unsigned_abs() / 1_000_000
}
