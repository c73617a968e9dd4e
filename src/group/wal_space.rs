//! The room that is left for each slot's WAL, by the disk and the settings.

use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use pg_ha_failover::wal_space::{DiskGuard, Space};
use pg_ha_model::{NodeId, slot_name, text};

use super::archive::ARCHIVE_SLOT;
use super::rejoin::REWIND_SLOT;
use crate::pg::slot::holders::{self, Holder};
use crate::pg::{disk, server, wal};
use crate::{guc, shmem};

/// The limit of a slot that nothing invalidates in time.
const DISK: &str = "disk";
/// A longer forecast says nothing.
const HORIZON: Duration = Duration::from_secs(10 * 365 * 86_400);

/// What happens if a slot does not advance.
pub(crate) struct Outlook {
    pub(crate) slot: Holder,
    pub(crate) retained: u64,
    /// It has no reader although it should, or holds WAL that the last checkpoint would have removed.
    pub(crate) is_behind: bool,
    /// The WAL that can be written until it is invalidated or the disk is full.
    pub(crate) bytes_left: u64,
    /// [`DISK`], or the setting that invalidates it.
    pub(crate) limited_by: &'static str,
    /// How long `bytes_left` lasts at the recent rate; None unless the slot is behind and WAL is being written.
    pub(crate) time_left: Option<Duration>,
}

impl Outlook {
    /// A clause such as "retains 80 MB of WAL; the disk is full after another 900 MB, in about 3 h".
    pub(crate) fn describe(&self) -> String {
        let end = match self.limited_by {
            DISK => "the disk is full".to_owned(),
            setting => format!("{setting} invalidates it"),
        };
        let [retained, left] = [self.retained, self.bytes_left].map(|bytes| text::bytes(bytes.cast_signed()));
        let time = self.time_left.map(|time| text::duration(time.as_secs_f64()));
        let time = time.map_or_else(String::new, |time| format!(", in about {time}"));
        format!("retains {retained} of WAL; {end} after another {left}{time}")
    }
}

pub(super) fn space() -> Option<Space> {
    disk::space(&server::data_directory().join("pg_wal")).ok()
}

pub(super) fn guard(space: Space) -> Option<DiskGuard> {
    Some(DiskGuard::new(guc::min_free_space()?, space, wal::segment_size()))
}

/// The guard by which a standby gives up the WAL that it holds for the archive, whatever `ha.min_free_space` is.
pub(super) fn guard_of_standby(space: Space) -> DiskGuard {
    const DEFAULT: u64 = 1 << 30;
    DiskGuard::new(
        guc::min_free_space().unwrap_or(DEFAULT),
        space,
        wal::segment_size(),
    )
}

/// See [`pg_ha_failover::wal_space::SlotHold::advances`].
pub(super) fn advances(slot: &Holder) -> bool {
    slot.reader.is_some() || slot.name == REWIND_SLOT
}

/// A setting of PostgreSQL that is in megabytes, as bytes; None if it is negative.
pub(super) fn size_setting(name: &str) -> Option<u64> {
    Some(server::setting(name)?.parse::<u64>().ok()? << 20)
}

/// The slots of the members that stream from a relay. They have no reader, and the controller advances them.
fn slots_of_cascading_members() -> Vec<String> {
    let Some(group) = shmem::area().map(|area| area.group.read(|group| *group)) else {
        return Vec::new();
    };
    let members = || group.members.iter().take(group.count as usize);
    let is_relay = |node_id: u32| members().any(|member| member.node_id == node_id && member.is_remote);
    members()
        .filter(|member| is_relay(member.upstream))
        .filter_map(|member| NodeId::new(member.node_id).ok())
        .map(slot_name::of_standby)
        .collect()
}

/// One for each slot that retains WAL. Empty if the disk's size is not known.
pub(crate) fn outlooks() -> Vec<Outlook> {
    let Some(space) = space() else { return Vec::new() };
    let (end, redo) = (wal::end().lsn, wal::checkpoint().unwrap_or_default().redo);
    let rate = shmem::area().map_or(0, |area| area.wal_rate.load(Relaxed));
    let cascading = slots_of_cascading_members();
    let outlook = |slot: Holder| {
        let retained = end.bytes_since(slot.restart);
        let below = |limit: Option<u64>| Some(limit?.saturating_sub(retained));
        let guard = guard(space).filter(|_| slot.name != ARCHIVE_SLOT);
        let limits = [
            (
                guard.and_then(|guard| guard.bytes_left(retained, advances(&slot))),
                "ha.min_free_space",
            ),
            (
                below(guc::max_slot_retained().filter(|_| slot.has_subscriber)),
                "ha.max_slot_retained",
            ),
            (
                below(size_setting("max_slot_wal_keep_size")),
                "max_slot_wal_keep_size",
            ),
        ];
        let limits = limits
            .into_iter()
            .filter_map(|(left, setting)| Some((left?, setting)));
        let (bytes_left, limited_by) = limits.fold((space.free, DISK), Ord::min);
        // Nothing reads the slots of a standby, nor these two.
        let needs_reader =
            !server::in_recovery() && ![REWIND_SLOT, ARCHIVE_SLOT].contains(&slot.name.as_str());
        let is_idle = needs_reader && slot.reader.is_none() && !cascading.contains(&slot.name);
        let is_behind =
            is_idle || slot.name != REWIND_SLOT && redo.bytes_since(slot.restart) > 2 * wal::segment_size();
        let time_left = bytes_left.checked_div(rate).map(Duration::from_secs);
        Outlook {
            slot,
            retained,
            is_behind,
            bytes_left,
            limited_by,
            time_left: time_left.filter(|time| is_behind && *time < HORIZON),
        }
    };
    holders::all().into_iter().map(outlook).collect()
}
