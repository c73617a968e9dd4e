//! Row identity: what identifies a table's rows on other nodes, and whether the WAL has it.
//!
//! In schema mode `automatic` every table replicates updates and deletes. Where the server does not log what finds the
//! row again, the table has a *row log*: the writer puts the old and the new row into a WAL message, and the output
//! plugin sends that in place of the server's record. Writers, appliers and the plugin all ask [`has_row_log`].
#![allow(unsafe_code)]

use pgrx::pg_sys::{self, Oid, Relation};
use rustc_hash::{FxBuildHasher, FxHashMap};

use super::schema_mode;
use crate::pg::process_cell::{ProcessCell, ProcessRefCell};
use crate::pg::systable::get_partition_ancestors;
use crate::pg::{compat, datum, inval};

// A backend has one thread, and no catalog is read while the map is borrowed.
static CACHE: ProcessRefCell<FxHashMap<Oid, bool>> =
    ProcessRefCell::new(FxHashMap::with_hasher(FxBuildHasher));
static GENERATION: ProcessCell<u64> = ProcessCell::new(0);

/// Whether the table's updates and deletes are sent from its row log.
///
/// # Safety
/// The relation is open, in a database with the extension. Works under a historic snapshot too.
pub(crate) unsafe fn has_row_log(relation: Relation) -> bool {
    // SAFETY: the relation is open, and so is the root while it is looked at.
    unsafe {
        // A key of one partition does not say which partition has the row.
        (*(*relation).rd_rel).relreplident as u8 != pg_sys::REPLICA_IDENTITY_FULL
            && (!logs_key(relation) || with_root(relation, |root| logs_key(root)) == Some(false))
            && schema_mode::covers_keyless_tables()
    }
}

/// [`has_row_log`], for callers that ask with every statement.
///
/// # Safety
/// The relation is open and locked, in a database with the extension.
pub(crate) unsafe fn has_row_log_cached(relation: Relation) -> bool {
    inval::register();
    let generation = inval::generation();
    if GENERATION.replace(generation) != generation {
        CACHE.with_borrow_mut(FxHashMap::clear);
    }
    // SAFETY: the relation is open.
    let table = unsafe { (*relation).rd_id };
    CACHE
        .with_borrow(|cache| cache.get(&table).copied())
        .unwrap_or_else(|| {
            // SAFETY: the relation is open.
            let found = unsafe { has_row_log(relation) };
            CACHE.with_borrow_mut(|cache| cache.insert(table, found));
            found
        })
}

/// The index that is the table's key in conflicts; invalid if it has none. That is the replica identity index or the
/// primary key. In schema mode `automatic` it is otherwise a unique index on NOT NULL columns, and a partition has its
/// root's key.
///
/// # Safety
/// The relation is open and locked, in a database with the extension.
pub(crate) unsafe fn key_index(relation: Relation) -> Oid {
    // SAFETY: the relation is open, and so is the root while it is looked at.
    unsafe {
        let mut declared = pg_sys::RelationGetReplicaIndex(relation);
        if declared == pg_sys::InvalidOid {
            declared = compat::primary_key_index(relation);
        }
        let is_partition = (*(*relation).rd_rel).relispartition;
        if declared != pg_sys::InvalidOid && !is_partition || !schema_mode::covers_keyless_tables() {
            return declared;
        }
        let mut candidates = candidate_keys(relation).into_iter();
        let chosen = match with_root(relation, |root| names(root, &columns_of(key_index(root)))) {
            Some(wanted) => candidates.find(|(columns, _)| *columns == wanted),
            // Every node must choose the same columns, so the order in which indexes were created cannot count.
            None => candidates.min_by(|(one, _), (other, _)| (one.len(), one).cmp(&(other.len(), other))),
        };
        chosen.map_or(declared, |(_, index)| index)
    }
}

/// The attribute numbers of the columns of [`key_index`]; none if the table does not exist. In a transaction.
pub(crate) fn key_numbers(table: Oid) -> Vec<i16> {
    key_columns(table).1
}

/// The names of the same columns.
pub(crate) fn key_names(table: Oid) -> Vec<String> {
    key_columns(table).2
}

/// The [`key_index`] of a table that need not be open. In a transaction.
pub(crate) fn key_index_of(table: Oid) -> Oid {
    key_columns(table).0
}

fn key_columns(table: Oid) -> (Oid, Vec<i16>, Vec<String>) {
    let lock = pg_sys::AccessShareLock as i32;
    // SAFETY: the relation is open between the two calls, and a key has only plain columns of its table.
    unsafe {
        let relation = pg_sys::try_relation_open(table, lock);
        if relation.is_null() {
            return Default::default();
        }
        let index = key_index(relation);
        let numbers = columns_of(index);
        let names = names(relation, &numbers);
        pg_sys::relation_close(relation, lock);
        (index, numbers, names)
    }
}

