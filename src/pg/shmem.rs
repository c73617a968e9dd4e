//! Building blocks for data in shared memory: pointers to an area and to an array, a value behind a lightweight lock, a
//! byte buffer.

use std::cell::UnsafeCell;
use std::sync::atomic::{AtomicPtr, AtomicUsize, Ordering};

use pgrx::pg_sys;

/// This process's pointer to an area of shared memory.
pub(crate) struct AreaPointer<T>(AtomicPtr<T>);

impl<T: Sync> AreaPointer<T> {
    pub(crate) const fn null() -> Self {
        Self(AtomicPtr::new(core::ptr::null_mut()))
    }

    /// # Safety
    /// `area` points to an initialized `T` that stays mapped for as long as this process uses it.
    pub(crate) unsafe fn set(&self, area: *mut T) {
        self.0.store(area, Ordering::Release);
    }

    /// For when the area is about to be unmapped.
    pub(crate) fn clear(&self) {
        self.0.store(core::ptr::null_mut(), Ordering::Release);
    }

    pub(crate) fn get(&self) -> Option<&T> {
        // SAFETY: null, or valid by the contract of `set`.
        unsafe { self.0.load(Ordering::Acquire).as_ref() }
    }
}

/// This process's pointer to an array in shared memory.
pub(crate) struct AreaArray<T> {
    start: AtomicPtr<T>,
    length: AtomicUsize,
}

impl<T: Sync> AreaArray<T> {
    pub(crate) const fn null() -> Self {
        Self {
            start: AtomicPtr::new(core::ptr::null_mut()),
            length: AtomicUsize::new(0),
        }
    }

    /// # Safety
    /// `start` points to `length` values that stay mapped for as long as this process uses them. Each is valid, and all
    /// zero bytes is a valid value too.
    pub(crate) unsafe fn set(&self, start: *mut T, length: usize) {
        self.start.store(start, Ordering::Relaxed);
        self.length.store(length, Ordering::Release);
    }

    fn pointer(&self, index: usize) -> Option<*mut T> {
        (index < self.length.load(Ordering::Acquire))
            .then(|| self.start.load(Ordering::Relaxed).wrapping_add(index))
    }

    pub(crate) fn get(&self, index: usize) -> Option<&T> {
        // SAFETY: within the array, and valid by the contract of `set`.
        self.pointer(index).map(|value| unsafe { &*value })
    }

    /// Sets a value to all zero bytes. No process may be using it.
    pub(crate) fn zeroed(&self, index: usize) -> Option<&T> {
        // SAFETY: within the array, and the result is valid by the contract of `set`.
        unsafe { core::ptr::write_bytes(self.pointer(index)?, 0, 1) };
        self.get(index)
    }
}

/// The lightweight locks of our tranche.
static LOCKS: AtomicPtr<pg_sys::LWLockPadded> = AtomicPtr::new(core::ptr::null_mut());

/// How many locks the tranche has.
pub(crate) const LOCK_COUNT: usize = 10;

/// # Safety
/// `locks` points to [`LOCK_COUNT`] initialized locks that stay mapped for as long as this process uses them.
pub(crate) unsafe fn set_locks(locks: *mut pg_sys::LWLockPadded) {
    LOCKS.store(locks, Ordering::Release);
}

/// A value in shared memory guarded by a lightweight lock of our tranche.
///
/// The closures run with the lock held and interrupts held off: no SPI, no network, no error may be raised in them.
#[repr(C)]
pub(crate) struct Guarded<T> {
    /// The number of its lock.
    lock: AtomicUsize,
    value: UnsafeCell<T>,
}

// SAFETY: the value is reached only through the lightweight lock; T is plain data that lives in shared memory.
unsafe impl<T: Send> Sync for Guarded<T> {}

