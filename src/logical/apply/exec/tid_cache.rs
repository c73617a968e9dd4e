//! Where this process put the rows that it updated last.
//!
//! A row that is updated again and again, a counter say, is found through its index only at the end of a chain of its dead
//! versions. So its place is remembered. That is a guess, which nobody has to take back: a live row of the table that has the
//! key is the row, however it was found, and anything else there means that the index is asked.
#![allow(unsafe_code)]

use std::cell::Cell;

use pgrx::pg_sys;

use crate::pg::{compat, unguarded};

/// How many places are remembered, of all tables together: few enough to stay in the processor's cache.
const PLACES: usize = 1024;

#[derive(Clone, Copy)]
struct Place {
    search: Search,
    row: pg_sys::ItemPointerData,
}

thread_local! {
    static KNOWN: [Cell<Option<Place>>; PLACES] = const { [const { Cell::new(None) }; PLACES] };
}

/// The search for one row.
#[derive(Clone, Copy, Default)]
pub(crate) struct Search {
    /// Of its table and key.
    pub(super) hash: u32,
    /// In which it was found; 0: not known.
    pub(crate) buffer: pg_sys::Buffer,
}

impl Search {
    /// The row that was found stands here now.
    pub(super) fn moved_to(self, row: pg_sys::ItemPointerData) {
        let place = (self.buffer > 0).then_some(Place { search: self, row });
        KNOWN.with(|known| known[self.hash as usize % PLACES].set(place));
    }

    /// Puts into `row` what stands where the row was left, if that is alive and nobody else is at it. Whether it has the key
    /// is for the caller to see.
    ///
    /// # Safety
    /// In a transaction; the relation is open and locked, and `row` a slot of it.
    pub(super) unsafe fn guess(
        &mut self,
        relation: pg_sys::Relation,
        row: *mut pg_sys::TupleTableSlot,
    ) -> bool {
        let known = KNOWN.with(|known| known[self.hash as usize % PLACES].get());
        let Some(mut place) = known.filter(|place| place.search.hash == self.hash) else {
            return false;
        };
        let (buffer, block) = (place.search.buffer, place.row.ip_blkid);
        let block = u32::from(block.bi_hi) << 16 | u32::from(block.bi_lo);
        let mut dirty = pg_sys::SnapshotData {
            snapshot_type: pg_sys::SnapshotType::SNAPSHOT_DIRTY,
            ..Default::default()
        };
        // SAFETY: a page that is in a buffer has not been cut off the table, and the lock keeps it so; the heap answers for any
        // place on it.
        unsafe {
            if (*(*relation).rd_rel).relam != pg_sys::HEAP_TABLE_AM_OID
                || !compat::pin_if_there(relation, block, buffer)
            {
                return false;
            }
            unguarded::guarded(|| {
                // As the index would have it done: else there is no room for the next version.
                unguarded::heap_page_prune_opt(relation, buffer);
                unguarded::ReleaseBuffer(buffer);
            });
            if !pg_sys::table_tuple_fetch_row_version(relation, &mut place.row, &mut dirty, row) {
                return false;
            }
            pg_sys::ExecMaterializeSlot(row);
        }
        self.buffer = buffer;
        dirty.xmin == pg_sys::InvalidTransactionId && dirty.xmax == pg_sys::InvalidTransactionId
    }
}
