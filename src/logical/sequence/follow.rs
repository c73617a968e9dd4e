//! Groups follow each other's draws, so that a group's next id exceeds every id that it has applied.
//!
//! No hook sees `nextval`, but it locks its sequence until the transaction ends. A committing backend therefore finds
//! the sequences among its locks, and sends their positions. An applier advances its own past them before it commits.

use std::mem::take;

use pg_ha_replication::interleave::{Position, Share};
use pgrx::pg_sys::{self, Oid, XactEvent};
use rustc_hash::{FxBuildHasher, FxHashMap};

use super::advance::advance_to;
use super::transaction::Draws;
use super::{catalog, transaction};
use crate::pg::process_cell::{ProcessCell, ProcessRefCell};
use crate::pg::sequence::{self, Definition};
use crate::pg::{bgworker, held_locks, inval, lock, origin, server, session, subxact, xact};

/// Prefix of the message that carries a JSON array of [`Drawn`].
pub(crate) const DRAWN_MESSAGE: &str = "pg_ha.drawn";

/// Schema, name and `last_value` of a sequence.
type Drawn = (String, String, i64);

/// The invalidation generation at which [`has_slots`] last looked, and its answer.
static HAS_SLOTS: ProcessCell<(u64, bool)> = ProcessCell::new((u64::MAX, false));

/// The results of [`followed`]. No catalog is read while it is borrowed.
static CACHE: ProcessRefCell<FxHashMap<Oid, Option<Definition>>> =
    ProcessRefCell::new(FxHashMap::with_hasher(FxBuildHasher));
static GENERATION: ProcessCell<u64> = ProcessCell::new(0);

/// In an applier, the values that could not be passed yet, because DDL has locked their sequences.
static DEFERRED: ProcessRefCell<FxHashMap<Oid, [i64; 2]>> =
    ProcessRefCell::new(FxHashMap::with_hasher(FxBuildHasher));

/// The definition of a relation, if it is a sequence whose draws the groups follow.
fn followed(relation: Oid) -> Option<Definition> {
    let generation = inval::generation();
    if GENERATION.replace(generation) != generation {
        CACHE.with_borrow_mut(FxHashMap::clear);
    }
    if let Some(cached) = CACHE.with_borrow(|cache| cache.get(&relation).copied()) {
        return cached;
    }
    inval::register();
    let found = (sequence::is_logged(relation).is_some() && catalog::is_followed(relation))
        .then(|| sequence::definition(relation))
        .flatten()
        .filter(|definition| !definition.cycles);
    CACHE.with_borrow_mut(|cache| cache.insert(relation, found));
    found
}

/// Whether any group has a sequence slot. Either answer is kept until a relation changes.
fn has_slots() -> bool {
    inval::register();
    let generation = inval::generation();
    let has_slots = HAS_SLOTS.get() == (generation, true) || catalog::has_slots();
    HAS_SLOTS.set((generation, has_slots));
    has_slots
}

/// A query is about to call a function.
#[inline]
pub(super) fn function_called(function: Oid) {
    match function.to_u32() {
        pg_sys::F_NEXTVAL => transaction::with(|state| state.draws.called_nextval = true),
        pg_sys::F_PG_SEQUENCE_LAST_VALUE => transaction::with(|state| state.draws.read_positions = true),
        _ => {}
    }
}

/// Whether [`announce_draws`] has anything to do. Cannot raise or panic.
pub(crate) fn may_have_drawn(event: XactEvent::Type) -> bool {
    if HAS_SLOTS.get() == (inval::generation(), false) {
        transaction::with(|state| state.draws = Draws::default());
        return false;
    }
    let is_flagged = || transaction::with(|state| state.draws.called_nextval || state.draws.read_positions);
    let follows_abort = || transaction::with(|state| !state.left_by_aborts.drawn_from.is_empty());
    match event {
        XactEvent::XACT_EVENT_ABORT => is_flagged(),
        // An applier's draws only follow those of others.
        XactEvent::XACT_EVENT_PRE_COMMIT | XactEvent::XACT_EVENT_PRE_PREPARE => {
            is_flagged() || follows_abort() || xact::wrote() && origin::of_changes().is_none()
        }
        _ => false,
    }
}

