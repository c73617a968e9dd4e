//! Conversion of sequences on all groups at once, and the slot of a joining group.
//!
//! The calling node locks the sequences on every group, finds the furthest position, and moves all of them there. No value
//! is drawn in between, so a conversion under load gives no duplicate.

use std::collections::{BTreeMap, BTreeSet};

use pg_ha_replication::interleave::{
    self, Claim, NO_STRIDE, NoFreeSlot, Position, Room, Series, Share, Slot, StepComment,
};
use pgrx::pg_sys::Oid;

use super::catalog::{self, Column, Name, Sequence};
use super::exchange::{self, Change, Request, Response, State};
use super::{comment, keep, unshared};
use crate::guc;
use crate::logical::catalog::schema_mode;
use crate::node::peer::connection::Peer;
use crate::node::peer::groups::{self, OtherGroup};
use crate::pg::error::{Report, SqlResult};
use crate::pg::sequence;
use crate::pg::utility::as_extension_owner;

/// How many values a group skips in a slot that may have been another's, if no column shows how far that one got.
const SKIPPED_IN_REUSED_SLOT: i64 = 1_000_000;

/// The most sequences in one request, so that its timeout suffices for any number of them.
const BATCH: usize = 200;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Kind {
    Local,
    Interleaved,
}

/// Interleaves all sequences on all groups, except those that cycle or were declared local. The other groups commit at
/// once.
pub(crate) fn interleave_all() -> SqlResult<()> {
    as_extension_owner(|| convert(Wanted::All, Kind::Interleaved))
}

/// Gives every group a slot, and converts no sequence. The other groups commit at once.
pub(crate) fn assign_slots() -> SqlResult<()> {
    as_extension_owner(|| convert(Wanted::Nothing, Kind::Interleaved))
}

/// The sequences that a conversion is for.
enum Wanted {
    All,
    One(Name),
    Nothing,
}

/// Changes the kind of one sequence on all groups. The other groups commit at once.
pub(crate) fn set_kind(oid: Oid, kind: Kind) -> SqlResult<()> {
    match catalog::by_oid(oid)? {
        Some(found) => convert(Wanted::One(found.name), kind),
        None => Ok(()),
    }
}

/// The groups of a conversion, in the order of their ids so that two conversions cannot deadlock. None is the local one.
struct Groups(Vec<Option<OtherGroup>>);

impl Groups {
    fn begin() -> SqlResult<Groups> {
        let local = catalog::local_group()?.map(|(id, _)| id);
        let mut all = vec![None];
        for mut group in groups::connect_to_others()? {
            group.peer.simple("BEGIN")?;
            all.push(Some(group));
        }
        all.sort_by_key(|group| group.as_ref().map(|group| group.id).or(local));
        Ok(Groups(all))
    }

    fn ask(&mut self, request: &Request) -> SqlResult<Vec<Response>> {
        let ask = |group: &mut Option<OtherGroup>| match group {
            Some(group) => group.peer.call(request),
            None => exchange::perform(request),
        };
        self.0.iter_mut().map(ask).collect()
    }

    fn commit(self) -> SqlResult<()> {
        for mut group in self.0.into_iter().flatten() {
            group.peer.simple("COMMIT")?;
        }
        Ok(())
    }
}

