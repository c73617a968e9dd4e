//! The slots that retain WAL, of any kind, read from shared memory.

use std::ffi::CStr;

use pg_ha_model::Lsn;
use pgrx::pg_sys;

use crate::pg::compat::slot;

/// A slot that has not lost its WAL.
#[derive(Debug, Clone)]
pub(crate) struct Holder {
    pub(crate) name: String,
    pub(crate) restart: Lsn,
    pub(crate) reader: Option<i32>,
    /// It goes away with its reader.
    pub(crate) temporary: bool,
    /// It uses pg_ha's output plugin.
    pub(crate) has_subscriber: bool,
}

pub(crate) fn all() -> Vec<Holder> {
    (0..slot::capacity()).filter_map(read).collect()
}

fn read(index: i32) -> Option<Holder> {
    let mut name = pg_sys::NameData::default();
    // SAFETY: both calls take the slots' lock, and a slot's entry in shared memory is never freed. Each number that is
    // used is one word, so it is read whole without the spinlock.
    let (data, reader) = unsafe {
        if !pg_sys::ReplicationSlotName(index, &mut name) {
            return None;
        }
        let slot = pg_sys::SearchNamedReplicationSlot(name.data.as_ptr(), true);
        if slot.is_null() {
            return None;
        }
        (
            std::ptr::read_volatile(&raw const (*slot).data),
            slot::client_of(slot),
        )
    };
    // SAFETY: the server pads names with zeros, and these are copies that nothing changes.
    let [name, plugin] = [&name, &data.plugin].map(|name| unsafe { CStr::from_ptr(name.data.as_ptr()) });
    let is_valid = if data.database == pg_sys::InvalidOid {
        data.restart_lsn != 0 && !slot::physical_slot_is_invalidated(&data)
    } else {
        slot::slot_is_valid(&data)
    };
    is_valid.then(|| Holder {
        name: name.to_string_lossy().into_owned(),
        restart: Lsn(data.restart_lsn),
        reader: (reader != 0).then_some(reader),
        temporary: data.persistency != pg_sys::ReplicationSlotPersistency::RS_PERSISTENT,
        has_subscriber: plugin == c"pg_ha",
    })
}
