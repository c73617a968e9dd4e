//! What is known of the group behind a subscription.

use std::sync::atomic::Ordering::{Acquire, Release};
use std::sync::atomic::{AtomicBool, AtomicI32, AtomicI64, AtomicU32, AtomicU64};

use pg_ha_model::Epoch;
use pg_ha_replication::consistency::lease::Ticket;
use pg_ha_replication::consistency::succession::Unheard;
use pg_ha_replication::consistency::token::GroupId;

use super::layout::Subscription;
use crate::pg::shmem::Guarded;

/// Tables share this many entries of [`PeerGroup::last_applied`], so that a `u128` is a set of them.
pub(crate) const TABLE_CLASSES: usize = 128;

#[repr(C)]
pub(crate) struct PeerGroup {
    /// Written by the applier, like all fields that do not say otherwise.
    pub(crate) id: AtomicI32,
    /// The epoch of the primary that the receiver has last found.
    epoch: AtomicU64,
    /// The applier has been waiting for the move of a token that another stream must bring.
    pub(crate) awaits_move: AtomicBool,
    /// Its last confirmation counts for its read lease.
    pub(crate) confirms_under_lease: AtomicBool,
    pub(crate) lease_request: Guarded<HeardRequest>,
    /// The groups whose changes it has stopped receiving while it held a token.
    pub(crate) unheard: Guarded<Unheard>,
    /// Until when it counts as keeping up, in milliseconds of CLOCK_BOOTTIME. Written by the token worker.
    pub(crate) keeps_up_until: AtomicU64,
    /// Up to when it needs no tombstones for other groups' deletes, see [`pg_ha_replication::conflict::settled`].
    pub(crate) settled_until: AtomicI64,
    /// By class of tables: the last local transaction that has applied its changes to a strict one.
    pub(crate) last_applied: [AtomicU32; TABLE_CLASSES],
}

/// A group's last request for read leases.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
#[repr(C)]
pub(crate) struct HeardRequest {
    pub(crate) ticket: Ticket,
    /// How far it has applied this group's stream.
    pub(crate) applied: u64,
    pub(crate) heard_at: u64,
}

/// A server that has no standbys yet may report the number 0 for its first epoch.
fn ordinal(epoch: Epoch) -> u64 {
    (u64::from(epoch.generation) << 40) | epoch.number.max(1)
}

impl PeerGroup {
    pub(super) fn reset(&self) {
        self.begin_stream(0);
        self.epoch.store(0, Release);
        self.keeps_up_until.store(0, Release);
        self.settled_until.store(0, Release);
        self.unheard.write(|unheard| *unheard = Unheard::default());
        self.lease_request
            .write(|request| *request = HeardRequest::default());
    }

    pub(crate) fn begin_stream(&self, group: GroupId) {
        self.id.store(group, Release);
        self.awaits_move.store(false, Release);
    }

    pub(crate) fn set_epoch(&self, epoch: Epoch) {
        self.epoch.store(ordinal(epoch), Release);
    }

    /// Whether the group is known to have a later primary than that of this epoch. Any thread may call it.
    pub(crate) fn has_left(&self, epoch: Epoch) -> bool {
        self.epoch.load(Acquire) > ordinal(epoch)
    }
}

/// This database's subscriptions.
pub(crate) fn streams() -> impl Iterator<Item = &'static Subscription> {
    let entries = super::database()
        .into_iter()
        .flat_map(|database| &database.subscriptions);
    entries.filter(|stream| stream.id.load(Acquire) != 0)
}

/// The subscription to a group, once it has had an applier.
pub(crate) fn stream_of(group: GroupId) -> Option<&'static Subscription> {
    streams().find(|stream| stream.peer.id.load(Acquire) == group)
}
