//! The TID cache: the locations of the rows that this process updated last.
//!
//! An index lookup of a frequently updated row, such as a counter, must follow a chain of dead versions. A cached TID
//! avoids that. It is only a hint and needs no invalidation: a live row with the right key is the row, however it was
//! found, and in any other case the index is searched.
#![allow(unsafe_code)]

use std::cell::Cell;

use pgrx::pg_sys;

use crate::pg::compat;

/// The number of entries for all tables together: few enough to stay in the processor's cache.
const CACHE_SIZE: usize = 1024;

#[derive(Clone, Copy)]
struct TidEntry {
    search: RowSearch,
    row: pg_sys::ItemPointerData,
}

thread_local! {
    static CACHE: [Cell<Option<TidEntry>>; CACHE_SIZE] = const { [const { Cell::new(None) }; CACHE_SIZE] };
}

/// The search for one row.
#[derive(Clone, Copy, Default)]
pub(crate) struct RowSearch {
    /// The hash of the table and the key.
    pub(super) hash: u32,
    /// The buffer in which the row was found; 0 if unknown.
    pub(crate) buffer: pg_sys::Buffer,
}

impl RowSearch {
    /// Records the new TID of the row that was found.
    pub(super) fn moved_to(self, row: pg_sys::ItemPointerData) {
        let entry = (self.buffer > 0).then_some(TidEntry { search: self, row });
        CACHE.with(|known| known[self.hash as usize % CACHE_SIZE].set(entry));
    }

    /// Fetches the tuple at the cached TID into `row`, if it is live and has no in-progress writer. The caller must
    /// check the key.
    ///
    /// # Safety
    /// In a transaction; the relation is open and locked, and `row` a slot of it.
    pub(super) unsafe fn fetch_cached(
        &mut self,
        relation: pg_sys::Relation,
        row: *mut pg_sys::TupleTableSlot,
    ) -> bool {
        let known = CACHE.with(|known| known[self.hash as usize % CACHE_SIZE].get());
        let Some(mut entry) = known.filter(|entry| entry.search.hash == self.hash) else {
            return false;
        };
        let (buffer, block) = (entry.search.buffer, entry.row.ip_blkid);
        let block = u32::from(block.bi_hi) << 16 | u32::from(block.bi_lo);
        let mut dirty = pg_sys::SnapshotData {
            snapshot_type: pg_sys::SnapshotType::SNAPSHOT_DIRTY,
            ..Default::default()
        };
        // SAFETY: a page that is in a buffer has not been cut off the table, and the lock keeps it so; the heap answers for any
        // place on it.
        unsafe {
            if (*(*relation).rd_rel).relam != pg_sys::HEAP_TABLE_AM_OID
                || !compat::pin_recent_buffer(relation, block, buffer)
            {
                return false;
            }
            // Prune as an index scan would, or the page has no space for the next version.
            compat::heap::prune_and_release(relation, buffer);
            if !pg_sys::table_tuple_fetch_row_version(relation, &mut entry.row, &mut dirty, row) {
                return false;
            }
            pg_sys::ExecMaterializeSlot(row);
        }
        self.buffer = buffer;
        dirty.xmin == pg_sys::InvalidTransactionId && dirty.xmax == pg_sys::InvalidTransactionId
    }
}
