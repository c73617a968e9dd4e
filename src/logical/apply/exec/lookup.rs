//! Row lookup: finds the local row that a remote change refers to.
//!
//! A scan with a dirty snapshot sees uncommitted rows too, so that the applier waits for their writers instead of
//! missing them. But it can miss a row that is there all the time: it reads an index page, then a concurrent update
//! moves the row to a new place whose index entry it has passed already, and the old version is dead by the time it
//! gets to it. A scan with an ordinary snapshot cannot: whatever version was committed when the snapshot was taken has
//! its index entry. So nothing is called missing before such a scan agrees; when it does not, the search starts over.
#![allow(unsafe_code)]

use pgrx::pg_sys;

use crate::pg::compat;
use crate::pg::datum::same_image;
use crate::pg::stored_row::StoredRow;
use crate::pg::xact;

/// The index by which a table's rows are found, opened for the current transaction.
pub(crate) struct OpenIndex {
    index: pg_sys::Relation,
    /// Lives in the transaction's memory: the scan keeps a pointer to it.
    dirty: *mut pg_sys::SnapshotData,
    scan: pg_sys::IndexScanDesc,
    /// The target's scan keys.
    keys: *mut pg_sys::ScanKeyData,
    count: usize,
}

impl OpenIndex {
    /// # Safety
    /// In a transaction, with `relation` open; the current memory context lives as long as the open table.
    pub(crate) unsafe fn open(
        relation: pg_sys::Relation,
        oid: pg_sys::Oid,
        keys: *mut pg_sys::ScanKeyData,
        count: usize,
    ) -> OpenIndex {
        // SAFETY: the server's own way to scan an index; a dirty snapshot is just its type.
        unsafe {
            let index = pg_sys::index_open(oid, pg_sys::RowExclusiveLock as i32);
            let dirty: *mut pg_sys::SnapshotData =
                pg_sys::palloc0(core::mem::size_of::<pg_sys::SnapshotData>()).cast();
            (*dirty).snapshot_type = pg_sys::SnapshotType::SNAPSHOT_DIRTY;
            let scan = compat::index_beginscan(relation, index, dirty, count as i32);
            OpenIndex {
                index,
                dirty,
                scan,
                keys,
                count,
            }
        }
    }

    pub(super) fn close(self) {
        xact::require();
        // SAFETY: the lock stays until the end of the transaction.
        unsafe {
            pg_sys::index_endscan(self.scan);
            pg_sys::pfree(self.dirty.cast());
            pg_sys::index_close(self.index, pg_sys::NoLock as i32);
        }
    }

    /// Stores the next row that has the keys. A GiST index can return other rows too, and says when it may have.
    ///
    /// # Safety
    /// `scan` searches this index for its keys, and `row` is a slot of the table.
    unsafe fn next(&self, scan: pg_sys::IndexScanDesc, row: *mut pg_sys::TupleTableSlot) -> bool {
        // SAFETY: each key has the equality function and a value of its column's type; key columns are plain ones.
        unsafe {
            let has_key = |(position, attribute): (usize, &i16)| {
                let (key, mut null) = (&mut *self.keys.add(position), false);
                let value = pg_sys::slot_getattr(row, i32::from(*attribute), &mut null);
                !null
                    && pg_sys::FunctionCall2Coll(
                        &raw mut key.sk_func,
                        key.sk_collation,
                        value,
                        key.sk_argument,
                    )
                    .value() as u8
                        != 0
            };
            let attributes = (*(*self.index).rd_index).indkey.values.as_slice(self.count);
            while pg_sys::index_getnext_slot(scan, pg_sys::ScanDirection::ForwardScanDirection, row) {
                if !(*scan).xs_recheck || attributes.iter().enumerate().all(has_key) {
                    return true;
                }
            }
            false
        }
    }

    /// The buffer in which the last row was found; 0 in a table that is no heap.
    pub(crate) fn buffer(&self) -> pg_sys::Buffer {
        // SAFETY: the scan is open, and has the state of its table's access method.
        unsafe {
            if (*(*(*self.scan).heapRelation).rd_rel).relam == pg_sys::HEAP_TABLE_AM_OID {
                (*(*self.scan).xs_heapfetch.cast::<pg_sys::IndexFetchHeapData>()).xs_cbuf
            } else {
                0
            }
        }
    }
}

