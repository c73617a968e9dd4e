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

/// Completes a descriptor whose columns have been set or changed.
///
/// # Safety
/// The descriptor is the caller's own, and all its columns are set.
pub(crate) unsafe fn finalize(desc: pg_sys::TupleDesc) {
    #[cfg(any(feature = "pg15", feature = "pg16", feature = "pg17", feature = "pg18"))]
    let _ = desc;
    #[cfg(not(any(feature = "pg15", feature = "pg16", feature = "pg17", feature = "pg18")))]
    // SAFETY: it computes the offsets of the columns.
    unsafe {
        pg_sys::TupleDescFinalize(desc);
    }
}

/// The OID alias types that PostgreSQL 15 lacks.
#[cfg(any(feature = "pg15", feature = "pg16", feature = "pg17", feature = "pg18"))]
pub(crate) const NEWER_OID_ALIASES: &[pg_sys::Oid] = &[];
#[cfg(not(any(feature = "pg15", feature = "pg16", feature = "pg17", feature = "pg18")))]
pub(crate) const NEWER_OID_ALIASES: &[pg_sys::Oid] = &[pg_sys::REGDATABASEOID, pg_sys::REGDATABASEARRAYOID];
