//! The freeze for another group's DDL, and each applier's part in it.

use std::sync::atomic::Ordering::{AcqRel, Acquire, Relaxed};
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64};

use pg_ha_replication::ddl::freeze::Freeze;

use super::layout::Subscription;
use crate::guc::MAX_SUBSCRIPTIONS;
use crate::pg::latch;
use crate::pg::shmem::Guarded;

#[repr(C)]
pub(crate) struct SharedFreeze {
    pub(super) state: Guarded<Freeze>,
    /// Grows with every change of `state`.
    changes: AtomicU64,
    /// Grows when the tables that sessions must check before a commit may have changed.
    seals: AtomicU64,
    appliers: [ApplierPart; MAX_SUBSCRIPTIONS],
}

/// Written by one applier.
#[repr(C)]
pub(crate) struct ApplierPart {
    /// It holds or wants the locks of a freeze.
    pub(crate) is_freezer: AtomicBool,
    /// A row of `ha.ddl_freeze` names its subscription.
    pub(crate) has_row: AtomicBool,
    /// While it waits for the locks: one more than the version of the order. Otherwise 0.
    pub(crate) locking: AtomicU64,
    /// The table that it has pinned; 0 = none.
    pub(crate) pinned: AtomicU32,
}

impl SharedFreeze {
    /// Starts the counters at this value.
    pub(super) fn count_from(&self, start: u64) {
        self.changes.store(start, Relaxed);
        self.seals.store(start, Relaxed);
    }
}

fn shared() -> Option<&'static SharedFreeze> {
    super::database().map(|database| &database.freeze)
}

pub(crate) fn read<R: Default>(look: impl FnOnce(&Freeze) -> R) -> R {
    shared().map(|shared| shared.state.read(look)).unwrap_or_default()
}

/// Changes the freeze and wakes those who act on it.
pub(crate) fn update<R: Default>(change: impl FnOnce(&mut Freeze) -> R) -> R {
    let Some(shared) = shared() else {
        return R::default();
    };
    let result = shared.state.write(|freeze| {
        let was_sealed = freeze.is_sealed();
        let result = change(freeze);
        if was_sealed != freeze.is_sealed() {
            shared.seals.fetch_add(1, AcqRel);
        }
        result
    });
    shared.changes.fetch_add(1, AcqRel);
    appliers().for_each(|(subscription, _)| latch::wake(subscription.applier_pid.load(Acquire)));
    latch::wake(read(|freeze| freeze.owner().backend));
    result
}

pub(crate) fn changes() -> u64 {
    shared().map_or(0, |shared| shared.changes.load(Acquire))
}

pub(crate) fn seals() -> u64 {
    shared().map_or(0, |shared| shared.seals.load(Acquire))
}

/// Tells sessions that a row of `ha.ddl_freeze` has ended.
pub(crate) fn note_thawed() {
    shared().map(|shared| shared.seals.fetch_add(1, AcqRel));
}

/// The subscriptions that have an applier.
pub(crate) fn appliers() -> impl Iterator<Item = (&'static Subscription, &'static ApplierPart)> {
    super::database()
        .into_iter()
        .flat_map(|database| database.subscriptions.iter().zip(&database.freeze.appliers))
        .filter(|(subscription, _)| subscription.applier_pid.load(Acquire) != 0)
}

pub(crate) fn part_of(subscription: &Subscription) -> Option<&'static ApplierPart> {
    shared()?.appliers.get(subscription.index()?)
}
