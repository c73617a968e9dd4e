//! Moves a sequence forward while sessions draw from it.
//!
//! Reading its position and setting a later one would race with those sessions, and a lock would wait for their
//! transactions. So it is advanced by calls of `nextval` wherever that is affordable.

use pg_ha_replication::interleave::{Position, Share};
use pgrx::PgSqlErrorCode;
use pgrx::pg_sys::Oid;

use crate::pg::error::Report;
use crate::pg::sequence::{self, Definition};
use crate::pg::{server, subxact};

/// Up to this many calls are made without trying the lock.
const FEW_DRAWS: i64 = 100_000;
/// Up to this many calls are made rather than waiting for the lock. They take a few seconds.
const MAX_DRAWS: i64 = 20_000_000;

/// Moves a sequence to the first position of `share` at or beyond `floor`, and never back.
pub(super) fn advance_to(oid: Oid, definition: Definition, share: Share, floor: Position) {
    let target = |from: Position| share.round(from.furthest(floor, share.increment), definition.end());
    let from = sequence::position(oid);
    let to = target(from);
    if to == from {
        return;
    }
    // A call would use up a whole cache.
    if let Some(last) = share
        .last_draw(from, to, FEW_DRAWS)
        .filter(|_| definition.cache == 1)
    {
        return draw_up_to(oid, definition, last);
    }
    if !sequence::try_lock(oid) {
        match share.last_draw(from, to, MAX_DRAWS) {
            Some(last) => return draw_up_to(oid, definition, last),
            None => sequence::lock(oid),
        }
    }
    sequence::set_position(oid, target(sequence::position(oid)));
    // The new position does not depend on this transaction's commit.
    sequence::unlock(oid);
}

fn draw_up_to(oid: Oid, definition: Definition, last: i64) {
    let increment = definition.increment;
    let draw = || {
        loop {
            while sequence::next(oid).cmp(&last) == 0.cmp(&increment) {
                server::check_for_interrupts();
            }
            // With CACHE, the last value may come from this process's cache and be older than a setval().
            let reached = sequence::position(oid);
            if reached.furthest(Position::after(last), increment) == reached {
                return;
            }
        }
    };
    let spare = increment.saturating_mul(FEW_DRAWS.saturating_mul(definition.cache));
    if last
        .checked_add(spare)
        .is_some_and(|value| definition.contains(value))
    {
        return draw();
    }
    // Other sessions may use up the rest meanwhile, which also moves it far enough.
    let drawn = subxact::run(|| {
        draw();
        Ok::<_, ()>(())
    });
    if let Err(error) = drawn
        && error.sqlstate != PgSqlErrorCode::ERRCODE_SEQUENCE_GENERATOR_LIMIT_EXCEEDED
    {
        Report::from(error).raise();
    }
}
