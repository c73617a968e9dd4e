//! The bridge slot: it retains WAL on a new or rebuilt standby until the copies of the logical slots are complete.
//!
//! Fetching that WAL again would not do: once a restartpoint has removed a segment, walsenders refuse all earlier ones
//! until the server restarts.

use std::time::{Duration, Instant};

use pg_ha_failover::ServerRole;
use pg_ha_model::Lsn;

use super::super::{LocalMember, View};
use crate::group::rejoin::REWIND_SLOT;
use crate::group::slot_sync::wal::{BRIDGE_SLOT, can_be_sent, room};
use crate::guc;
use crate::pg::error::SqlResult;
use crate::pg::server;
use crate::pg::slot::physical;
use crate::pg::wal::{self, files};

/// How long the slot waits for the primary's first offer once the standby is up, and for the shutdown before a rejoin.
const TIMEOUT: Duration = Duration::from_secs(60);

/// What the primary's slots need of the bridge slot.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) enum Demand {
    /// The primary has not offered them yet.
    #[default]
    Unknown,
    /// Copies are still to be created or completed, and need the WAL from here.
    From(Lsn),
    Nothing,
}

#[derive(Debug, Default)]
pub(super) struct Bridge {
    has_started: bool,
    standby_since: Option<Instant>,
    rejoin_planned_at: Option<Instant>,
}

impl Bridge {
    /// Retains the WAL from `position` through the rejoin that is about to begin.
    pub(super) fn keep_for_rejoin(&mut self, position: Lsn) -> SqlResult<()> {
        self.rejoin_planned_at = Some(Instant::now());
        physical::set_position(BRIDGE_SLOT, position)
    }

    /// The server must have loaded its slots.
    pub(super) fn step(&mut self, view: &View, demand: Demand) -> SqlResult<()> {
        if !std::mem::replace(&mut self.has_started, true) && is_new_standby(view) {
            let directory = server::data_directory().join("pg_wal");
            if let Some(oldest) = files::oldest(&directory, wal::segment_size()) {
                physical::set_position(BRIDGE_SLOT, oldest)?;
            }
        }
        // A copy that waits for replay may need WAL that a restartpoint is about to remove.
        if let Demand::From(needed) = demand
            && view.status.role == ServerRole::Standby
            && needed.0 / wal::segment_size() < wal::replayed().0 / wal::segment_size()
            && wal::slot_reader(BRIDGE_SLOT).is_none()
            && can_be_sent(needed)
            && has_room(needed)
        {
            physical::set_position(BRIDGE_SLOT, needed)?;
        }
        let is_rejoining = self.rejoin_planned_at.is_some_and(|at| at.elapsed() < TIMEOUT);
        if is_rejoining || wal::slot_reader(BRIDGE_SLOT).is_none() {
            return Ok(());
        }
        let role = view.status.role;
        let is_overdue = role == ServerRole::Standby
            && self.standby_since.get_or_insert_with(Instant::now).elapsed() >= TIMEOUT;
        let has_room = has_room(wal::slot_position(BRIDGE_SLOT));
        match demand {
            _ if role == ServerRole::Primary || !has_room => wal::drop_slot(BRIDGE_SLOT),
            Demand::From(needed) => wal::advance_slot(BRIDGE_SLOT, needed),
            Demand::Unknown if !is_overdue => Ok(()),
            Demand::Unknown | Demand::Nothing => wal::drop_slot(BRIDGE_SLOT),
        }
    }
}

/// Whether the WAL from `position` on may be retained. The disk guard does not run before the standby is up.
fn has_room(position: Lsn) -> bool {
    let retained = wal::replayed().bytes_since(position);
    position.is_valid() && room().is_some_and(|room| room.limit(retained, 0).is_none())
}

/// Whether this server is a standby with new data, which have no slots, and is a member or meant to become one.
fn is_new_standby(view: &View) -> bool {
    let is_member = view.local.as_ref().is_some_and(LocalMember::has_others) || guc::node_name().is_some();
    let has_slots = [REWIND_SLOT, BRIDGE_SLOT]
        .into_iter()
        .any(|name| wal::slot_reader(name).is_some());
    is_member && !has_slots && server::data_directory().join("standby.signal").exists()
}
