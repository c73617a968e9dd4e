//! Whether anything is remembered of a table's rows: deletes, and true versions. Changes that meet nothing remembered are
//! spared a look.
//!
//! Once everybody has had everything that was remembered by some time, what has not grown since counts as nothing, though
//! the entries may stay for others to copy.
//!
//! A counter grows before the entry that it counts is committed. So whoever finds it unchanged *after* he has written a
//! row, and 0 before, has overlooked nothing: what was deleted before its key was free again had been counted.

use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::{AcqRel, Acquire, Release};

use pg_ha_model::PgTimestamp;

use super::layout::{MEMORY_PLACES, Memory};

/// Which deletes have to be remembered.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[repr(u32)]
pub(crate) enum Wanted {
    /// None: nobody's changes come here.
    Nothing = 1,
    /// Those made here: one other node's changes come here, in the order in which it made them.
    Local = 2,
    /// All: what one node deleted may be older than what comes of another.
    All = 3,
}

fn memory() -> Option<&'static Memory> {
    super::area().map(|area| &area.memory)
}

fn place(relation: u32) -> usize {
    (relation.wrapping_mul(0x9E37_79B1) >> 20) as usize % MEMORY_PLACES
}

fn count(places: &[AtomicU64], relation: u32) -> u64 {
    places.get(place(relation)).map_or(0, |place| place.load(Acquire))
}

/// Something that is not 0 where deletes of rows of the table may be remembered, and another thing once one more is.
pub(crate) fn deaths(relation: u32) -> u64 {
    let Some(memory) = memory() else { return u64::MAX };
    // Before the count, which may be made in between.
    let counted = memory.counted.load(Acquire) != 0;
    match count(&memory.deaths, relation) {
        0 if !counted => u64::MAX,
        count => count,
    }
}

/// Whether deletes of rows of any table may be remembered.
pub(crate) fn any_death() -> bool {
    memory().is_none_or(|memory| {
        memory.counted.load(Acquire) == 0 || memory.deaths.iter().any(|place| place.load(Acquire) != 0)
    })
}

/// Whether true versions of rows of the table may have been noted.
pub(crate) fn has_versions(relation: u32) -> bool {
    let Some(memory) = memory() else { return true };
    // Rows that wait are older than what everybody has had, and are compared with others that are. (First: it says also
    // whether the rest has been counted.)
    any_waiting() || count(&memory.versions, relation) != 0
}

/// A delete is about to be remembered.
pub(crate) fn count_death(relation: u32) {
    if let Some(place) = memory().and_then(|memory| memory.deaths.get(place(relation))) {
        place.fetch_add(1, AcqRel);
    }
}

/// A version is about to be noted.
pub(crate) fn count_version(relation: u32) {
    if let Some(place) = memory().and_then(|memory| memory.versions.get(place(relation))) {
        place.fetch_add(1, AcqRel);
    }
}

/// A row of the table is left out, since its provider had deleted it by this time.
pub(crate) fn leave_out(relation: u32, deleted_by: PgTimestamp) {
    if let Some(place) = memory().and_then(|memory| memory.left_out.get(place(relation))) {
        place.fetch_max(deleted_by.0, AcqRel);
    }
}

/// The latest of those times; one before all commits where there is none.
pub(crate) fn left_out(relation: u32) -> PgTimestamp {
    let place = memory().and_then(|memory| memory.left_out.get(place(relation)));
    PgTimestamp(place.map_or(0, |place| place.load(Acquire)))
}

/// Whether rows of the table may be waiting for a unique value. Rows of partitions are those of the table above them all.
pub(crate) fn has_waiting(relation: u32) -> bool {
    memory().is_none_or(|memory| {
        memory.counted.load(Acquire) == 0
            || memory.any_waiting.load(Acquire) != 0 && count(&memory.waiting, relation) != 0
    })
}

/// A row is about to wait.
pub(crate) fn count_waiting(relation: u32) {
    let Some(memory) = memory() else { return };
    if let Some(place) = memory.waiting.get(place(relation)) {
        place.fetch_add(1, AcqRel);
    }
    memory.any_waiting.store(1, Release);
}

