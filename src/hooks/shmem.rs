//! The hooks that reserve the shared memory area and attach every process to it.

use std::sync::atomic::Ordering::Relaxed;

use pg_ha_replication::conflict::tombstone_hash::TombstoneHash;
use pgrx::{pg_guard, pg_sys};

use crate::group::{self, membership};
use crate::pg::shmem::{LOCK_COUNT, set_locks};
use crate::shmem::layout::{Area, Database};
use crate::shmem::{AREA, databases, tombstone_hints};

const AREA_NAME: &core::ffi::CStr = c"pg_ha shared state";
const DATABASES_NAME: &core::ffi::CStr = c"pg_ha databases";
const HASHES_NAME: &core::ffi::CStr = c"pg_ha tombstone hashes";
const TRANCHE: &core::ffi::CStr = c"pg_ha";

static mut PREVIOUS_REQUEST: pg_sys::shmem_request_hook_type = None;
static mut PREVIOUS_STARTUP: pg_sys::shmem_startup_hook_type = None;

/// Installs the two hooks. Called once, from `_PG_init` in the postmaster.
pub(crate) fn register() {
    // SAFETY: _PG_init of a preloaded library runs in the postmaster, single-threaded, before any child exists.
    unsafe {
        PREVIOUS_REQUEST = pg_sys::shmem_request_hook;
        pg_sys::shmem_request_hook = Some(request);
        PREVIOUS_STARTUP = pg_sys::shmem_startup_hook;
        pg_sys::shmem_startup_hook = Some(startup);
    }
}

fn size_of_databases() -> usize {
    size_of::<Database>() * databases::length()
}

fn size_of_hashes() -> usize {
    size_of::<TombstoneHash>() * databases::length()
}

#[pg_guard]
unsafe extern "C-unwind" fn request() {
    // SAFETY: called by the postmaster in the only phase where reserving is allowed; the previous hook is C code.
    unsafe {
        if let Some(previous) = PREVIOUS_REQUEST {
            pg_sys::ffi::pg_guard_ffi_boundary(|| previous());
        }
        pg_sys::RequestAddinShmemSpace(size_of::<Area>() + size_of_databases() + size_of_hashes());
        pg_sys::RequestNamedLWLockTranche(TRANCHE.as_ptr(), LOCK_COUNT as i32);
    }
}

#[pg_guard]
unsafe extern "C-unwind" fn startup() {
    // SAFETY: ShmemInitStruct under AddinShmemInitLock is the documented way to create or find an area; a new one is
    // zeroed before anyone else can see it, and zero is a valid value of every field. The databases' entries are
    // zero as the system has mapped them.
    unsafe {
        if let Some(previous) = PREVIOUS_STARTUP {
            pg_sys::ffi::pg_guard_ffi_boundary(|| previous());
        }
        let addin_lock = &raw mut (*pg_sys::MainLWLockArray.add(ADDIN_SHMEM_INIT_LOCK)).lock;
        pg_sys::LWLockAcquire(addin_lock, pg_sys::LWLockMode::LW_EXCLUSIVE);
        let mut found = false;
        let area: *mut Area =
            pg_sys::ShmemInitStruct(AREA_NAME.as_ptr(), core::mem::size_of::<Area>(), &mut found).cast();
        let entries = pg_sys::ShmemInitStruct(DATABASES_NAME.as_ptr(), size_of_databases(), &mut false);
        if !found {
            core::ptr::write_bytes(area, 0, 1);
        }
        set_locks(pg_sys::GetNamedLWLockTranche(TRANCHE.as_ptr()));
        AREA.set(area);
        pg_sys::on_shmem_exit(Some(forget_area), pg_sys::Datum::from(0));
        let hashes = pg_sys::ShmemInitStruct(HASHES_NAME.as_ptr(), size_of_hashes(), &mut false);
        tombstone_hints::HASHES.set(hashes.cast(), databases::length());
        databases::ENTRIES.set(entries.cast(), databases::length());
        if !found {
            (*area).assign_locks();
            databases::initialize();
            crate::pg::access_changes::initialize();
            // Before any session can commit.
            membership::fence_at_start(&(*area).fence);
            (*area).awaits_superusers = crate::group::superusers::may_be_outdated().into();
            crate::shmem::fence::initialize(&(*area).fence);
            group::databases::publish_at_start();
            (*area).scrub.publish(&group::scrub::load());
            (*area)
                .is_disk_full
                .store(group::wal_reserve::release_if_needed(), Relaxed);
        }
        pg_sys::LWLockRelease(addin_lock);
    }
}

/// The postmaster goes on after it has unmapped shared memory: it restarts in place, or after a crash. Its children
/// discard this callback.
unsafe extern "C-unwind" fn forget_area(_code: i32, _argument: pg_sys::Datum) {
    AREA.clear();
}

/// Index of AddinShmemInitLock in the main array (lwlocknames.h; the same in 15 to 19).
const ADDIN_SHMEM_INIT_LOCK: usize = 21;
