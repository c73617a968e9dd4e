//! The checks of foreign keys, as far as they lock rows of strict tables.
//!
//! From PostgreSQL 19 on, a check usually locks the parent row without a query, so the executor's hook does not admit
//! it. The two trigger functions are therefore wrapped.
#![allow(unsafe_code)]

use std::sync::OnceLock;

use pgrx::{PgSqlErrorCode, pg_guard, pg_sys};

use super::admission;
use crate::pg::builtin::{self, Function};
use crate::pg::compat::executor::CHECKS_KEYS_DIRECTLY;
use crate::pg::error::{Report, SqlResult};

const WRAPPERS: [(u32, Function); 2] = [
    (pg_sys::F_RI_FKEY_CHECK_INS, check::<0>),
    (pg_sys::F_RI_FKEY_CHECK_UPD, check::<1>),
];

static ORIGINALS: OnceLock<[Option<Function>; 2]> = OnceLock::new();
static INSTALLED: OnceLock<Result<(), String>> = OnceLock::new();

/// Installs the wrappers, unless this process has them or needs none. Called before a statement writes rows.
pub(super) fn install() -> SqlResult<()> {
    if !CHECKS_KEYS_DIRECTLY {
        return Ok(());
    }
    let installed = INSTALLED.get_or_init(|| {
        ORIGINALS.get_or_init(|| WRAPPERS.map(|(oid, _)| builtin::find(oid)));
        // SAFETY: a backend has one thread; each wrapper passes its call on, and is in a library that is never unloaded.
        let install = |(oid, wrapper)| unsafe { builtin::replace(oid, wrapper) };
        (WRAPPERS.into_iter().try_for_each(install)).map_err(|error| error.to_string())
    });
    installed.clone().map_err(|reason| {
        Report::new(
            PgSqlErrorCode::ERRCODE_FEATURE_NOT_SUPPORTED,
            "cannot write to a database with strict tables on this server",
        )
        .detail(format!(
            "pg_ha could not wrap the checks of foreign keys: {reason}."
        ))
        .hint("Let the server read /proc/self/maps and call mprotect(), and restart it.")
    })
}

/// Not guarded: the ERROR of a violated key jumps over this frame, which has nothing to drop.
unsafe extern "C-unwind" fn check<const INDEX: usize>(call: pg_sys::FunctionCallInfo) -> pg_sys::Datum {
    // SAFETY: the function manager's call, passed on to the function that it was meant for. A node's tag identifies its
    // type, and the data of a trigger name that trigger.
    unsafe {
        let context = (*call).context;
        if !context.is_null() && (*context).type_ == pg_sys::NodeTag::T_TriggerData {
            admit((*(*context.cast::<pg_sys::TriggerData>()).tg_trigger).tgconstrrelid);
        }
        let original = ORIGINALS.get().and_then(|originals| originals[INDEX]);
        original.map_or(pg_sys::Datum::null(), |original| original(call))
    }
}

#[pg_guard]
extern "C-unwind" fn admit(parent: pg_sys::Oid) {
    admission::before_key_check(parent);
}
