//! Replication slot differences between PostgreSQL 15 and 18.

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
    #[cfg(not(any(feature = "pg15", feature = "pg16")))]
    // SAFETY: the name outlives the call, and no other slot is held.
    unsafe {
        pg_sys::ReplicationSlotCreate(name, true, persistency, two_phase, false, false);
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
    #[cfg(not(any(feature = "pg15", feature = "pg16")))]
    {
        data.synced != 0
    }
}

/// Sets the `synced` flag on versions that have it. A synced slot cannot be read or dropped during recovery.
pub(crate) fn set_synced(data: &mut pg_sys::ReplicationSlotPersistentData, copied: bool, failover: bool) {
    #[cfg(any(feature = "pg15", feature = "pg16"))]
    let _ = (data, copied, failover);
    #[cfg(not(any(feature = "pg15", feature = "pg16")))]
    {
        data.synced = core::ffi::c_char::from(copied);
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
