//! The hook that follows the executor's permission check. PostgreSQL 16 moved what it is given out of the range table.

use std::sync::OnceLock;

use pgrx::pg_sys;

use crate::pg::permissions::Access;
use crate::pg::utility::members;

/// Returns whether an access is allowed. If it is not and the second argument is set, it raises instead.
///
/// Called without a guard: an ERROR jumps over the hook's frame, which has nothing to drop.
pub(crate) type Check = fn(&Access, bool) -> bool;

static HOOKS: OnceLock<(pg_sys::ExecutorCheckPerms_hook_type, Check)> = OnceLock::new();

/// Has `check` look at each relation that a query or COPY uses. Called once, in `_PG_init`.
pub(crate) fn install(check: Check) {
    // SAFETY: in _PG_init, in a process with one thread; the hook is a function of a library that is never unloaded.
    unsafe {
        if HOOKS.set((pg_sys::ExecutorCheckPerms_hook, check)).is_ok() {
            pg_sys::ExecutorCheckPerms_hook = Some(on_check);
        }
    }
}

#[cfg(feature = "pg15")]
unsafe extern "C-unwind" fn on_check(range_table: *mut pg_sys::List, raise: bool) -> bool {
    let Some((previous, check)) = HOOKS.get() else {
        return true;
    };
    // SAFETY: the server passes a list of range table entries, which outlive the call; the previous hook gets the same.
    unsafe {
        members(range_table)
            .map(|entry| &*entry.cast::<pg_sys::RangeTblEntry>())
            .filter(|entry| entry.rtekind == pg_sys::RTEKind::RTE_RELATION)
            .map(|entry| {
                Access::new(
                    entry.relid,
                    entry.checkAsUser,
                    entry.requiredPerms,
                    entry.selectedCols,
                )
            })
            .all(|access| check(&access, raise))
            && previous.is_none_or(|previous| previous(range_table, raise))
    }
}

#[cfg(not(feature = "pg15"))]
unsafe extern "C-unwind" fn on_check(
    range_table: *mut pg_sys::List,
    wanted: *mut pg_sys::List,
    raise: bool,
) -> bool {
    let Some((previous, check)) = HOOKS.get() else {
        return true;
    };
    // SAFETY: the second list holds RTEPermissionInfo nodes, which outlive the call; the previous hook gets the same.
    unsafe {
        members(wanted)
            .map(|entry| &*entry.cast::<pg_sys::RTEPermissionInfo>())
            .map(|entry| {
                Access::new(
                    entry.relid,
                    entry.checkAsUser,
                    entry.requiredPerms,
                    entry.selectedCols,
                )
            })
            .all(|access| check(&access, raise))
            && previous.is_none_or(|previous| previous(range_table, wanted, raise))
    }
}
