//! The row size check: refuses a row that is too large for the change stream, while its writer can still be told.
//!
//! PostgreSQL limits a row to 1 GB only as it is given, and values that are compressed or stored out of line count with
//! that size. So only a query can build a larger one; COPY cannot.
#![allow(unsafe_code)]

use std::ffi::c_int;

use pgrx::{pg_guard, pg_sys};

use crate::logical::catalog::{membership, residency};
use crate::pg::utility::members;
use crate::pg::{compat, relation};

/// In MB, uncompressed. It leaves room for headers in a frame.
const MAX_ROW: usize = 1000;

/// No row of this size, and without values out of line, expands to half the limit.
const SMALL_ROW_BYTES: u32 = 1 << 20;

/// Whether a query that has been started may write rows with large values. Raises nothing.
///
/// # Safety
/// The executor has started this query.
#[inline]
pub(crate) unsafe fn applies(query: &pg_sys::QueryDesc, flags: c_int) -> bool {
    // SAFETY: the list holds the query's result relations, which are open.
    unsafe {
        flags & pg_sys::EXEC_FLAG_EXPLAIN_ONLY as c_int == 0
            && query.estate.as_ref().is_some_and(|estate| {
                members(estate.es_opened_result_relations).any(|result| {
                    let class = &*(*(*result.cast::<pg_sys::ResultRelInfo>()).ri_RelationDesc).rd_rel;
                    class.reltoastrelid != pg_sys::InvalidOid
                        || class.relkind as u8 == pg_sys::RELKIND_PARTITIONED_TABLE
                })
            })
    }
}

/// Makes the query check each row that it writes.
///
/// # Safety
/// [`applies`] has returned true, and the query has not run yet.
pub(crate) unsafe fn install(query: &pg_sys::QueryDesc) {
    let estate = query.estate;
    // SAFETY: the lists hold the query's result relations and plan nodes, and a node's tag identifies its type. All that
    // is added lives in the query's memory.
    unsafe {
        let previous = pg_sys::MemoryContextSwitchTo((*estate).es_query_cxt);
        for result in members((*estate).es_opened_result_relations) {
            add_check_option(&mut *result.cast());
        }
        pg_sys::MemoryContextSwitchTo(previous);
        // A partition is opened only for its first row, so an INSERT that routes rows checks what it is given.
        for node in members((*estate).es_auxmodifytables).chain([query.planstate.cast()]) {
            let node = node.cast::<pg_sys::ModifyTableState>();
            if (*node.cast::<pg_sys::Node>()).type_ == pg_sys::NodeTag::T_ModifyTableState
                && (*node).operation == pg_sys::CmdType::CMD_INSERT
                && !(*node).mt_partition_tuple_routing.is_null()
                && let Some(source) = (*node).ps.lefttree.as_mut()
                && source.instrument.is_null()
            {
                source.ExecProcNode = Some(next_routed_row);
            }
        }
    }
}

/// Adds a condition like that of a view's `WITH CHECK OPTION`, which sees each row as it is stored.
///
/// # Safety
/// The query of this result relation has not run yet, and its memory context is the current one.
unsafe fn add_check_option(result: &mut pg_sys::ResultRelInfo) {
    // SAFETY: the relation stays open while the query runs; each allocation has the size of its value.
    unsafe {
        if (*(*result.ri_RelationDesc).rd_rel).reltoastrelid == pg_sys::InvalidOid {
            return;
        }
        let option = pg_sys::palloc(size_of::<pg_sys::WithCheckOption>()).cast::<pg_sys::WithCheckOption>();
        option.write(pg_sys::WithCheckOption {
            type_: pg_sys::NodeTag::T_WithCheckOption,
            kind: pg_sys::WCOKind::WCO_VIEW_CHECK,
            ..Default::default()
        });
        let state = pg_sys::palloc(size_of::<pg_sys::ExprState>()).cast::<pg_sys::ExprState>();
        state.write(pg_sys::ExprState {
            type_: pg_sys::NodeTag::T_ExprState,
            flags: pg_sys::EEO_FLAG_IS_QUAL as u8,
            evalfunc: Some(evaluate),
            evalfunc_private: result.ri_RelationDesc.cast(),
            ..Default::default()
        });
        // The list of options may belong to a cached plan.
        result.ri_WithCheckOptions =
            pg_sys::lappend(pg_sys::list_copy(result.ri_WithCheckOptions), option.cast());
        result.ri_WithCheckOptionExprs = pg_sys::lappend(result.ri_WithCheckOptionExprs, state.cast());
    }
}