/// Whether rows of any table may be waiting.
pub(crate) fn any_waiting() -> bool {
    memory().is_some_and(|memory| memory.counted.load(Acquire) == 0 || memory.any_waiting.load(Acquire) != 0)
}

/// No row waits, and nobody can be about to let one wait.
pub(crate) fn none_waits() {
    if let Some(memory) = memory() {
        memory.any_waiting.store(0, Release);
        memory.waiting.iter().for_each(|place| place.store(0, Release));
    }
}

/// Something may have become free that rows wait for.
pub(crate) fn wake_returner() {
    if let Some(memory) = memory() {
        match memory.returner_pid.load(Acquire) {
            0 => super::wake_supervisor(),
            returner => crate::pg::latch::wake(returner),
        }
    }
}

/// This process is the one that lets rows return; false if there is another one. `process`: 0, when it ends.
pub(crate) fn set_returner(process: i32) -> bool {
    memory().is_some_and(|memory| {
        if process == 0 {
            memory.returner_pid.store(0, Release);
            return true;
        }
        memory
            .returner_pid
            .compare_exchange(0, process, AcqRel, Acquire)
            .is_ok()
    })
}

/// Whether somebody lets rows return.
pub(crate) fn has_returner() -> bool {
    memory().is_some_and(|memory| memory.returner_pid.load(Acquire) != 0)
}

/// Something is remembered of these tables since before the server started.
pub(crate) fn counted(deaths: &[u32], versions: &[u32], waiting: &[u32]) {
    let Some(memory) = memory() else { return };
    deaths.iter().for_each(|relation| count_death(*relation));
    versions.iter().for_each(|relation| count_version(*relation));
    waiting.iter().for_each(|relation| count_waiting(*relation));
    memory.counted.store(1, Release);
}

/// All counts at one time, when nobody was about to remember anything.
pub(crate) struct Counts(Vec<u64>);

fn all(memory: &'static Memory) -> impl Iterator<Item = &'static AtomicU64> {
    memory.deaths.iter().chain(&memory.versions)
}

/// Takes all counts; None if they are all 0. Nobody may be about to remember anything.
pub(crate) fn counts() -> Option<Counts> {
    let counts: Vec<u64> = all(memory()?).map(|count| count.load(Acquire)).collect();
    counts.iter().any(|count| *count != 0).then_some(Counts(counts))
}

/// What was counted by then makes no difference any more: tables for which nothing was counted since count as new.
pub(crate) fn clear(counts: &Counts) {
    let Some(memory) = memory() else { return };
    for (place, count) in all(memory).zip(&counts.0) {
        if *count != 0 {
            // One that has grown stays.
            let _ = place.compare_exchange(*count, 0, AcqRel, Acquire);
        }
    }
}

/// Sets which deletes have to be remembered from now on.
pub(crate) fn want(wanted: Wanted) {
    if let Some(memory) = memory() {
        memory.wanted.store(wanted as u32, Release);
    }
}

/// Lets all be remembered until somebody has looked who sends changes here.
pub(crate) fn want_all_for_now() {
    if let Some(memory) = memory() {
        memory.wanted.store(0, Release);
    }
}

/// A subscription is being made, whose changes may meet what is deleted from now on.
pub(crate) fn subscription_begins() {
    if let Some(memory) = memory() {
        memory.beginning.fetch_add(1, AcqRel);
    }
}

/// It is made, or was given up.
pub(crate) fn subscription_has_begun() {
    if let Some(memory) = memory() {
        memory.beginning.fetch_sub(1, AcqRel);
    }
}

/// Whether one is being made.
pub(crate) fn subscription_is_beginning() -> bool {
    memory().is_some_and(|memory| memory.beginning.load(Acquire) != 0)
}

/// Whether deletes made here have to be remembered.
pub(crate) fn wants_local() -> bool {
    memory().is_some_and(|memory| {
        memory.wanted.load(Acquire) != Wanted::Nothing as u32 || memory.beginning.load(Acquire) != 0
    })
}

/// Whether deletes that come from other nodes have to be remembered.
pub(crate) fn wants_remote() -> bool {
    memory().is_some_and(|memory| {
        let wanted = memory.wanted.load(Acquire);
        wanted == 0 || wanted == Wanted::All as u32 || memory.beginning.load(Acquire) != 0
    })
}
