//! Tombstones and recorded row versions: `ha.dead_row_entries` and `ha.row_versions`, accessed without the executor,
//! like system catalogs.
//!
//! Entries are inserted and eventually pruned but never updated, so writers do not block each other. The newest entry
//! wins. A transaction therefore removes the version that it recorded for a row when it creates another row with the
//! same key.
#![allow(unsafe_code)]

use std::cell::Cell;

use pg_ha_replication::conflict::Tombstone;
use pgrx::{FromDatum, IntoDatum, pg_sys};

use super::commit_info::{CommitInfo, KeyTombstones, commit_info_of};
use super::row_versions::KeyDigest;
use super::tombstone_table::{self, EntryWriter};
use super::{delete_buffer, sync_versions};
use crate::pg::compat;
use crate::pg::stored_row::StoredRow;
use crate::pg::xact;
use crate::shmem::tombstone_hints;

thread_local! {
    /// The last transaction that recorded a version for one of its own rows.
    static LAST_RECORDER: Cell<pg_sys::TransactionId> = const { Cell::new(pg_sys::InvalidTransactionId) };
    /// The row that was looked up last and its xmin, if it has many obsolete entries.
    static CLEANUP_CANDIDATE: Cell<Option<(pg_sys::Oid, Vec<u8>, pg_sys::TransactionId)>> = const { Cell::new(None) };
}

/// A process that finds this many obsolete entries for one row removes them.
const CLEANUP_THRESHOLD: usize = 8;

/// The key of entries that cover a whole table: a TRUNCATE or a table rewrite.
pub(super) const WHOLE_TABLE: &[u8] = &[];

/// Looks up a table of the extension and its index on (relation, key).
pub(crate) fn find(table: &core::ffi::CStr, index: &core::ffi::CStr) -> Option<(pg_sys::Oid, pg_sys::Oid)> {
    xact::require();
    // SAFETY: look-ups by nul-terminated names.
    unsafe {
        let schema = pg_sys::get_namespace_oid(c"ha".as_ptr(), true);
        let (table, index) = (
            pg_sys::get_relname_relid(table.as_ptr(), schema),
            pg_sys::get_relname_relid(index.as_ptr(), schema),
        );
        (table != pg_sys::InvalidOid && index != pg_sys::InvalidOid).then_some((table, index))
    }
}

/// Visits all entries for one key that are committed or belong to this transaction.
pub(super) fn each(
    entries: (pg_sys::Oid, pg_sys::Oid),
    relation: pg_sys::Oid,
    key: &[u8],
    mut visit: impl FnMut(*mut pg_sys::TupleTableSlot),
) {
    xact::require();
    // SAFETY: the snapshot outlives the scan.
    unsafe {
        pg_sys::PushActiveSnapshot(pg_sys::GetLatestSnapshot());
        scan(entries, relation, key, pg_sys::GetActiveSnapshot(), |slot| {
            visit(slot);
            true
        });
        pg_sys::PopActiveSnapshot();
    }
}

/// Like [`each`], for tombstones. The second argument of `visit` is true for a batch.
fn each_tombstone(
    entries: (pg_sys::Oid, pg_sys::Oid),
    relation: pg_sys::Oid,
    key: &[u8],
    mut visit: impl FnMut(*mut pg_sys::TupleTableSlot, bool),
) {
    xact::require();
    // SAFETY: the snapshot outlives the scan.
    unsafe {
        pg_sys::PushActiveSnapshot(pg_sys::GetLatestSnapshot());
        let snapshot = pg_sys::GetActiveSnapshot();
        tombstone_table::scan_key(entries, relation, key, snapshot, |slot, is_batch| {
            visit(slot, is_batch);
            true
        });
        pg_sys::PopActiveSnapshot();
    }
}

