//! Settings of comparisons.
#![allow(unsafe_code)]

use std::ffi::{CStr, CString, c_char, c_void};

use pg_ha_backup_policy::schedule::Schedule;
use pgrx::guc::{GucContext, GucFlags, GucRegistry, GucSetting};
use pgrx::{pg_guard, pg_sys};

use super::text;

settings! {
    MAX_RATE: int(0, i32::MAX) = 0, c"ha.compare_max_rate", Userset | UNIT_KB,
        c"Sets how much of a table each node reads per second for a comparison.",
        c"The value on the node that runs the comparison applies to both. 0 means no limit."
        => compare_max_rate: u64;

    ON_JOIN: bool = true, c"ha.compare_on_join", Sighup,
        c"Compares a joining node's tables with those of its source.",
        c"The result is in ha.comparisons."
        => compare_on_join: bool;
}

static SCHEDULE: GucSetting<Option<CString>> = GucSetting::<Option<CString>>::new(Some(c""));

pub(super) fn define_with_hooks() {
    // SAFETY: the hook is guarded, and changes neither the value nor `extra`.
    unsafe {
        GucRegistry::define_string_guc_with_hooks(
            c"ha.compare_schedule",
            c"Sets when this node compares its tables with those of its providers.",
            c"In cron syntax, in UTC. An empty string means never.",
            &SCHEDULE,
            GucContext::Sighup,
            GucFlags::default(),
            Some(check_schedule),
            None,
            None,
        );
    }
}

#[pg_guard]
unsafe extern "C-unwind" fn check_schedule(
    value: *mut *mut c_char,
    _extra: *mut *mut c_void,
    _source: pg_sys::GucSource::Type,
) -> bool {
    // SAFETY: the server passes a pointer to null or to a zero-terminated string.
    let Some(text) = (unsafe { (!(*value).is_null()).then(|| CStr::from_ptr(*value).to_string_lossy()) })
    else {
        return true;
    };
    match text.parse::<Schedule>() {
        Err(error) if !text.trim().is_empty() => {
            let detail = CString::new(format!("It is no cron schedule: {error}.")).unwrap_or_default();
            // SAFETY: a variable of this process, which the server reads before it resets the memory context.
            unsafe { pg_sys::GUC_check_errdetail_string = pg_sys::pstrdup(detail.as_ptr()) };
            false
        }
        _ => true,
    }
}

pub(crate) fn compare_schedule() -> Option<Schedule> {
    text(&SCHEDULE)?.parse().ok()
}
