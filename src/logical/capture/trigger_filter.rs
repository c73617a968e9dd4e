//! The trigger filter: keeps the delete trigger out of the queue of AFTER triggers.
//!
//! A queued event costs a second fetch of the row and a function call. The executor has its own copy of a table's
//! triggers, so the filter gives that copy a WHEN condition. The condition records an ordinary tombstone by itself and
//! is then false. In all other cases it is true, and the trigger fires as it would without the filter.
//!
//! The condition also writes the [`row_log`], because it runs directly after each change.
#![allow(unsafe_code)]

use std::ffi::{CStr, c_int};
use std::mem::MaybeUninit;

use pgrx::{pg_guard, pg_sys};

use super::delete_scan::{self, DeleteScan};
use super::{row_log, trigger_guard};
use crate::logical::catalog::{membership, merge_columns, row_identity};
use crate::logical::conflict::row_versions;
use crate::pg::process_cell::ProcessCell;
use crate::pg::utility::members;
use crate::pg::{compat, inval, server};
use crate::shmem::tombstone_hints;

/// A statement on more tables does not examine their keys in advance: it may change rows in few of them.
const MAX_EXAMINED: c_int = 4;

const AFTER_ROW_UPDATE: u32 = pg_sys::TRIGGER_TYPE_ROW | pg_sys::TRIGGER_TYPE_UPDATE;

/// An invalidation generation, and the oid of `ha.remember_delete()` at that time.
static FUNCTION: ProcessCell<Option<(u64, pg_sys::Oid)>> = ProcessCell::new(None);

/// The WHEN condition, in the query's memory. The executor sees only its first field.
#[repr(C)]
struct Condition {
    state: pg_sys::ExprState,
    relation: pg_sys::Relation,
    /// A partition can have several such triggers, and only the first writes the row log.
    is_first: bool,
    /// Read at the first row.
    facts: Option<TableFacts>,
    /// Set if the query's scan is wrapped.
    scan: MaybeUninit<DeleteScan>,
}

#[derive(Clone, Copy)]
struct TableFacts {
    sends_update: bool,
    sends_delete: bool,
    has_merge_columns: bool,
    has_row_log: bool,
}

impl TableFacts {
    /// # Safety
    /// The relation is open and locked.
    unsafe fn of(relation: pg_sys::Relation) -> TableFacts {
        // SAFETY: the relation is open, and its lock keeps the entry valid.
        unsafe {
            let sets = membership::of((*relation).rd_id);
            TableFacts {
                sends_update: sets.is_some_and(|sets| sets.update),
                sends_delete: sets.is_some_and(|sets| sets.delete),
                has_merge_columns: !merge_columns::of(relation).is_empty(),
                has_row_log: sets.is_some() && row_identity::has_row_log_cached(relation),
            }
        }
    }

    /// Whether a delete needs nothing but an ordinary tombstone.
    fn has_plain_deletes(self) -> bool {
        self.sends_delete && !self.has_merge_columns && !self.has_row_log
    }
}

/// Whether a query that has been started may update or delete rows of a table with the delete trigger. Raises nothing.
///
/// # Safety
/// The executor has started this query.
#[inline]
pub(crate) unsafe fn applies(query: &pg_sys::QueryDesc, flags: c_int) -> bool {
    // SAFETY: the caller's promise; a node's tag identifies its type.
    unsafe {
        let plan = &*query.plannedstmt;
        let is_plain_insert = || {
            plan.commandType == pg_sys::CmdType::CMD_INSERT
                && !plan.hasModifyingCTE
                && (*plan.planTree).type_ == pg_sys::NodeTag::T_ModifyTable
                && (*plan.planTree.cast::<pg_sys::ModifyTable>()).onConflictAction
                    != pg_sys::OnConflictAction::ONCONFLICT_UPDATE
        };
        query
            .estate
            .as_ref()
            .is_some_and(|estate| !estate.es_opened_result_relations.is_null())
            && flags & pg_sys::EXEC_FLAG_EXPLAIN_ONLY as c_int == 0
            && !is_plain_insert()
            && may_have_delete_trigger((*query.estate).es_opened_result_relations)
    }
}

/// # Safety
/// `results` is a list of result relations.
unsafe fn may_have_delete_trigger(results: *mut pg_sys::List) -> bool {
    // SAFETY: a relation's descriptor is null, or has as many triggers as it says.
    unsafe {
        for result in members(results) {
            if let Some(all) = (*result.cast::<pg_sys::ResultRelInfo>()).ri_TrigDesc.as_ref()
                && (0..all.numtriggers as usize)
                    .any(|position| has_delete_shape(&*all.triggers.add(position)))
            {
                return true;
            }
        }
    }
    false
}

