//! Keeps interleaved sequences on their group's values through `setval`, and corrects at commit what could not be
//! corrected earlier.

use std::mem::take;

use pg_ha_replication::interleave::{Position, Share};
use pgrx::pg_sys::{self, Oid, XactEvent};
use serde::{Deserialize, Serialize};

use super::advance::advance_to;
use super::catalog::{self, Name, Sequence, is_installed};
use super::{follow, transaction, unshared, woken};
use crate::pg::error::{Report, SqlResult, or_raise};
use crate::pg::spi::Error;
use crate::pg::utility::as_extension_owner;
use crate::pg::{bgworker, origin, sequence};

/// Prefix of the message that carries a [`Floor`].
pub(crate) const FLOOR_MESSAGE: &str = "pg_ha.sequence_floor";

/// Tells the other groups that values up to a position may be in use, because rows with explicit ids were loaded.
#[derive(Serialize, Deserialize)]
pub(crate) struct Floor {
    sequence: Name,
    position: Position,
}

/// Has the commit move a sequence past the values in its columns.
pub(super) fn pass_rows_at_commit(sequence: Oid) {
    transaction::with(|state| state.new_series.push(sequence));
}

/// `setval`. For an interleaved sequence the value is raised to one of this group's that no column holds yet, and the
/// other groups are notified. Returns the value that was set.
pub(crate) fn setval(oid: Oid, value: i64, is_called: bool) -> SqlResult<i64> {
    let asked = Position { value, is_called };
    let rounded = as_extension_owner(|| -> SqlResult<_> {
        // The commit then moves it past the rows.
        transaction::with(|state| state.set_directly |= state.created.contains(&oid));
        if unshared::contains(oid) || !catalog::is_interleaved(oid)? {
            return Ok(None);
        }
        // The server reports a value that is out of bounds.
        let found = catalog::by_oid(oid)?.filter(|found| (found.min..=found.max).contains(&value));
        let Some((found, share)) = with_share(found)? else {
            return Ok(None);
        };
        let position = share.round(found.past_rows(asked, Some(share))?, found.end());
        if sequence::can_write() {
            woken::note_setval(oid, position)?;
        }
        Ok(Some((found.name, position)))
    })?;
    let position = rounded.as_ref().map_or(asked, |(_, position)| *position);
    sequence::set(oid, position.value, position.is_called);
    if let Some((name, _)) = rounded {
        announce(name, asked);
    }
    Ok(position.value)
}

fn with_share(found: Option<Sequence>) -> SqlResult<Option<(Sequence, Share)>> {
    let Some(found) = found.filter(|found| found.series.is_some()) else {
        return Ok(None);
    };
    let share = catalog::own_slot()?.and_then(|slot| found.share(&slot));
    Ok(share.map(|share| (found, share)))
}

pub(super) fn announce(sequence: Name, position: Position) {
    // An applier repeats what the other groups get from its origin.
    if origin::of_changes().is_none()
        && let Ok(content) = serde_json::to_string(&Floor { sequence, position })
    {
        origin::log_message(FLOOR_MESSAGE, &content, true);
    }
}

/// Advances the local sequence to another group's floor, if it is interleaved here.
pub(crate) fn apply_floor(floor: &Floor) -> Result<(), Error> {
    if !is_installed() {
        return Ok(());
    }
    as_extension_owner(
        || match or_raise(with_share(catalog::by_name(&floor.sequence)?)) {
            Some((found, share)) => advance(&found, share, Some(floor.position)),
            None => Ok(()),
        },
    )
}

/// Advances an interleaved sequence past a value that another group has drawn, without reading any table. False if there
/// is no such sequence.
pub(crate) fn pass_value(schema: &str, name: &str, value: i64) -> SqlResult<bool> {
    let name = Name {
        schema: schema.to_owned(),
        name: name.to_owned(),
    };
    let Some((found, share)) = with_share(catalog::by_name(&name)?)? else {
        return Ok(false);
    };
    move_to(&found, share, Position::after(value));
    Ok(true)
}

