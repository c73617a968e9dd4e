//! The lookup of a batch: whether the table's index has an entry for any of its keys.
//!
//! It reads no row. Every entry counts, also that of a dead or uncommitted row, since the lookup of a single change
//! then decides. An entry that is added afterwards ends in a unique violation, as it does after that lookup.
#![allow(unsafe_code)]

use core::ptr::null_mut;

use pg_ha_replication::protocol::codec::OldKind;
use pgrx::pg_sys::{self, Datum, ScanKeyData};
use rustc_hash::FxHashSet;

use super::ApplyError;
use super::applying::Applying;
use super::batch::Batch;
use super::find::set_keys;
use super::target::{LookupKey, Target};
use crate::pg::compat;

/// `BTORDER_PROC` in PostgreSQL: the number of a B-tree's comparison function.
const ORDER_FUNCTION: u16 = 1;

/// The open index of a table's key.
struct KeyIndex<'t> {
    target: &'t Target,
    table: pg_sys::Relation,
    index: pg_sys::Relation,
    /// The remote index of each of its columns.
    columns: &'t [usize],
    /// A condition of equality for each column.
    keys: &'t mut [ScanKeyData],
}

/// Whether the batch's keys differ from each other and from all that the index has. In doubt they do not.
pub(super) fn are_free(table: &Applying<'_>, batch: &mut Batch<'_, '_>) -> Result<bool, ApplyError> {
    let LookupKey::Index {
        oid,
        columns,
        scan_keys,
    } = &table.target.key
    else {
        return Ok(true);
    };
    // SAFETY: the index belongs to the open table, and the target has a scan key for each of its columns. Its lock
    // stays until the end of the transaction.
    unsafe {
        let mut key = KeyIndex {
            target: table.target,
            table: table.relation,
            index: pg_sys::index_open(*oid, pg_sys::RowExclusiveLock as i32),
            columns,
            keys: core::slice::from_raw_parts_mut(*scan_keys, columns.len()),
        };
        let are_free = (*(*key.index).rd_rel).relam == pg_sys::BTREE_AM_OID
            && (key.is_range_free(batch)? || key.is_each_free(batch)?);
        pg_sys::index_close(key.index, pg_sys::NoLock as i32);
        Ok(are_free)
    }
}

impl KeyIndex<'_> {
    /// Whether the keys ascend, as those from a sequence do, and the index has nothing from the first to the last.
    fn is_range_free(&mut self, batch: &mut Batch<'_, '_>) -> Result<bool, ApplyError> {
        let mut first = Vec::new();
        let mut previous = Vec::new();
        // The first column in which the keys are not all equal.
        let mut varying = usize::MAX;
        for row in batch.each() {
            if set_keys(self.target, self.columns, self.keys, (OldKind::Full, row))?.is_none() {
                return Ok(false);
            }
            if first.is_empty() {
                first.extend(self.keys.iter().map(|key| key.sk_argument));
            } else if let Some(column) = self.ascends_at(&previous) {
                varying = varying.min(column);
            } else {
                return Ok(false);
            }
            previous.clear();
            previous.extend(self.keys.iter().map(|key| key.sk_argument));
        }
        let (Some(low), Some(high)) = (first.get(varying), previous.get(varying)) else {
            return Ok(false);
        };
        let (Some(low), Some(high)) = (
            self.condition(varying, pg_sys::BTGreaterEqualStrategyNumber, *low),
            self.condition(varying, pg_sys::BTLessEqualStrategyNumber, *high),
        ) else {
            return Ok(false);
        };
        let mut range = [&self.keys[..varying], &[low, high]].concat();
        let scan = self.begin_scan(range.len());
        // SAFETY: the scan is open, with room for these conditions.
        unsafe {
            let is_free = !has_entry(scan, &mut range);
            pg_sys::index_endscan(scan);
            Ok(is_free)
        }
    }

    fn is_each_free(&mut self, batch: &mut Batch<'_, '_>) -> Result<bool, ApplyError> {
        let mut hashes = FxHashSet::default();
        let scan = self.begin_scan(self.keys.len());
        let mut is_free = true;
        for row in batch.each() {
            let hash = set_keys(self.target, self.columns, self.keys, (OldKind::Full, row))?;
            // SAFETY: the scan is open, with room for these conditions, whose values are set if there is a hash.
            is_free = hash.is_some_and(|hash| hashes.insert(hash)) && !unsafe { has_entry(scan, self.keys) };
            if !is_free {
                break;
            }
        }
        // SAFETY: it was begun above. After an error the abort ends it.
        unsafe { pg_sys::index_endscan(scan) };
        Ok(is_free)
    }

    /// The column that makes the key in the conditions greater than `previous`; None if it is not greater.
    fn ascends_at(&self, previous: &[Datum]) -> Option<usize> {
        for (column, (key, previous)) in self.keys.iter().zip(previous).enumerate() {
            // SAFETY: every column of a B-tree has this function, and both values have the column's type.
            let order = unsafe {
                let compare = pg_sys::index_getprocinfo(self.index, key.sk_attno, ORDER_FUNCTION);
                pg_sys::FunctionCall2Coll(compare, key.sk_collation, key.sk_argument, *previous).value()
                    as i32
            };
            if order != 0 {
                return (order > 0).then_some(column);
            }
        }
        None
    }

    /// A condition on a column; None if its operator family lacks the operator.
    fn condition(&self, column: usize, strategy: u32, value: Datum) -> Option<ScanKeyData> {
        let mut key = ScanKeyData::default();
        // SAFETY: the arrays of an open index have a member for each key column.
        unsafe {
            let input = *(*self.index).rd_opcintype.add(column);
            let family = *(*self.index).rd_opfamily.add(column);
            let operator = pg_sys::get_opfamily_member(family, input, input, strategy as i16);
            if operator == pg_sys::InvalidOid {
                return None;
            }
            pg_sys::ScanKeyEntryInitialize(
                &raw mut key,
                0,
                column as i16 + 1,
                strategy as u16,
                pg_sys::InvalidOid,
                *(*self.index).rd_indcollation.add(column),
                pg_sys::get_opcode(operator),
                value,
            );
        }
        Some(key)
    }

    /// The change's snapshot keeps the entry of a row that is being updated from being removed during the scan.
    fn begin_scan(&self, conditions: usize) -> pg_sys::IndexScanDesc {
        // SAFETY: both relations are open, and a change has an active snapshot.
        unsafe {
            compat::index_beginscan(
                self.table,
                self.index,
                pg_sys::GetActiveSnapshot(),
                conditions as i32,
            )
        }
    }
}

/// # Safety
/// The scan is open, and was begun for this many conditions.
unsafe fn has_entry(scan: pg_sys::IndexScanDesc, conditions: &mut [ScanKeyData]) -> bool {
    // SAFETY: the caller's promise.
    unsafe {
        pg_sys::index_rescan(
            scan,
            conditions.as_mut_ptr(),
            conditions.len() as i32,
            null_mut(),
            0,
        );
        !pg_sys::index_getnext_tid(scan, pg_sys::ScanDirection::ForwardScanDirection).is_null()
    }
}
