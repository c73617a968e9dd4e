//! The checks of foreign keys, as far as they lock rows of strict tables.
//!
//! From PostgreSQL 19 on, a check usually locks the parent row without a query, so the executor's hook does not admit
//! it. The two trigger functions are therefore wrapped.
#![allow(unsafe_code)]

use std::sync::OnceLock;

use pgrx::{pg_guard, pg_sys};

use super::admission;
use crate::pg::builtin::{self, Function};
use crate::pg::compat::executor::CHECKS_KEYS_DIRECTLY;
use crate::pg::error::SqlResult;

const WRAPPERS: [(u32, Function); 2] = [
    (
        pg_sys::F_RI_FKEY_CHECK_INS,
        check::<{ pg_sys::F_RI_FKEY_CHECK_INS }>,
    ),
    (
        pg_sys::F_RI_FKEY_CHECK_UPD,
        check::<{ pg_sys::F_RI_FKEY_CHECK_UPD }>,
    ),
];

static INSTALLED: OnceLock<Result<(), String>> = OnceLock::new();

/// Installs the wrappers, unless this process has them or needs none. Called before a statement writes rows.
pub(super) fn install() -> SqlResult<()> {
    if !CHECKS_KEYS_DIRECTLY {
        return Ok(());
    }
    // SAFETY: each wrapper passes its call on.
    let installed =
        INSTALLED.get_or_init(|| unsafe { builtin::wrap(&WRAPPERS) }.map_err(|error| error.to_string()));
    installed.clone().map_err(|reason| {
        report!(
            ERRCODE_FEATURE_NOT_SUPPORTED,
            "cannot write to a database with strict tables on this server"
        )
        .detail(format!(
            "pg_ha could not wrap the checks of foreign keys: {reason}."
        ))
        .hint("Let the server read /proc/self/maps and call mprotect(), and restart it.")
    })
}

/// Not guarded: the ERROR of a violated key jumps over this frame, which has nothing to drop.
unsafe extern "C-unwind" fn check<const OID: u32>(call: pg_sys::FunctionCallInfo) -> pg_sys::Datum {
    // SAFETY: the function manager's call, passed on to the function that it was meant for. A node's tag identifies its
    // type, and the data of a trigger name that trigger.
    unsafe {
        let context = (*call).context;
        if !context.is_null() && (*context).type_ == pg_sys::NodeTag::T_TriggerData {
            admit((*(*context.cast::<pg_sys::TriggerData>()).tg_trigger).tgconstrrelid);
        }
        builtin::pass_on::<OID>(call)
    }
}

#[pg_guard]
extern "C-unwind" fn admit(parent: pg_sys::Oid) {
    admission::before_key_check(parent);
}