/// Whether a row has these values in the columns of these numbers, by their bytes.
///
/// # Safety
/// `row` holds a row of a table that has such columns.
pub(super) unsafe fn has_values(
    row: *mut pg_sys::TupleTableSlot,
    mut values: impl Iterator<Item = (i16, pg_sys::Datum)>,
) -> bool {
    values.all(|(attribute, value)| {
        let mut null = false;
        // SAFETY: the row has this column, and both values have its type.
        unsafe {
            let other = pg_sys::slot_getattr(row, i32::from(attribute), &mut null);
            let column = compat::attribute((*row).tts_tupleDescriptor, attribute as usize - 1);
            !null && same_image(value, other, column.attbyval, column.attlen)
        }
    })
}

/// Finds the row that matches the index's scan keys, optionally locks it, and stores it in `row`.
///
/// # Safety
/// In a transaction with an active snapshot; `row` is a slot of the table.
pub(super) unsafe fn by_index(
    relation: pg_sys::Relation,
    index: &mut OpenIndex,
    row: *mut pg_sys::TupleTableSlot,
    locked: bool,
) -> bool {
    // SAFETY: scans of an open index; slots are materialised before the scan moves on.
    unsafe {
        loop {
            pgrx::check_for_interrupts();
            let count = index.count as i32;
            pg_sys::index_rescan(index.scan, index.keys, count, core::ptr::null_mut(), 0);
            if !index.next(index.scan, row) {
                if exists_by_index(relation, index, row) {
                    continue;
                }
                return false;
            }
            pg_sys::ExecMaterializeSlot(row);
            let busy = if (*index.dirty).xmin != pg_sys::InvalidTransactionId {
                (*index.dirty).xmin
            } else {
                (*index.dirty).xmax
            };
            if busy != pg_sys::InvalidTransactionId {
                pg_sys::XactLockTableWait(
                    busy,
                    core::ptr::null_mut(),
                    core::ptr::null_mut(),
                    pg_sys::XLTW_Oper::XLTW_None,
                );
                continue;
            }
            if !locked || lock(relation, row) {
                return true;
            }
        }
    }
}

/// The key of one row, saved for a lookup later in the transaction.
pub(crate) struct SavedKey {
    index: pg_sys::Oid,
    /// The numbers of its columns.
    attributes: Vec<i16>,
    values: Vec<pg_sys::Datum>,
    /// The values that are copies in the transaction's memory.
    copies: Vec<pg_sys::Datum>,
}

impl SavedKey {
    /// Frees the key's memory. The key must not be used afterwards.
    ///
    /// # Safety
    /// Once, in the transaction in which it was taken.
    pub(crate) unsafe fn free(&self) {
        for copy in &self.copies {
            // SAFETY: each copy was allocated in this transaction, and is freed once.
            unsafe { pg_sys::pfree(copy.cast_mut_ptr()) };
        }
    }

    /// Whether a row has this key, by binary comparison.
    ///
    /// # Safety
    /// In that transaction; `row` holds a row of the table.
    pub(crate) unsafe fn matches(&self, row: *mut pg_sys::TupleTableSlot) -> bool {
        let values = self.attributes.iter().copied().zip(self.values.iter().copied());
        // SAFETY: the caller's promise: the columns are the table's.
        unsafe { has_values(row, values) }
    }

    /// Calls `visit` with a row that has only the key columns.
    ///
    /// # Safety
    /// In that transaction; the relation is the table, open and locked.
    pub(crate) unsafe fn as_row<T>(
        &self,
        relation: pg_sys::Relation,
        visit: impl FnOnce(*mut pg_sys::TupleTableSlot) -> T,
    ) -> T {
        // SAFETY: a slot of the relation's own descriptor, whose arrays have a member for each column.
        unsafe {
            let row = pg_sys::MakeSingleTupleTableSlot((*relation).rd_att, &raw const pg_sys::TTSOpsVirtual);
            pg_sys::ExecClearTuple(row);
            for column in 0..(*(*relation).rd_att).natts as usize {
                *(*row).tts_isnull.add(column) = true;
            }
            for (attribute, value) in self.attributes.iter().zip(&self.values) {
                *(*row).tts_isnull.add(*attribute as usize - 1) = false;
                *(*row).tts_values.add(*attribute as usize - 1) = *value;
            }
            pg_sys::ExecStoreVirtualTuple(row);
            let result = visit(row);
            pg_sys::ExecDropSingleTupleTableSlot(row);
            result
        }
    }
}

