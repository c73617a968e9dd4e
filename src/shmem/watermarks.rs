//! Watermarks: the commit times up to which each origin is applied here, and the watermarks that other nodes reported.
//!
//! Zero means "unknown" in shared memory, and is older than every commit: none is as old as the year 2000. All values
//! start at zero with the server, which is always safe, and grow.

use std::sync::atomic::Ordering::{AcqRel, Acquire, Release};
use std::sync::atomic::{AtomicI64, AtomicU64};

use pg_ha_model::{NodeId, PgTimestamp};
use pg_ha_replication::conflict::types::{COMMIT_ORDER_MARGIN, surely_before};
use pgrx::pg_sys::Oid;

use super::layout::Database;

fn read(cell: Option<&AtomicI64>) -> PgTimestamp {
    match cell.map_or(0, |cell| cell.load(Acquire)) {
        0 => PgTimestamp::BEGIN,
        time => PgTimestamp(time),
    }
}

fn of_node(
    cells: impl FnOnce(&'static Database) -> &'static [AtomicI64],
    node: NodeId,
) -> Option<&'static AtomicI64> {
    super::database().and_then(|database| cells(database).get(usize::from(node.get())))
}

/// The commit time up to which an origin is applied; [`PgTimestamp::BEGIN`] while unknown.
pub(crate) fn reached(origin: NodeId) -> PgTimestamp {
    let reached = read(of_node(|database| &database.reached, origin));
    match held_back(origin) {
        Some(oldest) if oldest <= reached => PgTimestamp(oldest.0 - 1),
        _ => reached,
    }
}

/// Each origin for which [`reached`] is known, with that time.
pub(crate) fn all_reached() -> impl Iterator<Item = (NodeId, PgTimestamp)> {
    (1..=NodeId::MAX.get())
        .filter_map(|id| NodeId::new(u32::from(id)).ok())
        .filter(|node| read(of_node(|database| &database.reached, *node)) != PgTimestamp::BEGIN)
        .map(|node| (node, reached(node)))
}

/// Whether everything that an origin had in its WAL before its commit of this time is applied, and that one too.
pub(crate) fn surely_reached(origin: NodeId, time: PgTimestamp) -> bool {
    let floor = read(of_node(|database| &database.floors, origin));
    surely_before(time, reached(origin)) || time <= floor && time <= reached(origin)
}

/// The time up to which an origin is certainly applied, allowing for commits with close timestamps that are in its WAL
/// in the opposite order.
pub(crate) fn applied_watermark_of(origin: NodeId) -> PgTimestamp {
    let reached = reached(origin);
    if reached == PgTimestamp::BEGIN {
        return reached;
    }
    let floor = read(of_node(|database| &database.floors, origin)).min(reached);
    floor.max(PgTimestamp(reached.0.saturating_sub(COMMIT_ORDER_MARGIN)))
}

/// Like [`applied_watermark_of`], but counts quarantined transactions as applied.
pub(crate) fn received_watermark_of(origin: NodeId) -> PgTimestamp {
    let reached = read(of_node(|database| &database.reached, origin));
    let floor = read(of_node(|database| &database.floors, origin));
    floor.max(PgTimestamp(reached.0.saturating_sub(COMMIT_ORDER_MARGIN)))
}

/// Whether a commit of an origin is certainly applied. An origin has sent all its commits up to the watermark that it
/// reported, and that watermark is known even if the origin has been silent since the server started.
pub(crate) fn has_applied(origin: NodeId, time: PgTimestamp) -> bool {
    time <= applied_watermark_of(origin).max(reported_watermark(origin))
        && held_back(origin).is_none_or(|oldest| time < oldest)
}

/// Whether an origin's stream has got as far as a commit, which may have been quarantined.
pub(crate) fn has_received(origin: NodeId, time: PgTimestamp) -> bool {
    time <= read(of_node(|database| &database.reached, origin)).max(reported_watermark(origin))
}

