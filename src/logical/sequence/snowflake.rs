//! Snowflake ids: 41 bits of milliseconds, 10 bits of node id and a 12-bit counter.
//!
//! The id is that of the server, not of its group, so the ids of a new primary differ from its predecessor's whatever
//! their clocks say.

use std::sync::atomic::Ordering::Relaxed;

use crate::logical::clock;
use crate::node::local::{reject_in_recovery, require_local_node};
use crate::pg::error::SqlResult;
use crate::pg::utility::as_extension_owner;
use crate::{pg, shmem};

/// 2025-01-01 00:00 UTC, in milliseconds since 2000.
const EPOCH: i64 = 789_004_800_000;
const COUNTER_BITS: u32 = 12;
const NODE_BITS: u32 = 10;

/// `ha.snowflake_nextval()`.
pub(crate) fn nextval() -> SqlResult<i64> {
    reject_in_recovery("draw a snowflake id")?;
    let node_id = match shmem::local_node() {
        Some(node) => node.node_id.cast_signed(),
        None => as_extension_owner(require_local_node)?.node_id,
    };
    next(node_id).ok_or_else(|| {
        report!(
            ERRCODE_SEQUENCE_GENERATOR_LIMIT_EXCEEDED,
            "snowflake id is out of range"
        )
        .detail("Snowflake ids end in the year 2094.")
        .hint("Check the server's clock.")
    })
}

/// A new id. A counter that overflows borrows from the next millisecond, and a clock that steps back is ignored.
fn next(node_id: i32) -> Option<i64> {
    let now = (pg::now().max(clock::floor()) / 1000 - EPOCH).max(0) << COUNTER_BITS;
    let last = &shmem::area()?.snowflake;
    last.fetch_max(now, Relaxed);
    let state = last.fetch_add(1, Relaxed);
    let (time, counter) = (state >> COUNTER_BITS, state & ((1 << COUNTER_BITS) - 1));
    let id = time.checked_mul(1 << (NODE_BITS + COUNTER_BITS))?;
    Some(id | (i64::from(node_id) << COUNTER_BITS) | counter)
}
