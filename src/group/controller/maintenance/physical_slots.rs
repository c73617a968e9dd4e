//! The task that makes other tools' physical slots follow the primary, by [`pg_ha_failover::slots::physical`].

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use pg_ha_failover::ServerRole;
use pg_ha_failover::slots::physical::{
    PhysicalSlot, SharedSlots, SlotChange, follow_primary, follow_standbys,
};
use pg_ha_model::NodeId;
use pgrx::prelude::*;

use super::super::log_throttle::log_once;
use crate::group::controller::{LocalMember, View, observe::Observer};
use crate::group::slot_sync::physical::{self as stored, MAX_PHYSICAL_SLOTS, SlotReport, is_internal};
use crate::node::events::{self, Severity};
use crate::node::state_dir;
use crate::pg::error::SqlResult;
use crate::pg::slot::physical;
use crate::pg::{server, wal};

/// Between two steps.
const INTERVAL: Duration = Duration::from_millis(200);
/// Between two attempts after an error, such as a lack of free slots.
const RETRY_INTERVAL: Duration = Duration::from_secs(5);

/// The controller's state for physical slots.
#[derive(Debug, Default)]
pub(super) struct PhysicalSlotTask {
    due: Option<Instant>,
    /// None until the state file is read.
    shared: Option<SharedSlots>,
    /// The report for the other members.
    pub(super) report: Option<SlotReport>,
    /// Their reports since the last step.
    pub(super) received: BTreeMap<NodeId, SlotReport>,
}

impl PhysicalSlotTask {
    /// This server is not a member any more. On a standby, nothing would advance its copies.
    pub(super) fn clear(&mut self) -> SqlResult<()> {
        *self = PhysicalSlotTask::default();
        let shared = stored::load();
        let copies = physical::physical_slots()
            .into_iter()
            .filter(|slot| server::in_recovery() && !slot.active && shared.contains_key(&slot.name));
        for slot in copies {
            wal::drop_slot(&slot.name)?;
        }
        stored::save(&SharedSlots::new()).map_err(state_dir::Error::into_brief_report)
    }

    pub(super) fn step(&mut self, view: &View, observer: &mut Observer) {
        let has_wal = matches!(view.status.role, ServerRole::Primary | ServerRole::Standby);
        let waits = self.due.is_some_and(|due| Instant::now() < due);
        if waits || !has_wal || !view.local.as_ref().is_some_and(LocalMember::has_others) {
            return;
        }
        self.due = Some(Instant::now() + INTERVAL);
        let primary = view.status.role == ServerRole::Primary;
        let mut local = physical::physical_slots();
        local.retain(|slot| !is_internal(&slot.name));
        let before = self.shared.get_or_insert_with(stored::load).clone();
        let mut shared = before.clone();
        let changes = self.plan(view, observer, &local, &mut shared);
        let listed = local.iter().filter(|slot| shared.contains_key(&slot.name));
        self.report = Some(SlotReport::new(primary, listed));
        if primary && local.len() > MAX_PHYSICAL_SLOTS {
            log_once(format!(
                "only {MAX_PHYSICAL_SLOTS} physical slots are copied to standbys"
            ));
        }
        if shared != before {
            match stored::save(&shared) {
                Ok(()) => self.shared = Some(shared),
                Err(error) => log_once(error.to_string()),
            }
        }
        for change in changes {
            let (name, changed) = match &change {
                SlotChange::Set(name, position) => (name, physical::set_position(name, *position)),
                SlotChange::Drop(name) => (name, wal::drop_slot(name)),
            };
            let Err(error) = changed else { continue };
            self.due = Some(Instant::now() + RETRY_INTERVAL);
            let text = format!("could not synchronize physical slot \"{name}\": {error}");
            if super::super::log_throttle::should_log(&text) {
                log!("pg_ha controller: {text}");
                events::record(
                    "slot_not_copied",
                    Severity::Warning,
                    &text,
                    serde_json::json!({ "slot": name }),
                );
            }
        }
    }

    fn plan(
        &mut self,
        view: &View,
        observer: &mut Observer,
        local: &[PhysicalSlot],
        shared: &mut SharedSlots,
    ) -> Vec<SlotChange> {
        let received = core::mem::take(&mut self.received);
        if view.status.role == ServerRole::Primary {
            let of_standbys = received.values().filter(|report| !report.primary);
            let slots: Vec<PhysicalSlot> = of_standbys.flat_map(SlotReport::slots).collect();
            return follow_standbys(local, &slots, view.status.end.lsn, shared);
        }
        let primary = view.state().and_then(|state| state.confirmed());
        let Some(report) = primary
            .and_then(|node| received.get(&node))
            .filter(|report| report.primary)
        else {
            return Vec::new();
        };
        let slots: Vec<PhysicalSlot> = report.slots().filter(|slot| !is_internal(&slot.name)).collect();
        follow_primary(
            local,
            &slots,
            &(observer.oldest_wal().max(observer.released)..=wal::replayed()),
            shared,
        )
    }
}
