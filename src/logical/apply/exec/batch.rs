//! Insert batches: consecutive inserts into one table that meet no row and no tombstone, written as COPY writes them.
//!
//! A batch decides nothing. If anything could tell its rows from single inserts, it is declined before it has written,
//! and the caller applies the rows one by one.
#![allow(unsafe_code)]

use core::ptr::null_mut;

use pg_ha_replication::conflict::{ChangeKind, Outcome, RowVersion, WriteAction};
use pg_ha_replication::protocol::codec::{OldKind, Tuple};
use pgrx::pg_sys;

use super::applying::Applying;
use super::table::{InsertMode, KeyChange};
use super::{ApplyError, ConflictResolver, LookupResult, free_keys};
use crate::logical::catalog::rewritten_rows;
use crate::logical::conflict::{sync_versions, tombstones};
use crate::pg::compat;
use crate::pg::run_as::Operation;
use crate::pg::storage::compute_generated;

/// New rows of one table, which arrived in one frame.
pub(crate) struct Batch<'r, 'a> {
    pub(super) rows: &'r [Tuple<'a>],
    mode: InsertMode,
    /// The number of the message before the first row.
    base: u64,
    /// The number of the message that is being worked on, to which the quarantine attributes an error.
    current: &'r mut u64,
}

impl<'r, 'a> Batch<'r, 'a> {
    /// `current` has the number of the message before the first row.
    pub(crate) fn new(rows: &'r [Tuple<'a>], mode: InsertMode, current: &'r mut u64) -> Batch<'r, 'a> {
        Batch {
            rows,
            mode,
            base: *current,
            current,
        }
    }

    /// The rows; an error counts as that of the last one returned.
    pub(super) fn each(&mut self) -> impl Iterator<Item = &'r Tuple<'a>> {
        let current = &mut *self.current;
        self.rows.iter().zip(self.base + 1..).map(move |(row, number)| {
            *current = number;
            row
        })
    }
}

/// Inserts all rows and returns their number, or none of them and returns 0.
pub(super) fn insert(
    table: &mut Applying<'_>,
    batch: &mut Batch<'_, '_>,
    resolver: &mut dyn ConflictResolver,
) -> Result<usize, ApplyError> {
    if !takes_batches(table) || resolver.apply_context().precheck {
        return Ok(0);
    }
    table.target.check(Operation::Insert)?;
    let before = table.tombstone_count();
    if batch.mode == InsertMode::LookupFirst && !free_keys::are_free(table, batch)? {
        return Ok(0);
    }
    if before != 0 {
        for row in batch.each() {
            let found = table.missing((OldKind::Full, row), resolver)?;
            if !matches!(found, LookupResult::Missing) {
                return Ok(0);
            }
        }
    }
    if !is_plain_insert(resolver) {
        return Ok(0);
    }
    let Some(mut slots) = build(table, batch)? else {
        return Ok(0);
    };
    write(table, batch, &mut slots);
    // See `Applying::check_concurrent_delete`.
    if table.tombstone_count() != before {
        for row in batch.each() {
            let change = KeyChange {
                kind: ChangeKind::Insert,
                search: (OldKind::Full, row),
                new: Some(row),
            };
            table.resolve_again(change, resolver)?;
        }
    }
    Ok(slots.len())
}

/// Whether an insert into the table is nothing but the row and its index entries.
fn takes_batches(table: &Applying<'_>) -> bool {
    // SAFETY: an open relation has a row of pg_class.
    let is_heap = unsafe { (*(*table.relation).rd_rel).relam == pg_sys::HEAP_TABLE_AM_OID };
    is_heap
        && table.target.has_independent_rows
        && !table.has_triggers
        && table.deferred.is_none()
        && table.rules.is_none()
        && !table.has_parked()
        && !rewritten_rows::are_arriving()
        && !tombstones::has_recorded()
        && sync_versions::unrecorded().is_none()
}

/// Whether the row of an unknown key is inserted without a report or metadata. The answer is the same for every key.
fn is_plain_insert(resolver: &mut dyn ConflictResolver) -> bool {
    let own = RowVersion::Known(resolver.own_version());
    matches!(
        resolver.resolve(ChangeKind::Insert, LookupResult::Missing, false),
        Outcome::Execute(plan) if plan.write == WriteAction::Insert
            && plan.version == Some(own)
            && plan.conflict.is_none()
            && plan.tombstone.is_none()
    )
}

/// Builds and checks the rows, each in a slot of its own. None if one lacks a value.
fn build(
    table: &mut Applying<'_>,
    batch: &mut Batch<'_, '_>,
) -> Result<Option<Vec<*mut pg_sys::TupleTableSlot>>, ApplyError> {
    let mut slots = Vec::with_capacity(batch.rows.len());
    // SAFETY: the state and `new_row` belong to the open table. The slots and their tuples are in the memory of the
    // change, and a copied descriptor has no reference count, so nothing has to release them.
    unsafe {
        let desc = pg_sys::CreateTupleDescCopy((*table.relation).rd_att);
        let constraints = (*(*table.relation).rd_att).constr.as_ref();
        let generates = constraints.is_some_and(|all| all.has_generated_stored);
        let has_constraints = constraints.is_some();
        let is_partition = (*(*table.relation).rd_rel).relispartition;
        for row in batch.each() {
            table.build_row(row, false)?;
            if table.missing_column.is_some() {
                return Ok(None);
            }
            let row = table.new_row;
            if generates {
                compute_generated(table.result, table.estate, row);
            }
            if has_constraints {
                pg_sys::ExecConstraints(table.result, row, table.estate);
            }
            if is_partition {
                pg_sys::ExecPartitionCheck(table.result, row, table.estate, true);
            }
            let tuple = pg_sys::heap_form_tuple(desc, (*row).tts_values, (*row).tts_isnull);
            let slot = pg_sys::MakeSingleTupleTableSlot(desc, &raw const pg_sys::TTSOpsHeapTuple);
            slots.push(pg_sys::ExecStoreHeapTuple(tuple, slot, true));
        }
    }
    Ok(Some(slots))
}

fn write(table: &mut Applying<'_>, batch: &mut Batch<'_, '_>, slots: &mut [*mut pg_sys::TupleTableSlot]) {
    table.table.open_indexes();
    // SAFETY: the table is an open heap, and the slots hold rows of it. The insert gives each its TID.
    unsafe {
        let command = (*table.estate).es_output_cid;
        let count = slots.len() as i32;
        pg_sys::heap_multi_insert(table.relation, slots.as_mut_ptr(), count, command, 0, null_mut());
        let has_indexes = (*table.result).ri_NumIndices > 0;
        for (_, slot) in batch.each().zip(slots) {
            if has_indexes {
                compat::storage::index_new_row(table.result, *slot, table.estate);
            }
            table.table.finder.note_written(&table.target.search_plan, *slot);
        }
    }
}