/// Saves the key that a backend is about to write. None if this transaction already has a row there, which no other can
/// delete. Waits for concurrent writers of the key, as the server will, but may miss a row that is being moved.
///
/// # Safety
/// In a transaction; the relation is open and locked, `new` holds a row of it.
pub(crate) unsafe fn key_to_recheck(
    relation: pg_sys::Relation,
    new: *mut pg_sys::TupleTableSlot,
) -> Option<SavedKey> {
    // SAFETY: the index is one of the relation's, whose keys are set from the row's values.
    unsafe {
        let mut oid = pg_sys::RelationGetReplicaIndex(relation);
        if oid == pg_sys::InvalidOid {
            oid = compat::primary_key_index(relation);
        }
        if oid == pg_sys::InvalidOid {
            return None;
        }
        let index = pg_sys::index_open(oid, pg_sys::AccessShareLock as i32);
        let form = &*(*index).rd_index;
        let attributes = form.indkey.values.as_slice(form.indnkeyatts as usize).to_vec();
        pg_sys::index_close(index, pg_sys::NoLock as i32);
        let mut values = Vec::with_capacity(attributes.len());
        for attribute in &attributes {
            let mut null = false;
            values.push(pg_sys::slot_getattr(new, i32::from(*attribute), &mut null));
            if null {
                return None;
            }
        }
        let own = scan_key(relation, oid, &values, |writer, busy| {
            if busy != pg_sys::InvalidTransactionId {
                let none = core::ptr::null_mut();
                pg_sys::XactLockTableWait(busy, none, none.cast(), pg_sys::XLTW_Oper::XLTW_None);
                return None;
            }
            Some(pg_sys::TransactionIdIsCurrentTransactionId(writer))
        });
        if own == Some(true) {
            return None;
        }
        let previous = pg_sys::MemoryContextSwitchTo(pg_sys::TopTransactionContext);
        let mut copies = Vec::new();
        for (attribute, value) in attributes.iter().zip(&mut values) {
            let column = compat::attribute((*relation).rd_att, *attribute as usize - 1);
            let length = i32::from(column.attlen);
            if column.attbyval {
                continue;
            }
            *value = if length == -1 {
                // Detoast now: TOAST values cannot be fetched at pre-commit.
                pg_sys::Datum::from(pg_sys::pg_detoast_datum_copy(value.cast_mut_ptr()))
            } else {
                pg_sys::ffi::pg_guard_ffi_boundary(|| datumCopy(*value, false, length))
            };
            copies.push(*value);
        }
        pg_sys::MemoryContextSwitchTo(previous);
        Some(SavedKey {
            index: oid,
            attributes,
            values,
            copies,
        })
    }
}

/// Whether the row with this key was written by the current transaction.
///
/// # Safety
/// In the transaction in which the key was taken; the relation is the same one, open and locked.
pub(crate) unsafe fn is_own(relation: pg_sys::Relation, key: &SavedKey) -> bool {
    // SAFETY: the key's values last as long as the transaction, and have the types of the relation's index.
    unsafe {
        // The index was dropped, so this cannot be determined.
        if pg_sys::get_rel_relkind(key.index) == 0 {
            return true;
        }
        let own = |writer, _| Some(pg_sys::TransactionIdIsCurrentTransactionId(writer));
        scan_key(relation, key.index, &key.values, own).unwrap_or(false)
    }
}

/// Calls `visit` with the xmin and the in-progress writer of the row with this key, which may be uncommitted. Repeats
/// while `visit` returns None. Returns None if there is no row.
///
/// # Safety
/// In a transaction; the relation is open and locked, and the index one of its own, with values of its columns' types.
unsafe fn scan_key(
    relation: pg_sys::Relation,
    index: pg_sys::Oid,
    values: &[pg_sys::Datum],
    mut visit: impl FnMut(pg_sys::TransactionId, pg_sys::TransactionId) -> Option<bool>,
) -> Option<bool> {
    // SAFETY: the caller's promise; the keys outlive the scan, and all is closed before return.
    unsafe {
        let mut keys = [pg_sys::ScanKeyData::default(); pg_sys::INDEX_MAX_KEYS as usize];
        let opened = pg_sys::index_open(index, pg_sys::AccessShareLock as i32);
        let usable = equality_keys(opened, &mut keys);
        pg_sys::index_close(opened, pg_sys::NoLock as i32);
        if !usable {
            return None;
        }
        for (key, value) in keys.iter_mut().zip(values) {
            key.sk_argument = *value;
        }
        let index = OpenIndex::open(relation, index, keys.as_mut_ptr(), values.len());
        let row = pg_sys::table_slot_create(relation, core::ptr::null_mut());
        let mut result = None;
        loop {
            pgrx::check_for_interrupts();
            let count = index.count as i32;
            pg_sys::index_rescan(index.scan, index.keys, count, core::ptr::null_mut(), 0);
            if !index.next(index.scan, row) {
                break;
            }
            let (writer, dirty) = (StoredRow::new(row).writer(), &*index.dirty);
            let busy = if dirty.xmin == pg_sys::InvalidTransactionId {
                dirty.xmax
            } else {
                dirty.xmin
            };
            pg_sys::ExecClearTuple(row);
            if busy != pg_sys::InvalidTransactionId {
                // Release the buffer pins before waiting.
                pg_sys::index_rescan(index.scan, index.keys, count, core::ptr::null_mut(), 0);
            }
            result = visit(writer, busy);
            if result.is_some() {
                break;
            }
        }
        pg_sys::ExecDropSingleTupleTableSlot(row);
        index.close();
        result
    }
}