/// The commit time of an origin's oldest quarantined transaction, in any subscription.
pub(crate) fn held_back(origin: NodeId) -> Option<PgTimestamp> {
    let database = super::database()?;
    let oldest = database
        .held_back
        .iter()
        .zip(&database.held_origins)
        .map(|(time, of)| (time.load(Acquire), of.load(Acquire)))
        .filter(|(time, of)| *time != 0 && (*of == 0 || *of == u32::from(origin.get())));
    oldest.map(|(time, _)| PgTimestamp(time)).min()
}

/// The commit time of a transaction in quarantine, if there is any.
pub(crate) fn any_held() -> Option<PgTimestamp> {
    (0..super::database()?.held_back.len()).filter_map(held_by).max()
}

/// Sets the oldest quarantined transaction of the subscription with this entry; None: there is none. Call it before
/// later transactions count as applied. `origin`: its origin, or None if the subscription delivers several.
pub(crate) fn hold_back(shmem_index: usize, oldest: Option<PgTimestamp>, origin: Option<NodeId>) {
    let Some(database) = super::database() else { return };
    if let (Some(time), Some(of)) = (
        database.held_back.get(shmem_index),
        database.held_origins.get(shmem_index),
    ) {
        of.store(origin.map_or(0, |origin| u32::from(origin.get())), Release);
        time.store(oldest.map_or(0, |time| time.0), Release);
    }
}

/// The commit time of the oldest quarantined transaction of the subscription with this entry, as last published.
pub(crate) fn held_by(shmem_index: usize) -> Option<PgTimestamp> {
    let time = super::database()?.held_back.get(shmem_index)?.load(Acquire);
    (time != 0).then_some(PgTimestamp(time))
}

/// Updates the hold on behalf of an applier that is not running, unless an applier has changed it from `held`.
pub(crate) fn relax_hold(shmem_index: usize, held: PgTimestamp, oldest: Option<PgTimestamp>) {
    if let Some(time) = super::database().and_then(|database| database.held_back.get(shmem_index)) {
        let _ = time.compare_exchange(held.0, oldest.map_or(0, |time| time.0), AcqRel, Acquire);
    }
}

/// The newest applied commit time of any origin.
pub(crate) fn newest_reached() -> PgTimestamp {
    let newest =
        super::database().and_then(|database| database.reached.iter().map(|cell| cell.load(Acquire)).max());
    PgTimestamp(newest.unwrap_or_default())
}

/// Everything of an origin up to here is applied.
pub(crate) fn reach(origin: NodeId, time: PgTimestamp) {
    if let Some(cell) = of_node(|database| &database.reached, origin) {
        cell.fetch_max(time.0, AcqRel);
    }
}

/// Records an origin's report that it has sent all its commits up to this time.
pub(crate) fn set_reported_floor(origin: NodeId, time: PgTimestamp) {
    reach(origin, time);
    if let Some(cell) = of_node(|database| &database.floors, origin) {
        cell.fetch_max(time.0, AcqRel);
    }
}

/// The applied watermark that a node has reported.
pub(crate) fn reported_watermark(node: NodeId) -> PgTimestamp {
    read(of_node(|database| &database.reported_watermarks, node))
}

/// Raises [`reported_watermark`].
pub(crate) fn set_reported_watermark(node: NodeId, time: PgTimestamp) {
    if let Some(cell) = of_node(|database| &database.reported_watermarks, node) {
        cell.fetch_max(time.0, AcqRel);
    }
}

/// The newest version that a node reported to have fetched. Its writes may depend on rows as new as this, which its
/// version vector does not cover.
pub(crate) fn reported_ahead(node: NodeId) -> PgTimestamp {
    read(of_node(|database| &database.reported_ahead, node))
}

/// Raises [`reported_ahead`].
pub(crate) fn set_reported_ahead(node: NodeId, time: PgTimestamp) {
    if let Some(cell) = of_node(|database| &database.reported_ahead, node) {
        cell.fetch_max(time.0, AcqRel);
    }
}

/// The time of a transaction that a node has quarantined. The node may lack it until its watermark reaches this time.
pub(crate) fn reported_gap(node: NodeId) -> PgTimestamp {
    read(of_node(|database| &database.reported_gaps, node))
}