/// Not guarded: most rows are small, and an ERROR jumps over this frame, which has nothing to drop.
unsafe extern "C-unwind" fn evaluate(
    state: *mut pg_sys::ExprState,
    context: *mut pg_sys::ExprContext,
    is_null: *mut bool,
) -> pg_sys::Datum {
    // SAFETY: `state` is from `add_check_option`, and the scan tuple is the new row. A buffer slot starts with the fields
    // of a heap tuple slot.
    unsafe {
        *is_null = false;
        let row = (*context).ecxt_scantuple;
        let is_small = (*row).tts_ops == &raw const pg_sys::TTSOpsBufferHeapTuple
            && (*row.cast::<pg_sys::HeapTupleTableSlot>())
                .tuple
                .as_ref()
                .is_some_and(|tuple| {
                    tuple.t_len < SMALL_ROW_BYTES
                        && u32::from((*tuple.t_data).t_infomask) & pg_sys::HEAP_HASEXTERNAL == 0
                });
        if !is_small {
            check(row, (*state).evalfunc_private.cast());
        }
        pg_sys::Datum::from(true)
    }
}

/// Not guarded: an ERROR of the plan jumps over this frame, which has nothing to drop.
unsafe extern "C-unwind" fn next_routed_row(node: *mut pg_sys::PlanState) -> *mut pg_sys::TupleTableSlot {
    // SAFETY: an initialized node of a query, whose list holds its result relations.
    unsafe {
        let row = (*node)
            .ExecProcNodeReal
            .map_or(std::ptr::null_mut(), |next| next(node));
        if !row.is_null() && u32::from((*row).tts_flags) & pg_sys::TTS_FLAG_EMPTY == 0 {
            for result in members((*(*node).state).es_opened_result_relations) {
                let table = (*result.cast::<pg_sys::ResultRelInfo>()).ri_RelationDesc;
                if (*(*table).rd_rel).relkind as u8 == pg_sys::RELKIND_PARTITIONED_TABLE {
                    check(row, table);
                }
            }
        }
        row
    }
}

/// # Safety
/// The slot holds a row that is written to this open table.
#[pg_guard]
unsafe extern "C-unwind" fn check(row: *mut pg_sys::TupleTableSlot, table: pg_sys::Relation) {
    // SAFETY: the slot's descriptor describes its values, of which only the headers are read.
    let (bytes, is_sent_twice, table) = unsafe {
        pg_sys::slot_getallattrs(row);
        let descriptor = (*row).tts_tupleDescriptor;
        let bytes: usize = (0..(*descriptor).natts as usize)
            .filter(|index| {
                compat::attribute(descriptor, *index).attlen == -1 && !*(*row).tts_isnull.add(*index)
            })
            .map(|index| pg_sys::toast_raw_datum_size(*(*row).tts_values.add(index)))
            .sum();
        let is_full = (*(*table).rd_rel).relreplident as u8 == pg_sys::REPLICA_IDENTITY_FULL;
        (bytes, is_full, (*table).rd_id)
    };
    let limit = if is_sent_twice { MAX_ROW / 2 } else { MAX_ROW };
    if bytes <= limit << 20 || membership::of(table).is_none() || residency::by_rule(table).is_local {
        return;
    }
    report!(
        ERRCODE_PROGRAM_LIMIT_EXCEEDED,
        "row of table \"{}\" is too large to replicate",
        relation::label(table)
    )
    .detail(format!(
        "Uncompressed, it has {} MB. The limit is {MAX_ROW} MB, or half of that under REPLICA IDENTITY FULL.",
        bytes >> 20
    ))
    .hint("Divide the values among several rows.")
    .raise();
}
