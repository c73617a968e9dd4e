//! Rows between a partitioned table and its partitions, whose columns may stand in other places.
#![allow(unsafe_code)]

use pgrx::pg_sys;

use crate::logical::apply::exec::build_tuple::clear;

/// A row composed for the table above, on its way to a partition.
pub(crate) struct Routed<'r> {
    pub(crate) slot: *mut pg_sys::TupleTableSlot,
    pub(crate) places: &'r [Option<usize>],
    /// A column that it lacks, by its place among the columns that come.
    pub(crate) lacks: Option<usize>,
}

impl Routed<'_> {
    /// Puts a row of the partition into the slot of the table above.
    ///
    /// # Safety
    /// `row` is a virtual slot of the partition, with a row in it.
    pub(crate) unsafe fn take(&self, row: *mut pg_sys::TupleTableSlot) {
        // SAFETY: places are columns of the partition; the slot keeps copies of its own.
        unsafe {
            clear(self.slot);
            for (index, place) in self.places.iter().enumerate() {
                if let Some(place) = place {
                    *(*self.slot).tts_values.add(index) = *(*row).tts_values.add(*place);
                    *(*self.slot).tts_isnull.add(index) = *(*row).tts_isnull.add(*place);
                }
            }
            pg_sys::ExecStoreVirtualTuple(self.slot);
            pg_sys::ExecMaterializeSlot(self.slot);
        }
    }

    /// Puts the row of the table above into a slot of the partition; it lives as long as the row above.
    ///
    /// # Safety
    /// `row` is a virtual slot of the partition.
    pub(crate) unsafe fn give(&self, row: *mut pg_sys::TupleTableSlot) {
        // SAFETY: places are columns of the partition.
        unsafe {
            clear(row);
            for (index, place) in self.places.iter().enumerate() {
                if let Some(place) = place {
                    *(*row).tts_values.add(*place) = *(*self.slot).tts_values.add(index);
                    *(*row).tts_isnull.add(*place) = *(*self.slot).tts_isnull.add(index);
                }
            }
            pg_sys::ExecStoreVirtualTuple(row);
        }
    }
}
