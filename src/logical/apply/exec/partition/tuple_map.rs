//! Tuple conversion between a partitioned table and its partitions, whose column order may differ.
#![allow(unsafe_code)]

use pgrx::pg_sys;

use crate::logical::apply::exec::build_tuple::clear;

/// A row in the parent's format that is being routed to a partition.
pub(crate) struct RoutedRow<'r> {
    pub(crate) slot: *mut pg_sys::TupleTableSlot,
    pub(crate) column_map: &'r [Option<usize>],
    /// The remote index of a column whose value is missing.
    pub(crate) missing_column: Option<usize>,
}

impl RoutedRow<'_> {
    /// Copies a row of the partition into the parent's slot.
    ///
    /// # Safety
    /// `row` is a virtual slot of the partition, with a row in it.
    pub(crate) unsafe fn copy_from_partition(&self, row: *mut pg_sys::TupleTableSlot) {
        // SAFETY: the mapped indexes are columns of the partition; the slot keeps its own copies.
        unsafe {
            clear(self.slot);
            for (index, col_idx) in self.column_map.iter().enumerate() {
                if let Some(col_idx) = col_idx {
                    *(*self.slot).tts_values.add(index) = *(*row).tts_values.add(*col_idx);
                    *(*self.slot).tts_isnull.add(index) = *(*row).tts_isnull.add(*col_idx);
                }
            }
            pg_sys::ExecStoreVirtualTuple(self.slot);
            pg_sys::ExecMaterializeSlot(self.slot);
        }
    }

    /// Stores the parent's row in a slot of the partition. It is valid as long as the parent's row.
    ///
    /// # Safety
    /// `row` is a virtual slot of the partition.
    pub(crate) unsafe fn copy_to_partition(&self, row: *mut pg_sys::TupleTableSlot) {
        // SAFETY: the mapped indexes are columns of the partition.
        unsafe {
            clear(row);
            for (index, col_idx) in self.column_map.iter().enumerate() {
                if let Some(col_idx) = col_idx {
                    *(*row).tts_values.add(*col_idx) = *(*self.slot).tts_values.add(index);
                    *(*row).tts_isnull.add(*col_idx) = *(*self.slot).tts_isnull.add(index);
                }
            }
            pg_sys::ExecStoreVirtualTuple(row);
        }
    }
}
