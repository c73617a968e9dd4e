//! `StoredRow`: a slot that holds a row read from a table.

use pgrx::pg_sys;

#[derive(Clone, Copy)]
pub(crate) struct StoredRow(*mut pg_sys::TupleTableSlot);

impl StoredRow {
    /// # Safety
    /// For as long as the result is used, the slot holds a row that this transaction has read from a table.
    pub(crate) unsafe fn new(slot: *mut pg_sys::TupleTableSlot) -> StoredRow {
        StoredRow(slot)
    }

    pub(crate) fn slot(self) -> *mut pg_sys::TupleTableSlot {
        self.0
    }

    pub(crate) fn table(self) -> pg_sys::Oid {
        // SAFETY: the slot is valid, see `new`.
        unsafe { (*self.0).tts_tableOid }
    }

    /// The row's raw `xmin`.
    pub(crate) fn writer(self) -> pg_sys::TransactionId {
        let mut null = false;
        // SAFETY: a row that was read from a table has system attributes.
        let xmin =
            unsafe { pg_sys::slot_getsysattr(self.0, pg_sys::MinTransactionIdAttributeNumber, &mut null) };
        (xmin.value() as u32).into()
    }
}
