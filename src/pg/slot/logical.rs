//! Logical slots as the controller sees them: those of a primary, and a standby's copies of them. Works in a process
//! without a database, also during recovery.
//!
//! Before 17, PostgreSQL cannot synchronize a logical slot to a standby. So the copy's fields are set here, as
//! slotsync.c does. The caller ensures that everything needed for decoding is present.

use std::ffi::{CStr, CString};

pub(crate) use pg_ha_failover::slots::LogicalSlot;
use pg_ha_failover::slots::{SlotPosition, precedes};
use pg_ha_model::Lsn;
use pgrx::pg_sys;

use crate::pg::compat::{self, slot};
use crate::pg::error::{Report, SqlResult};
use crate::pg::{bgworker, wal};

/// All persistent logical slots.
pub(crate) fn logical_slots() -> Vec<LogicalSlot> {
    let mut found = Vec::new();
    // SAFETY: reads a setting.
    let max_slots = unsafe { pg_sys::max_replication_slots };
    for index in 0..max_slots {
        let mut name = pg_sys::NameData::default();
        // SAFETY: copies the name under the slots' lock; a slot's entry in shared memory is never freed.
        let slot = unsafe {
            if !pg_sys::ReplicationSlotName(index, &mut name) {
                continue;
            }
            pg_sys::SearchNamedReplicationSlot(name.data.as_ptr(), true)
        };
        found.extend(read(slot));
    }
    found
}

/// Reads one slot. None for physical and non-persistent slots, or if it changes too fast to be read now.
fn read(slot: *const pg_sys::ReplicationSlot) -> Option<LogicalSlot> {
    if slot.is_null() {
        return None;
    }
    // Its spinlock needs an inline function. A slot changes rarely and quickly, so two equal reads are consistent.
    let copied = || {
        // SAFETY: plain words in shared memory.
        unsafe { std::ptr::read_volatile(&raw const (*slot).data) }
    };
    let to_slot = |data: &pg_sys::ReplicationSlotPersistentData| LogicalSlot {
        name: text(&data.name),
        plugin: text(&data.plugin),
        database: data.database.to_u32(),
        position: SlotPosition {
            restart: Lsn(data.restart_lsn),
            confirmed: Lsn(data.confirmed_flush),
            catalog_xmin: data.catalog_xmin.into(),
        },
        two_phase: data.two_phase,
        two_phase_at: data.two_phase_at,
        failover: slot::slot_wants_failover(data),
        synced: slot::slot_is_synced(data),
        valid: slot::slot_is_valid(data),
    };
    (0..10).find_map(|_| {
        let first = copied();
        std::sync::atomic::fence(std::sync::atomic::Ordering::SeqCst);
        let again = copied();
        let persistent = first.persistency == pg_sys::ReplicationSlotPersistency::RS_PERSISTENT;
        let one = to_slot(&first);
        (persistent && one.database != 0 && one == to_slot(&again)).then_some(one)
    })
}

fn text(name: &pg_sys::NameData) -> String {
    // SAFETY: the server's names are zero-terminated.
    unsafe { CStr::from_ptr(name.data.as_ptr()) }
        .to_string_lossy()
        .into_owned()
}

/// Whether a slot of this name is there and has lost what its reader needs.
pub(crate) fn is_lost(name: &str) -> bool {
    let Ok(name) = CString::new(name) else {
        return false;
    };
    // SAFETY: looks the name up under the slots' lock; a slot's entry is never freed.
    unsafe { pg_sys::SearchNamedReplicationSlot(name.as_ptr(), true).as_ref() }
        .is_some_and(|slot| !slot::slot_is_valid(&slot.data))
}

/// A lock that blocks the replay of DROP DATABASE, which would stop the server if it found an active slot there.
struct DatabaseLock(pg_sys::LOCKTAG);

const SHARED: i32 = pg_sys::AccessShareLock as i32;

