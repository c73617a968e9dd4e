//! All rows of a table or a materialized view at once, below SQL: no user's trigger, rule, policy or constraint takes part.
//!
//! Index expressions and domain checks run as the relation's owner, in a security-restricted operation.

use std::ffi::CStr;
use std::ptr::null_mut;

use pgrx::pg_sys::{self, Oid, TupleTableSlot};

use super::scope::{Scope, owners};
use super::{compat, memory, server, session};

unsafe extern "C-unwind" {
    // Exported by the server and not bound by pgrx.
    fn SetMatViewPopulatedState(relation: pg_sys::Relation, populated: bool);
    fn ExecComputeStoredGenerated(
        result: *mut pg_sys::ResultRelInfo,
        estate: *mut pg_sys::EState,
        row: *mut TupleTableSlot,
        command: pg_sys::CmdType::Type,
    );
}

const FORWARD: pg_sys::ScanDirection::Type = pg_sys::ScanDirection::ForwardScanDirection;

/// An open relation. It exists only within [`with_open`].
#[derive(Clone, Copy)]
struct Open(pg_sys::Relation);

/// Runs `work` as the owner of a relation, which stays locked until the end of the transaction.
fn with_open<R>(relation: Oid, lock: u32, work: impl FnOnce(Open) -> R) -> R {
    // SAFETY: raises if there is no such table. After an error the abort closes it.
    let open = unsafe { pg_sys::table_open(relation, lock as i32) };
    let result = Scope::of_role(owners::acting_for(relation)).run(|| work(Open(open)));
    // SAFETY: opened above, and `Open` does not leave `work`.
    unsafe { pg_sys::table_close(open, pg_sys::NoLock as i32) };
    session::next_command();
    result
}

impl Open {
    /// Visits the rows that are committed now or written by this transaction, until `visit` returns false.
    fn scan(self, mut visit: impl FnMut(*mut TupleTableSlot, pg_sys::Snapshot) -> bool) {
        // SAFETY: the relation is open; the snapshot, the slot and the scan are released below, or by the abort.
        unsafe {
            let snapshot = pg_sys::RegisterSnapshot(pg_sys::GetLatestSnapshot());
            let slot = pg_sys::table_slot_create(self.0, null_mut());
            // Not a synchronized scan, so that the rows keep their order.
            let scan = pg_sys::table_beginscan_strat(self.0, snapshot, 0, null_mut(), true, false);
            while pg_sys::table_scan_getnextslot(scan, FORWARD, slot)
                && memory::with_temporary(|| visit(slot, snapshot))
            {
                server::check_for_interrupts();
            }
            pg_sys::table_endscan(scan);
            pg_sys::ExecDropSingleTupleTableSlot(slot);
            pg_sys::UnregisterSnapshot(snapshot);
        }
    }

    /// Needs an exclusive lock.
    fn empty(self) {
        // SAFETY: as TRUNCATE replaces the files of an open and locked table.
        unsafe {
            pg_sys::CheckTableNotInUse(self.0, c"rewrite".as_ptr());
            compat::storage::replace_file(self.0);
            let toast = (*(*self.0).rd_rel).reltoastrelid;
            if toast != pg_sys::InvalidOid {
                let toast = pg_sys::table_open(toast, pg_sys::AccessExclusiveLock as i32);
                compat::storage::replace_file(toast);
                pg_sys::table_close(toast, pg_sys::NoLock as i32);
            }
            compat::storage::reindex((*self.0).rd_id);
            pg_sys::pgstat_count_truncate(self.0);
        }
    }

    /// Runs `work` with the state that triggers and index insertions need.
    fn with_executor(self, work: impl FnOnce(*mut pg_sys::EState, *mut pg_sys::ResultRelInfo)) {
        // SAFETY: the relation is open. After an error the abort frees the state.
        unsafe {
            let estate = compat::executor_state(self.0);
            let result =
                pgrx::PgBox::<pg_sys::ResultRelInfo>::alloc_node(pg_sys::NodeTag::T_ResultRelInfo).into_pg();
            pg_sys::InitResultRelInfo(result, self.0, 1, null_mut(), 0);
            work(estate, result);
            pg_sys::ExecResetTupleTable((*estate).es_tupleTable, false);
            pg_sys::FreeExecutorState(estate);
        }
    }

