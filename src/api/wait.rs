//! Waiting until changes have reached another node.
#![allow(unsafe_code)]

use pgrx::datum::Interval;
use pgrx::pg_extern;

use super::arguments::{duration, optional};
use crate::logical::wait::{slot_confirm, sync_event};
use crate::pg::error::or_raise;
use crate::pg::text::Name;

#[pg_extern(sql = false)]
fn sync_event() -> i64 {
    or_raise(sync_event::sync_event())
}

#[pg_extern(sql = false)]
fn wait_slot_confirm_lsn(slot_name: Option<Name>, target: Option<i64>, timeout: Option<Interval>) -> bool {
    or_raise(slot_confirm::wait_slot_confirm_lsn(
        optional(slot_name),
        target.map(i64::cast_unsigned),
        timeout.map(duration),
    ))
}

#[pg_extern(sql = false)]
fn wait_for_sync_event(origin_node: Option<Name>, lsn: Option<i64>, timeout: Option<Interval>) -> bool {
    let required = |name: &str| -> ! {
        report!(ERRCODE_NULL_VALUE_NOT_ALLOWED, "{name} must not be null")
        .hint(
            "Pass the name of a node that this node subscribes to, and the LSN that ha.sync_event() returned \
         there.",
        )
        .raise()
    };
    let Some(origin) = origin_node else {
        required("origin_node")
    };
    let Some(lsn) = lsn else { required("lsn") };
    let timeout = timeout.map(duration);
    or_raise(sync_event::wait_for_sync_event(&origin.0, lsn as u64, timeout))
}

#[pg_extern(sql = false)]
fn pass_sync_event(origin_node: Name, lsn: i64, timeout: Interval, asked: Vec<i32>) -> Option<i64> {
    or_raise(sync_event::pass_sync_event(
        &origin_node.0,
        lsn.cast_unsigned(),
        duration(timeout),
        &asked,
    ))
}