impl DatabaseLock {
    /// None: it is being dropped.
    fn keep(oid: u32) -> Option<DatabaseLock> {
        let tag = pg_sys::LOCKTAG {
            locktag_field1: 0,
            locktag_field2: pg_sys::DatabaseRelationId.to_u32(),
            locktag_field3: oid,
            locktag_field4: 0,
            locktag_type: pg_sys::LockTagType::LOCKTAG_OBJECT as u8,
            locktag_lockmethodid: pg_sys::DEFAULT_LOCKMETHOD as u8,
        };
        // SAFETY: a lock of the session, without waiting; it needs no transaction.
        let taken = bgworker::catch(|| unsafe { pg_sys::LockAcquire(&tag, SHARED, true, true) });
        match taken {
            Ok(pg_sys::LockAcquireResult::LOCKACQUIRE_NOT_AVAIL) | Err(_) => None,
            Ok(_) => Some(DatabaseLock(tag)),
        }
    }
}

impl Drop for DatabaseLock {
    fn drop(&mut self) {
        // SAFETY: pairs with `keep`; warns where there is no such lock, and raises nothing.
        unsafe { pg_sys::LockRelease(&self.0, SHARED, true) };
    }
}

fn database_in_drop() -> Report {
    report!(ERRCODE_OBJECT_IN_USE, "its database is being dropped")
}

/// Creates the copy of a slot. `complete` is called once it retains the files of `pg_logical`, and must ensure that they
/// exist; if it fails, no slot remains.
pub(crate) fn make(slot: &LogicalSlot, complete: impl FnOnce() -> SqlResult<()>) -> SqlResult<()> {
    let _database = DatabaseLock::keep(slot.database).ok_or_else(database_in_drop)?;
    let name = super::c_name(&slot.name)?;
    let made = bgworker::catch(|| {
        // SAFETY: a worker without a slot creates one, which no other process can acquire before its release; it is
        // dropped then unless it was persisted.
        unsafe {
            slot::create_ephemeral_slot(name.as_ptr(), slot.two_phase);
            let own = &mut *pg_sys::MyReplicationSlot;
            set_name(&mut own.data.plugin, &slot.plugin);
            own.data.catalog_xmin = slot.position.catalog_xmin.into();
            own.effective_catalog_xmin = own.data.catalog_xmin;
            own.data.restart_lsn = slot.position.restart.0;
            own.data.confirmed_flush = slot.position.confirmed.0;
            own.data.two_phase_at = slot.two_phase_at;
            slot::set_synced(&mut own.data, slot.synced, slot.failover);
            // Last: it makes a logical slot of it, whose snapshots checkpoints keep. No lock orders these writes.
            std::sync::atomic::fence(std::sync::atomic::Ordering::Release);
            own.data.database = pg_sys::Oid::from(slot.database);
            super::horizon::lower();
            pg_sys::ReplicationSlotsComputeRequiredLSN();
        }
        let complete = complete();
        // SAFETY: as above.
        unsafe {
            if complete.is_ok() {
                pg_sys::ReplicationSlotPersist();
            }
            pg_sys::ReplicationSlotRelease();
        }
        complete
    });
    made.map_err(|caught| {
        wal::release_after_error();
        Report::from(caught)
    })?
}

/// Creates a slot that is invalidated from the start, so that no client can ever read from it.
pub(crate) fn make_lost(name: &str, plugin: &str, database: u32) -> SqlResult<()> {
    let _database = DatabaseLock::keep(database).ok_or_else(database_in_drop)?;
    let name = super::c_name(name)?;
    let position = wal::end().lsn;
    // SAFETY: a worker without a slot creates one, which no other process can acquire before its release.
    let made = bgworker::catch(|| unsafe {
        slot::create_ephemeral_slot(name.as_ptr(), false);
        let own = pg_sys::MyReplicationSlot;
        set_name(&mut (*own).data.plugin, plugin);
        // PostgreSQL 15 marks a lost slot by the position that it had.
        (*own).data.restart_lsn = position.0;
        compat::mark_slot_lost(own);
        (*own).data.database = pg_sys::Oid::from(database);
        pg_sys::ReplicationSlotPersist();
        pg_sys::ReplicationSlotRelease();
    });
    made.map_err(|caught| {
        wal::release_after_error();
        Report::from(caught)
    })
}