    /// Inserts the rows that `next` stores in a virtual slot, until it returns false. `options` are those of
    /// `table_tuple_insert`.
    fn insert(self, options: u32, mut next: impl FnMut(*mut TupleTableSlot) -> bool) {
        // SAFETY: the relation is open. The slot has its row type, and is cleared before a row's memory is freed.
        self.with_executor(|estate, result| unsafe {
            pg_sys::ExecOpenIndices(result, false);
            let source = pg_sys::MakeSingleTupleTableSlot((*self.0).rd_att, &raw const pg_sys::TTSOpsVirtual);
            let row = pg_sys::table_slot_create(self.0, null_mut());
            let row_memory = (*pg_sys::MakePerTupleExprContext(estate)).ecxt_per_tuple_memory;
            loop {
                server::check_for_interrupts();
                let previous = pg_sys::MemoryContextSwitchTo(row_memory);
                let found = next(source);
                pg_sys::MemoryContextSwitchTo(previous);
                if !found {
                    break;
                }
                pg_sys::ExecCopySlot(row, source);
                pg_sys::ExecClearTuple(source);
                insert_row(result, row, estate, options);
                pg_sys::MemoryContextReset(row_memory);
            }
            pg_sys::ExecDropSingleTupleTableSlot(row);
            pg_sys::ExecDropSingleTupleTableSlot(source);
            pg_sys::ExecCloseIndices(result);
        });
    }

    /// The type modifier of a record with this relation's columns, in which each domain is replaced by its base type.
    /// The stored form is the same, and reading a value checks no constraint of such a domain.
    fn base_record(self) -> i32 {
        // SAFETY: changes a copy of the descriptor, which the server copies again as it registers it.
        unsafe {
            let columns = pg_sys::CreateTupleDescCopy((*self.0).rd_att);
            for index in 0..(*columns).natts as usize {
                let column = compat::attribute(columns, index);
                let mut modifier = column.atttypmod;
                let base = pg_sys::getBaseTypeAndTypmod(column.atttypid, &raw mut modifier);
                pg_sys::TupleDescInitEntry(columns, index as i16 + 1, std::ptr::null(), base, modifier, 0);
            }
            compat::column::finalize(columns);
            ((*columns).tdtypeid, (*columns).tdtypmod) = (pg_sys::RECORDOID, -1);
            (*pg_sys::BlessTupleDesc(columns)).tdtypmod
        }
    }
}

/// # Safety
/// The indexes of `result` are open, and `row` holds a complete row of its table.
unsafe fn insert_row(
    result: *mut pg_sys::ResultRelInfo,
    row: *mut TupleTableSlot,
    estate: *mut pg_sys::EState,
    options: u32,
) {
    // SAFETY: the caller's promise; the insert gives the row the TID that its index entries need.
    unsafe {
        let command = pg_sys::GetCurrentCommandId(true);
        pg_sys::table_tuple_insert(
            (*result).ri_RelationDesc,
            row,
            command,
            options as compat::heap::InsertOptions,
            null_mut(),
        );
        if (*result).ri_NumIndices > 0 {
            compat::storage::index_new_row(result, row, estate);
        }
    }
}

/// Inserts a row as a rewrite of its table does: no trigger fires, and logical decoding does not see it.
///
/// # Safety
/// The indexes of `result` are open, and `row` holds a row of its table.
pub(crate) unsafe fn insert_rewritten(
    result: *mut pg_sys::ResultRelInfo,
    row: *mut TupleTableSlot,
    estate: *mut pg_sys::EState,
) {
    // SAFETY: the caller's promise; these are the steps of ExecSimpleRelationInsert that concern the row itself.
    unsafe {
        if let Some(constraints) = (*(*(*result).ri_RelationDesc).rd_att).constr.as_ref() {
            if constraints.has_generated_stored {
                compute_generated(result, estate, row);
            }
            // The server cannot leave out one NOT NULL constraint, and the origin has checked the others.
            if !has_excused_null((*(*result).ri_RelationDesc).rd_att, row) {
                pg_sys::ExecConstraints(result, row, estate);
            }
        }
        insert_row(result, row, estate, pg_sys::TABLE_INSERT_NO_LOGICAL);
    }
}

/// Computes the stored generated columns of a new row.
///
/// # Safety
/// The table of `result` has such columns, and `row` holds a row of it.
pub(crate) unsafe fn compute_generated(
    result: *mut pg_sys::ResultRelInfo,
    estate: *mut pg_sys::EState,
    row: *mut TupleTableSlot,
) {
    // SAFETY: the caller's promise.
    unsafe {
        pg_sys::ffi::pg_guard_ffi_boundary(|| {
            ExecComputeStoredGenerated(result, estate, row, pg_sys::CmdType::CMD_INSERT)
        });
    }
}

