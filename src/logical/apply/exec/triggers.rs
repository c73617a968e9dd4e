//! A table's triggers as the applier fires them.
#![allow(unsafe_code)]

use pgrx::pg_sys;

/// Adapts a private copy of a table's triggers to remote changes. Column-specific triggers fire on every update,
/// because the SET list is unknown. Deferrable unique constraints are checked even under `session_replication_role =
/// replica`, since a unique index could otherwise get duplicates. `defers_unique`: they are checked at the commit,
/// because the end of the provider's statement is unknown. In a table with a key, a row is parked until then.
///
/// # Safety
/// `triggers` is null or a copy that nobody else uses (InitResultRelInfo makes one).
pub(super) unsafe fn fire_as_replica(triggers: *mut pg_sys::TriggerDesc, defers_unique: bool) {
    // SAFETY: the caller's promise; the array has as many members as the descriptor says.
    unsafe {
        if triggers.is_null() {
            return;
        }
        for index in 0..(*triggers).numtriggers as usize {
            let trigger = &mut *(*triggers).triggers.add(index);
            trigger.tgnattr = 0;
            if trigger.tgfoid.to_u32() == pg_sys::F_UNIQUE_KEY_RECHECK {
                trigger.tgenabled = pg_sys::TRIGGER_FIRES_ALWAYS as core::ffi::c_char;
                trigger.tginitdeferred |= defers_unique;
            }
        }
    }
}

/// Prepares the calls of the triggers that fire here. The server would do it at the first call, in the memory of that row,
/// and a function that caches its state there, such as one that is SECURITY DEFINER, would crash at the second row.
///
/// # Safety
/// `result` is initialized, and the current memory context lasts as long as it does.
pub(super) unsafe fn look_up_trigger_functions(result: *mut pg_sys::ResultRelInfo) {
    // SAFETY: both arrays have as many members as the descriptor says.
    unsafe {
        let Some(triggers) = (*result).ri_TrigDesc.as_ref() else {
            return;
        };
        for index in 0..triggers.numtriggers as usize {
            let trigger = &*triggers.triggers.add(index);
            if matches!(
                trigger.tgenabled as u8,
                pg_sys::TRIGGER_FIRES_ALWAYS | pg_sys::TRIGGER_FIRES_ON_REPLICA
            ) {
                pg_sys::fmgr_info(trigger.tgfoid, (*result).ri_TrigFunctions.add(index));
            }
        }
    }
}

/// Whether any trigger can fire where changes are applied.
///
/// # Safety
/// `triggers` is null or valid.
pub(super) unsafe fn fires(triggers: *const pg_sys::TriggerDesc) -> bool {
    // SAFETY: the array has as many members as the descriptor says.
    unsafe {
        !triggers.is_null()
            && (0..(*triggers).numtriggers as usize).any(|index| {
                let trigger = &*(*triggers).triggers.add(index);
                let enabled = trigger.tgenabled as u8;
                // See `fire_as_replica`.
                trigger.tgfoid.to_u32() == pg_sys::F_UNIQUE_KEY_RECHECK
                    || enabled == pg_sys::TRIGGER_FIRES_ALWAYS
                    || enabled == pg_sys::TRIGGER_FIRES_ON_REPLICA
            })
    }
}
