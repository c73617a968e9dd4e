//! Deferred triggers of tables whose owner must not have the worker's rights.
//!
//! The server refuses to defer a trigger within a security-restricted operation. Their events are therefore queued
//! apart from all others: the code that may run while they are made (conditions of triggers) runs as the owner, and
//! only the step that moves them to the end of the transaction is taken unrestricted; it runs no code. They are fired by
//! [`crate::pg::run_as::fire_deferred`].
#![allow(unsafe_code)]

use pgrx::pg_sys;

use super::applying::Applying;
use crate::pg::scope;

/// The deferred triggers of a table.
pub(crate) struct DeferredTriggers {
    /// The table's triggers, of which none but these fire.
    triggers: *mut pg_sys::TriggerDesc,
    /// The unique indexes that are checked by them, by oid.
    unique: *mut pg_sys::List,
}

/// The change whose events are queued.
#[derive(Clone, Copy)]
pub(super) enum QueuedEvent {
    Insert,
    Update,
    Delete,
}

pub(super) fn fires(trigger: &pg_sys::Trigger) -> bool {
    let enabled = trigger.tgenabled as u8;
    enabled == pg_sys::TRIGGER_FIRES_ALWAYS || enabled == pg_sys::TRIGGER_FIRES_ON_REPLICA
}

/// Makes triggers that are not initially deferred non-deferrable. Returns whether any deferred trigger fires.
///
/// # Safety
/// `triggers` is null or a copy that nobody else uses.
pub(super) unsafe fn pin_deferral(triggers: *mut pg_sys::TriggerDesc) -> bool {
    let mut any = false;
    // SAFETY: the caller's promise; the array has as many members as the descriptor says.
    unsafe {
        if triggers.is_null() {
            return false;
        }
        for index in 0..(*triggers).numtriggers as usize {
            let trigger = &mut *(*triggers).triggers.add(index);
            if trigger.tginitdeferred {
                any |= fires(trigger);
            } else {
                trigger.tgdeferrable = false;
            }
        }
    }
    any
}

/// Whether the deferred triggers can run code of the table's owner. The check of a unique constraint cannot, so it does
/// not matter as whom that fires.
///
/// # Safety
/// As [`pin_deferral`]; not null, and of a table that is locked.
pub(super) unsafe fn run_code(triggers: *const pg_sys::TriggerDesc) -> bool {
    // SAFETY: the array has as many members as the descriptor says; a recheck trigger has the index of its constraint.
    unsafe {
        let is_exclusion = |index| {
            let index = pg_sys::index_open(index, pg_sys::AccessShareLock as i32);
            let found = (*(*index).rd_index).indisexclusion;
            pg_sys::index_close(index, pg_sys::AccessShareLock as i32);
            found
        };
        let all = core::slice::from_raw_parts((*triggers).triggers, (*triggers).numtriggers as usize);
        all.iter()
            .filter(|trigger| trigger.tginitdeferred && fires(trigger))
            .any(|trigger| {
                trigger.tgfoid.to_u32() != pg_sys::F_UNIQUE_KEY_RECHECK || is_exclusion(trigger.tgconstrindid)
            })
    }
}

impl DeferredTriggers {
    /// Takes the deferred triggers out of a table's own copy of its triggers.
    ///
    /// # Safety
    /// As [`pin_deferral`], which has been called; not null. In the memory of the open table.
    pub(super) unsafe fn take_from(triggers: *mut pg_sys::TriggerDesc) -> DeferredTriggers {
        // SAFETY: the copy has as many triggers as the original, in the same order.
        unsafe {
            let copy = pg_sys::CopyTriggerDesc(triggers);
            let mut unique = core::ptr::null_mut();
            for index in 0..(*triggers).numtriggers as usize {
                let trigger = &mut *(*triggers).triggers.add(index);
                if trigger.tginitdeferred {
                    trigger.tgenabled = pg_sys::TRIGGER_DISABLED as core::ffi::c_char;
                    if trigger.tgfoid.to_u32() == pg_sys::F_UNIQUE_KEY_RECHECK {
                        unique = pg_sys::lappend_oid(unique, trigger.tgconstrindid);
                    }
                } else {
                    (*(*copy).triggers.add(index)).tgenabled = pg_sys::TRIGGER_DISABLED as core::ffi::c_char;
                }
            }
            DeferredTriggers {
                triggers: copy,
                unique,
            }
        }
    }
}

impl Applying<'_> {
    /// Queues the deferred triggers of a row that was just written; does nothing where a trigger prevented that.
    pub(super) fn queue_deferred(&mut self, change: QueuedEvent) {
        let Some(deferred) = &self.deferred else { return };
        // SAFETY: the slots belong to the open table; the triggers are put back before anything else can look.
        unsafe {
            let mut tid = (*self.local_row).tts_tid;
            let old = &raw mut tid;
            let written = match change {
                QueuedEvent::Insert | QueuedEvent::Update => (*self.new_row).tts_tid.ip_posid != 0,
                QueuedEvent::Delete => !pg_sys::table_tuple_fetch_row_version(
                    self.relation,
                    old,
                    &raw mut pg_sys::SnapshotSelfData,
                    self.local_row,
                ),
            };
            if !written {
                return;
            }
            let (estate, result) = (self.estate, self.result);
            let none: *mut core::ffi::c_void = core::ptr::null_mut();
            pg_sys::AfterTriggerBeginQuery();
            let own = core::mem::replace(&mut (*result).ri_TrigDesc, deferred.triggers);
            match change {
                QueuedEvent::Insert => {
                    pg_sys::ExecARInsertTriggers(
                        estate,
                        result,
                        self.built_row(),
                        deferred.unique,
                        none.cast(),
                    );
                }
                QueuedEvent::Update => pg_sys::ExecARUpdateTriggers(
                    estate,
                    result,
                    none.cast(),
                    none.cast(),
                    old,
                    none.cast(),
                    self.built_row(),
                    deferred.unique,
                    none.cast(),
                    false,
                ),
                QueuedEvent::Delete => {
                    pg_sys::ExecARDeleteTriggers(estate, result, old, none.cast(), none.cast(), false);
                }
            }
            (*result).ri_TrigDesc = own;
            scope::as_outer_user(scope::SUPERUSER, || {
                // Code that ran before may have said SET CONSTRAINTS IMMEDIATE, which would fire them here.
                let mut all = pg_sys::ConstraintsSetStmt {
                    type_: pg_sys::NodeTag::T_ConstraintsSetStmt,
                    constraints: core::ptr::null_mut(),
                    deferred: true,
                };
                pg_sys::AfterTriggerSetState(&mut all);
                pg_sys::AfterTriggerEndQuery(estate);
            });
        }
    }
}