/// Before a commit, sends the positions of the sequences that the transaction has drawn from.
pub(crate) fn announce_draws(event: XactEvent::Type) {
    let Draws {
        called_nextval,
        read_positions,
    } = transaction::with(|state| take(&mut state.draws));
    if event == XactEvent::XACT_EVENT_ABORT {
        if called_nextval && !read_positions {
            let locked = held_locks::relations(pg_sys::RowExclusiveLock, |_| true);
            transaction::with(|state| {
                let aborted = &mut state.left_by_aborts.drawn_from;
                aborted.retain(|relation| !locked.contains(relation));
                aborted.extend(locked);
            });
        }
        return;
    }
    let aborted = transaction::with(|state| take(&mut state.left_by_aborts.drawn_from));
    if origin::of_changes().is_some() || bgworker::is_own() || server::in_recovery() {
        return;
    }
    if !has_slots() {
        return;
    }
    let mut sequences = Vec::new();
    if called_nextval || xact::wrote() {
        sequences = held_locks::relations(pg_sys::RowExclusiveLock, |oid| followed(oid).is_some());
    }
    if read_positions {
        // Otherwise monitoring on two groups would make each advance past the other for ever.
        sequences.retain(|oid| subxact::run(|| Ok::<_, ()>(sequence::current(*oid))).is_ok());
    }
    // Taking the lock accepts invalidations, so the second look sees a DROP.
    let is_usable =
        |oid: &Oid| followed(*oid).is_some() && lock::lock_for_rows(*oid, false) && followed(*oid).is_some();
    sequences.extend(aborted.into_iter().filter(is_usable));
    if !xact::wrote_wal() {
        // Writes to unlogged tables stay free of WAL.
        sequences.retain(|oid| sequence::is_logged(*oid) == Some(true));
    }
    let describe = |oid: Oid| {
        let (schema, name) = server::relation_name(oid)?;
        Some((schema, name, last_drawn(oid)?))
    };
    let drawn: Vec<Drawn> = sequences.into_iter().filter_map(describe).collect();
    if !drawn.is_empty()
        && let Ok(content) = serde_json::to_string(&drawn)
    {
        // A transactional message would give a bare nextval() a transaction id, and make it wait for a WAL flush.
        origin::log_message(DRAWN_MESSAGE, &content, xact::wrote());
    }
}

/// The furthest value that this session may have drawn. With CACHE that is not the sequence's position: the other groups
/// would pass all cached values, and this group then theirs.
fn last_drawn(oid: Oid) -> Option<i64> {
    let position = sequence::last_value(oid)?;
    let Some(definition) = followed(oid).filter(|definition| definition.cache > 1) else {
        return Some(position);
    };
    // A `currval` beyond the position is from before a restart.
    Some(match subxact::run(|| sequence::current(oid).ok_or(())) {
        Ok(Ok(own)) if definition.increment > 0 => own.min(position),
        Ok(Ok(own)) => own.max(position),
        _ => position,
    })
}

/// Advances the local sequences past the values in a [`DRAWN_MESSAGE`]. In a transaction; needs no snapshot.
///
/// A sequence that local DDL has locked is left to [`pass_deferred`]: that transaction may be waiting for this stream.
pub(crate) fn pass_drawn(content: &[u8]) -> Result<(), serde_json::Error> {
    for (schema, name, value) in serde_json::from_slice::<Vec<Drawn>>(content)? {
        if let Some(oid) = session::find_relation(&schema, &name) {
            pass_or_defer(oid, value);
        }
    }
    Ok(())
}

fn pass_or_defer(oid: Oid, value: i64) {
    if !lock::lock_for_rows(oid, false) {
        DEFERRED.with_borrow_mut(|deferred| {
            // Its direction may be changing, so keep both extremes.
            let values = deferred.entry(oid).or_insert([value; 2]);
            *values = [values[0].min(value), values[1].max(value)];
        });
    } else if let Some(definition) = followed(oid) {
        // The position of an interleaved sequence is one of its group's values.
        let share = Share {
            increment: definition.increment,
            offset: sequence::position(oid).value,
        };
        advance_to(oid, definition, share, Position::after(value));
    }
}

/// Whether [`pass_deferred`] has anything to do.
pub(crate) fn has_deferred() -> bool {
    DEFERRED.with_borrow(|deferred| !deferred.is_empty())
}

/// Discards the values whose sequences were locked, since another process will get their message.
pub(crate) fn forget_deferred() {
    DEFERRED.take();
}

/// Tries again to pass the values whose sequences were locked. In a transaction.
pub(crate) fn pass_deferred() {
    for (oid, values) in DEFERRED.take() {
        values.into_iter().for_each(|value| pass_or_defer(oid, value));
    }
}
