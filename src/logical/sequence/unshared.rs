//! The sequences that the open transaction has created. No other group can draw from them yet, so they count as on a plain
//! server, and get their group's increment and position at the commit. Their series is recorded from the start, as it is on
//! the nodes that replay the transaction.

use pg_ha_replication::interleave::Position;
use pgrx::pg_sys::Oid;
use rustc_hash::FxHashSet;

use super::{catalog, convert, keep, transaction};
use crate::pg::error::SqlResult;

pub(super) fn add(sequence: Oid) {
    transaction::with(|state| state.created.insert(sequence));
}

pub(super) fn contains(sequence: Oid) -> bool {
    transaction::with(|state| state.created.contains(&sequence))
}

/// Interleaves them beyond the values that were drawn, and has the other groups pass those.
pub(super) fn share(sequences: FxHashSet<Oid>) -> SqlResult<()> {
    let Some(slot) = catalog::own_slot()? else {
        return Ok(());
    };
    for oid in sequences {
        let Some((series, found)) = catalog::by_oid(oid)?.and_then(|found| Some((found.series?, found)))
        else {
            continue;
        };
        let position = found.position()?;
        // Setting a value that counts as drawn would change the session's `currval`.
        let next = position.value.checked_add(series.step);
        let next = next.filter(|value| position.is_called && (found.min..=found.max).contains(value));
        let unused = next.map(|value| Position {
            value,
            is_called: false,
        });
        convert::apply(&found, Some(series), unused.unwrap_or(position), &slot)?;
        if position.is_called || position.value != found.start {
            keep::announce(found.name, position);
        }
    }
    Ok(())
}