/// Installs the filter on the query's target tables. Partitions that it routes rows to later keep the plain trigger.
///
/// # Safety
/// [`applies`] has returned true, and the query has not run yet.
pub(crate) unsafe fn install(query: &pg_sys::QueryDesc) {
    let estate = query.estate;
    // SAFETY: the list holds the query's result relations, each with its own copy of the triggers and an array of as
    // many conditions.
    unsafe {
        let results = (*estate).es_opened_result_relations;
        let examines = (*results).length <= MAX_EXAMINED && query.operation != pg_sys::CmdType::CMD_DELETE;
        for result in members(results).map(|result| result.cast::<pg_sys::ResultRelInfo>()) {
            let (relation, all) = ((*result).ri_RelationDesc, (*result).ri_TrigDesc);
            if all.is_null() || (*(*relation).rd_rel).relkind as u8 != pg_sys::RELKIND_RELATION {
                continue;
            }
            let (mut has_ours, mut has_others) = (false, (*all).trig_update_before_row);
            for position in 0..(*all).numtriggers as usize {
                let trigger = &mut *(*all).triggers.add(position);
                if is_delete_trigger(trigger) {
                    // The executor parses this text only if it has no compiled condition.
                    trigger.tgqual = c"".as_ptr().cast_mut();
                    *(*result).ri_TrigWhenExprs.add(position) = new_condition(estate, relation, !has_ours);
                    has_ours = true;
                } else {
                    has_others |= trigger.tgtype as u32 & AFTER_ROW_UPDATE == AFTER_ROW_UPDATE;
                }
            }
            if examines && has_ours && !has_others && ignores_updates(estate, result) {
                // The executor then does not even fetch the old row.
                (*all).trig_update_after_row = false;
            }
            if has_ours
                && (*results).length == 1
                && let Some(scan) = delete_scan::find(query, &*result)
                && TableFacts::of(relation).has_plain_deletes()
                && let Some(wrapped) = delete_scan::wrap(scan, (*relation).rd_id)
            {
                scan_of(result).write(wrapped);
            }
        }
    }
}

/// The place for the state of a wrapped scan. Raises nothing.
///
/// # Safety
/// The filter is installed on `result`, which has no other trigger for deletes.
pub(super) unsafe fn scan_of(result: *mut pg_sys::ResultRelInfo) -> *mut DeleteScan {
    // SAFETY: the loop ends at our trigger, whose condition is from `new_condition`.
    unsafe {
        let mut position = 0;
        while (*(*(*result).ri_TrigDesc).triggers.add(position)).tgtype as u32 & pg_sys::TRIGGER_TYPE_DELETE
            == 0
        {
            position += 1;
        }
        let condition: *mut Condition = (*(*result).ri_TrigWhenExprs.add(position)).cast();
        (&raw mut (*condition).scan).cast()
    }
}

/// # Safety
/// In a transaction; the trigger is from a relation's descriptor.
unsafe fn is_delete_trigger(trigger: &pg_sys::Trigger) -> bool {
    // SAFETY: the trigger is valid.
    if !unsafe { has_delete_shape(trigger) } {
        return false;
    }
    let current = Some((inval::generation(), trigger.tgfoid));
    if FUNCTION.get() != current {
        inval::register();
        // Without the extension, a schema `ha` may belong to any user and hold anything.
        if !server::has_extension() || !trigger_guard::is_delete_function(trigger.tgfoid) {
            return false;
        }
        FUNCTION.set(current);
    }
    true
}

/// # Safety
/// The trigger is from a relation's descriptor, or a copy of one.
unsafe fn has_delete_shape(trigger: &pg_sys::Trigger) -> bool {
    // SAFETY: the name is nul-terminated, and so is the condition. The filter's own condition has an empty text.
    unsafe {
        trigger.tgtype as u32 == AFTER_ROW_UPDATE | pg_sys::TRIGGER_TYPE_DELETE
            && (trigger.tgqual.is_null() || *trigger.tgqual == 0)
            && trigger.tgnattr == 0
            && CStr::from_ptr(trigger.tgname)
                .to_bytes()
                .starts_with(b"ha_remember_delete_")
    }
}

/// Whether this is the first delete trigger of the relation.
///
/// # Safety
/// In a transaction; the relation is open and locked.
pub(super) unsafe fn is_first(relation: pg_sys::Relation, fired: &pg_sys::Trigger) -> bool {
    // SAFETY: the array has as many triggers as the descriptor says. After the first test, no catalog is read for a
    // trigger with the same function, so that no invalidation replaces the array.
    unsafe {
        is_delete_trigger(fired)
            && (*relation).trigdesc.as_ref().is_some_and(|all| {
                let mut triggers = core::slice::from_raw_parts(all.triggers, all.numtriggers as usize).iter();
                let first =
                    triggers.find(|trigger| trigger.tgfoid == fired.tgfoid && has_delete_shape(trigger));
                first.is_some_and(|first| first.tgoid == fired.tgoid)
            })
    }
}

