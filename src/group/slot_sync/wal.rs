//! This server's WAL as logical slots need it: which segments are here, and how much room there is for more.

use pg_ha_failover::slots::wal::{LocalWal, WalRoom};
use pg_ha_model::Lsn;

use crate::group::wal_space;
use crate::guc;
use crate::pg::server;
use crate::pg::wal::{self, files};

/// The physical slot that retains WAL on a new or rebuilt standby, until the copies of the logical slots do.
pub(crate) const BRIDGE_SLOT: &str = "ha_slot_wal";

/// None if `pg_wal` cannot be read.
pub(crate) fn read() -> Option<LocalWal> {
    let directory = server::data_directory().join("pg_wal");
    let mut end = wal::end();
    if server::in_recovery() {
        end.lsn = wal::replayed();
    }
    let past = files::past_timelines(&directory, end.timeline);
    Some(LocalWal::new(
        &files::segments(&directory)?,
        end,
        past,
        wal::segment_size(),
    ))
}

/// The oldest position that a walsender would read. It refuses all segments up to the last that a checkpoint has removed
/// since the server started, even if they are back.
pub(crate) fn sendable_from() -> Lsn {
    Lsn((wal::last_removed_segment() + 1) * wal::segment_size())
}

/// None if the disk's size is not known.
pub(crate) fn room() -> Option<WalRoom> {
    let for_new_wal = wal_space::size_setting("max_wal_size");
    Some(WalRoom {
        space: wal_space::space()?,
        reserve: guc::min_free_space().max(for_new_wal).unwrap_or(0),
        keep_size: wal_space::size_setting("max_slot_wal_keep_size"),
    })
}