/// Whether the row is null in a column whose NOT NULL constraint is NOT VALID, as an old row may be.
///
/// # Safety
/// The descriptor is that of an open relation, and `row` holds a row of it.
unsafe fn has_excused_null(desc: pg_sys::TupleDesc, row: *mut TupleTableSlot) -> bool {
    // SAFETY: the descriptor and the row have these columns.
    unsafe {
        (0..(*desc).natts).any(|index| {
            compat::attribute(desc, index as usize).attnotnull
                && !compat::column::has_no_nulls(desc, index as usize)
                && pg_sys::slot_attisnull(row, index + 1)
        })
    }
}

fn parse_record(text: &CStr, modifier: i32) -> pg_sys::Datum {
    // SAFETY: record_in only reads the text, and raises unless it is a record of the registered type.
    unsafe {
        pg_sys::OidInputFunctionCall(
            pg_sys::F_RECORD_IN.into(),
            text.as_ptr().cast_mut(),
            pg_sys::RECORDOID,
            modifier,
        )
    }
}

/// Removes all rows as TRUNCATE does, but tells no subscriber.
pub(crate) fn empty(relation: Oid) {
    with_open(relation, pg_sys::AccessExclusiveLock, Open::empty);
}

/// Deletes all rows of a materialized view. Readers go on, and see the old rows until the commit.
pub(crate) fn delete_all(view: Oid) {
    with_open(view, pg_sys::ExclusiveLock, |open| {
        open.scan(|row, snapshot| {
            // SAFETY: the row was read from this relation, and the lock keeps other writers out.
            unsafe { pg_sys::simple_table_tuple_delete(open.0, &raw mut (*row).tts_tid, snapshot) };
            true
        });
    });
}

/// Visits each row of a table as one piece without TOAST pointers. The table's internal BEFORE INSERT triggers fire for it
/// first, and must not change it.
pub(crate) fn each_row_as_insert(table: Oid, mut visit: impl FnMut(&[u8])) {
    with_open(table, pg_sys::AccessShareLock, |open| {
        // SAFETY: the result relation has its own copy of the triggers. A row as a datum begins with its length, and lives
        // until the next row.
        open.with_executor(|estate, result| unsafe {
            let triggers = (*result).ri_TrigDesc.as_ref();
            let triggers = triggers.filter(|triggers| triggers.trig_insert_before_row);
            if let Some(triggers) = triggers {
                let all = std::slice::from_raw_parts_mut(triggers.triggers, triggers.numtriggers as usize);
                for trigger in all.iter_mut().filter(|trigger| !trigger.tgisinternal) {
                    trigger.tgenabled = pg_sys::TRIGGER_DISABLED as std::ffi::c_char;
                }
            }
            let row_memory = (*pg_sys::MakePerTupleExprContext(estate)).ecxt_per_tuple_memory;
            let query_memory = (*estate).es_query_cxt;
            open.scan(|row, _| {
                if triggers.is_some() {
                    // The first call keeps its look-up of the function in the current context.
                    let previous = pg_sys::MemoryContextSwitchTo(query_memory);
                    pg_sys::ExecBRInsertTriggers(estate, result, row);
                    pg_sys::MemoryContextSwitchTo(previous);
                    pg_sys::MemoryContextReset(row_memory);
                }
                let datum = pg_sys::ExecFetchSlotHeapTupleDatum(row);
                visit(std::slice::from_raw_parts(
                    datum.cast_mut_ptr(),
                    pg_sys::VARSIZE!(datum.cast_mut_ptr::<pg_sys::varlena>()).get() as usize,
                ));
                true
            });
        });
    });
}

/// Visits each row of a materialized view in its text form. With `verify`, raises unless that can be read again.
pub(crate) fn each_row_text(view: Oid, verify: bool, mut visit: impl FnMut(&CStr)) {
    with_open(view, pg_sys::AccessShareLock, |open| {
        let record = open.base_record();
        open.scan(|row, _| {
            // SAFETY: the slot holds a row, and the text is not used after the next one is read.
            let text = unsafe { text_of(row) };
            if verify {
                parse_record(text, record);
            }
            visit(text);
            true
        });
    });
}

