//! Parked rows: storage in `ha.waiting_row_entries`, accessed without the executor, like tombstones.
//!
//! A row is parked while a newer row holds one of its values in a secondary unique or exclusion constraint (see
//! docs/internals/conflicts.md). Its values are stored as text with their column names, so that the table can be
//! altered meanwhile.
//!
//! A row is in its table, parked, or absent. A transaction that parks or unparks a row holds [`lock`] exclusively until
//! it ends. A process that finds no row in the table takes the lock in shared mode and searches again before it treats
//! the row as missing.
#![allow(unsafe_code)]

use std::ffi::CStr;

use pg_ha_replication::conflict::RowVersion;
use pgrx::{IntoDatum, pg_sys};

use super::commit_info::CommitInfo;
use super::row_versions::KeyDigest;
use super::tombstones::{add, column, each, find};
use crate::guc;
use crate::pg::compat;
use crate::pg::lock::origin_lock_tag;
use crate::pg::process_cell::ProcessCell;
use crate::pg::stored_value;
use crate::pg::xact;
use crate::shmem::tombstone_hints;

const TABLE: &CStr = c"waiting_row_entries";
const INDEX: &CStr = c"waiting_row_entries_key";

// Not in `ApplyContext`: the transaction callback reads and clears these, and triggers in ordinary backends set
// `MAY_UNPARK`.
/// The current transaction has found or created parked rows.
static TOUCHED: ProcessCell<bool> = ProcessCell::new(false);
/// The current transaction may allow rows to be unparked.
static MAY_UNPARK: ProcessCell<bool> = ProcessCell::new(false);

/// The metadata of a parked row that was loaded into a slot of its table.
pub(crate) struct ParkedRow {
    pub(crate) key: KeyDigest,
    pub(crate) commit: CommitInfo,
    /// Delta columns that are NULL in the row's version, although other nodes have added to them.
    pub(crate) null_columns: Vec<i16>,
    pub(crate) blocking_keys: Vec<Vec<u8>>,
}

/// A row's identity: the partition root and the digest of the key.
#[derive(Clone, Copy)]
pub(crate) struct RowIdentity<'n> {
    pub(crate) root: pg_sys::Oid,
    pub(crate) key: &'n KeyDigest,
}

/// Prevents other transactions from parking or unparking rows of a table until this one ends. `moves`: this transaction
/// will do so itself, and others must not treat the rows as missing meanwhile. Deadlocks are detected.
pub(crate) fn lock(root: pg_sys::Oid, moves: bool) {
    let mode = if moves {
        pg_sys::ExclusiveLock
    } else {
        pg_sys::ShareLock
    };
    let tag = pg_sys::LOCKTAG {
        locktag_field2: 0x6863,
        locktag_field3: root.to_u32(),
        ..origin_lock_tag(0)
    };
    // SAFETY: in a transaction, whose end releases the lock.
    unsafe { pg_sys::LockAcquire(&tag, mode as i32, false, false) };
}

/// Records that the current transaction has found or created parked rows.
pub(crate) fn mark_touched() {
    TOUCHED.set(true);
    MAY_UNPARK.set(true);
}

/// Whether [`mark_touched`] was called since the last call of this function.
pub(crate) fn take_touched() -> bool {
    TOUCHED.take()
}

/// Records that the current transaction changed a table that has parked rows.
pub(crate) fn mark_may_unpark() {
    MAY_UNPARK.set(true);
}

/// Whether [`committed`] has anything to do. Never panics.
pub(crate) fn awaits_commit() -> bool {
    MAY_UNPARK.get() || TOUCHED.get()
}

/// After a commit.
pub(crate) fn committed() {
    if MAY_UNPARK.take() {
        tombstone_hints::wake_unpark_worker();
    }
    TOUCHED.set(false);
}

/// After an abort.
pub(crate) fn reset() {
    MAY_UNPARK.set(false);
    TOUCHED.set(false);
}

