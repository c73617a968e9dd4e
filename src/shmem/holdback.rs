//! Holdback rules: the standbys that logical walsenders must wait for. The controller writes them and walsenders read
//! them ([`crate::logical::output::holdback`]).

use std::sync::atomic::Ordering::Acquire;

use pg_ha_failover::slots::{self, Holdback};
use pg_ha_model::{Lsn, NodeId, slot_name};

use super::fence;
use super::layout::{Area, HoldsView, MAX_HOLDS, MAX_MEMBERS};
use super::streams::MemberSenders;
use crate::pg::wal;

/// How far WAL may be sent to subscribers.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Released {
    All,
    UpTo(Lsn),
}

/// Replaces the rules.
pub(crate) fn publish(area: &Area, holds: &[Holdback]) {
    let mut view = HoldsView {
        known: 1,
        ..HoldsView::default()
    };
    view.count = holds.len().min(MAX_HOLDS) as u32;
    for (entry, hold) in view.holds.iter_mut().zip(holds) {
        entry.required = hold.required;
        for (standby, node) in entry.standbys.iter_mut().zip(&hold.standbys) {
            *standby = node.get().into();
        }
    }
    area.holds.write(|holds| *holds = view);
}

/// None: the controller of a group of several has not published them yet.
fn holds(area: &Area) -> Option<Vec<Holdback>> {
    let view = area.holds.read(|view| *view);
    if view.known == 0 && fence::closed(&area.fence).is_some() {
        return None;
    }
    let holds = view.holds.iter().take(view.count as usize);
    Some(
        holds
            .map(|hold| Holdback {
                required: hold.required,
                standbys: nodes(&hold.standbys).collect(),
            })
            .collect(),
    )
}

fn nodes(numbers: &[u32; MAX_MEMBERS]) -> impl Iterator<Item = NodeId> {
    numbers.iter().filter_map(|number| NodeId::new(*number).ok())
}

/// How far a standby that streams from here has flushed. During shutdown the slot position of a standby that has just
/// disconnected counts, since it has received everything by then.
fn flushed(area: &Area, senders: &MemberSenders, node: NodeId) -> Lsn {
    match senders.of(node) {
        Some(sender) => sender.flushed,
        None if area.controller_pid.load(Acquire) == 0 => wal::slot_position(&slot_name::of_standby(node)),
        None => Lsn(0),
    }
}

pub(crate) fn released(area: &Area) -> Released {
    match holds(area) {
        Some(holds) if holds.is_empty() => Released::All,
        Some(holds) => {
            let senders = MemberSenders::read(area);
            Released::UpTo(slots::released(&holds, |node| flushed(area, &senders, node)))
        }
        None => Released::UpTo(Lsn(0)),
    }
}

/// The standbys that the walsender `pid` waits for; none: it does not wait.
pub(crate) fn awaited(area: &Area, pid: i32) -> Vec<NodeId> {
    let mut awaited = Vec::new();
    let waiting = area
        .held_senders
        .iter()
        .find(|entry| entry.pid.load(Acquire) == pid);
    let position = waiting.map_or(0, |entry| entry.position.load(Acquire));
    if pid == 0 || position == 0 {
        return awaited;
    }
    let senders = MemberSenders::read(area);
    for hold in holds(area).unwrap_or_default() {
        let lacks = |node: &&NodeId| flushed(area, &senders, **node).0 < position;
        let lacking: Vec<NodeId> = hold.standbys.iter().filter(lacks).copied().collect();
        if hold.standbys.len() - lacking.len() < hold.required as usize {
            awaited.extend(lacking);
        }
    }
    awaited.sort_unstable();
    awaited.dedup();
    awaited
}
