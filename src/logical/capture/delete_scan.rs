//! The delete scan: takes the keys of a simple DELETE from the scan that finds its rows, so that no row is fetched twice.
//!
//! It wraps the scan node, and switches the delete trigger off in the executor's copy. When the executor asks for the next
//! row, the previous one is still in the scan's slot, and the statement's row count shows whether it was deleted.
#![allow(unsafe_code)]

use pgrx::pg_sys::{self, NodeTag};
use pgrx::{PgMemoryContexts, pg_guard};

use super::trigger_filter;
use crate::logical::conflict::row_versions::{self, IntegerKey};
use crate::shmem::tombstone_hints;

/// The state of a wrapped scan, in the query's memory.
#[derive(Clone, Copy)]
pub(super) struct DeleteScan {
    next: unsafe extern "C-unwind" fn(*mut pg_sys::PlanState) -> *mut pg_sys::TupleTableSlot,
    /// The statement's row count when the scan returned its last row.
    processed: u64,
    integer_key: Option<IntegerKey>,
}

/// The scan of a DELETE that reads only its one table and always runs to its end, if no other trigger fires for it.
///
/// # Safety
/// The executor has started this query. `result` is its only result relation, and has the delete trigger.
pub(super) unsafe fn find(
    query: &pg_sys::QueryDesc,
    result: &pg_sys::ResultRelInfo,
) -> Option<*mut pg_sys::PlanState> {
    // SAFETY: the caller's promise; a node's tag identifies its type, and the array has so many triggers.
    unsafe {
        let (plan, top) = (&*query.plannedstmt, &*query.planstate);
        let scan = top.lefttree.as_ref()?;
        let all = &*result.ri_TrigDesc;
        let mut triggers = core::slice::from_raw_parts(all.triggers, all.numtriggers as usize)
            .iter()
            .filter(|trigger| trigger.tgtype as u32 & pg_sys::TRIGGER_TYPE_DELETE != 0);
        let is_simple = query.operation == pg_sys::CmdType::CMD_DELETE
            && plan.canSetTag
            && !plan.hasReturning
            && top.type_ == NodeTag::T_ModifyTableState
            && matches!(
                scan.type_,
                NodeTag::T_SeqScanState | NodeTag::T_IndexScanState | NodeTag::T_BitmapHeapScanState
            )
            && (*scan.plan.cast::<pg_sys::Scan>()).scanrelid == result.ri_RangeTableIndex
            && (*(*result.ri_RelationDesc).rd_rel).relam == pg_sys::HEAP_TABLE_AM_OID
            && pg_sys::SessionReplicationRole != pg_sys::SESSION_REPLICATION_ROLE_REPLICA as i32
            && triggers.next()?.tgenabled as u8 == pg_sys::TRIGGER_FIRES_ON_ORIGIN
            && triggers.next().is_none();
        is_simple.then_some(top.lefttree)
    }
}

/// Wraps a scan of this table.
///
/// # Safety
/// The scan is from [`find`], and [`trigger_filter::scan_of`] will return the result.
pub(super) unsafe fn wrap(scan: *mut pg_sys::PlanState, table: pg_sys::Oid) -> Option<DeleteScan> {
    // SAFETY: `find` returns only initialized nodes, which live as long as their query.
    unsafe {
        let wrapped = DeleteScan {
            next: (*scan).ExecProcNodeReal?,
            processed: 0,
            integer_key: row_versions::key_columns(table)?.integer_key(),
        };
        pg_sys::ExecSetExecProcNode(scan, Some(next_row));
        Some(wrapped)
    }
}

/// Not guarded: an ERROR of the scan jumps over this frame, which has nothing to drop.
unsafe extern "C-unwind" fn next_row(node: *mut pg_sys::PlanState) -> *mut pg_sys::TupleTableSlot {
    // SAFETY: the node is one that `wrap` has got, so its query has this result relation with its own triggers.
    unsafe {
        let estate = (*node).state;
        let position = (*(*node).plan.cast::<pg_sys::Scan>()).scanrelid as usize - 1;
        let result = *(*estate).es_result_relations.add(position);
        let (scan, triggers) = (trigger_filter::scan_of(result), (*result).ri_TrigDesc);
        if (*estate).es_processed != (*scan).processed && !(*triggers).trig_delete_after_row {
            record_previous(node.cast(), result, scan);
        }
        (*scan).processed = (*estate).es_processed;
        let row = ((*scan).next)(node);
        (*triggers).trig_delete_after_row = tombstone_hints::any_parked();
        row
    }
}

/// Records the tombstone of the row that the scan returned last.
#[pg_guard]
unsafe extern "C-unwind" fn record_previous(
    node: *mut pg_sys::ScanState,
    result: *mut pg_sys::ResultRelInfo,
    scan: *const DeleteScan,
) {
    if !tombstone_hints::records_local() {
        return;
    }
    // SAFETY: the slot holds a row of the locked table. The scan resets its memory for each row.
    unsafe {
        let row = deleted_version((*node).ss_ScanTupleSlot, (*node).ps.state, result);
        let mut memory = PgMemoryContexts::For((*(*node).ps.ps_ExprContext).ecxt_per_tuple_memory);
        let mut outer = memory.set_as_current();
        match (*scan).integer_key {
            Some(key) => key.record_delete(row),
            None => row_versions::record_local_delete((*(*result).ri_RelationDesc).rd_id, row, false),
        }
        outer.set_as_current();
    }
}

/// The version that the statement has deleted. After a concurrent update that is a later one, perhaps with another key.
///
/// # Safety
/// `row` is a slot of a heap table, with a row that the running statement has found and deleted.
unsafe fn deleted_version(
    mut row: *mut pg_sys::TupleTableSlot,
    estate: *mut pg_sys::EState,
    result: *mut pg_sys::ResultRelInfo,
) -> *mut pg_sys::TupleTableSlot {
    // SAFETY: the slot pins its page. The links cannot change, since each version has a committed successor or is
    // deleted by this transaction, and the statement's snapshot keeps them all.
    unsafe {
        loop {
            let stored = &*row.cast::<pg_sys::BufferHeapTupleTableSlot>();
            let mut next = (*row).tts_tid;
            // A copy of the row would have an old link.
            if stored.buffer != pg_sys::InvalidBuffer as i32 {
                next = (*(*stored.base.tuple).t_data).t_ctid;
                let place =
                    |tid: pg_sys::ItemPointerData| (tid.ip_blkid.bi_hi, tid.ip_blkid.bi_lo, tid.ip_posid);
                if place(next) == place((*row).tts_tid) {
                    return row;
                }
            }
            row = pg_sys::ExecGetTriggerOldSlot(estate, result);
            let any = &raw mut pg_sys::SnapshotAnyData;
            if !pg_sys::table_tuple_fetch_row_version((*result).ri_RelationDesc, &raw mut next, any, row) {
                report!(ERRCODE_INTERNAL_ERROR, "could not fetch a deleted row").raise();
            }
        }
    }
}