/// A snapshot that also sees the rows of transactions in progress.
pub(super) fn dirty_snapshot() -> pg_sys::SnapshotData {
    pg_sys::SnapshotData {
        snapshot_type: pg_sys::SnapshotType::SNAPSHOT_DIRTY,
        ..Default::default()
    }
}

/// The result of [`await_writers`].
#[derive(Default)]
struct Awaited {
    /// A transaction was inserting an entry.
    waited: bool,
    /// The key has or had an entry.
    found: bool,
}

/// Waits for all transactions that are inserting a tombstone for this key: only then are its existence and commit time
/// known. In a transaction.
fn await_writers(root: pg_sys::Oid, key: &KeyDigest) -> Awaited {
    let mut awaited = Awaited::default();
    while let Some(entries) = tombstone_table::find() {
        let mut dirty = dirty_snapshot();
        let snapshot = &raw mut dirty;
        let mut writer = pg_sys::InvalidTransactionId;
        // SAFETY: the snapshot outlives the scan, which stores the current row's in-progress writer in it.
        unsafe {
            for key in key.of_tombstones() {
                if writer == pg_sys::InvalidTransactionId {
                    tombstone_table::scan_key(entries, root, key, snapshot, |_, _| {
                        awaited.found = true;
                        writer = (*snapshot).xmin;
                        writer == pg_sys::InvalidTransactionId
                    });
                }
            }
            if writer == pg_sys::InvalidTransactionId {
                break;
            }
            awaited.waited = true;
            let none = core::ptr::null_mut();
            pg_sys::XactLockTableWait(writer, none, none.cast(), pg_sys::XLTW_Oper::XLTW_None);
        }
    }
    awaited
}

/// Visits the entries for one key that a snapshot sees, until `visit` returns false.
///
/// # Safety
/// In a transaction. `visit` reads the slot's columns with the table's types; the snapshot is valid.
pub(super) unsafe fn scan(
    entries: (pg_sys::Oid, pg_sys::Oid),
    relation: pg_sys::Oid,
    key: &[u8],
    snapshot: pg_sys::Snapshot,
    mut visit: impl FnMut(*mut pg_sys::TupleTableSlot) -> bool,
) {
    let equal = (pg_sys::BTEqualStrategyNumber, pg_sys::F_BYTEAEQ, key);
    // SAFETY: the condition is on the index's second column, and outlives the scan.
    unsafe { scan_where(entries, relation, &[equal], snapshot, &mut visit) }
}

/// Like [`scan`], with up to two conditions on the key: a B-tree strategy, its function and a value.
///
/// # Safety
/// As for [`scan`].
#[inline(never)]
pub(super) unsafe fn scan_where(
    (heap, index): (pg_sys::Oid, pg_sys::Oid),
    relation: pg_sys::Oid,
    conditions: &[(u32, u32, &[u8])],
    snapshot: pg_sys::Snapshot,
    visit: &mut dyn FnMut(*mut pg_sys::TupleTableSlot) -> bool,
) {
    // SAFETY: relations are locked while they are open.
    unsafe {
        let mut keys: [pg_sys::ScanKeyData; 3] = core::mem::zeroed();
        let equal = pg_sys::BTEqualStrategyNumber as u16;
        pg_sys::ScanKeyInit(&mut keys[0], 1, equal, pg_sys::F_OIDEQ.into(), relation.into());
        let mut count = 1;
        for (key, &(strategy, function, value)) in keys[1..].iter_mut().zip(conditions) {
            let Some(value) = value.into_datum() else { return };
            pg_sys::ScanKeyInit(key, 2, strategy as u16, function.into(), value);
            count += 1;
        }
        let lock = pg_sys::AccessShareLock as i32;
        let heap = pg_sys::table_open(heap, lock);
        let index = pg_sys::index_open(index, lock);
        let slot = pg_sys::table_slot_create(heap, core::ptr::null_mut());
        let scan = compat::index_beginscan(heap, index, snapshot, count);
        pg_sys::index_rescan(scan, keys.as_mut_ptr(), count, core::ptr::null_mut(), 0);
        while pg_sys::index_getnext_slot(scan, pg_sys::ScanDirection::ForwardScanDirection, slot)
            && visit(slot)
        {}
        pg_sys::index_endscan(scan);
        pg_sys::ExecDropSingleTupleTableSlot(slot);
        pg_sys::index_close(index, lock);
        pg_sys::table_close(heap, lock);
    }
}

