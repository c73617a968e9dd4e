//! The hooks that reserve the shared memory area and attach every process to it.

use std::sync::atomic::{AtomicPtr, Ordering};

use pgrx::{pg_guard, pg_sys};

use crate::group::membership;
use crate::shmem::{AREA, layout::Area};

const AREA_NAME: &core::ffi::CStr = c"pg_ha shared state";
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

#[pg_guard]
unsafe extern "C-unwind" fn request() {
    // SAFETY: called by the postmaster in the only phase where reserving is allowed; the previous hook is C code.
    unsafe {
        if let Some(previous) = PREVIOUS_REQUEST {
            pg_sys::ffi::pg_guard_ffi_boundary(|| previous());
        }
        pg_sys::RequestAddinShmemSpace(core::mem::size_of::<Area>());
        pg_sys::RequestNamedLWLockTranche(TRANCHE.as_ptr(), Area::LOCKS as i32);
    }
}

#[pg_guard]
unsafe extern "C-unwind" fn startup() {
    // SAFETY: ShmemInitStruct under AddinShmemInitLock is the documented way to create or find an area; a new one is
    // zeroed before anyone else can see it, and zero is a valid value of every field of `Area`.
    unsafe {
        if let Some(previous) = PREVIOUS_STARTUP {
            pg_sys::ffi::pg_guard_ffi_boundary(|| previous());
        }
        let addin_lock = &raw mut (*pg_sys::MainLWLockArray.add(ADDIN_SHMEM_INIT_LOCK)).lock;
        pg_sys::LWLockAcquire(addin_lock, pg_sys::LWLockMode::LW_EXCLUSIVE);
        let mut found = false;
        let area: *mut Area =
            pg_sys::ShmemInitStruct(AREA_NAME.as_ptr(), core::mem::size_of::<Area>(), &mut found).cast();
        if !found {
            core::ptr::write_bytes(area, 0, 1);
            let locks = pg_sys::GetNamedLWLockTranche(TRANCHE.as_ptr());
            (*area).attach_locks(|index, slot: &AtomicPtr<pg_sys::LWLock>| {
                slot.store(&raw mut (*locks.add(index)).lock, Ordering::Relaxed);
            });
            // Before any session can commit.
            membership::fence_at_start(&(*area).fence);
        }
        pg_sys::LWLockRelease(addin_lock);
        AREA.set(area);
    }
}

/// Index of AddinShmemInitLock in the main array (lwlocknames.h; the same in 15 to 18).
const ADDIN_SHMEM_INIT_LOCK: usize = 21;
