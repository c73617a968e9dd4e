//! `Applying`: an open table for the length of one change.
#![allow(unsafe_code)]

use std::ops::Deref;

use pgrx::pg_sys;

use super::table::OpenTable;
use super::target::Target;
use crate::logical::conflict::parked_rows::ParkedRow;
use crate::pg::{unguarded, xact};

/// An open table while a change is applied to it. It exists only within [`OpenTable::applying`]: as the table's apply
/// user, with an active snapshot, and in memory that is reset after the change. Its methods rely on that.
pub(crate) struct Applying<'t> {
    pub(crate) table: &'t mut OpenTable,
    /// What the table was opened from.
    pub(crate) target: &'t Target,
    /// The remote index of a column whose value is missing from `new_row`.
    pub(super) missing_column: Option<usize>,
    /// The attribute numbers of the delta columns of `new_row` that are NULL in its newest version but hold a number.
    pub(super) null_columns: Vec<i16>,
    /// Set if `local_row` holds a parked row.
    pub(super) parked: Option<ParkedRow>,
    /// `new_row` was parked instead of written.
    pub(super) was_parked: bool,
}

impl Deref for Applying<'_> {
    type Target = OpenTable;

    fn deref(&self) -> &OpenTable {
        self.table
    }
}

impl OpenTable {
    /// Runs one change. If it raises an error, the abort releases the snapshot and the memory.
    #[inline]
    pub(super) fn applying<T>(&mut self, target: &Target, change: impl FnOnce(&mut Applying<'_>) -> T) -> T {
        xact::require();
        let scope = self.apply_user.enter();
        let (estate, has_triggers) = (self.estate, self.has_triggers);
        // SAFETY: the state lives as long as the open table; plain pointers and numbers cross the guard.
        let memory = unsafe {
            unguarded::guarded(|| {
                unguarded::PushActiveSnapshot(unguarded::GetTransactionSnapshot());
                (*estate).es_output_cid = unguarded::GetCurrentCommandId(true);
                if (*estate).es_per_tuple_exprcontext.is_null() {
                    unguarded::MakePerTupleExprContext(estate);
                }
                let memory = (*(*estate).es_per_tuple_exprcontext).ecxt_per_tuple_memory;
                let previous = pg_sys::MemoryContextSwitchTo(memory);
                if has_triggers {
                    unguarded::AfterTriggerBeginQuery();
                }
                previous
            })
        };
        let result = change(&mut Applying {
            table: self,
            target,
            missing_column: None,
            null_columns: Vec::new(),
            parked: None,
            was_parked: false,
        });
        let (local_row, new_row, settings) = (self.local_row, self.new_row, scope.nest_level());
        // SAFETY: undoes the steps above, in reverse; plain pointers and numbers cross the guard.
        unsafe {
            unguarded::guarded(|| {
                if has_triggers {
                    unguarded::AfterTriggerEndQuery(estate);
                }
                unguarded::clear_slot(local_row);
                unguarded::clear_slot(new_row);
                unguarded::PopActiveSnapshot();
                pg_sys::MemoryContextSwitchTo(memory);
                unguarded::MemoryContextReset((*(*estate).es_per_tuple_exprcontext).ecxt_per_tuple_memory);
                unguarded::CommandCounterIncrement();
                unguarded::AtEOXact_GUC(false, settings);
            });
        }
        drop(scope);
        result
    }
}

impl Applying<'_> {
    /// `local_row`, which must hold the row that was found.
    pub(crate) fn found_row(&self) -> *mut pg_sys::TupleTableSlot {
        self.filled(self.local_row)
    }

    /// `new_row`, which must hold the row that was built.
    pub(super) fn built_row(&self) -> *mut pg_sys::TupleTableSlot {
        self.filled(self.new_row)
    }

    /// Lets the next write see the earlier ones.
    pub(super) fn next_command(&mut self) {
        // SAFETY: in the transaction of the change; the state lives as long as the open table.
        unsafe {
            pg_sys::CommandCounterIncrement();
            (*self.estate).es_output_cid = pg_sys::GetCurrentCommandId(true);
        }
    }

    fn filled(&self, slot: *mut pg_sys::TupleTableSlot) -> *mut pg_sys::TupleTableSlot {
        // SAFETY: the slot is one of the open table's.
        if u32::from(unsafe { (*slot).tts_flags }) & pg_sys::TTS_FLAG_EMPTY != 0 {
            let message = format!("a change of table \"{}\" has no row to work on", self.target.name);
            report!(ERRCODE_INTERNAL_ERROR, message).raise();
        }
        slot
    }
}