/// Parks the row in a slot. In a transaction that holds [`lock`] exclusively.
///
/// # Safety
/// `row` holds a row of the relation, which is open.
pub(crate) unsafe fn park(
    name: RowIdentity<'_>,
    relation: pg_sys::Relation,
    row: *mut pg_sys::TupleTableSlot,
    version: RowVersion,
    null_columns: Vec<i16>,
    blocking_keys: Vec<Vec<u8>>,
) {
    // SAFETY: the caller's promise; both arrays have a member for each column.
    unsafe {
        delete(name);
        check_capacity();
        pg_sys::slot_getallattrs(row);
        let desc = (*relation).rd_att;
        let (mut names, mut texts, mut numbers) = (Vec::new(), Vec::new(), Vec::new());
        for index in 0..(*desc).natts as usize {
            let attribute = compat::attribute(desc, index);
            if attribute.attisdropped || attribute.attgenerated != 0 {
                continue;
            }
            names.push(Some(text(attribute.attname.data.as_ptr())));
            numbers.push(attribute.attnum);
            let value = (!*(*row).tts_isnull.add(index)).then(|| {
                let (mut output, mut varlena) = (pg_sys::InvalidOid, false);
                pg_sys::getTypeOutputInfo(attribute.atttypid, &mut output, &mut varlena);
                text(pg_sys::OidOutputFunctionCall(
                    output,
                    *(*row).tts_values.add(index),
                ))
            });
            texts.push(value);
        }
        let node = match version {
            RowVersion::Known(version) => i32::from(version.origin.get()).into_datum(),
            RowVersion::NotAfter(_) => None,
        };
        let fields = [
            Some(pg_sys::Datum::from(name.root)),
            name.key.identity().into_datum(),
            Some(pg_sys::Datum::from((*relation).rd_id)),
            Some(array(&names)),
            Some(array(&texts)),
            version.timestamp().0.into_datum(),
            node,
            (!null_columns.is_empty())
                .then(|| null_columns.into_datum())
                .flatten(),
            blocking_keys.into_datum(),
            crate::pg::now().into_datum(),
            numbers.into_datum(),
        ];
        if let Some((table, _)) = find(TABLE, INDEX) {
            add(table, fields, || {
                tombstone_hints::count_parked(name.root.to_u32())
            });
        }
    }
    mark_touched();
}

/// Shows the entries of a parked row.
fn each_entry(
    entries: (pg_sys::Oid, pg_sys::Oid),
    name: RowIdentity<'_>,
    mut show: impl FnMut(*mut pg_sys::TupleTableSlot),
) {
    xact::require();
    for key in name.key.all() {
        each(entries, name.root, key, &mut show);
    }
}

/// Loads the parked row with this identity into a slot of its table.
///
/// # Safety
/// In a transaction; `row` is a slot of the relation, which is open.
pub(crate) unsafe fn load(
    name: RowIdentity<'_>,
    relation: pg_sys::Relation,
    row: *mut pg_sys::TupleTableSlot,
) -> Option<ParkedRow> {
    let mut found = None;
    // SAFETY: columns are those of the extension's table; input functions are those of the columns' types.
    unsafe {
        each_entry(find(TABLE, INDEX)?, name, |entry| {
            let timestamp = column::<i64>(entry, 6).unwrap_or(i64::MIN);
            let commit = match column::<i32>(entry, 7) {
                Some(node) => CommitInfo::Recorded {
                    timestamp,
                    node: node as u16,
                },
                None => CommitInfo::NotAfter { timestamp },
            };
            fill(relation, row, &members(entry, 4), &members(entry, 5));
            found = Some(ParkedRow {
                key: name.key.clone(),
                commit,
                null_columns: column::<Vec<i16>>(entry, 8).unwrap_or_default(),
                blocking_keys: column::<pgrx::Array<'_, &[u8]>>(entry, 9)
                    .map(|keys| keys.iter().flatten().map(<[u8]>::to_vec).collect())
                    .unwrap_or_default(),
            });
        });
    }
    found
}

/// Deletes the parked row with this identity, if any. Waits for concurrent deletes.
pub(crate) fn delete(name: RowIdentity<'_>) {
    xact::require();
    // SAFETY: the TIDs are of entries that were just read.
    unsafe {
        let Some(entries) = find(TABLE, INDEX) else { return };
        let mut left = true;
        while left {
            let mut tids = Vec::new();
            each_entry(entries, name, |entry| tids.push((*entry).tts_tid));
            left = !remove(entries.0, tids);
        }
    }
}

/// Deletes entries. Waits for a concurrent writer, whose abort would bring the entry back. Returns false if an entry
/// was updated concurrently and so has a new TID.
fn remove(table: pg_sys::Oid, tids: Vec<pg_sys::ItemPointerData>) -> bool {
    xact::require();
    if tids.is_empty() {
        return true;
    }
    let mut all = true;
    // SAFETY: the relation's lock is kept until the transaction ends.
    unsafe {
        let heap = pg_sys::table_open(table, pg_sys::RowExclusiveLock as i32);
        for mut tid in tids {
            let outcome = compat::heap::delete(heap, &mut tid, true);
            all &= outcome != pg_sys::TM_Result::TM_Updated;
        }
        pg_sys::table_close(heap, pg_sys::NoLock as i32);
    }
    all
}

