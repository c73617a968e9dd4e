//! Makes every process notice a catalog xmin that has moved back.
//!
//! A process caches the horizon below which it prunes, and assumes that it only advances. A session of a standby that
//! computed it before a slot was copied there would, after a promotion, prune catalog rows that the slot needs.

use pgrx::prelude::*;

/// The system cache whose invalidation carries the news. A process reads that before it opens a catalog.
const CARRIER: pg_sys::SysCacheIdentifier::Type = pg_sys::SysCacheIdentifier::REPLORIGIDENT;

/// Called once, when the library is preloaded.
pub(crate) fn register() {
    // SAFETY: adds to a static array that all processes inherit. The callback needs no argument.
    unsafe { pg_sys::CacheRegisterSyscacheCallback(CARRIER as _, Some(recompute), pg_sys::Datum::from(0)) };
}

/// Puts the slots' lowered catalog xmin into effect.
pub(super) fn lower() {
    let message = pg_sys::SharedInvalidationMessage {
        cc: pg_sys::SharedInvalCatcacheMsg {
            id: CARRIER as i8,
            dbId: pg_sys::InvalidOid,
            hashValue: 0,
        },
    };
    // SAFETY: both need only shared memory, and take their own locks. A needless invalidation is harmless.
    unsafe {
        pg_sys::ReplicationSlotsComputeRequiredXmin(false);
        pg_sys::SendSharedInvalidMessages(&message, 1);
    }
}

#[pg_guard]
extern "C-unwind" fn recompute(_argument: pg_sys::Datum, _cache: i32, _hash: u32) {
    // SAFETY: a process that reads invalidations is in the process array, and does not hold its lock. Without a relation
    // this reads no catalog. It replaces the cached horizons.
    unsafe { pg_sys::GetOldestNonRemovableTransactionId(std::ptr::null_mut()) };
}
