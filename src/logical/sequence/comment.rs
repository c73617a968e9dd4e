//! The [`StepComment`], by which the step of an interleaved sequence survives a dump and a restore.

use pg_ha_replication::interleave::StepComment;
use pgrx::pg_sys::Oid;

use crate::pg::sequence;

/// The step of a sequence that has, or was created with, this increment.
pub(super) fn step(oid: Oid, increment: i64) -> Option<i64> {
    StepComment::parse(&sequence::comment(oid)?)?.step_of(increment)
}

/// Writes or removes it. A user's own comment stays.
pub(super) fn update(oid: Oid, new: Option<StepComment>) {
    let new = new.filter(|new| new.step.unsigned_abs() > 1);
    let is_due = match sequence::comment(oid) {
        Some(text) => StepComment::parse(&text).is_some_and(|old| Some(old) != new),
        None => new.is_some(),
    };
    if is_due {
        sequence::set_comment(oid, &new.map(|new| new.to_string()).unwrap_or_default());
    }
}
