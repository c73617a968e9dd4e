//! Replication slot differences between PostgreSQL 15 and 19.

use pgrx::pg_sys;

/// Creates and acquires an ephemeral slot, which is dropped on release unless it is persisted.
///
/// # Safety
/// In a process with access to shared memory and without a slot; `name` is zero-terminated.
pub(crate) unsafe fn create_ephemeral_slot(name: *const core::ffi::c_char, two_phase: bool) {
    let persistency = pg_sys::ReplicationSlotPersistency::RS_EPHEMERAL;
    #[cfg(any(feature = "pg15", feature = "pg16"))]
    // SAFETY: the name outlives the call, and no other slot is held.
    unsafe {
        pg_sys::ReplicationSlotCreate(name, true, persistency, two_phase);
    }
    #[cfg(any(feature = "pg17", feature = "pg18"))]
    // SAFETY: the name outlives the call, and no other slot is held.
    unsafe {
        pg_sys::ReplicationSlotCreate(name, true, persistency, two_phase, false, false);
    }
    #[cfg(not(any(feature = "pg15", feature = "pg16", feature = "pg17", feature = "pg18")))]
    // SAFETY: the name outlives the call, and no other slot is held.
    unsafe {
        pg_sys::ReplicationSlotCreate(name, true, persistency, two_phase, false, false, false);
    }
}

/// Whether a slot still keeps what its reader needs.
pub(crate) fn slot_is_valid(data: &pg_sys::ReplicationSlotPersistentData) -> bool {
    #[cfg(feature = "pg15")]
    let lost = data.invalidated_at != 0;
    #[cfg(not(feature = "pg15"))]
    let lost = data.invalidated != pg_sys::ReplicationSlotInvalidationCause::RS_INVAL_NONE;
    !lost && data.restart_lsn != 0
}

/// The slot's `failover` flag; false on versions without it.
pub(crate) fn slot_wants_failover(data: &pg_sys::ReplicationSlotPersistentData) -> bool {
    #[cfg(any(feature = "pg15", feature = "pg16"))]
    {
        let _ = data;
        false
    }
    #[cfg(not(any(feature = "pg15", feature = "pg16")))]
    {
        data.failover
    }
}

/// Whether the slot is marked as a copy of a primary's.
pub(crate) fn slot_is_synced(data: &pg_sys::ReplicationSlotPersistentData) -> bool {
    #[cfg(any(feature = "pg15", feature = "pg16"))]
    {
        let _ = data;
        false
    }
    #[cfg(any(feature = "pg17", feature = "pg18"))]
    {
        data.synced != 0
    }
    #[cfg(not(any(feature = "pg15", feature = "pg16", feature = "pg17", feature = "pg18")))]
    {
        data.synced
    }
}

/// Sets the `synced` flag on versions that have it. A synced slot cannot be read or dropped during recovery.
pub(crate) fn set_synced(data: &mut pg_sys::ReplicationSlotPersistentData, copied: bool, failover: bool) {
    #[cfg(any(feature = "pg15", feature = "pg16"))]
    let _ = (data, copied, failover);
    #[cfg(any(feature = "pg17", feature = "pg18"))]
    {
        data.synced = core::ffi::c_char::from(copied);
        data.failover = failover;
    }
    #[cfg(not(any(feature = "pg15", feature = "pg16", feature = "pg17", feature = "pg18")))]
    {
        data.synced = copied;
        data.failover = failover;
    }
}

/// Whether the server has invalidated a physical slot. On 15 the next client makes such a slot valid again.
pub(crate) fn physical_slot_is_invalidated(data: &pg_sys::ReplicationSlotPersistentData) -> bool {
    #[cfg(feature = "pg15")]
    {
        data.invalidated_at != 0 && data.restart_lsn == 0
    }
    #[cfg(not(feature = "pg15"))]
    {
        data.invalidated != pg_sys::ReplicationSlotInvalidationCause::RS_INVAL_NONE
    }
}

/// The process id of a slot's client, or 0.
///
/// # Safety
/// `slot` points into the server's array of slots.
pub(crate) unsafe fn client_of(slot: *const pg_sys::ReplicationSlot) -> i32 {
    #[cfg(any(feature = "pg15", feature = "pg16", feature = "pg17", feature = "pg18"))]
    // SAFETY: one word, which is read whole without the spinlock.
    unsafe {
        (&raw const (*slot).active_pid).read_volatile()
    }
    #[cfg(not(any(feature = "pg15", feature = "pg16", feature = "pg17", feature = "pg18")))]
    // SAFETY: two such words. A number that is not negative is an index into the array of processes, and a process
    // releases its slot before its entry there.
    unsafe {
        usize::try_from((&raw const (*slot).active_proc).read_volatile()).map_or(0, |number| {
            (&raw const (*(*pg_sys::ProcGlobal).allProcs.add(number)).pid).read_volatile()
        })
    }
}

/// The length of the server's array of slots. From 19 on it ends with those of `REPACK (CONCURRENTLY)`.
pub(crate) fn capacity() -> i32 {
    // SAFETY: settings that are fixed while the server runs.
    unsafe {
        #[cfg(any(feature = "pg15", feature = "pg16", feature = "pg17", feature = "pg18"))]
        return pg_sys::max_replication_slots;
        #[cfg(not(any(feature = "pg15", feature = "pg16", feature = "pg17", feature = "pg18")))]
        return pg_sys::max_replication_slots + pg_sys::max_repack_replication_slots;
    }
}

/// The physical slot that the server itself keeps for subscriptions with `retain_dead_tuples`, from 19 on.
pub(crate) const RESERVED: &str = "pg_conflict_detection";

/// Whether this is the slot [`RESERVED`].
pub(crate) fn is_reserved(name: &[u8]) -> bool {
    cfg!(not(any(
        feature = "pg15",
        feature = "pg16",
        feature = "pg17",
        feature = "pg18"
    ))) && name == RESERVED.as_bytes()
}
