//! The task that keeps a slot for each other member with data, and one for this member's next rewind. Every member has
//! them, so that a new primary or relay has the WAL that the others need.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use pg_ha_failover::slots::rewind::Checkpoints;
use pg_ha_failover::slots::rewind::earliest_remote_fork;
use pg_ha_failover::{Condition, ServerRole, Standby};
use pg_ha_model::NodeId;
use pg_ha_model::group::{Member, MemberKind};

use super::super::log_throttle::log_once;
use super::due;
use crate::group::controller::{
    View, application_name,
    observe::{self, Observer},
    slot_sync::SlotTask,
};
use crate::group::rejoin::REWIND_SLOT;
use crate::pg::error::SqlResult;
use crate::pg::slot::{logical, physical};
use crate::pg::wal;

/// Between two checks.
const INTERVAL: Duration = Duration::from_secs(1);
/// Between two advances of the slots.
const ADVANCE_INTERVAL: Duration = Duration::from_secs(10);
/// A slot without a stream for this long is abandoned. A member that only reconnects keeps the rows of its queries.
const ABANDONED_AFTER: Duration = Duration::from_secs(10);

#[derive(Debug, Default)]
pub(super) struct MemberSlotTask {
    /// Since when each member's slot has been without a stream.
    idle_since: BTreeMap<NodeId, Instant>,
    checkpoints: Checkpoints,
    checked_at: Option<Instant>,
    advanced_at: Option<Instant>,
}

impl MemberSlotTask {
    /// Stops a member's abandoned slot from holding back VACUUM. On a standby it would do so through
    /// `hot_standby_feedback`.
    fn release_rows(&mut self, node: NodeId, slot: &str) -> SqlResult<()> {
        if wal::slot_reader(slot) != Some(0) {
            self.idle_since.remove(&node);
            return Ok(());
        }
        if self.idle_since.entry(node).or_insert_with(Instant::now).elapsed() >= ABANDONED_AFTER {
            physical::set_position(slot, wal::slot_position(slot))
        } else {
            Ok(())
        }
    }

    pub(super) fn step(&mut self, view: &View, observer: &Observer, sync: &mut SlotTask) {
        if due(&mut self.checked_at, INTERVAL) {
            self.maintain(view, observer, sync);
        }
    }

    /// Advances the slots now.
    pub(super) fn advance(&mut self, view: &View, observer: &Observer, sync: &mut SlotTask) {
        self.advanced_at = None;
        self.maintain(view, observer, sync);
    }

    /// Creates and drops slots now.
    pub(super) fn maintain(&mut self, view: &View, observer: &Observer, sync: &mut SlotTask) {
        let role = view.status.role;
        let ready = matches!(role, ServerRole::Primary | ServerRole::Standby);
        let Some(local) = view.local.as_ref().filter(|_| ready) else {
            return;
        };
        let Some(state) = local.state() else { return };
        let me = local.me.node;
        let others: Vec<NodeId> = state
            .members
            .values()
            .filter(|member| member.id.node != me && member.kind == MemberKind::Data)
            .map(|member| member.id.node)
            .collect();
        let advancing = due(&mut self.advanced_at, ADVANCE_INTERVAL);
        let mut last_error = None;
        for node in &others {
            let slot = application_name::slot_name(*node);
            if logical::is_lost(&slot) {
                sync.release_member(*node);
            }
            if let Err(error) = wal::ensure_slot(&slot) {
                last_error = Some(format!("could not create replication slot \"{slot}\": {error}"));
            }
            // The slot is inactive here, so it advances to the position that its member reports.
            if advancing
                && wal::slot_reader(&slot) == Some(0)
                && let Some(peer) = view.peer_status.get(node)
                && let Err(error) = wal::advance_slot(&slot, observe::flushed(&peer.member_status))
            {
                last_error = Some(format!("could not advance replication slot \"{slot}\": {error}"));
            }
            if let Err(error) = self.release_rows(*node, &slot) {
                last_error = Some(format!(
                    "could not release the rows of replication slot \"{slot}\": {error}"
                ));
            }
        }
        for gone in wal::standby_slots() {
            let known = others
                .iter()
                .any(|node| application_name::slot_name(*node) == gone);
            if !known && let Err(error) = wal::drop_slot(&gone) {
                last_error = Some(format!("could not drop replication slot \"{gone}\": {error}"));
            }
        }
        if state.members.len() < 2 {
            if let Err(error) = wal::drop_slot(REWIND_SLOT) {
                last_error = Some(format!(
                    "could not drop replication slot \"{REWIND_SLOT}\": {error}"
                ));
            }
        } else if let Err(error) = self.keep_wal_for_rewinds(view, observer, advancing) {
            last_error = Some(format!(
                "could not maintain replication slot \"{REWIND_SLOT}\": {error}"
            ));
        }
        if let Some(last_error) = last_error {
            log_once(last_error);
        }
    }

    /// Retains the WAL that a rewind reads: from the last checkpoint shared with the next primary. Later checkpoints,
    /// made when this server starts as a standby, would remove it.
    fn keep_wal_for_rewinds(&mut self, view: &View, observer: &Observer, advancing: bool) -> SqlResult<()> {
        wal::ensure_slot(REWIND_SLOT)?;
        let (Some(state), Some(rules), true) = (view.state(), view.rules(), advancing) else {
            return Ok(());
        };
        let checkpoint = observer.checkpoint();
        let shared = match view.status.role {
            // Every standby that may become primary by itself has it.
            ServerRole::Primary => {
                let standbys = &view.status.standbys;
                let with_data = |member: &&Member| member.kind == MemberKind::Data;
                let alone = state.members.values().filter(with_data).count() < 2;
                let has_it =
                    |standby: &Standby| standby.flushed >= checkpoint.record || state.is_remote(standby.node);
                (alone || !standbys.is_empty()) && standbys.iter().all(has_it)
            }
            // The checkpoint was received from the primary.
            _ => rules.condition() == Condition::Attached && wal::receiver_streams(),
        };
        let checkpoints = &mut self.checkpoints;
        if shared && checkpoint.redo.is_valid() {
            checkpoints.note(checkpoint.record, checkpoint.redo);
        }
        match checkpoints.redo_before(earliest_remote_fork(rules)) {
            Some(redo) if wal::slot_reader(REWIND_SLOT) == Some(0) => wal::advance_slot(REWIND_SLOT, redo),
            _ => Ok(()),
        }
    }
}
