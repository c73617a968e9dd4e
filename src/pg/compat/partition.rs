//! The partition key of a table, which pgrx does not bind.

use pgrx::pg_sys;

/// The beginning of PartitionKeyData (utils/partcache.h).
#[repr(C)]
pub(crate) struct PartitionKey {
    #[cfg(feature = "pg15")]
    strategy: u8,
    #[cfg(not(feature = "pg15"))]
    strategy: core::ffi::c_uint,
    pub(crate) count: i16,
    pub(crate) attributes: *const pg_sys::AttrNumber,
    _expressions: *mut pg_sys::List,
    _families: *mut pg_sys::Oid,
    _input_types: *mut pg_sys::Oid,
    pub(crate) functions: *mut pg_sys::FmgrInfo,
    pub(crate) collations: *mut pg_sys::Oid,
}

impl PartitionKey {
    /// The key, if this process has loaded it.
    ///
    /// # Safety
    /// The relation stays open while the key is used.
    pub(crate) unsafe fn loaded<'a>(relation: pg_sys::Relation) -> Option<&'a PartitionKey> {
        // SAFETY: null, or a key that lives as long as the relation is open.
        unsafe { (*relation).rd_partkey.cast::<PartitionKey>().as_ref() }
    }

    /// `h` for hash, `l` for list, `r` for range.
    pub(crate) fn strategy(&self) -> u8 {
        self.strategy.to_le_bytes()[0]
    }
}
