//! Replication slots of this server, beyond what SQL can do with them.

pub(crate) mod holders;
pub(crate) mod horizon;
pub(crate) mod logical;
pub(crate) mod physical;
pub(crate) mod view;

use std::cell::Cell;
use std::ffi::CString;

use pgrx::pg_sys;

use super::error::{Report, SqlResult};
use super::{bgworker, compat};

/// A slot's name as a C string.
pub(super) fn c_name(name: &str) -> SqlResult<CString> {
    CString::new(name).map_err(|error| report!(ERRCODE_INVALID_NAME, error.to_string()))
}

/// Invalidates a slot as the server does when `max_slot_wal_keep_size` is exceeded. It retains no more WAL or dead
/// tuples and is durably "lost", so a client gets an error. Fails, leaving the slot unchanged, if it is active or
/// missing.
pub(crate) fn invalidate(name: &str) -> SqlResult<()> {
    let c_name = c_name(name)?;
    let before = Cell::new(None);
    let ended = bgworker::catch(|| {
        // SAFETY: a worker without a slot acquires this one, so no other process changes it, then releases it and
        // recomputes what slots retain. The fields are those that InvalidatePossiblyObsoleteSlot (slot.c) sets. The
        // spinlock needs an inline function and is not taken: each field is one word, and readers see the slot as
        // invalid by the second write.
        unsafe {
            compat::slot_acquire(c_name.as_ptr());
            before.set(Some((*pg_sys::MyReplicationSlot).data));
            compat::mark_slot_lost(pg_sys::MyReplicationSlot);
            pg_sys::ReplicationSlotMarkDirty();
            pg_sys::ReplicationSlotSave();
            pg_sys::ReplicationSlotRelease();
            pg_sys::ReplicationSlotsComputeRequiredXmin(false);
            pg_sys::ReplicationSlotsComputeRequiredLSN();
        }
    });
    ended.map_err(|caught| {
        // SAFETY: a slot that was taken before the error is as it was again, as on disk (where there may have been no
        // room for it), and given back.
        unsafe {
            if let Some(slot) = pg_sys::MyReplicationSlot.as_mut() {
                if let Some(before) = before.get() {
                    slot.data = before;
                }
                pg_sys::ReplicationSlotRelease();
            }
        }
        Report::from(caught)
    })
}

/// Drops the slot that this session has just created, and may still hold. Raises on failure.
pub(crate) fn drop_created(name: &str) {
    let Ok(name) = c_name(name) else { return };
    // SAFETY: gives back the slot of this process, if any. The drop raises if another process has taken it since.
    unsafe {
        if !pg_sys::MyReplicationSlot.is_null() {
            pg_sys::ReplicationSlotRelease();
        }
        pg_sys::ReplicationSlotDrop(name.as_ptr(), true);
    }
}

/// The confirmed LSN of this walsender's slot.
pub(crate) fn own_confirmed() -> Option<u64> {
    // SAFETY: the slot of this process, whose position only this process changes.
    unsafe { pg_sys::MyReplicationSlot.as_ref() }.map(|slot| slot.data.confirmed_flush)
}

/// The name of the slot that this walsender reads from.
pub(crate) fn own_name() -> String {
    // SAFETY: as above; the name is zero-terminated.
    unsafe { pg_sys::MyReplicationSlot.as_ref() }
        .map(|slot| {
            // SAFETY: as above.
            unsafe { core::ffi::CStr::from_ptr(slot.data.name.data.as_ptr()) }
                .to_string_lossy()
                .into_owned()
        })
        .unwrap_or_default()
}

/// Whether this is a walsender with a slot that outlasts it, unlike that of a table copy.
pub(crate) fn streams_persistent() -> bool {
    // SAFETY: a variable of this process, and the slot that it has acquired.
    unsafe {
        let persistency = pg_sys::MyReplicationSlot
            .as_ref()
            .map(|slot| slot.data.persistency);
        pg_sys::am_walsender && persistency == Some(pg_sys::ReplicationSlotPersistency::RS_PERSISTENT)
    }
}