/// Moves a copy to where its slot is.
pub(crate) fn follow(slot: &LogicalSlot) -> SqlResult<()> {
    let _database = DatabaseLock::keep(slot.database).ok_or_else(database_in_drop)?;
    change(&slot.name, |own| {
        own.data.catalog_xmin = slot.position.catalog_xmin.into();
        own.data.restart_lsn = slot.position.restart.0;
        own.data.confirmed_flush = slot.position.confirmed.0;
        own.data.two_phase = slot.two_phase;
        own.data.two_phase_at = slot.two_phase_at;
        slot::set_synced(&mut own.data, slot.synced, slot.failover);
    })
}

/// Drops an inactive copy.
pub(crate) fn discard(slot: &LogicalSlot) -> SqlResult<()> {
    let _database = DatabaseLock::keep(slot.database).ok_or_else(database_in_drop)?;
    // A synced slot cannot be dropped during recovery.
    change(&slot.name, |own| {
        slot::set_synced(&mut own.data, false, false);
    })?;
    wal::drop_slot(&slot.name)
}

/// Sets the catalog xmin of an inactive physical slot; 0 means none.
pub(crate) fn keep_catalog_rows(name: &str, from: u32) -> SqlResult<()> {
    change(name, |own| {
        own.data.catalog_xmin = from.into();
    })
}

/// A slot's effective catalog xmin; 0 means none.
pub(crate) fn kept_catalog_rows(name: &str) -> Option<u32> {
    let name = CString::new(name).ok()?;
    // SAFETY: looks the name up under the slots' lock; a slot's entry is never freed, and this is one word of it.
    unsafe { pg_sys::SearchNamedReplicationSlot(name.as_ptr(), true).as_ref() }
        .map(|slot| slot.effective_catalog_xmin.into())
}

/// Changes a slot, and saves it before any catalog rows are released.
fn change(name: &str, set: impl FnOnce(&mut pg_sys::ReplicationSlot)) -> SqlResult<()> {
    let c_name = super::c_name(name)?;
    // SAFETY: this process takes the slot, so no other process changes it, and releases it. Each field is one word,
    // which readers see whole. What is kept in effect falls back at once and moves on only when that is on disk.
    let changed = bgworker::catch(|| unsafe {
        compat::slot_acquire(c_name.as_ptr());
        let own = pg_sys::MyReplicationSlot;
        set(&mut *own);
        let (wanted, kept): (u32, u32) = (
            (*own).data.catalog_xmin.into(),
            (*own).effective_catalog_xmin.into(),
        );
        if wanted != 0 && (kept == 0 || precedes(wanted, kept)) {
            (*own).effective_catalog_xmin = wanted.into();
            super::horizon::lower();
        }
        pg_sys::ReplicationSlotMarkDirty();
        pg_sys::ReplicationSlotSave();
        (*own).effective_catalog_xmin = wanted.into();
        pg_sys::ReplicationSlotsComputeRequiredXmin(false);
        pg_sys::ReplicationSlotsComputeRequiredLSN();
        pg_sys::ReplicationSlotRelease();
    });
    changed.map_err(|caught| {
        wal::release_after_error();
        Report::from(caught)
    })
}

fn set_name(name: &mut pg_sys::NameData, text: &str) {
    let capacity = name.data.len() - 1;
    for (target, byte) in name.data.iter_mut().zip(text.bytes().take(capacity)) {
        *target = byte as core::ffi::c_char;
    }
}

/// Logs the running transactions, so that slots whose clients are up to date can release older WAL.
pub(crate) fn log_running_transactions() {
    // SAFETY: what the background writer does every fifteen seconds; needs no transaction, and is not for recovery.
    let logged = bgworker::catch(|| unsafe { pg_sys::LogStandbySnapshot() });
    // The caller retries if it still needs the record.
    drop(logged);
}