fn convert(wanted: Wanted, kind: Kind) -> SqlResult<()> {
    let (is_for_all, only) = match wanted {
        Wanted::All => (true, None),
        Wanted::One(name) => (false, Some(name)),
        Wanted::Nothing => (false, None),
    };
    let mut groups = Groups::begin()?;
    let lists = groups.ask(&Request::List { lock: true })?;
    let listed = || lists.iter().flat_map(|list| &list.sequences);
    if let Some(name) = &only
        && schema_mode::is_automatic()
        && listed().filter(|found| found.name == *name).count() < lists.len()
    {
        return Err(report!(
            ERRCODE_OBJECT_NOT_IN_PREREQUISITE_STATE,
            "sequence {name} does not exist on every group yet"
        )
        .detail("Its kind is changed on all groups at once.")
        .hint(
            "Commit the transaction that created it, and try again when the other groups have applied that.",
        ));
    }
    // Nodes that convert before they know each other get different slots if their ids allow.
    let claims: Vec<_> = lists.iter().filter_map(|list| claim(list, !is_for_all)).collect();
    let slots = interleave::assign_slots(&claims, guc::sequence_stride()).map_err(no_free_slot)?;
    let stride = slots
        .first()
        .map_or_else(guc::sequence_stride, |slot| slot.stride);
    if stride == NO_STRIDE && only.is_some() && kind == Kind::Interleaved {
        return Err(report!(
            ERRCODE_OBJECT_NOT_IN_PREREQUISITE_STATE,
            "cannot interleave a sequence in this cluster"
        )
        .detail("The cluster's \"ha.sequence_stride\" is 1, so all groups draw the same values.")
        .hint("Insert on one group at a time, or use ha.snowflake_nextval() as the column's default."));
    }
    let has_new_slot = claims.iter().any(|claim| {
        let own = |slots: &[Slot]| {
            slots
                .iter()
                .find(|slot| slot.group_uid == claim.group_uid)
                .cloned()
        };
        own(claim.known) != own(&slots)
    });
    let is_asked = |found: &Sequence| {
        is_for_all && stride != NO_STRIDE && found.is_due() || only.as_ref() == Some(&found.name)
    };
    let wanted = listed().filter(|found| is_asked(found) || has_new_slot && found.series.is_some());
    let names: BTreeSet<Name> = wanted.map(|found| found.name.clone()).collect();
    let reads = read_states(&names, true, |request| groups.ask(request))?;
    let (mut changes, mut room) = (Vec::new(), None);
    for (name, states) in &reads {
        let Some(mut change) = furthest(states) else {
            continue;
        };
        if kind == Kind::Local && only.as_ref() == Some(name) {
            change.series = None;
        } else if change.series.is_none() {
            for State {
                sequence, columns, ..
            } in states
            {
                reject_cycle(sequence)?;
                let series = *change.series.get_or_insert(sequence.new_series(stride));
                room = Some(require_room(sequence, columns, change.floor, series, stride)?);
            }
        }
        changes.push(change);
    }
    // The slots are stored even if no sequence changes.
    for changes in changes.chunks(BATCH).chain(changes.is_empty().then_some(&[][..])) {
        groups.ask(&Request::Apply {
            slots: slots.clone(),
            changes: changes.to_vec(),
        })?;
    }
    groups.commit()?;
    if let (Some(name), Some(room)) = (only, room) {
        let message = format!(
            "sequence {name} has {} values left for each of {stride} groups",
            room.per_group
        );
        report!(ERRCODE_SUCCESSFUL_COMPLETION, message).notice();
    }
    Ok(())
}

fn claim(list: &Response, by_id: bool) -> Option<Claim<'_>> {
    let (id, group_uid) = list.group.as_ref()?;
    Some(Claim {
        group_uid,
        known: &list.slots,
        preferred: if by_id { id - 1 } else { 0 },
    })
}

/// The state of each sequence on the groups that `ask` reaches.
fn read_states(
    names: &BTreeSet<Name>,
    lock: bool,
    mut ask: impl FnMut(&Request) -> SqlResult<Vec<Response>>,
) -> SqlResult<BTreeMap<Name, Vec<State>>> {
    let mut states: BTreeMap<Name, Vec<State>> = BTreeMap::new();
    for names in Vec::from_iter(names.iter().cloned()).chunks(BATCH) {
        let reads = ask(&Request::Read {
            names: names.to_vec(),
            lock,
        })?;
        for state in reads.into_iter().flat_map(|read| read.states) {
            states.entry(state.sequence.name.clone()).or_default().push(state);
        }
    }
    Ok(states)
}

/// The change that moves a sequence to the furthest of these states, and keeps the series that any of them has.
fn furthest(states: &[State]) -> Option<Change> {
    let first = &states.first()?.sequence;
    let positions = states.iter().map(|state| state.position);
    Some(Change {
        name: first.name.clone(),
        series: states.iter().find_map(|state| state.sequence.series),
        floor: positions.reduce(|a, b| a.furthest(b, first.increment))?,
    })
}

