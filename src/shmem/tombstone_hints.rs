//! Tombstone hints: counters that show whether a table may have tombstones, row versions or parked rows. Changes to a
//! table without them skip the lookup.
//!
//! Once the cluster watermark has passed everything that a counter covers, it is reset unless it has grown since. The
//! entries themselves may stay, for other nodes to copy.
//!
//! A counter grows before the entry that it counts is committed. A process that reads 0 before it writes a row, and 0
//! again *afterwards*, has therefore missed nothing: a delete is counted before its key becomes free.

use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::{AcqRel, Acquire, Release, SeqCst};

use pg_ha_model::PgTimestamp;
use pg_ha_replication::conflict::tombstone_hash::TombstoneHash;

use super::databases;
use super::layout::{HINT_BUCKETS, TombstoneHints};
use crate::pg::shmem::AreaArray;

/// One for each entry of [`databases`]. They are apart from those, so that an unused one takes no memory.
pub(crate) static HASHES: AreaArray<TombstoneHash> = AreaArray::null();

/// Which deletes need tombstones.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[repr(u32)]
pub(crate) enum TombstoneScope {
    /// None: this node receives no changes.
    Nothing = 1,
    /// Local deletes: this node receives only one other node's changes, and those arrive in order.
    Local = 2,
    /// All: one node's delete may arrive before an older change of another node.
    All = 3,
}

fn hints() -> Option<&'static TombstoneHints> {
    super::database().map(|database| &database.tombstone_hints)
}

fn bucket(relation: u32) -> usize {
    (relation.wrapping_mul(0x9E37_79B1) >> 20) as usize % HINT_BUCKETS
}

fn count(counters: &[AtomicU64], relation: u32) -> u64 {
    counters
        .get(bucket(relation))
        .map_or(0, |counter| counter.load(Acquire))
}

/// A value that is nonzero if the table may have tombstones, and that changes when one is added.
pub(crate) fn tombstone_count(relation: u32) -> u64 {
    let Some(hints) = hints() else { return u64::MAX };
    // Before the count, which may be made in between.
    let counted = hints.counted.load(Acquire) != 0;
    match count(&hints.tombstones, relation) {
        0 if !counted => u64::MAX,
        count => count,
    }
}

/// Whether any table may have tombstones.
pub(crate) fn any_tombstone() -> bool {
    hints().is_none_or(|hints| {
        hints.counted.load(Acquire) == 0 || hints.tombstones.iter().any(|counter| counter.load(Acquire) != 0)
    })
}

/// Whether the table may have entries in `ha.row_versions`.
pub(crate) fn has_versions(relation: u32) -> bool {
    let Some(hints) = hints() else { return true };
    // Parked rows may be older than the cluster watermark, and are compared with other rows that are. (`any_parked`
    // comes first because it also covers counters that are not initialized yet.)
    any_parked() || count(&hints.versions, relation) != 0
}

/// Counts a tombstone that is about to be recorded.
pub(crate) fn count_tombstone(relation: u32) {
    if let Some(counter) = hints().and_then(|hints| hints.tombstones.get(bucket(relation))) {
        counter.fetch_add(1, AcqRel);
    }
}

/// Counts tombstone batches that are about to be recorded. They share the counters of tombstones, under another number.
pub(crate) fn count_batch(relation: u32) {
    count_tombstone(!relation);
}

/// Whether the table may have tombstone batches.
pub(crate) fn has_batches(relation: u32) -> bool {
    tombstone_count(!relation) != 0
}

/// The oldest transaction whose batches still matter. The cluster watermark has passed the batches of all transactions
/// before this 64-bit id. Like the tombstones of a cleared counter, they need no lookup.
pub(crate) fn oldest_batch_writer() -> u64 {
    hints().map_or(0, |hints| hints.oldest_batch_writer.load(Acquire))
}

/// Sets [`oldest_batch_writer`].
pub(crate) fn set_oldest_batch_writer(transaction: u64) {
    if let Some(hints) = hints() {
        hints.oldest_batch_writer.store(transaction, Release);
    }
}

/// The hash of recent tombstones, once it is built.
pub(crate) fn hash() -> Option<&'static TombstoneHash> {
    hints().filter(|hints| hints.has_hash.load(Acquire) != 0)?;
    HASHES.get(databases::own_index())
}

/// Builds the hash unless it exists. Only one process at a time may call this.
pub(crate) fn build_hash(fill: impl FnOnce(&TombstoneHash)) {
    if let Some(hints) = hints().filter(|hints| hints.has_hash.load(Acquire) == 0)
        && let Some(hash) = HASHES.zeroed(databases::own_index())
    {
        fill(hash);
        hints.has_hash.store(1, Release);
    }
}

/// Counts a row version that is about to be recorded.
pub(crate) fn count_version(relation: u32) {
    if let Some(counter) = hints().and_then(|hints| hints.versions.get(bucket(relation))) {
        counter.fetch_add(1, AcqRel);
    }
}

/// Records that a row of the table was skipped, since its provider had deleted it by this time.
pub(crate) fn record_skipped(relation: u32, deleted_by: PgTimestamp) {
    if let Some(counter) = hints().and_then(|hints| hints.skipped_until.get(bucket(relation))) {
        counter.fetch_max(deleted_by.0, AcqRel);
    }
}

/// The latest of those times; one before all commits where there is none.
pub(crate) fn skipped_until(relation: u32) -> PgTimestamp {
    let counter = hints().and_then(|hints| hints.skipped_until.get(bucket(relation)));
    PgTimestamp(counter.map_or(0, |counter| counter.load(Acquire)))
}