/// Raises [`reported_gap`].
pub(crate) fn set_reported_gap(node: NodeId, time: PgTimestamp) {
    if let Some(cell) = of_node(|database| &database.reported_gaps, node) {
        cell.fetch_max(time.0, AcqRel);
    }
}

/// Records the version of a fetched row. Later local writes have seen it and must be newer: it belongs to the clock
/// floor.
pub(crate) fn record_fetched(time: PgTimestamp) {
    if let Some(database) = super::database() {
        database.newest_fetched.fetch_max(time.0, AcqRel);
    }
}

/// The applied watermark: all origins are applied here up to this time, so every change still to arrive is newer.
pub(crate) fn applied_watermark() -> PgTimestamp {
    read(super::database().map(|database| &database.applied_watermark))
}

/// The cluster watermark: all nodes had everything up to this time, so the writer of any change still to arrive knew
/// it.
pub(crate) fn cluster_watermark() -> PgTimestamp {
    read(super::database().map(|database| &database.cluster_watermark))
}

/// Publishes both watermarks, for the supervisor.
pub(crate) fn publish(applied: PgTimestamp, cluster: PgTimestamp) {
    if let Some(database) = super::database() {
        database.applied_watermark.store(applied.0.max(0), Release);
        database.cluster_watermark.store(cluster.0.max(0), Release);
    }
}

/// Tombstones up to this time were pruned although older changes may still arrive; [`PgTimestamp::BEGIN`]: never.
pub(crate) fn force_pruned() -> PgTimestamp {
    read(super::database().map(|database| &database.force_pruned))
}

/// The newest force-pruned tombstone among those for which `knew` returns false. Its argument `None` is an unknown
/// origin.
pub(crate) fn force_pruned_unless(knew: impl Fn(Option<NodeId>, PgTimestamp) -> bool) -> PgTimestamp {
    let Some(database) = super::database().filter(|database| database.force_pruned.load(Acquire) != 0) else {
        return PgTimestamp::BEGIN;
    };
    let unknown = database
        .force_pruned_by_origin
        .iter()
        .enumerate()
        .filter_map(|(origin, time)| {
            let time = PgTimestamp(time.load(Acquire));
            (time.0 != 0 && !knew(NodeId::new(origin as u32).ok(), time)).then_some(time)
        });
    unknown.max().unwrap_or(PgTimestamp::BEGIN)
}

/// Whether a delete was applied here and its tombstone may have been force-pruned since.
pub(crate) fn may_be_force_pruned(origin: NodeId, time: PgTimestamp) -> bool {
    let pruned_until = read(of_node(|database| &database.force_pruned_by_origin, origin));
    // A table copy includes its provider's force-pruned times, which may cover deletes that have not arrived here yet.
    let reached = read(of_node(|database| &database.reached, origin));
    time <= pruned_until && (reached == PgTimestamp::BEGIN || time <= reached)
}

/// Records that an origin's tombstones up to this time are about to be force-pruned, or were before the server started.
/// `origin`: 0 if it is unknown. `tables`: None if any may be concerned.
pub(crate) fn set_force_pruned(origin: u16, time: PgTimestamp, tables: Option<&[Oid]>) {
    let Some(database) = super::database() else { return };
    if tables.is_none() {
        for word in &database.force_pruned_tables {
            word.store(u64::MAX, Release);
        }
    }
    for table in tables.unwrap_or_default() {
        let (word, bit) = bit_of(database, *table);
        word.fetch_or(bit, AcqRel);
    }
    if let Some(cell) = database.force_pruned_by_origin.get(usize::from(origin)) {
        cell.fetch_max(time.0, AcqRel);
    }
    database.force_pruned.fetch_max(time.0, AcqRel);
}

/// Whether [`force_pruned`] may concern this table. Ask after reading that time.
pub(crate) fn is_force_pruned(table: Oid) -> bool {
    super::database().is_some_and(|database| {
        let (word, bit) = bit_of(database, table);
        word.load(Acquire) & bit != 0
    })
}

fn bit_of(database: &Database, table: Oid) -> (&AtomicU64, u64) {
    let words = &database.force_pruned_tables;
    let number = table.to_u32() as usize;
    (&words[number / 64 % words.len()], 1 << (number % 64))
}