/// Gives a sequence the increment of its series, and the first position of this slot from `floor` on. Without a series it
/// gets its original increment back.
pub(super) fn apply(
    found: &Sequence,
    series: Option<Series>,
    mut floor: Position,
    slot: &Slot,
) -> SqlResult<()> {
    sequence::lock(found.oid());
    let Some(series) = series else {
        if let Some(old) = found.series {
            sequence::set_increment(found.oid(), old.step);
            found.set_position(floor);
            comment::update(found.oid(), None);
        }
        return Ok(found.record(None)?);
    };
    let share = Share::new(series, slot.slot, slot.stride).ok_or_else(|| too_small(found, &[], 0))?;
    if found.series != Some(series) {
        found.record(Some(series))?;
    }
    let (step, stride) = (series.step, slot.stride);
    comment::update(found.oid(), Some(StepComment { step, stride }));
    if unshared::contains(found.oid()) {
        return Ok(());
    }
    if found.increment != share.increment {
        sequence::set_increment(found.oid(), share.increment);
    }
    // When Hibernate's pooled optimizer draws 1, it takes all values up to the next one that it draws.
    floor.is_called |= series.step > 1 && floor.value == 1;
    found.set_position(share.round(floor, found.end()));
    if found.is_unlogged {
        // A crash or a failover resets it to the position at which its storage was created.
        sequence::set_increment(found.oid(), share.increment);
    }
    Ok(())
}

pub(super) fn reject_cycle(found: &Sequence) -> SqlResult<()> {
    if !found.cycles {
        return Ok(());
    }
    Err(report!(
        ERRCODE_FEATURE_NOT_SUPPORTED,
        "interleaved sequence {} cannot cycle",
        found.name
    )
    .detail("All groups would start again from the same value.")
    .hint(format!("Use NO CYCLE, or keep it local: {}", keep_local(found))))
}

pub(super) fn keep_local(found: &Sequence) -> String {
    let name = pgrx::spi::quote_literal(found.name.to_string());
    format!("SELECT ha.sequence_set_kind({name}, 'local')")
}

/// The [`room`] of a sequence that is converted. Fails if that is too little.
pub(super) fn require_room(
    found: &Sequence,
    columns: &[Column],
    at: Position,
    series: Series,
    stride: i32,
) -> SqlResult<Room> {
    let room = room(found, columns, at, series, stride);
    if room.is_crowded() || Share::new(series, stride - 1, stride).is_none() {
        Err(too_small(found, columns, room.per_group))
    } else {
        Ok(room)
    }
}

/// What a sequence has left for each group, going by the narrowest of these columns.
pub(super) fn room(found: &Sequence, columns: &[Column], at: Position, series: Series, stride: i32) -> Room {
    let (min, max) = found.range_in(columns);
    let (begin, end) = if series.step > 0 { (min, max) } else { (max, min) };
    Room::of(begin, end, at.value, series.step.saturating_mul(stride.into()))
}

fn too_small(found: &Sequence, columns: &[Column], left: i128) -> Report {
    let narrow = columns.iter().filter(|column| column.bytes < 8);
    let widen: String = narrow
        .map(|Column { table, name, .. }| format!("ALTER TABLE {table} ALTER COLUMN {name} TYPE bigint; "))
        .collect();
    let bound = if found.increment > 0 {
        "MAXVALUE"
    } else {
        "MINVALUE"
    };
    report!(ERRCODE_SEQUENCE_GENERATOR_LIMIT_EXCEEDED, "sequence {} has too few values left to interleave it", found.name)
    .detail(format!(
        "Each group could draw {left} more values. Less than {}% of the range of a sequence and its columns may be \
         used.",
        interleave::CROWDED_PERCENT
    ))
    .hint(format!(
        "Widen it, its columns and the foreign keys that refer to them: \
         {widen}ALTER SEQUENCE {} AS bigint NO {bound}. If only one group draws from it, keep it local: {}",
        found.name,
        keep_local(found)
    ))
}

pub(super) fn no_free_slot(error: NoFreeSlot) -> Report {
    report!(ERRCODE_PROGRAM_LIMIT_EXCEEDED, "more groups than the sequence stride")
        .detail(format!(
            "The cluster's \"ha.sequence_stride\" is {0}, so at most {0} groups can draw different values from a sequence.",
            error.stride
        ))
        .hint(
            "Remove a group with ha.node_part(), or add the server to a group as a standby. The setting takes effect \
             when a cluster interleaves its first sequence.",
        )
}

