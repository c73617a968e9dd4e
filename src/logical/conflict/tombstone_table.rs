//! `ha.dead_row_entries`: writes single tombstones and batches, and finds the batches that hold a key.
#![allow(unsafe_code)]

use std::cell::Cell;

use pg_ha_replication::conflict::tombstone_batch::{self, Digest};
use pgrx::{IntoDatum, pg_sys};

use super::recent_tombstones;
use super::tombstones::{self, column};
use crate::node::release::has_catalog;
use crate::pg::compat::heap::InsertOptions;
use crate::pg::process_cell::ProcessCell;
use crate::pg::{inval, unguarded, xact};
use crate::shmem::tombstone_hints;

/// The number of the column `keys`, which is the last one.
pub(super) const KEYS_COLUMN: i32 = 6;

/// Whether a page can hold a batch.
pub(super) const TAKES_BATCHES: bool = pg_sys::BLCKSZ >= 8192;

const LOCK: pg_sys::LOCKMODE = pg_sys::RowExclusiveLock as pg_sys::LOCKMODE;

/// An invalidation generation, and the table and its index at that time.
static FOUND: ProcessCell<Option<(u64, (pg_sys::Oid, pg_sys::Oid))>> = ProcessCell::new(None);

/// The table and its index on (relation, key). None on an outdated catalog, where no other group's change
/// is applied and no write is made that would need a tombstone. In a transaction.
pub(super) fn find() -> Option<(pg_sys::Oid, pg_sys::Oid)> {
    let generation = inval::generation();
    if let Some((_, entries)) = FOUND.get().filter(|found| found.0 == generation) {
        return Some(entries);
    }
    inval::register();
    let entries = tombstones::find(c"dead_row_entries", c"dead_row_entries_key").filter(|_| has_catalog())?;
    FOUND.set(Some((generation, entries)));
    Some(entries)
}

/// Takes a writer's lock on the table until the end of the transaction.
pub(super) fn lock_for_writing() {
    if let Some((table, _)) = find() {
        // SAFETY: in a transaction.
        unsafe { pg_sys::LockRelationOid(table, LOCK) };
    }
}

/// # Safety
/// The table is open.
unsafe fn has_known_columns(heap: pg_sys::Relation) -> bool {
    // SAFETY: an open table has a descriptor.
    unsafe { (*(*heap).rd_att).natts == KEYS_COLUMN }
}

/// The table, open for inserts. The abort of the transaction closes it too.
pub(super) struct EntryWriter {
    heap: pg_sys::Relation,
    indexes: Indexes,
    command: pg_sys::CommandId,
}

#[derive(Clone, Copy)]
enum Indexes {
    /// The extension's index. Preparing the executor's state for it would cost as much as the insert.
    Extension(pg_sys::Relation),
    /// There are others, for example during REINDEX CONCURRENTLY.
    Several(pg_sys::CatalogIndexState),
}

impl EntryWriter {
    /// Opens the table for entries of this command; None without the extension.
    pub(super) fn open(command: pg_sys::CommandId) -> Option<EntryWriter> {
        xact::require();
        let (table, index) = find()?;
        // SAFETY: the list holds oids, and only plain values cross the guard.
        unsafe {
            let (heap, only_index) = unguarded::guarded(|| {
                let heap = unguarded::table_open(table, LOCK);
                let all = unguarded::RelationGetIndexList(heap);
                let is_alone = has_known_columns(heap)
                    && all
                        .as_ref()
                        .is_some_and(|all| all.length == 1 && (*all.elements).oid_value == index);
                unguarded::list_free(all);
                (heap, is_alone.then(|| unguarded::index_open(index, LOCK)))
            });
            let indexes = match only_index {
                Some(index) => Indexes::Extension(index),
                None if has_known_columns(heap) => Indexes::Several(pg_sys::CatalogOpenIndexes(heap)),
                None => {
                    pg_sys::table_close(heap, LOCK);
                    return None;
                }
            };
            Some(EntryWriter {
                heap,
                indexes,
                command,
            })
        }
    }

    /// Counts and inserts one entry of the current command; see [`Self::insert`].
    pub(super) fn insert_one(
        relation: pg_sys::Oid,
        key: &[u8],
        step: u32,
        version: Option<(i64, u16)>,
        batch: Option<&[u8]>,
    ) {
        xact::require();
        // SAFETY: in a transaction.
        if let Some(writer) = EntryWriter::open(unsafe { pg_sys::GetCurrentCommandId(true) }) {
            // Count while the lock is held, before the entry is visible.
            tombstone_hints::count_tombstone(relation.to_u32());
            writer.insert(relation, key, step, version, batch);
            writer.close();
            // Count again now that the entry can be found, so that a process that read the counter earlier rechecks.
            tombstone_hints::count_tombstone(relation.to_u32());
        }
    }

