//! The WAL streams that count as members', and the rule that a commit must meet before it is acknowledged.
//!
//! PostgreSQL's own wait trusts `synchronous_standby_names` and any client that gives one of those names. This is the
//! record against which a backend verifies its result. The controller writes it.

use std::sync::atomic::Ordering::{AcqRel, Acquire, Release};
use std::sync::atomic::{AtomicU64, Ordering};

use pg_ha_model::group::SyncRule;
use pg_ha_model::{Lsn, NodeId};

use super::layout::{Area, HoldView, MAX_MEMBERS};
use crate::pg::shmem::Guarded;
use crate::pg::{bgworker, server, wal};

/// Room for each member's walsender, and for as many that are ending or that come from clones.
const MAX_RUN_IDS: usize = 4 * MAX_MEMBERS;

/// The entries of both arrays have a key in the upper half and a value in the lower half. 0 is a free entry.
#[repr(C)]
pub(crate) struct Streams {
    pub(super) rule: Guarded<HoldView>,
    /// From a walsender's process id to the run id that its client gave.
    run_ids: [AtomicU64; MAX_RUN_IDS],
    /// From a node id to the process id of the walsender that serves this very member.
    verified: [AtomicU64; MAX_MEMBERS],
}

fn entry(key: u32, value: u32) -> u64 {
    u64::from(key) << 32 | u64::from(value)
}

fn lookup(mut entries: impl Iterator<Item = u64>, key: u32) -> Option<u32> {
    entries
        .find(|entry| *entry != 0 && entry >> 32 == u64::from(key))
        .map(|entry| entry as u32)
}

/// Records the run id of this walsender's client, until the walsender exits.
pub(crate) fn record_run_id(run_id: u32) {
    let Some(area) = super::area() else { return };
    let own = entry(server::process_id().unsigned_abs(), run_id);
    let claim = |entry: &AtomicU64| entry.compare_exchange(0, own, AcqRel, Ordering::Relaxed).is_ok();
    if let Some(index) = area.streams.run_ids.iter().position(claim) {
        bgworker::at_exit(clear_run_id, index);
    }
}

fn clear_run_id(index: usize) {
    if let Some(entry) = super::area().and_then(|area| area.streams.run_ids.get(index)) {
        entry.store(0, Release);
    }
}

/// The run id that the client of this walsender gave.
pub(crate) fn run_id(area: &Area, pid: i32) -> Option<u32> {
    let entries = area.streams.run_ids.iter().map(|entry| entry.load(Acquire));
    lookup(entries, pid.unsigned_abs())
}

/// Replaces the list of the walsenders that serve members.
pub(crate) fn set_verified(area: &Area, senders: &[(NodeId, i32)]) {
    for (index, place) in area.streams.verified.iter().enumerate() {
        let wanted = senders
            .get(index)
            .map_or(0, |(node, pid)| entry(node.get().into(), pid.unsigned_abs()));
        if place.load(Acquire) != wanted {
            place.store(wanted, Release);
        }
    }
}

/// The walsenders at one moment, and which of them serve members.
pub(crate) struct MemberSenders {
    verified: [u64; MAX_MEMBERS],
    pub(crate) all: Vec<wal::Sender>,
}

impl MemberSenders {
    pub(crate) fn read(area: &Area) -> MemberSenders {
        // In this order: a walsender that is verified has already reset the positions of its entry's previous owner.
        let verified = area.streams.verified.each_ref().map(|entry| entry.load(Acquire));
        MemberSenders {
            verified,
            all: wal::senders(),
        }
    }

    /// The one that is known to serve this member.
    pub(crate) fn of(&self, node: NodeId) -> Option<wal::Sender> {
        let pid = lookup(self.verified.iter().copied(), node.get().into())?;
        self.all
            .iter()
            .find(|sender| sender.pid.unsigned_abs() == pid)
            .copied()
    }
}

/// Sets the rule that commits must meet from now on.
pub(crate) fn set_rule(area: &Area, rule: &SyncRule) {
    let mut view = HoldView {
        required: rule.required,
        ..HoldView::default()
    };
    for (place, node) in view.standbys.iter_mut().zip(&rule.standbys) {
        *place = node.get().into();
    }
    let same = |known: &HoldView| (known.required, known.standbys) == (view.required, view.standbys);
    if !area.streams.rule.read(same) {
        area.streams.rule.write(|known| *known = view);
    }
}

/// Whether [`is_confirmed`] needs any standby.
pub(crate) fn requires_standby(area: &Area) -> bool {
    area.streams.rule.read(|rule| rule.required > 0)
}

/// Whether enough members have flushed the WAL up to `end`. Each commit asks, so it reads no more walsenders than it needs.
pub(crate) fn is_confirmed(area: &Area, end: Lsn) -> bool {
    let rule = area.streams.rule.read(|rule| *rule);
    let mut missing = rule.required;
    for node in &rule.standbys {
        if missing == 0 {
            break;
        }
        missing -= u32::from(*node != 0 && has_flushed(area, *node, end));
    }
    missing == 0
}

fn has_flushed(area: &Area, node: u32, end: Lsn) -> bool {
    // The list before the walsender, as in `MemberSenders::read`.
    let verified = area.streams.verified.iter().map(|entry| entry.load(Acquire));
    let sender = lookup(verified, node).and_then(|pid| wal::sender(pid.cast_signed()));
    sender.is_some_and(|sender| sender.flushed >= end)
}