/// The peers' sequences, and the slots with one for `joiner`. None if the cluster has no slots.
fn plan_join(peers: &mut [&mut Peer], joiner: &str) -> SqlResult<Option<(Vec<Response>, Vec<Slot>)>> {
    let mut lists: Vec<Response> = Vec::new();
    for peer in peers {
        lists.push(peer.call(&Request::List { lock: false })?);
    }
    let known: Vec<Slot> = lists.iter().flat_map(|list| list.slots.clone()).collect();
    if known.is_empty() {
        return Ok(None);
    }
    let mut claims: Vec<_> = lists.iter().filter_map(|list| claim(list, false)).collect();
    // A group without a slot gets one when its sequences are converted.
    claims.retain(|claim| claim.known.iter().any(|slot| slot.is_for(claim.group_uid)));
    claims.push(Claim {
        group_uid: joiner,
        known: &known,
        preferred: 0,
    });
    let slots = interleave::assign_slots(&claims, guc::sequence_stride()).map_err(no_free_slot)?;
    Ok(Some((lists, slots)))
}

/// Fails if the groups of these primaries leave no slot for another one. Changes nothing.
pub(crate) fn check_free_slot(peers: &mut [&mut Peer]) -> SqlResult<()> {
    plan_join(peers, "").map(drop)
}

/// On a joining node that has its data: takes a slot, and moves the sequences that are interleaved on the peers beyond all
/// their values. `peers` are the primaries of all other groups. No other node may join meanwhile.
pub(crate) fn join(peers: &mut [&mut Peer]) -> SqlResult<()> {
    as_extension_owner(|| {
        let joiner = catalog::local_group()?.map(|(_, uid)| uid).unwrap_or_default();
        let Some((lists, slots)) = plan_join(peers, &joiner)? else {
            return Ok(());
        };
        let listed = lists.iter().flat_map(|list| &list.sequences);
        let names: BTreeSet<Name> = listed
            .filter(|found| found.series.is_some() || found.stays_local)
            .map(|found| found.name.clone())
            .collect();
        // A slot is reused only when all have been used.
        let may_be_reused = slots
            .last()
            .is_some_and(|last| usize::try_from(last.stride) == Ok(slots.len()));
        let record = Request::Apply {
            slots,
            changes: Vec::new(),
        };
        // The appliers then keep what the peers draw after this read, until the sequences are interleaved.
        for name in &names {
            if let Some(found) = catalog::by_name(name)? {
                sequence::lock(found.oid());
            }
        }
        for peer in peers.iter_mut() {
            peer.call::<_, Response>(&record)?;
        }
        let reads = read_states(&names, false, |read| {
            peers.iter_mut().map(|peer| peer.call(read)).collect()
        })?;
        exchange::perform(&record)?;
        let Some(slot) = catalog::own_slot()? else {
            return Ok(());
        };
        for (name, states) in &reads {
            let (Some(mut change), Some(mut found)) = (furthest(states), catalog::by_name(name)?) else {
                continue;
            };
            if may_be_reused && change.series.is_some() && found.columns()?.is_empty() {
                let skipped = found.increment.saturating_mul(SKIPPED_IN_REUSED_SLOT);
                let beyond = change.floor.value.saturating_add(skipped);
                if (found.min..=found.max).contains(&beyond) {
                    change.floor.value = beyond;
                    // The next group in this slot skips from where the others are.
                    keep::announce(name.clone(), change.floor);
                }
            }
            // The rows may come from a group that had this slot before.
            let recorded = std::mem::replace(&mut found.series, change.series);
            let floor = found.position()?.furthest(change.floor, found.increment);
            let floor = found.past_rows(floor, found.share(&slot))?;
            found.series = recorded;
            apply(&found, change.series, floor, &slot)?;
        }
        Ok(())
    })
}

/// Slot and stride of a peer's group, or of the local one.
pub(crate) fn slot_of(peer: Option<&mut Peer>) -> SqlResult<Option<(i32, i32)>> {
    let request = Request::List { lock: false };
    let list = match peer {
        None => exchange::perform(&request)?,
        Some(peer) => peer.call(&request)?,
    };
    let uid = list.group.map(|(_, uid)| uid).unwrap_or_default();
    let slot = list.slots.into_iter().find(|slot| slot.is_for(&uid));
    Ok(slot.map(|slot| (slot.slot, slot.stride)))
}
