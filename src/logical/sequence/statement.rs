//! The feature of the utility hook: interleaves new sequences, and keeps them on their group's values through `ALTER
//! SEQUENCE` and `TRUNCATE … RESTART IDENTITY`.
//!
//! Positions differ between groups, so only a statement's origin may refuse it. Its replay always succeeds.

use pg_ha_replication::interleave::{NO_STRIDE, Position, Series, Share, Slot, StepComment};
use pgrx::pg_sys::{self, Oid};

use super::catalog::{self, Sequence, is_installed};
use super::{comment, convert, keep, unshared};
use crate::guc;
use crate::logical::catalog::{dormancy, schema_mode};
use crate::logical::clock;
use crate::pg::error::{SqlResult, or_raise};
use crate::pg::sequence::{self, Definition, NewSequence};
use crate::pg::utility::{AfterStep, Statement, as_extension_owner};
use crate::pg::{bgworker, server, session, spi};

/// Serial and identity columns arrive as subcommands. `is_replay`: another node has accepted the statement.
pub(crate) fn before_utility(statement: &mut Statement, is_replay: bool) -> Option<AfterStep> {
    fn after(work: impl FnOnce() -> SqlResult<()> + 'static) -> AfterStep {
        AfterStep::new(move || or_raise(as_extension_owner(work)))
    }
    if let Some(new) = NewSequence::of(statement) {
        let is_active = !server::runs_extension_script() && is_installed() && new.find().is_none();
        // Its name is resolved with the user's search path.
        return is_active.then(|| {
            AfterStep::new(move || {
                if let Some(oid) = new.find() {
                    or_raise(as_extension_owner(|| created(oid, is_replay)));
                }
            })
        });
    }
    if let Some(oid) = sequence::altered_by(statement) {
        let before = is_installed().then(|| sequence::definition(oid)).flatten()?;
        let restarted = (is_replay && sequence::restart_with_new_bounds(statement)).then(|| {
            sequence::lock(oid);
            sequence::position(oid)
        });
        return Some(after(move || {
            if let (Some(old), Some(new)) = (restarted, sequence::definition(oid)) {
                sequence::set_position(oid, old.within(new.min, new.max, new.increment));
            }
            altered(oid, before, is_replay)
        }));
    }
    if let Some(oid) = sequence::commented_by(statement) {
        return is_installed().then(|| after(move || commented(oid)));
    }
    if let Some(extension) = statement.extension() {
        let is_active = extension != "pg_ha" && is_installed();
        return is_active.then(|| after(move || script_has_run(is_replay)));
    }
    if sequence::sets_logged(statement) {
        return is_installed().then(|| after(move || made_logged(is_replay)));
    }
    let restarts = statement.node::<pg_sys::TruncateStmt>()?.restart_seqs;
    restarts.then(|| AfterStep::new(after_restart))
}

/// The local slot, if schema mode `automatic` interleaves this sequence and has not done so yet.
fn slot_if_due(found: &Sequence) -> SqlResult<Option<Slot>> {
    if found.series.is_some()
        || !found.is_due()
        || !schema_mode::is_automatic()
        || dormancy::state() == dormancy::State::Dormant
    {
        return Ok(None);
    }
    Ok(catalog::own_slot()?.filter(|slot| slot.stride != NO_STRIDE))
}

fn created(oid: Oid, is_replay: bool) -> SqlResult<()> {
    let Some(new) = catalog::by_oid(oid)? else {
        return Ok(());
    };
    // Otherwise other groups create it by themselves, and may have it already.
    let is_captured = !is_replay && guc::replicate_ddl() && !bgworker::is_own() && !spi::is_running();
    if is_captured && new.cycles {
        reject_shared_cycle(&new)?;
    }
    if is_captured && slot_if_due(&new)?.is_some() {
        unshared::add(oid);
    }
    interleave_if_due(&new, is_replay).map(drop)
}

/// A cycling sequence cannot be interleaved, so its owner must declare that all groups may draw the same values.
fn reject_shared_cycle(new: &Sequence) -> SqlResult<()> {
    let is_interleaving = catalog::own_slot()?.is_some_and(|slot| slot.stride != NO_STRIDE);
    if new.stays_local || !is_interleaving || !schema_mode::is_automatic() || clock::is_alone() {
        return Ok(());
    }
    Err(report!(
        ERRCODE_FEATURE_NOT_SUPPORTED,
        "cannot replicate cycling sequence {}",
        new.name
    )
    .detail("All groups would draw the same values from it.")
    .hint(format!(
        "Create it without CYCLE. If the same values do no harm, have a superuser run {}, and set CYCLE.",
        convert::keep_local(new)
    )))
}