/// # Safety
/// The slot holds a row. The text lives as long as the current memory context.
unsafe fn text_of<'a>(row: *mut TupleTableSlot) -> &'a CStr {
    // SAFETY: the datum is a record, whose output function returns a nul-terminated text.
    unsafe {
        let row = pg_sys::ExecFetchSlotHeapTupleDatum(row);
        CStr::from_ptr(pg_sys::OidOutputFunctionCall(pg_sys::F_RECORD_OUT.into(), row))
    }
}

/// Like [`each_row_text`] for a heap, from `block` on. Once `visit` has returned false, it stops at the end of that block.
/// Advances `block`, and returns whether any is left.
pub(crate) fn row_texts_from(view: Oid, block: &mut u32, visit: &mut dyn FnMut(&CStr) -> bool) -> bool {
    with_open(view, pg_sys::AccessShareLock, |open| {
        let blocks = server::blocks_of(view);
        if *block >= blocks {
            return false;
        }
        // SAFETY: the relation is an open heap, whose scan is not synchronized and has not begun. The snapshot, the slot
        // and the scan are released below, or by the abort.
        unsafe {
            let snapshot = pg_sys::RegisterSnapshot(pg_sys::GetLatestSnapshot());
            let slot = pg_sys::table_slot_create(open.0, null_mut());
            let scan = pg_sys::table_beginscan_strat(open.0, snapshot, 0, null_mut(), true, false);
            pg_sys::heap_setscanlimits(scan, *block, blocks - *block);
            let (mut wants_more, mut has_more) = (true, false);
            while pg_sys::table_scan_getnextslot(scan, FORWARD, slot) {
                let of_row = pgrx::itemptr::item_pointer_get_both((*slot).tts_tid).0;
                has_more = std::mem::replace(block, of_row) != of_row && !wants_more;
                if has_more {
                    break;
                }
                wants_more = memory::with_temporary(|| visit(text_of(slot)));
                server::check_for_interrupts();
            }
            pg_sys::table_endscan(scan);
            pg_sys::ExecDropSingleTupleTableSlot(slot);
            pg_sys::UnregisterSnapshot(snapshot);
            has_more
        }
    })
}

/// Inserts rows that [`each_row_text`] gave for a view with the same columns; a zero byte follows each. With `is_rewrite`,
/// logical decoding does not see them.
pub(crate) fn insert_texts(view: Oid, is_rewrite: bool, texts: &[u8]) {
    let rows = texts.split_inclusive(|byte| *byte == 0);
    let mut rows = rows.filter_map(|row| CStr::from_bytes_with_nul(row).ok());
    let options = if is_rewrite {
        pg_sys::TABLE_INSERT_NO_LOGICAL
    } else {
        0
    };
    with_open(view, pg_sys::ExclusiveLock, |open| {
        let record = open.base_record();
        open.insert(options, |slot| {
            let row = rows.next().map(|text| parse_record(text, record));
            // SAFETY: the record's columns are stored as those of the slot are.
            row.map(|row| unsafe { pg_sys::ExecStoreHeapTupleDatum(row, slot) })
                .is_some()
        });
    });
}

/// Marks a materialized view as filled.
pub(crate) fn set_populated(view: Oid) {
    // SAFETY: the view is open and locked, as REFRESH has it.
    with_open(view, pg_sys::ExclusiveLock, |open| unsafe {
        pg_sys::ffi::pg_guard_ffi_boundary(|| SetMatViewPopulatedState(open.0, true));
    });
}

/// Whether a table has a row that a local transaction other than `except` wrote, rather than an applier.
pub(crate) fn has_local_rows(table: Oid, except: u32) -> bool {
    let mut found = false;
    with_open(table, pg_sys::AccessShareLock, |open| {
        open.scan(|row, _| {
            let (mut time, mut origin) = (0, 0);
            // SAFETY: the tuple belongs to the slot; the lookup leaves the origin at 0 if it no longer knows it.
            unsafe {
                let header = (*pg_sys::ExecFetchSlotHeapTuple(row, false, null_mut())).t_data;
                let writer = (*header).t_choice.t_heap.t_xmin;
                pg_sys::TransactionIdGetCommitTsData(writer, &raw mut time, &raw mut origin);
                found = super::origin::of_commit(origin) == 0 && writer.into_inner() != except;
            }
            !found
        });
    });
    found
}
