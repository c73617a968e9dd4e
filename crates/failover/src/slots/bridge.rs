//! The bridge slot: it retains WAL on a new or rebuilt standby until the copies of the logical slots are complete.
//!
//! Fetching that WAL again would not do: once a restartpoint has removed a segment, walsenders refuse all earlier ones
//! until the server restarts.

use pg_ha_model::{Lsn, Millis};

use super::wal::WalRoom;
use crate::message::ServerRole;

/// How long the slot waits for the primary's first offer once the standby is up, and for the shutdown before a rejoin.
const TIMEOUT: Millis = Millis(60_000);

/// What the primary's slots need of the bridge slot.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Demand {
    /// The primary has not offered them yet.
    #[default]
    Unknown,
    /// Copies are still to be created or completed, and need the WAL from here.
    From(Lsn),
    /// There are none.
    Nothing,
}

/// What a driver has read.
#[derive(Debug, Clone, Copy)]
pub struct BridgeObservation {
    /// The server's role.
    pub role: ServerRole,
    /// The slot's position, if it exists.
    pub position: Option<Lsn>,
    /// Up to where the server has replayed.
    pub replayed: Lsn,
    /// The size of a segment.
    pub segment_size: u64,
    /// Its walsenders refuse earlier positions.
    pub sendable_from: Lsn,
    /// None if the disk's size is not known.
    pub room: Option<WalRoom>,
}

impl BridgeObservation {
    /// Whether the WAL from `position` on may be retained. The disk guard does not run before the standby is up.
    fn has_room(&self, position: Lsn) -> bool {
        let retained = self.replayed.bytes_since(position);
        position.is_valid() && self.room.is_some_and(|room| room.limit(retained, 0).is_none())
    }
}

/// A change to the slot.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum BridgeChange {
    /// Create it here, or move it forward.
    Set(Lsn),
    /// Drop it.
    Drop,
}

/// What a driver remembers of the slot. It also runs on a standby that is no member yet.
#[derive(Debug, Default)]
pub struct Bridge {
    standby_since: Option<Millis>,
    rejoin_planned_at: Option<Millis>,
}

impl Bridge {
    /// Notes that the slot was set for a rejoin that is about to begin.
    pub fn keep_for_rejoin(&mut self, now: Millis) {
        self.rejoin_planned_at = Some(now);
    }

    /// The next change.
    pub fn step(&mut self, now: Millis, demand: Demand, seen: &BridgeObservation) -> Option<BridgeChange> {
        let Some(position) = seen.position else {
            // A copy that waits for replay may need WAL that a restartpoint is about to remove.
            let Demand::From(needed) = demand else { return None };
            let is_needed = seen.role == ServerRole::Standby
                && needed.0 / seen.segment_size < seen.replayed.0 / seen.segment_size
                && needed >= seen.sendable_from;
            return (is_needed && seen.has_room(needed)).then_some(BridgeChange::Set(needed));
        };
        if self.rejoin_planned_at.is_some_and(|at| now.since(at) < TIMEOUT) {
            return None;
        }
        let is_overdue =
            seen.role == ServerRole::Standby && now.since(*self.standby_since.get_or_insert(now)) >= TIMEOUT;
        match demand {
            _ if seen.role == ServerRole::Primary || !seen.has_room(position) => Some(BridgeChange::Drop),
            Demand::From(needed) => (needed > position).then_some(BridgeChange::Set(needed)),
            Demand::Unknown if !is_overdue => None,
            Demand::Unknown | Demand::Nothing => Some(BridgeChange::Drop),
        }
    }
}
