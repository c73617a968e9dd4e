//! Snowflake ids: 41 bits of milliseconds, 10 bits of node id and a 12-bit counter.
//!
//! The id is that of the server, not of its group, so the ids of a new primary differ from its predecessor's whatever
//! their clocks say.

use std::sync::atomic::Ordering::Relaxed;

use crate::logical::clock;
use crate::{pg, shmem};

/// 2025-01-01 00:00 UTC, in milliseconds since 2000.
const EPOCH: i64 = 789_004_800_000;
const COUNTER_BITS: u32 = 12;
const NODE_BITS: u32 = 10;

/// A new id. A counter that overflows borrows from the next millisecond, and a clock that steps back is ignored.
pub(crate) fn next(node_id: i32) -> Option<i64> {
    let now = (pg::now().max(clock::floor()) / 1000 - EPOCH).max(0) << COUNTER_BITS;
    let last = &shmem::area()?.snowflake;
    last.fetch_max(now, Relaxed);
    let state = last.fetch_add(1, Relaxed);
    let (time, counter) = (state >> COUNTER_BITS, state & ((1 << COUNTER_BITS) - 1));
    let id = time.checked_mul(1 << (NODE_BITS + COUNTER_BITS))?;
    Some(id | (i64::from(node_id) << COUNTER_BITS) | counter)
}