impl<T> Guarded<T> {
    /// Reads under the shared lock.
    pub(crate) fn read<R>(&self, f: impl FnOnce(&T) -> R) -> R {
        let _held = self.acquire(pg_sys::LWLockMode::LW_SHARED);
        // SAFETY: the shared lock excludes writers for as long as `_held` lives.
        f(unsafe { &*self.value.get() })
    }

    /// Changes under the exclusive lock.
    pub(crate) fn write<R>(&self, f: impl FnOnce(&mut T) -> R) -> R {
        let _held = self.acquire(pg_sys::LWLockMode::LW_EXCLUSIVE);
        // SAFETY: the exclusive lock excludes every other reader and writer for as long as `_held` lives.
        f(unsafe { &mut *self.value.get() })
    }

    fn acquire(&self, mode: pg_sys::LWLockMode::Type) -> Held {
        Held::acquire(self.lock.load(Ordering::Relaxed), mode)
    }
}

// Declared here to be called without pgrx's guard, since each commit reads a guarded value. They raise only for a lock that is
// not held, and beyond 200 held ones.
unsafe extern "C-unwind" {
    pub(super) fn LWLockAcquire(lock: *mut pg_sys::LWLock, mode: pg_sys::LWLockMode::Type) -> bool;
    fn LWLockHeldByMe(lock: *mut pg_sys::LWLock) -> bool;
    pub(super) fn LWLockRelease(lock: *mut pg_sys::LWLock);
}

struct Held(*mut pg_sys::LWLock);

impl Held {
    #[inline(never)]
    fn acquire(number: usize, mode: pg_sys::LWLockMode::Type) -> Held {
        super::thread::assert_main();
        // SAFETY: the locks were set before any process could see a guarded value, and the number is within them.
        let lock = unsafe { &raw mut (*LOCKS.load(Ordering::Acquire).add(number % LOCK_COUNT)).lock };
        // SAFETY: an initialized lock.
        unsafe { LWLockAcquire(lock, mode) };
        Held(lock)
    }
}

impl Drop for Held {
    #[inline(never)]
    fn drop(&mut self) {
        // An ERROR that unwinds through here was raised by someone else's code, and AbortTransaction releases all
        // lightweight locks after us: releasing twice would be an error of its own.
        // SAFETY: plain counters of this process; the lock is released only if this process holds it.
        unsafe {
            if pg_sys::InterruptHoldoffCount > 0 && LWLockHeldByMe(self.0) {
                LWLockRelease(self.0);
            }
        }
    }
}

impl<T> Guarded<T> {
    /// Chooses its lock, before any process uses the value.
    pub(crate) fn assign_lock(&self, number: usize) {
        self.lock.store(number, Ordering::Relaxed);
    }
}

/// The bytes of a mailbox. The process that owns its state (see `shmem::mailbox`) has exclusive access.
#[repr(C)]
pub(crate) struct MailboxContent<const N: usize>(UnsafeCell<[u8; N]>);

// SAFETY: the mailbox's state passes the bytes between processes with release and acquire; only the current owner
// touches them.
unsafe impl<const N: usize> Sync for MailboxContent<N> {}

impl<const N: usize> MailboxContent<N> {
    /// Copies `bytes` in; false if they do not fit. Only for the mailbox's owner.
    pub(crate) fn put(&self, bytes: &[u8]) -> bool {
        if bytes.len() > N {
            return false;
        }
        // SAFETY: checked to fit; the caller has exclusive access to the buffer, which therefore cannot overlap the
        // shared slice `bytes`.
        unsafe { core::ptr::copy_nonoverlapping(bytes.as_ptr(), self.0.get().cast(), bytes.len()) };
        true
    }

    /// A copy of the first `length` bytes. Only for the mailbox's owner.
    pub(crate) fn get(&self, length: usize) -> Vec<u8> {
        let length = length.min(N);
        let mut bytes = vec![0; length];
        // SAFETY: as above; `bytes` has room.
        unsafe { core::ptr::copy_nonoverlapping(self.0.get().cast(), bytes.as_mut_ptr(), length) };
        bytes
    }
}
