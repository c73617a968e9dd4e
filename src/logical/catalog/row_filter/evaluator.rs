//! The evaluator of row filters. A condition that raises an error does not hold: the same row would raise it again, and
//! stop the stream for ever.
#![allow(unsafe_code)]

use std::cell::Cell;

use pgrx::pg_sys;

use crate::pg::bgworker::Caught;
use crate::pg::subxact;

/// Compiled conditions on the rows of one table.
pub(super) struct Evaluator {
    /// Holds everything below; deleted with the evaluator.
    memory: pg_sys::MemoryContext,
    slot: *mut pg_sys::TupleTableSlot,
    context: *mut pg_sys::ExprContext,
    /// One that could not be compiled raises that error for every row.
    conditions: Vec<Result<*mut pg_sys::ExprState, Caught>>,
    error: Cell<Option<Caught>>,
}

impl Drop for Evaluator {
    fn drop(&mut self) {
        // SAFETY: the context was made for this evaluator alone, below one that is never deleted.
        unsafe { pg_sys::MemoryContextDelete(self.memory) };
    }
}

impl Evaluator {
    /// # Safety
    /// `relation` is open.
    pub(super) unsafe fn new(relation: pg_sys::Relation) -> Evaluator {
        // SAFETY: everything that lasts is allocated in the evaluator's own memory.
        unsafe {
            let memory = pg_sys::AllocSetContextCreateInternal(
                pg_sys::TopMemoryContext,
                c"pg_ha row filter".as_ptr(),
                pg_sys::ALLOCSET_SMALL_MINSIZE as usize,
                pg_sys::ALLOCSET_SMALL_INITSIZE as usize,
                pg_sys::ALLOCSET_SMALL_MAXSIZE as usize,
            );
            let previous = pg_sys::MemoryContextSwitchTo(memory);
            let desc = pg_sys::CreateTupleDescCopy((*relation).rd_att);
            let slot = pg_sys::MakeSingleTupleTableSlot(desc, &raw const pg_sys::TTSOpsVirtual);
            let context = pg_sys::CreateStandaloneExprContext();
            (*context).ecxt_scantuple = slot;
            pg_sys::MemoryContextSwitchTo(previous);
            Evaluator {
                memory,
                slot,
                context,
                conditions: Vec::new(),
                error: Cell::new(None),
            }
        }
    }

    /// Compiles the next condition.
    ///
    /// # Safety
    /// In a transaction; `parse` returns an analysed condition on the table's columns.
    pub(super) unsafe fn add(&mut self, parse: impl FnOnce() -> *mut pg_sys::Node) {
        // SAFETY: the caller's promise. The end of the subtransaction restores the memory context.
        let compiled = subxact::catch_permanent(|| unsafe {
            let expression = parse();
            pg_sys::MemoryContextSwitchTo(self.memory);
            let planned = pg_sys::expression_planner(pg_sys::copyObjectImpl(expression.cast()).cast());
            pg_sys::ExecInitExpr(planned, core::ptr::null_mut())
        });
        self.conditions.push(compiled);
    }

    /// Whether all conditions could be compiled.
    pub(super) fn is_complete(&self) -> bool {
        self.conditions.iter().all(Result::is_ok)
    }

    /// Sets the current row.
    ///
    /// # Safety
    /// `fill` sets the values and null flags of all columns that the conditions read, and of none that the table lacks.
    pub(super) unsafe fn store(&self, fill: impl FnOnce(*mut pg_sys::Datum, *mut bool)) {
        // SAFETY: a virtual slot, whose arrays have an element for each column.
        unsafe {
            pg_sys::ExecClearTuple(self.slot);
            fill((*self.slot).tts_values, (*self.slot).tts_isnull);
            pg_sys::ExecStoreVirtualTuple(self.slot);
        }
    }

    /// Whether the condition with this index holds for the current row.
    ///
    /// # Safety
    /// In a transaction; the row's values are still valid. What evaluation allocates stays in the current memory context.
    pub(super) unsafe fn holds(&self, index: usize) -> bool {
        let outcome = self.conditions[index].clone().and_then(|condition| {
            subxact::catch_permanent(|| {
                let mut null = false;
                // SAFETY: the condition was compiled for the slot's descriptor.
                let value = unsafe { pg_sys::ExecEvalExpr(condition, self.context, &mut null) };
                !null && value.value() as u8 != 0
            })
        });
        outcome.unwrap_or_else(|error| {
            self.error.set(Some(error));
            false
        })
    }

    /// The last error since the previous call.
    pub(super) fn take_error(&self) -> Option<Caught> {
        self.error.take()
    }
}