/// Makes the keys for a search in an index by equality in all of its key columns, with their values to be set. False if it
/// cannot be searched so.
///
/// # Safety
/// The index is open; the functions of the keys keep things of their own in the current memory context.
pub(super) unsafe fn equality_keys(index: pg_sys::Relation, keys: &mut [pg_sys::ScanKeyData]) -> bool {
    // SAFETY: index metadata is read while the index is open; operators come from its own operator families.
    unsafe {
        let count = (*(*index).rd_index).indnkeyatts as usize;
        for (position, key) in keys.iter_mut().take(count).enumerate() {
            let Some(strategy) = compat::executor::equality_strategy(index, position) else {
                return false;
            };
            let input_type = *(*index).rd_opcintype.add(position);
            let operator = pg_sys::get_opfamily_member(
                *(*index).rd_opfamily.add(position),
                input_type,
                input_type,
                strategy.cast_signed(),
            );
            if operator == pg_sys::InvalidOid {
                return false;
            }
            pg_sys::ScanKeyEntryInitialize(
                key,
                0,
                position as i16 + 1,
                strategy,
                pg_sys::InvalidOid,
                *(*index).rd_indcollation.add(position),
                pg_sys::get_opcode(operator),
                pg_sys::Datum::from(0),
            );
        }
        true
    }
}

/// Whether a committed row with the keys exists, by a snapshot taken now.
///
/// # Safety
/// As [`by_index`].
unsafe fn exists_by_index(
    relation: pg_sys::Relation,
    index: &mut OpenIndex,
    row: *mut pg_sys::TupleTableSlot,
) -> bool {
    // SAFETY: the snapshot is registered for as long as the scan lives.
    unsafe {
        let snapshot = pg_sys::RegisterSnapshot(pg_sys::GetLatestSnapshot());
        let count = index.count as i32;
        let scan = compat::index_beginscan(relation, index.index, snapshot, count);
        pg_sys::index_rescan(scan, index.keys, count, core::ptr::null_mut(), 0);
        let found = index.next(scan, row);
        pg_sys::ExecClearTuple(row);
        pg_sys::index_endscan(scan);
        pg_sys::UnregisterSnapshot(snapshot);
        found
    }
}

unsafe extern "C-unwind" {
    /// utils/datum.h: a copy in the current memory context.
    pub(super) fn datumCopy(value: pg_sys::Datum, by_value: bool, length: core::ffi::c_int) -> pg_sys::Datum;

}

/// Locks the row in the slot in its newest version; false when it changed meanwhile and has to be searched again.
///
/// # Safety
/// `row` holds a row of the relation.
pub(crate) unsafe fn lock(relation: pg_sys::Relation, row: *mut pg_sys::TupleTableSlot) -> bool {
    let mut failure = pg_sys::TM_FailureData::default();
    // SAFETY: a snapshot is active for the whole lock call.
    unsafe {
        pg_sys::PushActiveSnapshot(pg_sys::GetLatestSnapshot());
        let result = pg_sys::table_tuple_lock(
            relation,
            &raw mut (*row).tts_tid,
            pg_sys::GetActiveSnapshot(),
            row,
            pg_sys::GetCurrentCommandId(false),
            pg_sys::LockTupleMode::LockTupleExclusive,
            pg_sys::LockWaitPolicy::LockWaitBlock,
            0,
            &mut failure,
        );
        pg_sys::PopActiveSnapshot();
        result == pg_sys::TM_Result::TM_Ok
    }
}
