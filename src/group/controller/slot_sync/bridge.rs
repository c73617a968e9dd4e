//! The controller's part in the [bridge slot](pg_ha_failover::slots::bridge).

use pg_ha_failover::ServerRole;
use pg_ha_failover::slots::bridge::{Bridge, BridgeChange, BridgeObservation, Demand};
use pg_ha_model::Lsn;

use super::super::log_throttle::log_once;
use super::super::{LocalMember, View, now};
use crate::group::rejoin::REWIND_SLOT;
use crate::group::slot_sync::wal::{BRIDGE_SLOT, room, sendable_from};
use crate::guc;
use crate::pg::server;
use crate::pg::slot::{logical, physical};
use crate::pg::wal::{self, files};

#[derive(Debug, Default)]
pub(super) struct BridgeTask {
    has_started: bool,
    bridge: Bridge,
}

impl BridgeTask {
    /// Retains the WAL of all slots, and from `pending` on, through the rejoin that is about to begin.
    pub(super) fn keep_for_rejoin(&mut self, pending: Option<Lsn>) {
        let slots = logical::logical_slots().into_iter().filter(|slot| slot.valid);
        let own = position().filter(|position| position.is_valid());
        if let Some(oldest) = slots
            .map(|slot| slot.position.restart)
            .chain(pending)
            .chain(own)
            .min()
        {
            self.bridge.keep_for_rejoin(now());
            change(BridgeChange::Set(oldest));
        }
    }

    /// Retains all WAL of a new standby. The server must have loaded its slots.
    pub(super) fn start(&mut self, view: &View) {
        if !std::mem::replace(&mut self.has_started, true)
            && is_new_standby(view)
            && let Some(oldest) = files::oldest(&server::data_directory().join("pg_wal"), wal::segment_size())
        {
            change(BridgeChange::Set(oldest));
        }
    }

    pub(super) fn step(&mut self, role: ServerRole, demand: Demand) {
        let position = position();
        if position.is_none() && !matches!(demand, Demand::From(_)) {
            return;
        }
        let seen = BridgeObservation {
            role,
            position,
            replayed: wal::replayed(),
            segment_size: wal::segment_size(),
            sendable_from: sendable_from(),
            room: room(),
        };
        if let Some(next) = self.bridge.step(now(), demand, &seen) {
            change(next);
        }
    }
}

fn position() -> Option<Lsn> {
    wal::slot_reader(BRIDGE_SLOT).map(|_| wal::slot_position(BRIDGE_SLOT))
}

fn change(change: BridgeChange) {
    let changed = match change {
        BridgeChange::Set(position) => physical::set_position(BRIDGE_SLOT, position),
        BridgeChange::Drop => wal::drop_slot(BRIDGE_SLOT),
    };
    if let Err(error) = changed {
        log_once(format!(
            "could not maintain replication slot \"{BRIDGE_SLOT}\": {error}"
        ));
    }
}

/// Whether this server is a standby with new data, which have no slots, and is a member or meant to become one.
fn is_new_standby(view: &View) -> bool {
    let is_member = view.local.as_ref().is_some_and(LocalMember::has_others) || guc::node_name().is_some();
    let has_slots = [REWIND_SLOT, BRIDGE_SLOT]
        .into_iter()
        .any(|name| wal::slot_reader(name).is_some());
    is_member && !has_slots && server::data_directory().join("standby.signal").exists()
}
