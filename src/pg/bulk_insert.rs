//! Bulk insertion of heap tuples that another process of this server has formed.

use pgrx::pg_sys;

/// The size of a tuple's length prefix, and the alignment of each tuple in a batch.
const ALIGNMENT: usize = size_of::<u64>();

/// Heap tuples without external values, each after its length.
#[derive(Default)]
pub(crate) struct TupleBatch(Vec<u8>);

impl TupleBatch {
    /// # Safety
    /// The tuple is valid, and has no pointer to a TOAST table or into memory.
    pub(crate) unsafe fn push(&mut self, tuple: &pg_sys::HeapTupleData) {
        // SAFETY: a heap tuple has `t_len` bytes at `t_data`.
        let bytes = unsafe { core::slice::from_raw_parts(tuple.t_data.cast::<u8>(), tuple.t_len as usize) };
        self.0.extend_from_slice(&u64::from(tuple.t_len).to_ne_bytes());
        self.0.extend_from_slice(bytes);
        self.0.resize(self.0.len().next_multiple_of(ALIGNMENT), 0);
    }

    pub(crate) fn bytes(&self) -> &[u8] {
        &self.0
    }

    pub(crate) fn clear(&mut self) {
        self.0.clear();
    }
}

/// Inserts into one heap, as COPY FROM does. It maintains no index, fires no trigger and checks no constraint.
pub(crate) struct BulkInsert {
    relation: pg_sys::Relation,
    command: pg_sys::CommandId,
    state: pg_sys::BulkInsertState,
    slots: Vec<*mut pg_sys::TupleTableSlot>,
    /// Reset after each batch.
    memory: pg_sys::MemoryContext,
}

impl BulkInsert {
    /// Assigns the transaction's id and the command's, so that rows can be inserted in parallel mode. An abort releases
    /// everything; otherwise call [`Self::finish`].
    ///
    /// # Safety
    /// In a transaction. The table's access method is heap.
    pub(crate) unsafe fn begin(table: pg_sys::Oid) -> BulkInsert {
        // SAFETY: all of it belongs to the transaction.
        unsafe {
            pg_sys::GetCurrentTransactionId();
            BulkInsert {
                relation: pg_sys::table_open(table, pg_sys::RowExclusiveLock as i32),
                command: pg_sys::GetCurrentCommandId(true),
                state: pg_sys::GetBulkInsertState(),
                slots: Vec::new(),
                memory: pg_sys::AllocSetContextCreateInternal(
                    pg_sys::CurrentMemoryContext,
                    c"pg_ha bulk insert".as_ptr(),
                    pg_sys::ALLOCSET_DEFAULT_MINSIZE as usize,
                    pg_sys::ALLOCSET_DEFAULT_INITSIZE as usize,
                    pg_sys::ALLOCSET_DEFAULT_MAXSIZE as usize,
                ),
            }
        }
    }

    /// Inserts the tuples of a batch, and returns their number.
    ///
    /// # Safety
    /// `batch` is an aligned copy of [`TupleBatch::bytes`], whose tuples have the table's row type.
    pub(crate) unsafe fn insert(&mut self, mut batch: &[u8]) -> u64 {
        let mut tuples = Vec::with_capacity(self.slots.len());
        while let Some((length, rest)) = batch.split_first_chunk::<ALIGNMENT>() {
            let length = u64::from_ne_bytes(*length) as usize;
            let (tuple, rest) = rest.split_at(length.next_multiple_of(ALIGNMENT));
            tuples.push(pg_sys::HeapTupleData {
                t_len: length as u32,
                t_data: tuple.as_ptr().cast_mut().cast(),
                ..Default::default()
            });
            batch = rest;
        }
        // SAFETY: the slots do not own the tuples, so the server copies each before it writes to its header. The slots
        // are cleared while the batch still exists.
        unsafe {
            while self.slots.len() < tuples.len() {
                let kind = &raw const pg_sys::TTSOpsHeapTuple;
                self.slots
                    .push(pg_sys::MakeSingleTupleTableSlot((*self.relation).rd_att, kind));
            }
            for (tuple, slot) in tuples.iter_mut().zip(&self.slots) {
                pg_sys::ExecStoreHeapTuple(tuple, *slot, false);
            }
            let previous = pg_sys::MemoryContextSwitchTo(self.memory);
            let (slots, count) = (self.slots.as_mut_ptr(), tuples.len() as i32);
            pg_sys::heap_multi_insert(self.relation, slots, count, self.command, 0, self.state);
            pg_sys::MemoryContextSwitchTo(previous);
            for slot in &self.slots[..tuples.len()] {
                pg_sys::ExecClearTuple(*slot);
            }
            pg_sys::MemoryContextReset(self.memory);
        }
        tuples.len() as u64
    }

    /// Makes the rows visible to the transaction's later commands. Not in parallel mode.
    pub(crate) fn finish(self) {
        // SAFETY: releases what `begin` and `insert` have made, once. The lock is kept until the transaction ends.
        unsafe {
            for slot in self.slots {
                pg_sys::ExecDropSingleTupleTableSlot(slot);
            }
            pg_sys::FreeBulkInsertState(self.state);
            pg_sys::MemoryContextDelete(self.memory);
            pg_sys::table_close(self.relation, pg_sys::NoLock as i32);
            pg_sys::CommandCounterIncrement();
        }
    }
}
