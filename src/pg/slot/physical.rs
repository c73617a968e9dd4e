//! Physical slots at a position that the controller chooses. Works without a database, also during recovery.

use std::ffi::CStr;

use pg_ha_failover::slots::physical::PhysicalSlot;
use pg_ha_model::Lsn;
use pgrx::pg_sys;

use crate::pg::compat::{self, slot};
use crate::pg::error::{Report, SqlResult};
use crate::pg::{bgworker, wal};

/// All persistent physical slots, except the server's own. An invalidated one has position 0.
pub(crate) fn physical_slots() -> Vec<PhysicalSlot> {
    // SAFETY: reads a setting.
    let entries = unsafe { pg_sys::max_replication_slots };
    let read = |index| {
        let mut name = pg_sys::NameData::default();
        // SAFETY: copies the name under the slots' lock.
        let in_use = unsafe { pg_sys::ReplicationSlotName(index, &mut name) };
        // SAFETY: the name is zero-terminated.
        let name = unsafe { CStr::from_ptr(name.data.as_ptr()) };
        (in_use && !slot::is_reserved(name.to_bytes()))
            .then(|| read(name))?
            .map(|(slot, _)| slot)
    };
    (0..entries).filter_map(read).collect()
}

/// A persistent physical slot, and whether the server has invalidated it.
fn read(name: &CStr) -> Option<(PhysicalSlot, bool)> {
    // SAFETY: looks the name up under the slots' lock; a slot's entry in shared memory is never freed. Each field that is
    // used is one word, so it is read whole without the spinlock.
    let (data, client) = unsafe {
        let slot = pg_sys::SearchNamedReplicationSlot(name.as_ptr(), true);
        if slot.is_null() {
            return None;
        }
        (
            std::ptr::read_volatile(&raw const (*slot).data),
            slot::client_of(slot),
        )
    };
    let persistent = data.persistency == pg_sys::ReplicationSlotPersistency::RS_PERSISTENT;
    let invalidated = slot::physical_slot_is_invalidated(&data);
    let slot = PhysicalSlot {
        name: name.to_string_lossy().into_owned(),
        restart: Lsn(if invalidated { 0 } else { data.restart_lsn }),
        active: client != 0,
        holds_rows: u32::from(data.xmin) != 0 || u32::from(data.catalog_xmin) != 0,
    };
    (persistent && data.database == pg_sys::InvalidOid).then_some((slot, invalidated))
}

/// Makes a physical slot without a client retain WAL from `position` (0: none) and no rows. Creates it if necessary.
pub(crate) fn set_position(name: &str, position: Lsn) -> SqlResult<()> {
    let c_name = super::c_name(name)?;
    let exists = match read(&c_name) {
        Some((slot, _)) if slot.restart == position && !slot.holds_rows => return Ok(()),
        Some((_, true)) => wal::drop_slot(name).map(|()| false)?,
        found => found.is_some(),
    };
    // SAFETY: this process owns the slot until it releases it, so no other process changes it; acquiring raises if a
    // client has it, and creating raises if the name is taken. Each field is one word, which readers see whole.
    let set = bgworker::catch(|| unsafe {
        if exists {
            compat::slot_acquire(c_name.as_ptr());
        } else {
            compat::create_physical_slot(c_name.as_ptr());
        }
        let own = pg_sys::MyReplicationSlot;
        let before = (*own).data.restart_lsn;
        (*own).data.restart_lsn = position.0;
        (*own).data.xmin = 0.into();
        (*own).data.catalog_xmin = 0.into();
        (*own).effective_xmin = 0.into();
        (*own).effective_catalog_xmin = 0.into();
        pg_sys::ReplicationSlotMarkDirty();
        // A step forward is saved by the next checkpoint: an older position only retains more.
        if before == 0 || position.0 < before {
            pg_sys::ReplicationSlotSave();
        }
        pg_sys::ReplicationSlotsComputeRequiredXmin(false);
        pg_sys::ReplicationSlotsComputeRequiredLSN();
        pg_sys::ReplicationSlotRelease();
    });
    set.map_err(|caught| {
        wal::release_after_error();
        Report::from(caught)
    })
}
