//! Scanning, inserting, deleting and pruning the rows of a table.

use core::ptr::null_mut;

use pgrx::pg_sys;

use crate::pg::unguarded;

/// Starts a scan of all rows.
///
/// # Safety
/// The relation is open and locked, and the snapshot lives as long as the scan.
pub(crate) unsafe fn begin_scan(
    relation: pg_sys::Relation,
    snapshot: pg_sys::Snapshot,
) -> pg_sys::TableScanDesc {
    // SAFETY: the caller's promise; there are no keys and no flags.
    unsafe {
        #[cfg(any(feature = "pg15", feature = "pg16", feature = "pg17", feature = "pg18"))]
        return pg_sys::table_beginscan(relation, snapshot, 0, null_mut());
        #[cfg(not(any(feature = "pg15", feature = "pg16", feature = "pg17", feature = "pg18")))]
        return pg_sys::table_beginscan(relation, snapshot, 0, null_mut(), 0);
    }
}

/// The type of the flags `TABLE_INSERT_*` as an argument.
#[cfg(any(feature = "pg15", feature = "pg16", feature = "pg17", feature = "pg18"))]
pub(crate) type InsertOptions = core::ffi::c_int;
#[cfg(not(any(feature = "pg15", feature = "pg16", feature = "pg17", feature = "pg18")))]
pub(crate) type InsertOptions = u32;

/// The type of the modes `BUFFER_LOCK_*` as an argument.
#[cfg(any(feature = "pg15", feature = "pg16", feature = "pg17", feature = "pg18"))]
pub(crate) type BufferLockMode = core::ffi::c_int;
#[cfg(not(any(feature = "pg15", feature = "pg16", feature = "pg17", feature = "pg18")))]
pub(crate) type BufferLockMode = pg_sys::BufferLockMode::Type;

/// Deletes one version of a row, without triggers. `waits`: for a transaction that is changing it.
///
/// # Safety
/// In a transaction; the table is open and locked, and has a row at `tid`.
pub(crate) unsafe fn delete(
    relation: pg_sys::Relation,
    tid: pg_sys::ItemPointer,
    waits: bool,
) -> pg_sys::TM_Result::Type {
    let mut failure = pg_sys::TM_FailureData::default();
    // SAFETY: the caller's promise; without snapshots, nothing is cross-checked.
    unsafe {
        let command = pg_sys::GetCurrentCommandId(true);
        #[cfg(any(feature = "pg15", feature = "pg16", feature = "pg17", feature = "pg18"))]
        return pg_sys::table_tuple_delete(
            relation,
            tid,
            command,
            null_mut(),
            null_mut(),
            waits,
            &mut failure,
            false,
        );
        #[cfg(not(any(feature = "pg15", feature = "pg16", feature = "pg17", feature = "pg18")))]
        return pg_sys::table_tuple_delete(
            relation,
            tid,
            command,
            0,
            null_mut(),
            null_mut(),
            waits,
            &mut failure,
        );
    }
}

/// Prunes a page if that is due, as an index scan would, and unpins it.
///
/// # Safety
/// The relation is an open heap, and the buffer is one of its pages, pinned and not locked.
pub(crate) unsafe fn prune_and_release(relation: pg_sys::Relation, buffer: pg_sys::Buffer) {
    #[cfg(any(feature = "pg15", feature = "pg16", feature = "pg17", feature = "pg18"))]
    unsafe extern "C-unwind" {
        fn heap_page_prune_opt(relation: pg_sys::Relation, buffer: pg_sys::Buffer);
    }
    #[cfg(not(any(feature = "pg15", feature = "pg16", feature = "pg17", feature = "pg18")))]
    unsafe extern "C-unwind" {
        fn heap_page_prune_opt(
            relation: pg_sys::Relation,
            buffer: pg_sys::Buffer,
            map: *mut pg_sys::Buffer,
            is_read_only: bool,
        );
    }
    // SAFETY: the caller's promise; the closure has nothing to drop.
    unsafe {
        unguarded::guarded(|| {
            #[cfg(any(feature = "pg15", feature = "pg16", feature = "pg17", feature = "pg18"))]
            heap_page_prune_opt(relation, buffer);
            #[cfg(not(any(feature = "pg15", feature = "pg16", feature = "pg17", feature = "pg18")))]
            {
                // It may pin a page of the visibility map.
                let mut map = 0;
                heap_page_prune_opt(relation, buffer, &raw mut map, false);
                if map != 0 {
                    unguarded::ReleaseBuffer(map);
                }
            }
            unguarded::ReleaseBuffer(buffer);
        });
    }
}