/// Whether the trigger has nothing to do for any row that the query updates, provided that no other trigger changes
/// rows. A row that is parked while the query runs is found by the unpark worker's next scan.
///
/// # Safety
/// `result` is a result relation of `estate`.
unsafe fn ignores_updates(estate: *mut pg_sys::EState, result: *mut pg_sys::ResultRelInfo) -> bool {
    // SAFETY: the caller's promise; the relation is open and locked, and the key's columns are its own.
    unsafe {
        let relation = &*(*result).ri_RelationDesc;
        if tombstone_hints::any_parked()
            || !membership::of(relation.rd_id).is_some_and(|sets| sets.update)
            || row_identity::has_row_log_cached((*result).ri_RelationDesc)
        {
            return false;
        }
        let assigned = pg_sys::ExecGetUpdatedCols(result, estate);
        let stays = |number: i16| {
            let member = i32::from(number) - pg_sys::FirstLowInvalidHeapAttributeNumber;
            !pg_sys::bms_is_member(member, assigned)
                && compat::attribute(relation.rd_att, number as usize - 1).attgenerated == 0
        };
        !assigned.is_null()
            && row_versions::key_columns(relation.rd_id).is_none_or(|key| key.numbers().all(stays))
    }
}

/// # Safety
/// The relation stays open as long as `estate` runs.
unsafe fn new_condition(
    estate: *mut pg_sys::EState,
    relation: pg_sys::Relation,
    is_first: bool,
) -> *mut pg_sys::ExprState {
    let condition = Condition {
        state: pg_sys::ExprState {
            type_: pg_sys::NodeTag::T_ExprState,
            flags: pg_sys::EEO_FLAG_IS_QUAL as u8,
            evalfunc: Some(evaluate),
            ..Default::default()
        },
        relation,
        is_first,
        facts: None,
        scan: MaybeUninit::uninit(),
    };
    // SAFETY: the allocation has the size of the value, which needs no destructor.
    unsafe {
        let memory: *mut Condition =
            pg_sys::MemoryContextAlloc((*estate).es_query_cxt, size_of::<Condition>()).cast();
        memory.write(condition);
        memory.cast()
    }
}

/// Called for each row that has been updated or deleted; true if the trigger must fire.
#[pg_guard]
unsafe extern "C-unwind" fn evaluate(
    state: *mut pg_sys::ExprState,
    context: *mut pg_sys::ExprContext,
    is_null: *mut bool,
) -> pg_sys::Datum {
    // SAFETY: `state` is from `new_condition`. For a trigger's condition, the inner tuple is the old row and the outer
    // one the new row, if any.
    unsafe {
        *is_null = false;
        let (old, new) = ((*context).ecxt_innertuple, (*context).ecxt_outertuple);
        pg_sys::Datum::from(old.is_null() || !handle(&mut *state.cast::<Condition>(), old, new))
    }
}

/// Does the trigger's work for a row; false if that is left to the trigger.
///
/// # Safety
/// The slots hold rows of the condition's table; `new` is null for a delete.
unsafe fn handle(
    condition: &mut Condition,
    old: *mut pg_sys::TupleTableSlot,
    new: *mut pg_sys::TupleTableSlot,
) -> bool {
    // SAFETY: the caller's promise; the statement has locked the table.
    unsafe {
        let relation = condition.relation;
        let table = (*relation).rd_id;
        let facts = *condition.facts.get_or_insert_with(|| TableFacts::of(relation));
        let is_sent = if new.is_null() {
            facts.sends_delete
        } else {
            facts.sends_update
        };
        let is_handled =
            is_sent && !tombstone_hints::any_parked() && record_tombstone(table, facts, old, new);
        if is_sent && facts.has_row_log && condition.is_first {
            row_log::log_now(relation, old, new, !is_handled);
        }
        is_handled
    }
}

/// Records the tombstone that a change needs, if any; false if that is left to the trigger.
///
/// # Safety
/// The table is locked, and the slots hold rows of it; `new` is null for a delete.
unsafe fn record_tombstone(
    table: pg_sys::Oid,
    facts: TableFacts,
    old: *mut pg_sys::TupleTableSlot,
    new: *mut pg_sys::TupleTableSlot,
) -> bool {
    // SAFETY: the slots hold rows of the locked table.
    unsafe {
        if !new.is_null() && !row_versions::changes_key(table, old, new) {
            return true;
        }
        // Pre-images of later rows in this statement must not name the tombstone yet.
        if facts.has_merge_columns {
            return false;
        }
        if tombstone_hints::records_local() {
            row_versions::record_local_delete(table, old, false);
        }
        true
    }
}