/// # Safety
/// `slot` holds a row that has the column, of the type.
pub(crate) unsafe fn column<T: FromDatum>(slot: *mut pg_sys::TupleTableSlot, number: i32) -> Option<T> {
    // SAFETY: the datum has the type that it is converted to, and is copied.
    unsafe {
        let mut null = false;
        let value = pg_sys::slot_getattr(slot, number, &mut null);
        T::from_datum(value, null)
    }
}

/// The newest tombstone of a key, including a TRUNCATE of its table. `root` identifies the row, `table` holds it, and
/// `newer` returns the newer of two tombstones. In a transaction.
///
/// If there are many, the older ones are obsolete and are removed. Otherwise a key that is deleted repeatedly would
/// cost more each time.
pub(crate) fn newest_tombstone(
    root: pg_sys::Oid,
    table: pg_sys::Oid,
    key: &KeyDigest,
    newer: &mut dyn FnMut((CommitInfo, u32), (CommitInfo, u32)) -> (CommitInfo, u32),
) -> Option<KeyTombstones> {
    newest_of(root, table, key, true, newer)
}

/// Like [`newest_tombstone`], after waiting for transactions that are recording one for this key.
pub(crate) fn newest_after_wait(
    root: pg_sys::Oid,
    table: pg_sys::Oid,
    key: &KeyDigest,
    newer: &mut dyn FnMut((CommitInfo, u32), (CommitInfo, u32)) -> (CommitInfo, u32),
) -> Option<KeyTombstones> {
    newest_of(root, table, key, await_writers(root, key).found, newer)
}

/// `is_stored`: the table may have entries for the key.
fn newest_of(
    root: pg_sys::Oid,
    table: pg_sys::Oid,
    digests: &KeyDigest,
    is_stored: bool,
    newer: &mut dyn FnMut((CommitInfo, u32), (CommitInfo, u32)) -> (CommitInfo, u32),
) -> Option<KeyTombstones> {
    let mut own = delete_buffer::contains(root, digests.compact()).then_some(0);
    let mut newest = own.map(|step| (CommitInfo::CurrentTransaction, step));
    // SAFETY: columns are those of the extension's table.
    unsafe {
        let keys = digests.of_tombstones().filter(|_| is_stored);
        for (relation, key) in keys.map(|key| (root, key)).chain([(table, WHOLE_TABLE)]) {
            if tombstone_hints::tombstone_count(relation.to_u32()) == 0 {
                continue;
            }
            let entries = tombstone_table::find()?;
            let (mut last, mut earlier) = (None, Vec::new());
            each_tombstone(entries, relation, key, |slot, is_batch| {
                let step = column::<i32>(slot, 3).unwrap_or_default().unsigned_abs();
                let time = column::<i64>(slot, 4);
                let commit = match (time, column::<i32>(slot, 5)) {
                    (Some(timestamp), Some(node)) => CommitInfo::Recorded {
                        timestamp,
                        node: node as u16,
                    },
                    (Some(timestamp), None) => CommitInfo::NotAfter { timestamp },
                    (None, _) => commit_info_of(StoredRow::new(slot).writer()),
                };
                let (tombstone, tid) = ((commit, step), (*slot).tts_tid);
                if matches!(commit, CommitInfo::CurrentTransaction) {
                    own = own.max(Some(step));
                } else if !is_batch
                    && !pg_sys::TransactionIdIsCurrentTransactionId(StoredRow::new(slot).writer())
                {
                    last = Some(match last {
                        None => (tombstone, tid),
                        Some((known, at)) => {
                            let is_later = newer(known, tombstone) == tombstone;
                            earlier.push(if is_later { at } else { tid });
                            if is_later { (tombstone, tid) } else { (known, at) }
                        }
                    });
                }
                newest = Some(match newest {
                    None => tombstone,
                    Some(other) => newer(other, tombstone),
                });
            });
            if earlier.len() >= CLEANUP_THRESHOLD {
                remove(entries.0, earlier);
            }
        }
    }
    newest.map(|newest| KeyTombstones { newest, own })
}

