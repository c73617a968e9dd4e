//! The [`Horizon`] of a join, up to which its copies need no row versions: both the groups' side and the new node's.
//!
//! It is only in shared memory. A node that has lost it copies all versions within `ha.conflict_horizon`.

use std::sync::atomic::Ordering::Release;

use pg_ha_join::horizon::{Finished, Horizon};
use pg_ha_join::request::Request;
use pg_ha_model::{NodeId, PgTimestamp};

use super::member::{GroupConnection, descriptions};
use crate::logical::catalog::{subscriptions, tombstones};
use crate::logical::clock;
use crate::logical::wait::sync_event;
use crate::pg::error::SqlResult;
use crate::pg::{self, xact};
use crate::shmem::{self, watermarks};

/// Notes which transactions have ended. The watermarks of [`request_watermark`] will pass them.
pub(super) fn note_finished() -> SqlResult<()> {
    // In this order: the time covers every transaction that the snapshot shows as ended.
    let before = tombstones::oldest_running_transaction()?;
    let by = watermarks::newest_reached().0.max(clock::floor()).max(pg::now());
    if let Some(database) = shmem::database() {
        database.finished.write(|known| *known = Finished { before, by });
    }
    Ok(())
}

pub(super) fn finished() -> Finished {
    shmem::database().map_or_else(Finished::default, |database| {
        database.finished.read(|known| *known)
    })
}

/// Has the supervisor send this node's watermark at once. The last one may be a minute old, and a group that has just
/// joined has sent none.
pub(super) fn request_watermark() {
    if let Some(database) = shmem::database() {
        database.is_watermark_wanted.store(true, Release);
        shmem::wake_supervisor();
    }
}

/// The time up to which all providers are applied here, if there are any and it is known.
pub(super) fn applied_until() -> SqlResult<Option<i64>> {
    let times = subscriptions::all()?.into_iter().map(|subscription| {
        NodeId::new(subscription.provider_node_id.cast_unsigned())
            .map_or(PgTimestamp::BEGIN, watermarks::applied_watermark_of)
    });
    let oldest = times.min().filter(|time| *time != PgTimestamp::BEGIN);
    Ok(oldest.map(|time| time.0))
}

/// The commit of a transaction that has an id and has written WAL waits for the standbys too.
pub(super) fn flush() -> SqlResult<i64> {
    xact::id();
    sync_event::sync_event()
}

/// For a joining node that has no slot yet. The connections are those that have described the members.
pub(super) fn establish(members: &mut [GroupConnection]) -> SqlResult<()> {
    let horizon = Horizon::of(&descriptions(members));
    if horizon.is_some() {
        // Applied commits are asynchronous. After a crash, a group could write without having seen them.
        members
            .iter_mut()
            .try_for_each(|member| member.ask::<i64>(&Request::Flush).map(drop))?;
    }
    if let Some(database) = shmem::database() {
        database
            .join_horizon
            .write(|known| *known = horizon.unwrap_or_default());
    }
    Ok(())
}
