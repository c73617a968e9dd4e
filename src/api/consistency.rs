//! Consistency levels, commit positions, and the functions that stand in for advisory locks and `pg_notify()`.
#![allow(unsafe_code)]

use std::sync::atomic::Ordering::Acquire;

use pgrx::datum::Interval;
use pgrx::pg_sys::{self, Datum, FunctionCallInfo, Oid};
use pgrx::{FromDatum, pg_extern, pg_guard};

use super::arguments::{duration, nonempty, required, text};
use crate::group::fence::notifications;
use crate::logical::catalog::write_sets;
use crate::logical::consistency::advisory::{self, Function, Operation, proxies, serve};
use crate::logical::consistency::{levels, notify, position, redirect};
use crate::pg::advisory::AdvisoryLock;
use crate::pg::error::or_raise;
use crate::pg::text::{Name, Text};
use crate::router::session;
use crate::shmem::tokens;

#[pg_extern(sql = false)]
fn set_consistency(level: Option<Text>) {
    or_raise(levels::set_for_database(&text("level", level)));
}

#[pg_extern(sql = false)]
fn table_set_consistency(relation: Option<Oid>, level: Option<Text>, write_set: Option<Name>) {
    or_raise(levels::set_for_table(
        required("relation", relation),
        &text("level", level),
        nonempty("write_set", write_set),
    ));
}

#[pg_extern(sql = false)]
fn write_set_of(relation: Oid) -> Option<Name> {
    write_sets::of(relation).map(|set| Name(set.name.clone()))
}

table_function! {
    fn write_set_states() {
        let sets = write_sets::all();
        let slots = sets.iter().filter_map(|set| Some((set.slot, tokens::slot(set.slot)?)));
        for (number, slot) in Vec::from_iter(slots);
        yield {
            slot: i32 = number as i32,
            moves: i64 = slot.arrivals.load(Acquire).cast_signed(),
            waiting: i32 = slot.waiting.load(Acquire).cast_signed(),
            blocked_by: Option<Text> = slot.blocked_by.read(|text| *text).to_option().map(Text),
        }
    }
}

#[pg_extern(sql = false)]
fn consistency() -> Text {
    Text(write_sets::database_level().to_owned())
}

#[pg_extern(sql = false)]
fn has_read_lease(slot: i32) -> bool {
    let slot = usize::try_from(slot).ok().and_then(tokens::slot);
    slot.is_some_and(|slot| slot.lease.left().is_some())
}

#[pg_extern(sql = false)]
fn commit_position() -> Text {
    Text(or_raise(position::commit_position()))
}

#[pg_extern(sql = false)]
fn wait_for_position(position: Option<Text>, timeout: Option<Interval>) -> bool {
    or_raise(position::wait_for_position(
        &text("position", position),
        timeout.map(duration),
    ))
}

#[pg_extern(sql = false)]
fn lock_request(request: Option<Text>) -> Option<i64> {
    or_raise(serve::lock_request(&text("request", request))).map(u64::cast_signed)
}

/// How the server is to call [`ha_redirected_call`].
#[unsafe(no_mangle)]
#[expect(unreachable_pub, reason = "the server looks it up in the library by its name")]
pub extern "C" fn pg_finfo_ha_redirected_call() -> &'static pg_sys::Pg_finfo_record {
    const V1_API: pg_sys::Pg_finfo_record = pg_sys::Pg_finfo_record { api_version: 1 };
    &V1_API
}

/// `ha.advisory_call`, `ha.advisory_test` and `ha.notify`. Their first argument is the function that the query has named.
///
/// # Safety
/// Called by PostgreSQL.
#[unsafe(no_mangle)]
#[pg_guard]
pub unsafe extern "C-unwind" fn ha_redirected_call(call: FunctionCallInfo) -> Datum {
    // SAFETY: a call has as many arguments as it says, and each of these functions has at least one.
    let (own, arguments) = unsafe {
        (
            (*(*call).flinfo).fn_oid,
            (*call).args.as_slice((*call).nargs as usize),
        )
    };
    let (original, arguments) = (Oid::from(arguments[0].value.value() as u32), &arguments[1..]);
    // Anyone can call these directly, with any first argument.
    if redirect::replacement_of(original) != Some(own) {
        report!(
            ERRCODE_INVALID_PARAMETER_VALUE,
            "this function cannot be called directly"
        )
        .raise();
    }
    or_raise(redirect::require_privilege(original));
    let Some(function) = Function::of(original) else {
        // SAFETY: the arguments of pg_notify() are texts or null.
        let text =
            |index: usize| unsafe { Text::from_datum(arguments[index].value, arguments[index].isnull) };
        let [channel, payload] = [0, 1].map(|index| text(index).map(String::from).unwrap_or_default());
        notifications::note();
        crate::pg::notify::raise(&channel, &payload);
        notify::send(&channel, &payload);
        return Datum::from(0);
    };
    session::function_called(original);
    let number = |index: usize| arguments.get(index).map_or(0, |argument| argument.value.value());
    if function.acquires() && advisory::is_on() {
        let key = if function.is_pair {
            (number(0) as u32, number(1) as u32)
        } else {
            AdvisoryLock::exclusive(number(0) as i64).key
        };
        let lock = AdvisoryLock {
            key,
            is_pair: function.is_pair,
            is_shared: function.is_shared,
        };
        if let Some(is_granted) = or_raise(advisory::acquire(
            lock,
            function.for_session,
            function.operation == Operation::Lock,
        )) {
            return Datum::from(is_granted && function.operation == Operation::TryLock);
        }
    }
    // SAFETY: the original takes these arguments, none of which is null. It ignores a further one.
    let result =
        unsafe { pg_sys::OidFunctionCall2Coll(original, Oid::INVALID, number(0).into(), number(1).into()) };
    proxies::release_unheld();
    result
}