/// The step of the current transaction's last delete of a key, if any. In a transaction.
pub(super) fn own_tombstone_step(root: pg_sys::Oid, key: &[u8]) -> Option<u32> {
    let mut own = delete_buffer::contains(root, key).then_some(0);
    // SAFETY: columns are those of the extension's table.
    unsafe {
        each_tombstone(tombstone_table::find()?, root, key, |slot, _| {
            if column::<i64>(slot, 4).is_none()
                && matches!(
                    commit_info_of(StoredRow::new(slot).writer()),
                    CommitInfo::CurrentTransaction
                )
            {
                own = own.max(Some(column::<i32>(slot, 3).unwrap_or_default().unsigned_abs()));
            }
        });
    }
    own
}

/// Waits for transactions that are recording a tombstone for this key; false if there was none. In a transaction.
/// Deadlocks are detected.
pub(crate) fn wait_for_tombstones(root: pg_sys::Oid, key: &KeyDigest) -> bool {
    await_writers(root, key).waited
}

/// Records a tombstone. `version`: commit time and node, if they differ from the current transaction's. In a
/// transaction.
pub(crate) fn record_tombstone(root: pg_sys::Oid, key: &[u8], step: u32, version: Option<(i64, u16)>) {
    EntryWriter::insert_one(root, key, step, version, None);
}

/// Records that the current transaction truncated a table.
pub(crate) fn record_truncate(table: pg_sys::Oid) {
    record_tombstone(table, WHOLE_TABLE, step_of_truncate(table), None);
}

/// The step that the next TRUNCATE of a table in the open transaction has.
pub(crate) fn step_of_truncate(table: pg_sys::Oid) -> u32 {
    Tombstone::step_of_truncate(own_tombstone_step(table, WHOLE_TABLE))
}

/// Writes an entry.
///
/// # Safety
/// In a transaction; the values are of the types of the table's columns.
pub(crate) unsafe fn add<const COLUMNS: usize>(
    table: pg_sys::Oid,
    fields: [Option<pg_sys::Datum>; COLUMNS],
    count: impl FnOnce(),
) {
    // SAFETY: the relation is closed again with its lock kept until the end of the transaction.
    unsafe {
        let relation = pg_sys::table_open(table, pg_sys::RowExclusiveLock as i32);
        // Count while the lock is held, before the entry is visible.
        count();
        let desc = (*relation).rd_att;
        if (*desc).natts as usize == COLUMNS {
            let mut values = fields.map(|field| field.unwrap_or(pg_sys::Datum::from(0)));
            let mut nulls = fields.map(|field| field.is_none());
            let tuple = pg_sys::heap_form_tuple(desc, values.as_mut_ptr(), nulls.as_mut_ptr());
            let indexes = pg_sys::CatalogOpenIndexes(relation);
            pg_sys::CatalogTupleInsertWithInfo(relation, tuple, indexes);
            pg_sys::CatalogCloseIndexes(indexes);
            pg_sys::heap_freetuple(tuple);
        }
        pg_sys::table_close(relation, pg_sys::NoLock as i32);
    }
}

