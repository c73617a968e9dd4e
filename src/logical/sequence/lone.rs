//! The sequences of a cluster's only group: interleaved one by one when multi-master wakes, and plain again when it is
//! dissolved. No other group is asked.

use pg_ha_replication::interleave::{self, Claim, NO_STRIDE};
use pgrx::pg_sys::Oid;

use super::catalog::{self, Sequence};
use super::woken::{self, Original};
use super::{comment, convert};
use crate::pg::error::{Report, SqlResult};
use crate::pg::{sequence, subxact};

/// What interleaving means for one sequence.
pub(crate) struct Outlook {
    pub(crate) name: String,
    /// The values that each group could still draw, or why there are too few.
    pub(crate) values_left: Result<i128, Report>,
}

/// The cluster's stride. `configured` counts if it has none yet.
pub(crate) fn stride(configured: i32) -> SqlResult<i32> {
    Ok(catalog::slots()?.first().map_or(configured, |slot| slot.stride))
}

fn is_pending(found: &Sequence, stride: i32) -> bool {
    stride != NO_STRIDE && found.series.is_none() && found.is_due()
}

/// The sequences that waking has yet to interleave.
pub(crate) fn pending(stride: i32) -> SqlResult<Vec<Oid>> {
    let all = catalog::all()?.into_iter();
    Ok(all
        .filter(|found| is_pending(found, stride))
        .map(|found| found.oid())
        .collect())
}

/// The outlook of each pending sequence. Keeps none of them locked.
pub(crate) fn outlooks(stride: i32) -> SqlResult<Vec<Outlook>> {
    let outlook = |found: Sequence| {
        let (position, columns) =
            subxact::run_and_unlock(|| SqlResult::Ok((found.position()?, found.columns()?)))?;
        let series = found.new_series(stride);
        Ok(Outlook {
            name: found.name.to_string(),
            values_left: convert::require_room(&found, &columns, position, series, stride)
                .map(|room| room.per_group),
        })
    };
    let all = catalog::all()?.into_iter();
    all.filter(|found| is_pending(found, stride))
        .map(outlook)
        .collect()
}

/// Gives the local group a slot, unless it has one.
pub(crate) fn take_slot(stride: i32) -> SqlResult<()> {
    catalog::lock_slots()?;
    let (known, group) = (catalog::slots()?, catalog::local_group()?.unwrap_or_default());
    let claim = Claim {
        group_uid: &group.1,
        known: &known,
        preferred: 0,
    };
    let slots = interleave::assign_slots(&[claim], stride).map_err(convert::no_free_slot)?;
    Ok(catalog::replace_slots(&slots)?)
}

/// Interleaves a locked sequence from its position on, if it is still pending.
pub(crate) fn interleave(oid: Oid) -> SqlResult<()> {
    let (Some(found), Some(slot)) = (catalog::by_oid(oid)?, catalog::own_slot()?) else {
        return Ok(());
    };
    if !is_pending(&found, slot.stride) {
        return Ok(());
    }
    let series = found.new_series(slot.stride);
    let position = found.position()?;
    convert::require_room(&found, &found.columns()?, position, series, slot.stride)?;
    convert::apply(&found, Some(series), position, &slot)?;
    let original = Original {
        increment: found.increment,
        step: series.step,
        position,
        rounded: Some(sequence::position(oid)),
        placeholders: found.keys_ahead(position)?,
    };
    Ok(woken::store(oid, &original)?)
}

pub(crate) fn interleaved() -> SqlResult<Vec<Oid>> {
    let all = catalog::all()?.into_iter();
    Ok(all
        .filter(|found| found.series.is_some())
        .map(|found| found.oid())
        .collect())
}

/// Gives a locked sequence its own increment back, and its position if nothing has moved it since it was woken.
pub(crate) fn make_plain(oid: Oid) -> SqlResult<()> {
    let Some(found) = catalog::by_oid(oid)? else {
        return Ok(());
    };
    let Some(series) = found.series else { return Ok(()) };
    let (mut position, mut increment) = (found.position()?, series.step);
    let original = woken::read(oid)?.filter(|original| original.step == series.step);
    if let Some(original) = &original {
        increment = original.increment;
        if original.rounded == Some(position) {
            position = original.position;
        }
    }
    // Rows that a repair or a restore has brought from another group come without their draws.
    if original.is_none() || catalog::slots()?.len() != 1 {
        let placeholders = original.map(|original| original.placeholders);
        position = found.past_keys(position, &placeholders.unwrap_or_default())?;
    }
    sequence::set_increment(oid, increment);
    found.set_position(position);
    if increment == series.step {
        comment::update(oid, None);
    }
    Ok(found.forget()?)
}

/// Frees all slots. No sequence may be interleaved.
pub(crate) fn release_slots() -> SqlResult<()> {
    catalog::lock_slots()?;
    woken::clear()?;
    Ok(catalog::replace_slots(&[])?)
}
