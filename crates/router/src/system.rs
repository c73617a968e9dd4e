//! The system interfaces that the router's libraries lack, or have in no safe form.
#![allow(unsafe_code)]

use std::ffi::{c_int, c_void};
use std::fs::{self, File};
use std::io;
use std::os::fd::{AsRawFd, FromRawFd, OwnedFd, RawFd};
use std::path::Path;
use std::ptr::null_mut;
use std::sync::LazyLock;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::SeqCst;

use foreign_types::ForeignTypeRef;
use nix::libc;
use nix::sys::resource::{Resource, getrlimit};
use openssl::nid::Nid;
use openssl::x509::X509Ref;

const WORD: usize = size_of::<AtomicU64>();

unsafe extern "C" {
    fn X509_get_signature_info(
        certificate: *mut c_void,
        digest: *mut c_int,
        key: *mut c_int,
        bits: *mut c_int,
        flags: *mut u32,
    ) -> c_int;
}

/// The hash function of a certificate's signature. RSASSA-PSS names it only in its parameters.
pub(crate) fn signature_digest(certificate: &X509Ref) -> Option<Nid> {
    let mut digest = 0;
    let certificate = certificate.as_ptr().cast();
    // SAFETY: a live certificate. OpenSSL skips the results whose pointers are null.
    let is_known =
        unsafe { X509_get_signature_info(certificate, &mut digest, null_mut(), null_mut(), null_mut()) };
    (is_known == 1).then(|| Nid::from_raw(digest))
}

/// The memory of the host, or else the lowest limit of the process and of its control groups.
pub(crate) fn memory_size() -> usize {
    static HOST: LazyLock<u64> = LazyLock::new(|| {
        let own = fs::read_to_string("/proc/self/cgroup").unwrap_or_default();
        let mut size = nix::sys::sysinfo::sysinfo().map_or(0, |info| info.ram_total());
        for (controller, path) in own
            .lines()
            .filter_map(|line| line.split_once(':')?.1.split_once(':'))
        {
            let group = format!("/sys/fs/cgroup/{controller}{path}");
            let files = Path::new(&group)
                .ancestors()
                .flat_map(|it| ["memory.max", "memory.limit_in_bytes"].map(|name| it.join(name)));
            size = files
                .filter_map(|file| fs::read_to_string(file).ok()?.trim().parse().ok())
                .fold(size, u64::min);
        }
        size
    });
    let limits = [Resource::RLIMIT_AS, Resource::RLIMIT_DATA]
        .into_iter()
        .flat_map(getrlimit);
    limits.map(|(soft, _)| soft).fold(*HOST, u64::min) as usize
}

/// glibc reserves 64 MB of addresses for each thread that allocates, which would use up a limit on them.
pub(crate) fn save_addresses() {
    #[cfg(target_env = "gnu")]
    if getrlimit(Resource::RLIMIT_AS).is_ok_and(|(soft, _)| soft != libc::RLIM_INFINITY) {
        // SAFETY: it takes no pointer, and may be called at any time.
        unsafe { libc::mallopt(libc::M_ARENA_MAX, 1) };
    }
}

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