/// Removes entries.
pub(crate) fn remove(table: pg_sys::Oid, tids: Vec<pg_sys::ItemPointerData>) {
    xact::require();
    if tids.is_empty() {
        return;
    }
    // SAFETY: the relation's lock is kept until the transaction ends.
    unsafe {
        let heap = pg_sys::table_open(table, pg_sys::RowExclusiveLock as i32);
        for mut tid in tids {
            // Do not wait for a concurrent delete.
            compat::heap::delete(heap, &mut tid, false);
        }
        pg_sys::table_close(heap, pg_sys::NoLock as i32);
    }
}

/// The recorded version, if any, of a row that `xmin` wrote to `table`, whose partition root is `root`.
pub(crate) fn recorded_version(
    (root, table): (pg_sys::Oid, pg_sys::Oid),
    key: &[u8],
    xmin: pg_sys::TransactionId,
) -> Option<CommitInfo> {
    xact::require();
    let commit = |(timestamp, node)| match node {
        Some(node) => CommitInfo::Recorded { timestamp, node },
        None => CommitInfo::NotAfter { timestamp },
    };
    if let Some(row) = sync_versions::buffered(root, key) {
        return Some(commit(row.version));
    }
    let mut newest: Option<(i64, Option<u16>)> = None;
    let mut others = 0;
    // SAFETY: columns are those of the extension's table.
    unsafe {
        let entries = find(c"row_versions", c"row_versions_key")?;
        for (relation, key) in [(root, key), (table, WHOLE_TABLE)] {
            each(entries, relation, key, |slot| {
                if holder(slot) != xmin {
                    others += 1;
                    return;
                }
                let time = column::<i64>(slot, 3).unwrap_or(i64::MIN);
                let node = column::<i32>(slot, 4).map(|node| node as u16);
                newest = newest.max(Some((time, node)));
            });
            if relation == root && !key.is_empty() {
                CLEANUP_CANDIDATE.set((others >= CLEANUP_THRESHOLD).then(|| (root, key.to_owned(), xmin)));
            }
            if newest.is_some() {
                break;
            }
        }
    }
    newest.map(commit)
}

/// The attribute numbers of the delta columns that are NULL in a row's newest version but hold a number here, for the
/// row that `xmin` wrote.
pub(crate) fn recorded_nulls(root: pg_sys::Oid, key: &[u8], xmin: pg_sys::TransactionId) -> Vec<i16> {
    xact::require();
    if let Some(row) = sync_versions::buffered(root, key) {
        return row.null_columns;
    }
    let mut newest: Option<(i64, i32, Vec<i16>)> = None;
    // SAFETY: columns are those of the extension's table.
    unsafe {
        let Some(entries) = find(c"row_versions", c"row_versions_key") else {
            return Vec::new();
        };
        each(entries, root, key, |slot| {
            if holder(slot) != xmin {
                return;
            }
            let time = column::<i64>(slot, 3).unwrap_or(i64::MIN);
            let node = column::<i32>(slot, 4).unwrap_or(-1);
            let nulls = column::<Vec<i16>>(slot, 6).unwrap_or_default();
            // One transaction may have recorded the same version several times; the last entry counts.
            match &mut newest {
                Some((at, of, known)) if (*at, *of) == (time, node) => *known = nulls,
                Some((at, of, _)) if (*at, *of) > (time, node) => {}
                _ => newest = Some((time, node, nulls)),
            }
        });
    }
    newest.map(|(_, _, nulls)| nulls).unwrap_or_default()
}

/// Records that the rows which `writer` inserted when it rewrote a table are not later than `time`, except those with an
/// entry of their own.
pub(crate) fn record_rewrite(table: pg_sys::Oid, time: i64, writer: pg_sys::TransactionId) {
    record_version_of((table, table), WHOLE_TABLE, (time, None), Vec::new(), writer);
}

