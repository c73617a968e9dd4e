//! Columns of a tuple descriptor.

use pgrx::pg_sys;

/// Whether a column (from 0) is NOT NULL for all rows. From PostgreSQL 18 on, that constraint can be NOT VALID.
///
/// # Safety
/// The descriptor is that of an open relation, and has this column.
pub(crate) unsafe fn has_no_nulls(desc: pg_sys::TupleDesc, index: usize) -> bool {
    #[cfg(any(feature = "pg15", feature = "pg16", feature = "pg17"))]
    // SAFETY: the column exists.
    unsafe {
        super::attribute(desc, index).attnotnull
    }
    #[cfg(not(any(feature = "pg15", feature = "pg16", feature = "pg17")))]
    // SAFETY: the column exists; the relation cache has resolved its nullability.
    unsafe {
        (*pg_sys::TupleDescCompactAttr(desc, index as i32)).attnullability as u8 == pg_sys::ATTNULLABLE_VALID
    }
}