/// Whether the table may have parked rows. Rows of partitions count for their root table.
pub(crate) fn has_parked(relation: u32) -> bool {
    hints().is_none_or(|hints| {
        hints.counted.load(Acquire) == 0
            || hints.any_parked.load(Acquire) != 0 && count(&hints.parked, relation) != 0
    })
}

/// Counts a row that is about to be parked.
pub(crate) fn count_parked(relation: u32) {
    let Some(hints) = hints() else { return };
    if let Some(counter) = hints.parked.get(bucket(relation)) {
        counter.fetch_add(1, AcqRel);
    }
    hints.any_parked.store(1, Release);
}

/// Whether any table may have parked rows.
pub(crate) fn any_parked() -> bool {
    hints().is_some_and(|hints| hints.counted.load(Acquire) == 0 || hints.any_parked.load(Acquire) != 0)
}

/// Resets the counters of parked rows. No row may be parked, or about to be.
pub(crate) fn clear_parked() {
    if let Some(hints) = hints() {
        hints.any_parked.store(0, Release);
        hints.parked.iter().for_each(|counter| counter.store(0, Release));
    }
}

/// Wakes the unpark worker: a unique value that parked rows need may have become free.
pub(crate) fn wake_unpark_worker() {
    if let Some(hints) = hints() {
        match hints.unpark_worker_pid.load(Acquire) {
            0 => super::wake_supervisor(),
            pid => crate::pg::latch::wake(pid),
        }
    }
}

/// Registers this process as the unpark worker; false if there is another one. `process` 0 unregisters it.
pub(crate) fn set_unpark_worker(process: i32) -> bool {
    hints().is_some_and(|hints| {
        if process == 0 {
            hints.unpark_worker_pid.store(0, Release);
            return true;
        }
        hints
            .unpark_worker_pid
            .compare_exchange(0, process, AcqRel, Acquire)
            .is_ok()
    })
}

/// Whether the unpark worker runs.
pub(crate) fn has_unpark_worker() -> bool {
    hints().is_some_and(|hints| hints.unpark_worker_pid.load(Acquire) != 0)
}

/// Initializes the counters from the tables that have metadata from before the server started.
pub(crate) fn init_counts(tombstones: &[u32], versions: &[u32], parked: &[u32]) {
    let Some(hints) = hints() else { return };
    tombstones.iter().for_each(|relation| count_tombstone(*relation));
    tombstones.iter().for_each(|relation| count_batch(*relation));
    versions.iter().for_each(|relation| count_version(*relation));
    parked.iter().for_each(|relation| count_parked(*relation));
    hints.counted.store(1, Release);
}

/// A snapshot of all counters, taken while no process was about to record metadata.
pub(crate) struct Counts(Vec<u64>);

fn all(hints: &'static TombstoneHints) -> impl Iterator<Item = &'static AtomicU64> {
    hints.tombstones.iter().chain(&hints.versions)
}

/// Reads all counters; None if they are all 0. No process may be about to record metadata.
pub(crate) fn counts() -> Option<Counts> {
    let counts: Vec<u64> = all(hints()?).map(|count| count.load(Acquire)).collect();
    counts.iter().any(|count| *count != 0).then_some(Counts(counts))
}

/// Resets the counters that have not grown since this snapshot, whose metadata no longer matters.
pub(crate) fn clear(counts: &Counts) {
    let Some(hints) = hints() else { return };
    for (counter, count) in all(hints).zip(&counts.0) {
        if *count != 0 {
            // A counter that has grown meanwhile is kept.
            let _ = counter.compare_exchange(*count, 0, AcqRel, Acquire);
        }
    }
}

/// Sets which deletes need tombstones from now on.
pub(crate) fn set_scope(wanted: TombstoneScope) {
    if let Some(hints) = hints() {
        hints.wanted.store(wanted as u32, Release);
        // The supervisor then looks whether the catalogs have changed meanwhile. If it looked before this store took effect,
        // the store could undo the reset by that change, and deletes would go unrecorded.
        std::sync::atomic::fence(SeqCst);
    }
}

/// Records all deletes until the supervisor has determined which origins send changes here.
pub(crate) fn reset_scope() {
    if let Some(hints) = hints() {
        hints.wanted.store(0, Release);
    }
}

/// A subscription is being created, whose changes may conflict with deletes from now on.
pub(crate) fn subscription_begins() {
    if let Some(hints) = hints() {
        hints.subscriptions_in_creation.fetch_add(1, AcqRel);
    }
}

/// Its creation has committed or aborted.
pub(crate) fn subscription_has_begun() {
    if let Some(hints) = hints() {
        hints.subscriptions_in_creation.fetch_sub(1, AcqRel);
    }
}

/// Whether a subscription is being created.
pub(crate) fn subscription_is_beginning() -> bool {
    hints().is_some_and(|hints| hints.subscriptions_in_creation.load(Acquire) != 0)
}

/// Whether local deletes need tombstones.
pub(crate) fn records_local() -> bool {
    hints().is_some_and(|hints| {
        hints.wanted.load(Acquire) != TombstoneScope::Nothing as u32
            || hints.subscriptions_in_creation.load(Acquire) != 0
    })
}

/// Whether deletes from other nodes need tombstones.
pub(crate) fn records_remote() -> bool {
    hints().is_some_and(|hints| {
        let wanted = hints.wanted.load(Acquire);
        wanted == 0
            || wanted == TombstoneScope::All as u32
            || hints.subscriptions_in_creation.load(Acquire) != 0
    })
}