/// Records the true version of a row that the current transaction writes to `table`, whose partition root is `root`.
/// Without a node, the time is an upper bound. In a transaction.
pub(crate) fn record_version(
    (root, table): (pg_sys::Oid, pg_sys::Oid),
    key: &[u8],
    time: i64,
    node: Option<u16>,
    null_columns: Vec<i16>,
) {
    if sync_versions::unrecorded().is_some() {
        let version = (time, node);
        return sync_versions::buffer(
            root,
            key,
            sync_versions::BufferedVersion {
                table,
                version,
                null_columns,
            },
        );
    }
    if let Some((of, row, holder)) = CLEANUP_CANDIDATE.take()
        && (of, row.as_slice()) == (root, key)
    {
        prune_versions(root, key, holder);
    }
    // SAFETY: the transaction has a number, or gets one here.
    let writer = unsafe { pg_sys::GetCurrentTransactionId() };
    LAST_RECORDER.set(writer);
    record_version_of((root, table), key, (time, node), null_columns, writer);
}

/// Removes the recorded versions of this key that predate the row that `last` wrote. Otherwise a counter that many
/// nodes change would cost more with each change.
fn prune_versions(root: pg_sys::Oid, key: &[u8], last: pg_sys::TransactionId) {
    xact::require();
    let mut tids = Vec::new();
    // SAFETY: columns are those of the extension's table.
    unsafe {
        let Some(entries) = find(c"row_versions", c"row_versions_key") else {
            return;
        };
        let own = pg_sys::GetCurrentTransactionIdIfAny();
        each(entries, root, key, |slot| {
            if ![last, own].contains(&holder(slot)) {
                tids.push((*slot).tts_tid);
            }
        });
        remove(entries.0, tids);
    }
}

/// Like [`record_version`], for the row that the transaction `writer` wrote.
pub(crate) fn record_version_of(
    (root, table): (pg_sys::Oid, pg_sys::Oid),
    key: &[u8],
    (time, node): (i64, Option<u16>),
    null_columns: Vec<i16>,
    writer: pg_sys::TransactionId,
) {
    // SAFETY: in a transaction; the values have the types of the table's columns.
    unsafe {
        let fields = [
            Some(pg_sys::Datum::from(root)),
            key.into_datum(),
            time.into_datum(),
            node.and_then(|node| i32::from(node).into_datum()),
            Some(pg_sys::Datum::from(u32::from(writer))),
            (!null_columns.is_empty())
                .then(|| null_columns.into_datum())
                .flatten(),
        ];
        if let Some((entries, _)) = find(c"row_versions", c"row_versions_key") {
            add(entries, fields, || tombstone_hints::count_version(table.to_u32()));
        }
    }
}

/// Whether the current transaction has recorded a version for any of its rows.
pub(crate) fn has_recorded() -> bool {
    // SAFETY: a variable of this process.
    let writer = unsafe { pg_sys::GetCurrentTransactionIdIfAny() };
    writer != pg_sys::InvalidTransactionId && LAST_RECORDER.get() == writer
}

/// Removes the versions that the current transaction recorded for a key: the row that it writes now is a different one,
/// and may be older. In a transaction.
pub(crate) fn remove_own_versions(root: pg_sys::Oid, key: &[u8]) {
    let mut tids = Vec::new();
    // SAFETY: columns are those of the extension's table; no other transaction sees the entries yet.
    unsafe {
        let writer = pg_sys::GetCurrentTransactionIdIfAny();
        let Some(entries) = find(c"row_versions", c"row_versions_key") else {
            return;
        };
        each(entries, root, key, |slot| {
            if holder(slot) == writer {
                tids.push((*slot).tts_tid);
            }
        });
        remove(entries.0, tids);
    }
}

/// The xmin of the row that an entry of `ha.row_versions` describes.
///
/// # Safety
/// `slot` holds an entry.
unsafe fn holder(slot: *mut pg_sys::TupleTableSlot) -> pg_sys::TransactionId {
    let mut null = false;
    // SAFETY: the caller's promise; the column is never null.
    let holds_for = unsafe { pg_sys::slot_getattr(slot, 5, &mut null) };
    pg_sys::TransactionId::from(holds_for.value() as u32)
}