/// Whether a parked row has the key of the row that a backend is about to write.
///
/// # Safety
/// In a transaction; the slot holds a row of the table, which is locked.
pub(crate) unsafe fn is_parked(table: pg_sys::Oid, row: *mut pg_sys::TupleTableSlot) -> bool {
    if !tombstone_hints::any_parked() {
        return false;
    }
    let mut found = false;
    // SAFETY: the slot has the columns of this table's key.
    unsafe {
        if let Some((root, key)) = super::row_versions::name_of_slot(table, row)
            && tombstone_hints::has_parked(root.to_u32())
            && let Some(entries) = find(TABLE, INDEX)
        {
            each_entry(entries, RowIdentity { root, key: &key }, |_| found = true);
        }
    }
    found
}

/// Handles a local backend's change of a row. `left`: the old row, if its key no longer has a row.
///
/// # Safety
/// In a transaction; the slot holds a row of the table, which is locked.
pub(crate) unsafe fn on_local_change(table: pg_sys::Oid, left: Option<*mut pg_sys::TupleTableSlot>) {
    // SAFETY: the slot has the columns of this table's key, and the lock keeps them.
    unsafe {
        let Some(root) = super::row_versions::root_of(table) else {
            return;
        };
        if !tombstone_hints::has_parked(root.to_u32()) {
            return;
        }
        // This row superseded any row that was parked under its key when it was inserted.
        if let Some((root, key)) = left.and_then(|row| super::row_versions::name_of_slot(table, row)) {
            delete(RowIdentity { root, key: &key });
        }
    }
    mark_may_unpark();
}

/// Deletes all parked rows of a table or partition that a backend has truncated.
pub(crate) fn delete_all(relation: pg_sys::Oid) {
    xact::require();
    let mut tids = Vec::new();
    // SAFETY: an ordinary scan of the extension's table, which is small.
    unsafe {
        let Some((table, _)) = find(TABLE, INDEX) else {
            return;
        };
        let heap = pg_sys::table_open(table, pg_sys::AccessShareLock as i32);
        let slot = pg_sys::table_slot_create(heap, core::ptr::null_mut());
        let snapshot = pg_sys::RegisterSnapshot(pg_sys::GetLatestSnapshot());
        let scan = compat::heap::begin_scan(heap, snapshot);
        while pg_sys::table_scan_getnextslot(scan, pg_sys::ScanDirection::ForwardScanDirection, slot) {
            if [1, 3]
                .into_iter()
                .any(|number| column(slot, number) == Some(relation))
            {
                tids.push((*slot).tts_tid);
            }
        }
        pg_sys::table_endscan(scan);
        pg_sys::UnregisterSnapshot(snapshot);
        pg_sys::ExecDropSingleTupleTableSlot(slot);
        pg_sys::table_close(heap, pg_sys::NoLock as i32);
        remove(table, tids);
    }
}

/// # Errors
/// `ha.max_waiting_rows` has been reached.
fn check_capacity() {
    xact::require();
    /// No entry is smaller.
    const SMALLEST: i64 = 150;
    let limit = guc::max_parked_rows();
    // SAFETY: the relation is closed again.
    let count = unsafe {
        let Some((table, _)) = find(TABLE, INDEX) else {
            return;
        };
        let heap = pg_sys::table_open(table, pg_sys::AccessShareLock as i32);
        let blocks = pg_sys::RelationGetNumberOfBlocksInFork(heap, pg_sys::ForkNumber::MAIN_FORKNUM);
        let capacity = i64::from(blocks) * i64::from(pg_sys::BLCKSZ) / SMALLEST;
        // Count only if the table is large enough to reach the limit.
        let mut count = 0;
        if capacity >= limit {
            let slot = pg_sys::table_slot_create(heap, core::ptr::null_mut());
            let snapshot = pg_sys::RegisterSnapshot(pg_sys::GetLatestSnapshot());
            let scan = compat::heap::begin_scan(heap, snapshot);
            while pg_sys::table_scan_getnextslot(scan, pg_sys::ScanDirection::ForwardScanDirection, slot) {
                count += 1;
            }
            pg_sys::table_endscan(scan);
            pg_sys::UnregisterSnapshot(snapshot);
            pg_sys::ExecDropSingleTupleTableSlot(slot);
        }
        pg_sys::table_close(heap, pg_sys::NoLock as i32);
        (capacity >= limit).then_some(count)
    };
    if count.is_some_and(|count| count >= limit) {
        report!(ERRCODE_PROGRAM_LIMIT_EXCEEDED, "too many rows are parked by unique conflicts")
        .detail(format!("The limit \"ha.max_waiting_rows\" ({limit}) has been reached."))
        .hint("Resolve the conflicts listed in ha.waiting_rows or raise the limit, then run ha.exception_retry().")
        .raise();
    }
}

