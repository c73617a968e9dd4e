//! How far changes are applied, by their commit times: those of each origin here, and what others told of themselves.
//!
//! Zero is "nobody knows" in shared memory, and older than every commit: none is as old as the year 2000. All that is here
//! starts at zero with the server, which is always safe, and grows.

use std::sync::atomic::AtomicI64;
use std::sync::atomic::Ordering::{AcqRel, Acquire, Release};

use pg_ha_model::{NodeId, PgTimestamp};
use pg_ha_replication::conflict::types::{COMMITS_APART, surely_before};

use super::layout::Area;

fn read(place: Option<&AtomicI64>) -> PgTimestamp {
    match place.map_or(0, |place| place.load(Acquire)) {
        0 => PgTimestamp::BEGIN,
        time => PgTimestamp(time),
    }
}

fn of_node(
    places: impl FnOnce(&'static Area) -> &'static [AtomicI64],
    node: NodeId,
) -> Option<&'static AtomicI64> {
    super::area().and_then(|area| places(area).get(usize::from(node.get())))
}

/// Up to here everything of an origin is applied; [`PgTimestamp::BEGIN`] while nobody knows.
pub(crate) fn reached(origin: NodeId) -> PgTimestamp {
    let reached = read(of_node(|area| &area.reached, origin));
    match held_back(origin) {
        Some(oldest) if oldest <= reached => PgTimestamp(oldest.0 - 1),
        _ => reached,
    }
}

/// Whether everything that an origin had in its WAL before its commit of this time is applied, and that one too.
pub(crate) fn surely_reached(origin: NodeId, time: PgTimestamp) -> bool {
    let floor = read(of_node(|area| &area.floors, origin));
    surely_before(time, reached(origin)) || time <= floor && time <= reached(origin)
}

/// Up to here everything of an origin is applied for certain, though commits that are close to each other may stand in its
/// WAL the other way round.
pub(crate) fn settled_of(origin: NodeId) -> PgTimestamp {
    let reached = reached(origin);
    if reached == PgTimestamp::BEGIN {
        return reached;
    }
    let floor = read(of_node(|area| &area.floors, origin)).min(reached);
    floor.max(PgTimestamp(reached.0.saturating_sub(COMMITS_APART)))
}

/// Whether a commit of an origin is applied for certain. What the origin told as settled it had sent before, and that is known
/// also where it has not been heard of since the server started.
pub(crate) fn has_applied(origin: NodeId, time: PgTimestamp) -> bool {
    time <= settled_of(origin).max(told_settled(origin))
        && held_back(origin).is_none_or(|oldest| time < oldest)
}

/// The commit time of the oldest transaction of an origin in quarantine, whoever brought it.
pub(crate) fn held_back(origin: NodeId) -> Option<PgTimestamp> {
    let area = super::area()?;
    let oldest = area
        .held_back
        .iter()
        .zip(&area.held_origins)
        .map(|(time, of)| (time.load(Acquire), of.load(Acquire)))
        .filter(|(time, of)| *time != 0 && (*of == 0 || *of == u32::from(origin.get())));
    oldest.map(|(time, _)| PgTimestamp(time)).min()
}

/// The commit time of a transaction in quarantine, if there is any.
pub(crate) fn any_held() -> Option<PgTimestamp> {
    (0..super::area()?.held_back.len()).filter_map(held_by).max()
}

/// The oldest transaction in quarantine of the subscription with this place; None: there is none. Before what comes after
/// it counts as applied. `origin`: whose it can be, None where the subscription brings those of several.
pub(crate) fn hold_back(place: usize, oldest: Option<PgTimestamp>, origin: Option<NodeId>) {
    let Some(area) = super::area() else { return };
    if let (Some(time), Some(of)) = (area.held_back.get(place), area.held_origins.get(place)) {
        of.store(origin.map_or(0, |origin| u32::from(origin.get())), Release);
        time.store(oldest.map_or(0, |time| time.0), Release);
    }
}

/// The commit time of the oldest transaction in quarantine of the subscription with this place, as was said last.
pub(crate) fn held_by(place: usize) -> Option<PgTimestamp> {
    let time = super::area()?.held_back.get(place)?.load(Acquire);
    (time != 0).then_some(PgTimestamp(time))
}

/// Says so for an applier that does not run, unless one has said something else since it was `held`.
pub(crate) fn hold_less(place: usize, held: PgTimestamp, oldest: Option<PgTimestamp>) {
    if let Some(time) = super::area().and_then(|area| area.held_back.get(place)) {
        let _ = time.compare_exchange(held.0, oldest.map_or(0, |time| time.0), AcqRel, Acquire);
    }
}

/// The newest that is applied of anybody.
pub(crate) fn newest_reached() -> PgTimestamp {
    let newest = super::area().and_then(|area| area.reached.iter().map(|place| place.load(Acquire)).max());
    PgTimestamp(newest.unwrap_or_default())
}

