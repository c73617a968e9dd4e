//! The wait of a session that has created or dropped a logical slot. Neither is in the WAL, so the client is answered only
//! when the [registry](pg_ha_failover::slots::registry) has it.
#![allow(unsafe_code)]

use std::sync::atomic::Ordering::{AcqRel, Acquire};
use std::time::{Duration, Instant};

use pg_ha_failover::slots::registry;
use pgrx::pg_sys::{
    F_PG_COPY_LOGICAL_REPLICATION_SLOT_NAME_NAME as COPY,
    F_PG_COPY_LOGICAL_REPLICATION_SLOT_NAME_NAME_BOOL as COPY_AS,
    F_PG_COPY_LOGICAL_REPLICATION_SLOT_NAME_NAME_BOOL_NAME as COPY_WITH_PLUGIN,
    F_PG_CREATE_LOGICAL_REPLICATION_SLOT as CREATE, F_PG_DROP_REPLICATION_SLOT as DROP,
};
use pgrx::{pg_guard, pg_sys};

use crate::node::entries;
use crate::pg::slot::{self, logical};
use crate::pg::{builtin, datum, latch, server};
use crate::shmem;

/// How long a session waits for the group's quorum.
const TIMEOUT: Duration = Duration::from_secs(10);
const POLL_INTERVAL: Duration = Duration::from_millis(2);

const NO_QUORUM: &str = "This server is not the primary, or no majority of the members has answered.";

/// Whether this server runs as a primary, in a group that keeps a registry.
fn has_registry() -> bool {
    // SAFETY: two flags that are set when the process starts.
    let can_have_controller = unsafe { pg_sys::IsUnderPostmaster && !pg_sys::IsBinaryUpgrade };
    can_have_controller && !server::in_recovery() && entries::get(registry::KEY).is_some()
}

fn is_persistent_logical(name: &str) -> bool {
    logical::logical_slots().iter().any(|slot| slot.name == name)
}

/// Waits until the registry has this server's slots as they are now. Returns false after the timeout.
fn await_registry() -> bool {
    let Some(area) = shmem::area().filter(|_| has_registry()) else {
        return true;
    };
    let request = area.slot_requests.fetch_add(1, AcqRel) + 1;
    area.controller_latch.set();
    let started = Instant::now();
    while area.recorded_slot_requests.load(Acquire) < request {
        if started.elapsed() >= TIMEOUT {
            return false;
        }
        latch::wait(POLL_INTERVAL);
    }
    true
}

/// Drops a new slot and raises, unless the group records it.
fn require_recorded(name: &str) {
    if !is_persistent_logical(name) || await_registry() {
        return;
    }
    slot::drop_created(name);
    report!(
        ERRCODE_OBJECT_NOT_IN_PREREQUISITE_STATE,
        "could not create replication slot \"{name}\""
    )
    .detail(format!(
        "The group has not recorded it, so it would vanish in a failover. {NO_QUORUM}"
    ))
    .hint("See ha.doctor(), and try again on the primary.")
    .raise();
}

/// Called in a walsender that has created its slot, before it answers.
#[pg_guard]
pub(crate) extern "C-unwind" fn after_create_command() {
    require_recorded(&slot::own_name());
}

/// Called after a drop, before the answer. A drop cannot be undone.
#[pg_guard]
pub(crate) extern "C-unwind" fn after_drop() {
    if !await_registry() {
        report!(
            ERRCODE_WARNING,
            "the replication slot is dropped on this server only"
        )
        .detail(format!("The group has not recorded that yet. {NO_QUORUM}"))
        .hint("If another member becomes the primary first, drop the slot there too.")
        .warn();
    }
}

/// Whether the object access hook must call [`wrap`] for this function. Raises nothing.
#[inline]
pub(crate) fn watches(function: pg_sys::Oid) -> bool {
    [CREATE, COPY, COPY_AS, COPY_WITH_PLUGIN, DROP].contains(&function.to_u32())
}

pub(crate) fn wrap() {
    let wrappers: [(u32, builtin::Function); 5] = [
        (CREATE, create::<CREATE, 0>),
        (COPY, create::<COPY, 1>),
        (COPY_AS, create::<COPY_AS, 1>),
        (COPY_WITH_PLUGIN, create::<COPY_WITH_PLUGIN, 1>),
        (DROP, drop_slot),
    ];
    if has_registry()
        // SAFETY: each wrapper passes its call on.
        && let Err(error) = unsafe { builtin::wrap(&wrappers) }
    {
        pgrx::log!("pg_ha could not wrap the functions that create and drop slots: {error}");
    }
}

/// `NAME` is the index of the argument with the new slot's name. Not guarded: an ERROR jumps over this frame, which has
/// nothing to drop.
unsafe extern "C-unwind" fn create<const OID: u32, const NAME: usize>(
    call: pg_sys::FunctionCallInfo,
) -> pg_sys::Datum {
    // SAFETY: the function is strict, and has a name there. The call is passed on unchanged.
    unsafe {
        let result = builtin::pass_on::<OID>(call);
        after_create_call((*call).args.as_slice(NAME + 1)[NAME].value);
        result
    }
}

#[pg_guard]
unsafe extern "C-unwind" fn after_create_call(name: pg_sys::Datum) {
    // SAFETY: the caller passes an argument of type `name`.
    require_recorded(&unsafe { datum::identifier(name.cast_mut_ptr()) });
}

#[pg_guard]
unsafe extern "C-unwind" fn drop_slot(call: pg_sys::FunctionCallInfo) -> pg_sys::Datum {
    // SAFETY: the function is strict, and takes a name. The call is passed on unchanged.
    unsafe {
        let name = datum::identifier((*call).args.as_slice(1)[0].value.cast_mut_ptr());
        let is_registered = is_persistent_logical(&name);
        let result = pg_sys::ffi::pg_guard_ffi_boundary(|| builtin::pass_on::<DROP>(call));
        if is_registered {
            after_drop();
        }
        result
    }
}
