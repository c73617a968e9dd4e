//! Tuple conversion between a partitioned table and its partitions, whose column order may differ.
#![allow(unsafe_code)]

use pgrx::pg_sys;

use crate::logical::apply::exec::applying::Applying;
use crate::logical::apply::exec::build_tuple::clear;

/// A row in the parent's format that is being routed to a partition.
pub(crate) struct RoutedRow<'r> {
    pub(super) slot: *mut pg_sys::TupleTableSlot,
    /// For the partition that the row is given to.
    pub(super) column_map: &'r [Option<usize>],
    /// The remote index of a column whose value is missing.
    pub(crate) missing_column: Option<usize>,
}

impl RoutedRow<'_> {
    /// Copies the new row of the partition into the parent's slot.
    pub(crate) fn copy_from_partition(&self, partition: &Applying<'_>) {
        let row = partition.built_row();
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

    /// Stores the parent's row as the new row of the partition. It is valid as long as the parent's row.
    pub(crate) fn copy_to_partition(&self, partition: &mut Applying<'_>) {
        let row = partition.new_row;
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