/// Everything of an origin up to here is applied.
pub(crate) fn reach(origin: NodeId, time: PgTimestamp) {
    if let Some(place) = of_node(|area| &area.reached, origin) {
        place.fetch_max(time.0, AcqRel);
    }
}

/// An origin told that all of its commits up to here came before.
pub(crate) fn tell_floor(origin: NodeId, time: PgTimestamp) {
    reach(origin, time);
    if let Some(place) = of_node(|area| &area.floors, origin) {
        place.fetch_max(time.0, AcqRel);
    }
}

/// Up to here a node had everything of everybody, as it told.
pub(crate) fn told_settled(node: NodeId) -> PgTimestamp {
    read(of_node(|area| &area.told_settled, node))
}

/// A node told that.
pub(crate) fn tell_settled(node: NodeId, time: PgTimestamp) {
    if let Some(place) = of_node(|area| &area.told_settled, node) {
        place.fetch_max(time.0, AcqRel);
    }
}

/// What a node writes may rest on rows that it asked for: as new as this, with no word of what else it had applied.
pub(crate) fn told_ahead(node: NodeId) -> PgTimestamp {
    read(of_node(|area| &area.told_ahead, node))
}

/// A node told that.
pub(crate) fn tell_ahead(node: NodeId, time: PgTimestamp) {
    if let Some(place) = of_node(|area| &area.told_ahead, node) {
        place.fetch_max(time.0, AcqRel);
    }
}

/// A node has set aside a transaction of this time, and may lack it until it has settled as far.
pub(crate) fn told_gap(node: NodeId) -> PgTimestamp {
    read(of_node(|area| &area.told_gap, node))
}

/// A node told that.
pub(crate) fn tell_gap(node: NodeId, time: PgTimestamp) {
    if let Some(place) = of_node(|area| &area.told_gap, node) {
        place.fetch_max(time.0, AcqRel);
    }
}

/// An answer brought a row of this version. What is written here after that has seen it, and has to be newer: it belongs to
/// the clock floor.
pub(crate) fn learn(time: PgTimestamp) {
    if let Some(area) = super::area() {
        area.learned.fetch_max(time.0, AcqRel);
    }
}

/// Up to here everything of everybody is applied here: whatever still arrives is newer.
pub(crate) fn settled() -> PgTimestamp {
    read(super::area().map(|area| &area.settled))
}

/// Up to here everybody had everything: whatever still arrives was written by who knew it.
pub(crate) fn acknowledged() -> PgTimestamp {
    read(super::area().map(|area| &area.acknowledged))
}

/// The supervisor has looked: up to when everything is applied, and up to when everybody had it.
pub(crate) fn settle(settled: PgTimestamp, acknowledged: PgTimestamp) {
    if let Some(area) = super::area() {
        area.settled.store(settled.0.max(0), Release);
        area.acknowledged.store(acknowledged.0.max(0), Release);
    }
}

/// Up to here deletes were forgotten though something older may still arrive; [`PgTimestamp::BEGIN`]: never.
pub(crate) fn forgotten() -> PgTimestamp {
    read(super::area().map(|area| &area.forgotten))
}

/// The newest delete that was forgotten so, of those that `knew` does not know: `None` is an origin that nobody could tell
/// any more.
pub(crate) fn forgotten_unless(knew: impl Fn(Option<NodeId>, PgTimestamp) -> bool) -> PgTimestamp {
    let Some(area) = super::area().filter(|area| area.forgotten.load(Acquire) != 0) else {
        return PgTimestamp::BEGIN;
    };
    let unknown = area.forgotten_of.iter().enumerate().filter_map(|(origin, time)| {
        let time = PgTimestamp(time.load(Acquire));
        (time.0 != 0 && !knew(NodeId::new(origin as u32).ok(), time)).then_some(time)
    });
    unknown.max().unwrap_or(PgTimestamp::BEGIN)
}

/// Whether a delete was applied here, and may have been forgotten since: others of its origin that are not older were.
pub(crate) fn may_be_forgotten(origin: NodeId, time: PgTimestamp) -> bool {
    let forgotten = read(of_node(|area| &area.forgotten_of, origin));
    // A copy brings what its provider has forgotten, which may not have come here yet.
    let reached = read(of_node(|area| &area.reached, origin));
    time <= forgotten && (reached == PgTimestamp::BEGIN || time <= reached)
}

/// Deletes of an origin up to here are about to be forgotten so, or were before the server started. `origin`: 0 where nobody
/// can tell any more whose they were.
pub(crate) fn forget(origin: u16, time: PgTimestamp) {
    let Some(area) = super::area() else { return };
    if let Some(place) = area.forgotten_of.get(usize::from(origin)) {
        place.fetch_max(time.0, AcqRel);
    }
    area.forgotten.fetch_max(time.0, AcqRel);
}