    /// Inserts an entry. `version`: commit time and node, if they differ from the current transaction's. `batch`: the
    /// digests, if `key` is a locator.
    pub(super) fn insert(
        &self,
        relation: pg_sys::Oid,
        key: &[u8],
        step: u32,
        version: Option<(i64, u16)>,
        batch: Option<&[u8]>,
    ) {
        xact::require();
        let (key, batch) = (key.into_datum(), batch.and_then(IntoDatum::into_datum));
        let fields = [
            Some(pg_sys::Datum::from(relation)),
            key,
            step.cast_signed().into_datum(),
            version.and_then(|(time, _)| time.into_datum()),
            version.and_then(|(_, node)| i32::from(node).into_datum()),
            batch,
        ];
        let mut values = fields.map(|field| field.unwrap_or(pg_sys::Datum::from(0)));
        let mut nulls = fields.map(|field| field.is_none());
        let (values, nulls) = (values.as_mut_ptr(), nulls.as_mut_ptr());
        // SAFETY: the values have the types of the table's columns, of which the first two are those of the index. A
        // B-tree needs no `IndexInfo`.
        unsafe {
            let tuple = pg_sys::heap_form_tuple((*self.heap).rd_att, values, nulls);
            match self.indexes {
                Indexes::Extension(index) => {
                    // No stream carries tombstones, so no walsender has to decode them.
                    let options = pg_sys::TABLE_INSERT_NO_LOGICAL as InsertOptions;
                    pg_sys::heap_insert(self.heap, tuple, self.command, options, core::ptr::null_mut());
                    pg_sys::index_insert(
                        index,
                        values,
                        nulls,
                        &raw mut (*tuple).t_self,
                        self.heap,
                        pg_sys::IndexUniqueCheck::UNIQUE_CHECK_NO,
                        false,
                        core::ptr::null_mut(),
                    );
                }
                Indexes::Several(all) => pg_sys::CatalogTupleInsertWithInfo(self.heap, tuple, all),
            }
            unguarded::guarded(|| {
                unguarded::heap_freetuple(tuple);
                for copy in [key, batch].into_iter().flatten() {
                    unguarded::pfree(copy.cast_mut_ptr());
                }
            });
        }
    }

    /// Closes the table; its lock stays until the end of the transaction.
    pub(super) fn close(self) {
        xact::require();
        // SAFETY: each relation is closed once.
        unsafe {
            if let Indexes::Several(all) = self.indexes {
                pg_sys::CatalogCloseIndexes(all);
            }
            unguarded::guarded(|| {
                if let Indexes::Extension(index) = self.indexes {
                    unguarded::index_close(index, LOCK);
                }
                unguarded::table_close(self.heap, pg_sys::NoLock as i32);
            });
        }
    }
}

/// Visits the batches of a digest's bucket that can still matter, until `visit` returns false.
///
/// # Safety
/// In a transaction; the snapshot is valid.
pub(super) unsafe fn scan_bucket(
    entries: (pg_sys::Oid, pg_sys::Oid),
    root: pg_sys::Oid,
    digest: &Digest,
    snapshot: pg_sys::Snapshot,
    mut visit: impl FnMut(*mut pg_sys::TupleTableSlot) -> bool,
) {
    let locators = tombstone_batch::locators(digest, tombstone_hints::oldest_batch_writer());
    let conditions = [
        (
            pg_sys::BTGreaterEqualStrategyNumber,
            pg_sys::F_BYTEAGE,
            locators.start().as_slice(),
        ),
        (
            pg_sys::BTLessEqualStrategyNumber,
            pg_sys::F_BYTEALE,
            locators.end().as_slice(),
        ),
    ];
    // SAFETY: the conditions are on the index's columns, and outlive the scan.
    unsafe { tombstones::scan_where(entries, root, &conditions, snapshot, &mut visit) }
}

/// Visits the entries that record a delete of one key, until `visit` returns false. Its second argument is true for a
/// batch, which records other deletes too.
///
/// # Safety
/// In a transaction. `visit` reads the slot's columns with the table's types; the snapshot is valid.
pub(super) unsafe fn scan_key(
    entries: (pg_sys::Oid, pg_sys::Oid),
    relation: pg_sys::Oid,
    key: &[u8],
    snapshot: pg_sys::Snapshot,
    mut visit: impl FnMut(*mut pg_sys::TupleTableSlot, bool) -> bool,
) {
    let goes_on = Cell::new(true);
    let digest = Digest::try_from(key).ok();
    // SAFETY: the caller's promise.
    unsafe {
        if digest.as_ref().and_then(tombstone_batch::unpack).is_none() {
            tombstones::scan(entries, relation, key, snapshot, |slot| {
                goes_on.set(visit(slot, false));
                goes_on.get()
            });
        }
        let Some(digest) = digest else { return };
        let mut visit_batch = |slot: *mut pg_sys::TupleTableSlot| {
            let holds = column::<&[u8]>(slot, KEYS_COLUMN)
                .is_some_and(|batch| tombstone_batch::holds(batch, &digest));
            goes_on.set(!holds || visit(slot, true));
            goes_on.get()
        };
        for locator in recent_tombstones::locators(relation, &digest).take_while(|_| goes_on.get()) {
            tombstones::scan(entries, relation, &locator, snapshot, &mut visit_batch);
        }
        if goes_on.get() && tombstone_hints::has_batches(relation.to_u32()) {
            scan_bucket(entries, relation, &digest, snapshot, visit_batch);
        }
    }
}
