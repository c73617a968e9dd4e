//! Tombstone hints: counters that show whether a table may have tombstones, row versions or parked rows. Changes to a
//! table without them skip the lookup.
//!
//! Once the cluster watermark has passed everything that a counter covers, it is reset unless it has grown since. The
//! entries themselves may stay, for other nodes to copy.
//!
//! A counter grows before the entry that it counts is committed. A process that reads 0 before it writes a row, and 0
//! again *afterwards*, has therefore missed nothing: a delete is counted before its key becomes free.

use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::{AcqRel, Acquire, Release};

use pg_ha_model::PgTimestamp;

use super::layout::{MEMORY_PLACES, Memory};

/// Which deletes need tombstones.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[repr(u32)]
pub(crate) enum Wanted {
    /// None: this node receives no changes.
    Nothing = 1,
    /// Local deletes: this node receives only one other node's changes, and those arrive in order.
    Local = 2,
    /// All: one node's delete may arrive before an older change of another node.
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

/// A value that is nonzero if the table may have tombstones, and that changes when one is added.
pub(crate) fn deaths(relation: u32) -> u64 {
    let Some(memory) = memory() else { return u64::MAX };
    // Before the count, which may be made in between.
    let counted = memory.counted.load(Acquire) != 0;
    match count(&memory.deaths, relation) {
        0 if !counted => u64::MAX,
        count => count,
    }
}

/// Whether any table may have tombstones.
pub(crate) fn any_death() -> bool {
    memory().is_none_or(|memory| {
        memory.counted.load(Acquire) == 0 || memory.deaths.iter().any(|place| place.load(Acquire) != 0)
    })
}

/// Whether the table may have entries in `ha.row_versions`.
pub(crate) fn has_versions(relation: u32) -> bool {
    let Some(memory) = memory() else { return true };
    // Parked rows may be older than the cluster watermark, and are compared with other rows that are. (`any_parked`
    // comes first because it also covers counters that are not initialized yet.)
    any_waiting() || count(&memory.versions, relation) != 0
}

/// Counts a tombstone that is about to be recorded.
pub(crate) fn count_death(relation: u32) {
    if let Some(place) = memory().and_then(|memory| memory.deaths.get(place(relation))) {
        place.fetch_add(1, AcqRel);
    }
}

/// Counts a row version that is about to be recorded.
pub(crate) fn count_version(relation: u32) {
    if let Some(place) = memory().and_then(|memory| memory.versions.get(place(relation))) {
        place.fetch_add(1, AcqRel);
    }
}

/// Records that a row of the table was skipped, since its provider had deleted it by this time.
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

/// Whether the table may have parked rows. Rows of partitions count for their root table.
pub(crate) fn has_waiting(relation: u32) -> bool {
    memory().is_none_or(|memory| {
        memory.counted.load(Acquire) == 0
            || memory.any_waiting.load(Acquire) != 0 && count(&memory.waiting, relation) != 0
    })
}

/// Counts a row that is about to be parked.
pub(crate) fn count_waiting(relation: u32) {
    let Some(memory) = memory() else { return };
    if let Some(place) = memory.waiting.get(place(relation)) {
        place.fetch_add(1, AcqRel);
    }
    memory.any_waiting.store(1, Release);
}

/// Whether any table may have parked rows.
pub(crate) fn any_waiting() -> bool {
    memory().is_some_and(|memory| memory.counted.load(Acquire) == 0 || memory.any_waiting.load(Acquire) != 0)
}

/// Resets the counters of parked rows. No row may be parked, or about to be.
pub(crate) fn none_waits() {
    if let Some(memory) = memory() {
        memory.any_waiting.store(0, Release);
        memory.waiting.iter().for_each(|place| place.store(0, Release));
    }
}

/// Wakes the unpark worker: a unique value that parked rows need may have become free.
pub(crate) fn wake_returner() {
    if let Some(memory) = memory() {
        match memory.returner_pid.load(Acquire) {
            0 => super::wake_supervisor(),
            returner => crate::pg::latch::wake(returner),
        }
    }
}

/// Registers this process as the unpark worker; false if there is another one. `process` 0 unregisters it.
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

/// Whether the unpark worker runs.
pub(crate) fn has_returner() -> bool {
    memory().is_some_and(|memory| memory.returner_pid.load(Acquire) != 0)
}

/// Initializes the counters from the tables that have metadata from before the server started.
pub(crate) fn counted(deaths: &[u32], versions: &[u32], waiting: &[u32]) {
    let Some(memory) = memory() else { return };
    deaths.iter().for_each(|relation| count_death(*relation));
    versions.iter().for_each(|relation| count_version(*relation));
    waiting.iter().for_each(|relation| count_waiting(*relation));
    memory.counted.store(1, Release);
}

/// A snapshot of all counters, taken while no process was about to record metadata.
pub(crate) struct Counts(Vec<u64>);

fn all(memory: &'static Memory) -> impl Iterator<Item = &'static AtomicU64> {
    memory.deaths.iter().chain(&memory.versions)
}

/// Reads all counters; None if they are all 0. No process may be about to record metadata.
pub(crate) fn counts() -> Option<Counts> {
    let counts: Vec<u64> = all(memory()?).map(|count| count.load(Acquire)).collect();
    counts.iter().any(|count| *count != 0).then_some(Counts(counts))
}

/// Resets the counters that have not grown since this snapshot, whose metadata no longer matters.
pub(crate) fn clear(counts: &Counts) {
    let Some(memory) = memory() else { return };
    for (place, count) in all(memory).zip(&counts.0) {
        if *count != 0 {
            // One that has grown stays.
            let _ = place.compare_exchange(*count, 0, AcqRel, Acquire);
        }
    }
}

/// Sets which deletes need tombstones from now on.
pub(crate) fn want(wanted: Wanted) {
    if let Some(memory) = memory() {
        memory.wanted.store(wanted as u32, Release);
    }
}

/// Records all deletes until the supervisor has determined which origins send changes here.
pub(crate) fn want_all_for_now() {
    if let Some(memory) = memory() {
        memory.wanted.store(0, Release);
    }
}

/// A subscription is being created, whose changes may conflict with deletes from now on.
pub(crate) fn subscription_begins() {
    if let Some(memory) = memory() {
        memory.beginning.fetch_add(1, AcqRel);
    }
}

/// Its creation has committed or aborted.
pub(crate) fn subscription_has_begun() {
    if let Some(memory) = memory() {
        memory.beginning.fetch_sub(1, AcqRel);
    }
}

/// Whether a subscription is being created.
pub(crate) fn subscription_is_beginning() -> bool {
    memory().is_some_and(|memory| memory.beginning.load(Acquire) != 0)
}

/// Whether local deletes need tombstones.
pub(crate) fn wants_local() -> bool {
    memory().is_some_and(|memory| {
        memory.wanted.load(Acquire) != Wanted::Nothing as u32 || memory.beginning.load(Acquire) != 0
    })
}

/// Whether deletes from other nodes need tombstones.
pub(crate) fn wants_remote() -> bool {
    memory().is_some_and(|memory| {
        let wanted = memory.wanted.load(Acquire);
        wanted == 0 || wanted == Wanted::All as u32 || memory.beginning.load(Acquire) != 0
    })
}
