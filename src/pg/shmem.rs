//! Building blocks for data in shared memory: a pointer to an area, a value behind a lightweight lock, a byte buffer.

use std::cell::UnsafeCell;
use std::sync::atomic::{AtomicPtr, Ordering};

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

    pub(crate) fn get(&self) -> Option<&T> {
        // SAFETY: null, or valid by the contract of `set`.
        unsafe { self.0.load(Ordering::Acquire).as_ref() }
    }
}

/// A value in shared memory guarded by a lightweight lock of our tranche.
///
/// The closures run with the lock held and interrupts held off: no SPI, no network, no error may be raised in them.
#[repr(C)]
pub(crate) struct Guarded<T> {
    lock: AtomicPtr<pg_sys::LWLock>,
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
        let lock = self.lock.load(Ordering::Relaxed);
        // SAFETY: `lock` was set from GetNamedLWLockTranche before any process could see the area.
        unsafe { pg_sys::LWLockAcquire(lock, mode) };
        Held(lock)
    }
}

struct Held(*mut pg_sys::LWLock);

impl Drop for Held {
    fn drop(&mut self) {
        // An ERROR that unwinds through here was raised by someone else's code, and AbortTransaction releases all
        // lightweight locks after us: releasing twice would be an error of its own.
        // SAFETY: plain counters of this process; the lock is released only if this process holds it.
        unsafe {
            if pg_sys::InterruptHoldoffCount > 0 && pg_sys::LWLockHeldByMe(self.0) {
                pg_sys::LWLockRelease(self.0);
            }
        }
    }
}

impl<T> Guarded<T> {
    /// For `Area::attach_locks`: where the lock's address is kept.
    pub(crate) fn lock_slot(&self) -> &AtomicPtr<pg_sys::LWLock> {
        &self.lock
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
