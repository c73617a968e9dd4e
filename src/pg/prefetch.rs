//! Asynchronous reads of pages: requests to the kernel, and the search for the pages that a key leads to.

pub(crate) mod btree;
pub(crate) mod routing;

use pgrx::pg_sys;

/// Asks the kernel to read a page, without waiting for it. False if it is in shared buffers already.
///
/// # Safety
/// The relation is open and locked.
pub(crate) unsafe fn request(relation: pg_sys::Relation, block: pg_sys::BlockNumber) -> bool {
    // SAFETY: the caller's promise; a block beyond the end is ignored or raises an error.
    unsafe { pg_sys::PrefetchBuffer(relation, pg_sys::ForkNumber::MAIN_FORKNUM, block).recent_buffer == 0 }
}

/// Opens a table or index for reading, locked until the end of the (sub)transaction. None if it is gone, or if the lock
/// would have to be waited for.
///
/// # Safety
/// In a transaction.
pub(crate) unsafe fn open_without_waiting(oid: pg_sys::Oid) -> Option<pg_sys::Relation> {
    // SAFETY: the caller's promise; locking an oid that is gone is harmless.
    unsafe {
        pg_sys::ConditionalLockRelationOid(oid, pg_sys::AccessShareLock as i32)
            .then(|| pg_sys::try_relation_open(oid, pg_sys::NoLock as i32))
            .filter(|relation| !relation.is_null())
    }
}

/// How many pages this process has had read from storage, with those that it only requested. Unlike the server's own
/// counters, this leaves out what the kernel had cached.
pub(crate) fn pages_from_storage() -> u64 {
    /// The unit of `ru_inblock`.
    const SECTOR_BYTES: u64 = 512;
    // SAFETY: all zeros is a valid `rusage`, and the call writes only to it.
    let usage = unsafe {
        let mut usage: libc::rusage = core::mem::zeroed();
        libc::getrusage(libc::RUSAGE_SELF, &mut usage);
        usage
    };
    u64::try_from(usage.ru_inblock).unwrap_or(0) / (u64::from(pg_sys::BLCKSZ) / SECTOR_BYTES)
}