/// Moves a sequence forward, never back: to its share, past `floor` and past its share's values in its columns.
fn advance(found: &Sequence, share: Share, floor: Option<Position>) -> Result<(), Error> {
    let floor = floor.map_or_else(|| found.position(), Ok)?;
    move_to(found, share, found.past_rows(floor, Some(share))?);
    Ok(())
}

fn move_to(found: &Sequence, share: Share, floor: Position) {
    if let Some(definition) = sequence::definition(found.oid()) {
        advance_to(found.oid(), definition, share, floor);
    }
}

/// A query is about to call a function.
#[inline]
pub(crate) fn function_called(function: Oid) {
    if sequence::is_setval(function) {
        transaction::with(|state| state.set_directly = true);
    }
    follow::function_called(function);
}

/// Whether [`on_transaction_event`] has anything to do. Cannot raise or panic.
pub(crate) fn awaits(event: XactEvent::Type) -> bool {
    use XactEvent::{XACT_EVENT_ABORT, XACT_EVENT_PRE_COMMIT, XACT_EVENT_PRE_PREPARE};
    let has_work = transaction::with(|state| {
        state.set_directly
            || state.left_by_aborts.set_directly
            || !state.new_series.is_empty()
            || !state.created.is_empty()
    });
    has_work
        && matches!(
            event,
            XACT_EVENT_PRE_COMMIT | XACT_EVENT_PRE_PREPARE | XACT_EVENT_ABORT
        )
}

/// Before the commit, corrects the sequences that could not be corrected when they were moved.
pub(crate) fn on_transaction_event(event: XactEvent::Type) {
    let created = transaction::with(|state| take(&mut state.created));
    if event != XactEvent::XACT_EVENT_ABORT && !created.is_empty() && is_installed() {
        let share = || as_extension_owner(|| unshared::share(created));
        or_raise(sequence::with_writes(|| bgworker::with_latest_snapshot(share)));
    }
    let (new_series, set_directly) =
        transaction::with(|state| (take(&mut state.new_series), take(&mut state.set_directly)));
    if event == XactEvent::XACT_EVENT_ABORT || !sequence::can_write() {
        transaction::with(|state| state.left_by_aborts.set_directly |= set_directly);
        return;
    }
    let set_before_abort = transaction::with(|state| take(&mut state.left_by_aborts.set_directly));
    let correct = || -> SqlResult<()> {
        let mut moved = Vec::new();
        for oid in new_series {
            if let Some((found, share)) = with_share(catalog::by_oid(oid)?)? {
                move_to(&found, share, found.past_rows(found.position()?, None)?);
                moved.push(found);
            }
        }
        if set_directly {
            moved.extend(catalog::locked(pg_sys::RowExclusiveLock)?);
        }
        if set_before_abort {
            moved.extend(off_share()?);
        }
        for found in moved {
            if let Some((found, share)) = with_share(Some(found))? {
                let position = found.position()?;
                advance(&found, share, None)?;
                announce(found.name, position);
            }
        }
        Ok(())
    };
    if is_installed() {
        or_raise(bgworker::with_latest_snapshot(|| as_extension_owner(correct)));
    }
}

/// The interleaved sequences whose next value is not one of this group's.
fn off_share() -> Result<Vec<Sequence>, Report> {
    let slot = catalog::own_slot()?;
    let mut off = Vec::new();
    for found in catalog::all()?.into_iter().filter(|found| found.series.is_some()) {
        let position = found.position()?;
        let share = slot.as_ref().and_then(|slot| found.share(slot));
        let is_on = |share: Share| {
            share.increment == found.increment && share.round(position, found.end()) == position
        };
        if !share.is_some_and(is_on) {
            off.push(found);
        }
    }
    Ok(off)
}

/// Their names.
pub(crate) fn misplaced() -> SqlResult<Vec<String>> {
    Ok(off_share()?.iter().map(|found| found.name.to_string()).collect())
}