/// Whether the server logs a key that can be sent. Generated columns are not.
///
/// # Safety
/// The relation is open.
unsafe fn logs_key(relation: Relation) -> bool {
    // SAFETY: a replica identity index has only plain columns of its table.
    unsafe {
        let key = columns_of(pg_sys::RelationGetReplicaIndex(relation));
        let is_sent =
            |number: &i16| compat::attribute((*relation).rd_att, *number as usize - 1).attgenerated == 0;
        !key.is_empty() && key.iter().all(is_sent)
    }
}

/// The unique indexes that tell all rows apart at all times, each after the names of its columns.
///
/// # Safety
/// The relation is open and locked.
unsafe fn candidate_keys(relation: Relation) -> Vec<(Vec<String>, Oid)> {
    let mut found = Vec::new();
    // SAFETY: the list is a copy with oids; a positive number in an index is that of a column of its table.
    unsafe {
        let list = pg_sys::RelationGetIndexList(relation);
        for position in 0..list.as_ref().map_or(0, |list| list.length) {
            let index = pg_sys::list_nth_oid(list, position);
            let is_total = with_index(index, |form, tuple| {
                let predicate = pg_sys::Anum_pg_index_indpred as i32;
                form.indisunique
                    && !form.indisexclusion
                    && form.indimmediate
                    && form.indisvalid
                    && pg_sys::heap_attisnull(tuple, predicate, core::ptr::null_mut())
            });
            let columns = columns_of(index);
            let is_sent_value = |number: &i16| {
                let desc = (*relation).rd_att;
                *number > 0
                    && compat::column::has_no_nulls(desc, *number as usize - 1)
                    && compat::attribute(desc, *number as usize - 1).attgenerated == 0
            };
            if is_total == Some(true) && columns.iter().all(is_sent_value) {
                found.push((names(relation, &columns), index));
            }
        }
        pg_sys::list_free(list);
    }
    found
}

/// # Safety
/// The relation is open, and has columns of these numbers.
unsafe fn names(relation: Relation, numbers: &[i16]) -> Vec<String> {
    // SAFETY: the columns exist, and names are nul-terminated.
    let name = |number: &i16| unsafe {
        datum::identifier(
            compat::attribute((*relation).rd_att, *number as usize - 1)
                .attname
                .data
                .as_ptr(),
        )
    };
    numbers.iter().map(name).collect()
}

/// The attribute numbers of an index's key columns, 0 for an expression; none for an invalid oid.
fn columns_of(index: Oid) -> Vec<i16> {
    // SAFETY: `indkey` has a member for each key column.
    let columns = with_index(index, |form, _| unsafe {
        form.indkey.values.as_slice(form.indnkeyatts as usize).to_vec()
    });
    columns.unwrap_or_default()
}

/// Reads an index's row in `pg_index`, which needs no lock. In a transaction.
fn with_index<R>(
    index: Oid,
    read: impl FnOnce(&pg_sys::FormData_pg_index, pg_sys::HeapTuple) -> R,
) -> Option<R> {
    if index == pg_sys::InvalidOid {
        return None;
    }
    // SAFETY: the cache entry is a row of pg_index, pinned until it is released.
    unsafe {
        let tuple = pg_sys::SearchSysCache1(pg_sys::SysCacheIdentifier::INDEXRELID as _, index.into());
        if tuple.is_null() {
            return None;
        }
        let result = read(&*pg_sys::GETSTRUCT!(tuple).get().cast(), tuple);
        pg_sys::ReleaseSysCache(tuple);
        Some(result)
    }
}

/// Opens the topmost table above a partition. None for any other table.
///
/// # Safety
/// The relation is open.
unsafe fn with_root<R>(relation: Relation, read: impl FnOnce(Relation) -> R) -> Option<R> {
    // SAFETY: the list holds oids. Decoding opens tables without a lock, since it reads past definitions.
    unsafe {
        if !(*(*relation).rd_rel).relispartition {
            return None;
        }
        let above = pg_sys::ffi::pg_guard_ffi_boundary(|| get_partition_ancestors((*relation).rd_id));
        let oid = pg_sys::list_nth_oid(above, above.as_ref()?.length - 1);
        let (root, lock) = if pg_sys::HistoricSnapshotActive() {
            (pg_sys::RelationIdGetRelation(oid), pg_sys::NoLock)
        } else {
            (
                pg_sys::try_relation_open(oid, pg_sys::AccessShareLock as i32),
                pg_sys::AccessShareLock,
            )
        };
        if root.is_null() {
            return None;
        }
        let result = read(root);
        pg_sys::relation_close(root, lock as i32);
        Some(result)
    }
}
