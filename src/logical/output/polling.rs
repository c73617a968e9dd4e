//! Holdback for consumers that poll a slot with `pg_logical_slot_get_changes()` or a function like it.
//!
//! A call first waits until the standbys have the present WAL, and then decodes no further than that. So it returns every
//! commit that was acknowledged before it, and a call that is canceled during the wait has consumed nothing.
#![allow(unsafe_code)]

use std::time::Instant;

use pgrx::pg_sys::{
    F_PG_LOGICAL_SLOT_GET_BINARY_CHANGES as GET_BINARY, F_PG_LOGICAL_SLOT_GET_CHANGES as GET,
    F_PG_LOGICAL_SLOT_PEEK_BINARY_CHANGES as PEEK_BINARY, F_PG_LOGICAL_SLOT_PEEK_CHANGES as PEEK,
};
use pgrx::{pg_guard, pg_sys};

use super::holdback;
use crate::group::fence;
use crate::pg::{builtin, latch, server, wal};

/// Whether the object access hook must call [`wrap`] for this function. Raises nothing.
#[inline]
pub(crate) fn watches(function: pg_sys::Oid) -> bool {
    [GET, GET_BINARY, PEEK, PEEK_BINARY].contains(&function.to_u32()) && fence::is_active()
}

pub(crate) fn wrap() {
    let wrappers: [(u32, builtin::Function); 4] = [
        (GET, decode::<GET>),
        (GET_BINARY, decode::<GET_BINARY>),
        (PEEK, decode::<PEEK>),
        (PEEK_BINARY, decode::<PEEK_BINARY>),
    ];
    // SAFETY: each wrapper passes its call on.
    if let Err(error) = unsafe { builtin::wrap(&wrappers) } {
        report!(
            ERRCODE_FEATURE_NOT_SUPPORTED,
            "could not hold back the changes that no standby has"
        )
        .detail(format!("The function could not be wrapped: {error}."))
        .hint("Read the slot through a replication connection.")
        .raise();
    }
}

/// Not guarded: an ERROR jumps over this frame, which has nothing to drop.
unsafe extern "C-unwind" fn decode<const OID: u32>(call: pg_sys::FunctionCallInfo) -> pg_sys::Datum {
    // SAFETY: the second argument of all four functions is `upto_lsn`, which may be null.
    unsafe {
        limit(&mut (*call).args.as_mut_slice(2)[1]);
        builtin::pass_on::<OID>(call)
    }
}

/// Lowers `up_to` to a position that the standbys have.
#[pg_guard]
extern "C-unwind" fn limit(up_to: &mut pg_sys::NullableDatum) {
    if server::in_recovery() {
        return;
    }
    // The server decodes the record in which the limit lies, so even a lower limit waits for this one.
    let end = wal::end_of_records();
    let asked = Some(up_to.value.value() as u64).filter(|position| !up_to.isnull && *position != 0);
    *up_to = pg_sys::NullableDatum {
        value: asked.map_or(end, |asked| asked.min(end)).into(),
        isnull: false,
    };
    server::flush_wal(end);
    let since = Instant::now();
    while !holdback::is_released(end) {
        fence::require_no_lasting("decode changes");
        latch::wait(holdback::poll_interval(since));
    }
}
