//! The task that gives up slots before the disk is full, by [`pg_ha_failover::wal_space`]. Each member guards its own disk.

use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant};

use pg_ha_failover::ServerRole;
use pg_ha_failover::slots::archive::{FileStatus, WalFile};
use pg_ha_failover::wal_space::{Relief, SlotHold, WalExtent, WalRate};
use pg_ha_model::{Lsn, text};

use super::super::log_throttle::log_once;
use super::due;
use crate::group::archive::ARCHIVE_SLOT;
use crate::group::controller::{View, now, observe::Observer};
use crate::group::slot_sync::physical::is_internal;
use crate::group::slot_sync::wal::BRIDGE_SLOT;
use crate::group::wal_space;
use crate::node::events::{self, Severity};
use crate::node::lost_slot;
use crate::pg::slot::holders::{self, Holder};
use crate::pg::wal::files::{self, archiver};
use crate::pg::{latch, server, slot, wal};
use crate::shmem;

/// Between two checks.
const INTERVAL: Duration = Duration::from_millis(200);
/// Between two requests for a checkpoint.
const CHECKPOINT_INTERVAL: Duration = Duration::from_millis(500);

#[derive(Debug, Default)]
pub(super) struct DiskGuardTask {
    checked_at: Option<Instant>,
    checkpoint_at: Option<Instant>,
    rate: WalRate,
    /// A slot was given up since the last request for a checkpoint.
    has_released: bool,
    /// This step has begun to give up a slot.
    is_urgent: bool,
}

impl DiskGuardTask {
    /// Returns whether the next step should follow soon.
    pub(super) fn step(
        &mut self,
        view: &View,
        observer: &mut Observer,
        advance_slots: impl FnOnce(&Observer),
    ) -> bool {
        let is_primary = view.status.role == ServerRole::Primary;
        let has_wal = is_primary || view.status.role == ServerRole::Standby;
        if !has_wal || view.local.is_none() || !due(&mut self.checked_at, INTERVAL) {
            return false;
        }
        let rate = self.rate.update(now(), view.status.end.lsn);
        if let Some(area) = shmem::area() {
            area.wal_rate.store(rate, Relaxed);
        }
        let wants_checkpoint = self.relieve(view, observer, advance_slots);
        // A standby removes WAL at a restartpoint, and each one needs a new checkpoint of the primary.
        observer.wants_checkpoint = wants_checkpoint && !is_primary;
        let mut peers = view.peer_status.iter();
        let is_asked =
            peers.any(|(node, peer)| peer.member_status.wants_checkpoint && view.is_responsive(*node));
        let written = view.status.end.lsn.bytes_since(observer.checkpoint().redo);
        let helps = self.has_released || written >= wal::segment_size();
        if (wants_checkpoint || is_primary && is_asked)
            && helps
            && due(&mut self.checkpoint_at, CHECKPOINT_INTERVAL)
        {
            self.has_released = false;
            wal::request_checkpoint();
            observer.await_checkpoint();
        }
        std::mem::take(&mut self.is_urgent)
    }

    /// Gives up a slot if that is due. Returns whether a checkpoint is needed.
    fn relieve(
        &mut self,
        view: &View,
        observer: &mut Observer,
        advance_slots: impl FnOnce(&Observer),
    ) -> bool {
        let holds_for_archive = view.status.role == ServerRole::Standby && archiver::is_enabled();
        let may_give_up = crate::guc::min_free_space().is_some();
        let Some(space) = (may_give_up || holds_for_archive)
            .then(wal_space::space)
            .flatten()
        else {
            return false;
        };
        let guard = wal_space::guard(space).unwrap_or_else(|| wal_space::guard_of_standby(space));
        if !guard.is_low() {
            return false;
        }
        // The members' slots must not look older than they are.
        advance_slots(observer);
        let mut slots = holders::all();
        slots.retain(|slot| slot.name != ARCHIVE_SLOT);
        let hold = |slot: &Holder| SlotHold {
            restart: slot.restart,
            advances: wal_space::advances(slot),
        };
        let holds: Vec<SlotHold> = slots.iter().map(hold).collect();
        match self
            .wal_extent(view, observer)
            .and_then(|wal| guard.relief(wal, &holds))
        {
            None => false,
            Some(Relief::GiveUp(_)) if !may_give_up => false,
            Some(Relief::Checkpoint) => true,
            Some(Relief::GiveUp(index)) => {
                self.give_up(view, observer, &slots.swap_remove(index), space.free);
                false
            }
        }
    }

    fn wal_extent(&self, view: &View, observer: &Observer) -> Option<WalExtent> {
        let segment = wal::segment_size();
        let end = match view.status.role {
            ServerRole::Primary => view.status.end.lsn,
            _ => view.status.replayed,
        };
        let kept = Lsn(end
            .0
            .saturating_sub(wal_space::size_setting("wal_keep_size").unwrap_or(0)));
        let unarchived = archiver::files().ok()?.into_iter().filter_map(|file| match file {
            (WalFile::Segment { number, .. }, FileStatus::Ready) => Some(Lsn(number * segment)),
            _ => None,
        });
        let archive_slot = Some(wal::slot_position(ARCHIVE_SLOT)).filter(|position| position.is_valid());
        Some(WalExtent {
            oldest: files::oldest(&server::data_directory().join("pg_wal"), segment)?,
            redo: observer.checkpoint().redo,
            needed: unarchived.chain(archive_slot).fold(kept, Ord::min),
        })
    }

    fn give_up(&mut self, view: &View, observer: &mut Observer, holder: &Holder, free: u64) {
        let name = &holder.name;
        if let Some(reader) = holder.reader {
            latch::terminate(reader);
            if !holder.temporary {
                // The slot must be caught before its reader reconnects.
                self.checked_at = None;
                self.is_urgent = true;
                return;
            }
        } else if let Err(error) = slot::invalidate(name) {
            wal::release_after_error();
            return log_once(format!(
                "could not invalidate replication slot \"{name}\": {error}"
            ));
        }
        self.has_released = true;
        observer.released = observer.released.max(Lsn(holder.restart.0 + 1));
        self.is_urgent = true;
        let retained = view.status.end.lsn.bytes_since(holder.restart);
        let [shown_retained, shown_free] = [retained, free].map(|bytes| text::bytes(bytes.cast_signed()));
        let message = format!(
            "replication slot \"{name}\" was invalidated because it retained {shown_retained} of WAL, and only \
             {shown_free} of the disk were free (ha.min_free_space)"
        );
        let advice = if holder.temporary {
            "The copy that used this slot has to start again.".to_owned()
        } else if is_internal(name) && name != BRIDGE_SLOT {
            "A member that needs this WAL is re-created from a base backup by itself.".to_owned()
        } else if server::in_recovery() {
            "The primary's slot is not affected, and is copied here again once its WAL fits.".to_owned()
        } else {
            lost_slot::advice_for_slot(name)
        };
        let details = serde_json::json!({
            "slot": name, "retained_bytes": retained, "free_bytes": free, "temporary": holder.temporary,
        });
        events::record(
            "slot_ended",
            Severity::Error,
            &format!("{message}. {advice}"),
            details,
        );
        report!(ERRCODE_DISK_FULL, message).hint(advice).warn();
    }
}
