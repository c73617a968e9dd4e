//! A relation's files and index entries.

use pgrx::pg_sys;

/// Gives a relation a new, empty file. The old one is removed at the commit.
///
/// # Safety
/// The relation is open, and locked exclusively.
pub(crate) unsafe fn replace_file(relation: pg_sys::Relation) {
    // SAFETY: an open relation has its pg_class row, and the lock keeps others away from the old file.
    unsafe {
        let persistence = (*(*relation).rd_rel).relpersistence;
        #[cfg(feature = "pg15")]
        pg_sys::RelationSetNewRelfilenode(relation, persistence);
        #[cfg(not(feature = "pg15"))]
        pg_sys::RelationSetNewRelfilenumber(relation, persistence);
    }
}

/// Makes a table that is open under a historic snapshot use its current tablespace.
///
/// The server reads the current tablespace and file number of a user catalog table into its `pg_class` form, but builds the
/// file's path with the past tablespace. It does not let system catalogs move.
///
/// # Safety
/// The table is open and locked, has storage in this database, and has not been read from the wrong path.
pub(crate) unsafe fn use_current_tablespace(relation: pg_sys::Relation) {
    // SAFETY: the caller's promise; the server opens the file at the first read.
    unsafe {
        #[cfg(feature = "pg15")]
        let tablespace = &mut (*relation).rd_node.spcNode;
        #[cfg(not(feature = "pg15"))]
        let tablespace = &mut (*relation).rd_locator.spcOid;
        *tablespace = match (*(*relation).rd_rel).reltablespace {
            pg_sys::InvalidOid => pg_sys::MyDatabaseTableSpace,
            other => other,
        };
    }
}

/// Rebuilds the indexes of a table and of its TOAST table.
pub(crate) fn reindex(table: pg_sys::Oid) {
    let mut options = pg_sys::ReindexParams::default();
    let flags = pg_sys::REINDEX_REL_PROCESS_TOAST as i32;
    // SAFETY: as TRUNCATE calls it. It takes its own locks, and raises if there is no such table.
    unsafe {
        #[cfg(any(feature = "pg15", feature = "pg16"))]
        pg_sys::reindex_relation(table, flags, &raw mut options);
        #[cfg(not(any(feature = "pg15", feature = "pg16")))]
        pg_sys::reindex_relation(core::ptr::null(), table, flags, &raw mut options);
    }
}

/// Makes the index entries of a new row. Deferred constraints are not checked.
///
/// # Safety
/// The indexes of `result` are open, and `row` has just been inserted into its table.
pub(crate) unsafe fn index_new_row(
    result: *mut pg_sys::ResultRelInfo,
    row: *mut pg_sys::TupleTableSlot,
    estate: *mut pg_sys::EState,
) {
    let (conflict, arbiters) = (core::ptr::null_mut(), core::ptr::null_mut());
    // SAFETY: the row has its TID, and without speculation the two null arguments are not used.
    unsafe {
        #[cfg(feature = "pg15")]
        pg_sys::ExecInsertIndexTuples(result, row, estate, false, false, conflict, arbiters);
        #[cfg(any(feature = "pg16", feature = "pg17", feature = "pg18"))]
        pg_sys::ExecInsertIndexTuples(result, row, estate, false, false, conflict, arbiters, false);
        #[cfg(not(any(feature = "pg15", feature = "pg16", feature = "pg17", feature = "pg18")))]
        pg_sys::ExecInsertIndexTuples(result, estate, 0, row, arbiters, conflict);
    }
}

/// Whether the server would accept these bytes as a block of a relation. It logs and counts nothing.
///
/// # Safety
/// `page` is an aligned page, which the call changes and restores.
pub(crate) unsafe fn is_page_valid(page: *mut u8, block: u32) -> bool {
    #[cfg(any(feature = "pg15", feature = "pg16", feature = "pg17"))]
    // SAFETY: the caller's promise.
    unsafe {
        pg_sys::PageIsVerifiedExtended(page.cast(), block, 0)
    }
    #[cfg(not(any(feature = "pg15", feature = "pg16", feature = "pg17")))]
    // SAFETY: the caller's promise; the last argument may be null.
    unsafe {
        pg_sys::PageIsVerified(page.cast(), block, 0, std::ptr::null_mut())
    }
}

/// The flags and counts of a shared buffer.
///
/// # Safety
/// `descriptor` is one of the server's.
pub(crate) unsafe fn buffer_state(descriptor: *const pg_sys::BufferDesc) -> u64 {
    // SAFETY: one word, which is read whole.
    let state = unsafe { (&raw const (*descriptor).state.value).read_volatile() };
    #[cfg(any(feature = "pg15", feature = "pg16", feature = "pg17", feature = "pg18"))]
    let state = u64::from(state);
    state
}

/// Tells the statistics that so many rows of a table have changed since its last ANALYZE.
///
/// # Safety
/// The relation is open.
pub(crate) unsafe fn count_changes(relation: pg_sys::Relation, rows: i64) {
    // SAFETY: an open relation that is counted gets its entry of pending counts here, as at its first scan.
    unsafe {
        if !(*relation).pgstat_enabled {
            return;
        }
        if (*relation).pgstat_info.is_null() {
            pg_sys::pgstat_assoc_relation(relation);
        }
        #[cfg(feature = "pg15")]
        let changed = &mut (*(*relation).pgstat_info).t_counts.t_changed_tuples;
        #[cfg(not(feature = "pg15"))]
        let changed = &mut (*(*relation).pgstat_info).counts.changed_tuples;
        *changed += rows;
    }
}