/// # Safety
/// `text` is nul-terminated.
unsafe fn text(text: *const core::ffi::c_char) -> pg_sys::Datum {
    // SAFETY: the server copies the text up to its zero byte.
    unsafe { pg_sys::Datum::from(pg_sys::cstring_to_text(text)) }
}

/// An array of texts.
///
/// # Safety
/// Members are texts.
unsafe fn array(members: &[Option<pg_sys::Datum>]) -> pg_sys::Datum {
    let mut values: Vec<_> = members
        .iter()
        .map(|member| member.unwrap_or(pg_sys::Datum::from(0)))
        .collect();
    let mut nulls: Vec<_> = members.iter().map(Option::is_none).collect();
    let (mut length, mut first) = (members.len() as i32, 1);
    // SAFETY: both have as many members as is said; texts are of variable length and aligned as integers.
    unsafe {
        pg_sys::Datum::from(pg_sys::construct_md_array(
            values.as_mut_ptr(),
            nulls.as_mut_ptr(),
            1,
            &mut length,
            &mut first,
            pg_sys::TEXTOID,
            -1,
            false,
            pg_sys::TYPALIGN_INT as core::ffi::c_char,
        ))
    }
}

/// The members of an array of texts, nul-terminated.
///
/// # Safety
/// The slot's column is such an array, or NULL.
unsafe fn members(slot: *mut pg_sys::TupleTableSlot, number: i32) -> Vec<Option<*mut core::ffi::c_char>> {
    // SAFETY: the caller's promise; what is taken apart lives as long as the memory context.
    unsafe {
        let mut null = true;
        let value = pg_sys::slot_getattr(slot, number, &mut null);
        if null {
            return Vec::new();
        }
        let array: *mut pg_sys::ArrayType = pg_sys::pg_detoast_datum(value.cast_mut_ptr()).cast();
        let (mut values, mut nulls, mut count) = (core::ptr::null_mut(), core::ptr::null_mut(), 0);
        pg_sys::deconstruct_array(
            array,
            pg_sys::TEXTOID,
            -1,
            false,
            pg_sys::TYPALIGN_INT as core::ffi::c_char,
            &mut values,
            &mut nulls,
            &mut count,
        );
        (0..count as usize)
            .map(|position| {
                let text = (*values.add(position)).cast_mut_ptr();
                (!*nulls.add(position)).then(|| pg_sys::text_to_cstring(text))
            })
            .collect()
    }
}

/// Builds a row in a slot. Columns that were added after it was parked get their missing value (`attmissingval`).
///
/// # Safety
/// `row` is a slot of the relation, which is open; texts are nul-terminated.
unsafe fn fill(
    relation: pg_sys::Relation,
    row: *mut pg_sys::TupleTableSlot,
    names: &[Option<*mut core::ffi::c_char>],
    texts: &[Option<*mut core::ffi::c_char>],
) {
    // SAFETY: both arrays have a member for each column; the slot keeps a copy.
    unsafe {
        let desc = (*relation).rd_att;
        let count = (*desc).natts as usize;
        let (mut values, mut nulls) = (vec![pg_sys::Datum::from(0); count], vec![true; count]);
        for index in 0..count {
            let attribute = compat::attribute(desc, index);
            if attribute.attisdropped || attribute.attgenerated != 0 {
                continue;
            }
            let name = CStr::from_ptr(attribute.attname.data.as_ptr());
            let position = names
                .iter()
                .position(|other| other.is_some_and(|other| CStr::from_ptr(other) == name));
            match position.and_then(|position| texts.get(position)) {
                Some(Some(text)) => {
                    values[index] = stored_value::input(attribute.atttypid, attribute.atttypmod, *text);
                    nulls[index] = false;
                }
                Some(None) => {}
                None => values[index] = pg_sys::getmissingattr(desc, index as i32 + 1, &mut nulls[index]),
            }
        }
        let tuple = pg_sys::heap_form_tuple(desc, values.as_mut_ptr(), nulls.as_mut_ptr());
        pg_sys::ExecForceStoreHeapTuple(tuple, row, true);
        (*row).tts_tableOid = (*relation).rd_id;
    }
}