/// Interleaves the sequences that a script has created. An extension's script has drawn the same values on each node,
/// and keeps the sequences that it has created locked.
fn script_has_run(is_replay: bool) -> SqlResult<()> {
    session::next_command();
    let locked = catalog::locked(pg_sys::AccessExclusiveLock)?;
    locked
        .iter()
        .try_for_each(|found| interleave_if_due(found, is_replay).map(drop))
}

/// Handles a new comment on a sequence. A restore has created the sequence with its multiplied increment, and tells its
/// step only now.
fn commented(oid: Oid) -> SqlResult<()> {
    session::next_command();
    let (Some(found), Some(slot)) = (catalog::by_oid(oid)?, catalog::own_slot()?) else {
        return Ok(());
    };
    let Some(Series { step, .. }) = found.series else {
        return Ok(());
    };
    let Some(dumped) = comment::step(oid, step) else {
        let stride = slot.stride;
        comment::update(oid, Some(StepComment { step, stride }));
        return Ok(());
    };
    sequence::lock(oid);
    keep::pass_rows_at_commit(oid);
    let series = Series::with_step(dumped, found.start);
    convert::apply(&found, Some(series), found.position()?, &slot)
}

/// Returns whether it was due.
fn interleave_if_due(found: &Sequence, is_replay: bool) -> SqlResult<bool> {
    let Some(slot) = slot_if_due(found)? else {
        return Ok(false);
    };
    let series = found.new_series(slot.stride);
    let position = found.position()?;
    if !is_replay {
        require_room(found, position, series, slot.stride)?;
    } else if Share::new(series, slot.slot, slot.stride).is_none() {
        return Ok(false);
    }
    convert::apply(found, Some(series), position, &slot)?;
    Ok(true)
}

fn require_room(found: &Sequence, position: Position, series: Series, stride: i32) -> SqlResult<()> {
    let room = convert::room(found, &[], position, series, stride);
    if room.per_group == 0 {
        return Err(report!(ERRCODE_SEQUENCE_GENERATOR_LIMIT_EXCEEDED, "sequence {} has too few values left to interleave it", found.name).detail(format!("Its range must have a value for each of {stride} groups."))
            .hint(format!(
                "Give it a wider range. If only one group draws from it, you can then run {}, and narrow the range.",
                convert::keep_local(found)
            )));
    }
    Ok(())
}

/// Interleaves a sequence from which each group has drawn on its own, because it cycled or was unlogged.
fn adopt(found: &Sequence, is_replay: bool) -> SqlResult<()> {
    if interleave_if_due(found, is_replay)? {
        keep::pass_rows_at_commit(found.oid());
    }
    Ok(())
}

/// `SET LOGGED` keeps the sequences that it has changed locked.
fn made_logged(is_replay: bool) -> SqlResult<()> {
    let changed = catalog::locked(pg_sys::AccessExclusiveLock)?;
    changed.iter().try_for_each(|found| adopt(found, is_replay))
}

fn altered(oid: Oid, before: Definition, is_replay: bool) -> SqlResult<()> {
    let Some(altered) = catalog::by_oid(oid)? else {
        return Ok(());
    };
    let Some(old) = altered.series else {
        return if before.cycles {
            adopt(&altered, is_replay)
        } else {
            Ok(())
        };
    };
    let Some(slot) = catalog::own_slot()? else {
        return Ok(());
    };
    let asked = Series::of(altered.increment, altered.start, slot.stride);
    let is_same =
        asked.step == old.step || old.step.checked_mul(slot.stride.into()) == Some(altered.increment);
    let series = if is_same { old } else { asked };
    let position = altered.position()?;
    if is_replay && (altered.cycles || Share::new(series, slot.slot, slot.stride).is_none()) {
        // The origin has accepted this, so the sequence is local there.
        return convert::apply(&altered, None, position, &slot);
    }
    convert::reject_cycle(&altered)?;
    // A replayed bound may have stopped it short of values that this group had drawn.
    let was_exhausted = position == Position::after(before.end()) && altered.end() != before.end();
    if !is_same || was_exhausted {
        keep::pass_rows_at_commit(oid);
    }
    convert::apply(&altered, Some(series), position, &slot)
}

/// After `TRUNCATE … RESTART IDENTITY`, which sets a sequence to the same value on all nodes and keeps it locked.
pub(crate) fn after_restart() {
    let restore = || -> SqlResult<()> {
        let Some(slot) = catalog::own_slot()? else {
            return Ok(());
        };
        let locked = catalog::locked(pg_sys::AccessExclusiveLock)?;
        for restarted in locked.iter().filter(|found| found.series.is_some()) {
            convert::apply(restarted, restarted.series, restarted.position()?, &slot)?;
        }
        Ok(())
    };
    if is_installed() {
        or_raise(as_extension_owner(restore));
    }
}
