//! The commit timestamp cache: gives an upper bound for the version of an old row. See
//! [`pg_ha_replication::conflict::commit_ts_cache`].
#![allow(unsafe_code)]

use std::cell::RefCell;

use pg_ha_model::PgTimestamp;
use pg_ha_replication::conflict::commit_ts_cache::CommitTsCache;
use pgrx::pg_sys;

use super::commit_info::{CommitInfo, commit_info_of};
use super::{frozen, row_versions};
use crate::guc;
use crate::pg::stored_row::StoredRow;

/// The server's own buffers hold the commit timestamps of this many recent transactions.
const RECENT_XIDS: i32 = 4096;

thread_local! {
    static CACHE: RefCell<CommitTsCache> = RefCell::new(CommitTsCache::new(guc::commit_time_cache()));
}

/// Like [`super::commit_info::version_of`], but may return a later time of the same origin if the change follows that too.
pub(crate) fn version_for(row: StoredRow, follows: impl FnOnce(CommitInfo) -> bool) -> CommitInfo {
    let xmin = row.writer();
    let commit = bound(xmin.into())
        .filter(|bound| follows(*bound))
        .unwrap_or_else(|| frozen::checked(commit_info_of(xmin), xmin, row));
    row_versions::true_version(commit, xmin, row).unwrap_or(commit)
}

fn bound(xid: u32) -> Option<CommitInfo> {
    // SAFETY: a variable of this process, set with its snapshot: all transactions before it have ended.
    let ended = u32::from(unsafe { pg_sys::RecentXmin });
    if ended.wrapping_sub(xid).cast_signed() < RECENT_XIDS {
        return None;
    }
    // SAFETY: reads shared memory.
    let next = unsafe { pg_sys::ReadNextFullTransactionId() }.value;
    let with_epoch = next.checked_sub((next as u32).wrapping_sub(xid).into())?;
    let look_up = |xid: u64| {
        // The server rejects InvalidTransactionId.
        match (xid as u32 != 0).then(|| commit_info_of((xid as u32).into()))? {
            CommitInfo::Transaction { timestamp, origin } => Some((origin, PgTimestamp(timestamp?))),
            _ => None,
        }
    };
    let (origin, time) = CACHE.with_borrow_mut(|cache| cache.bound(with_epoch, look_up))?;
    Some(CommitInfo::Transaction {
        timestamp: Some(time.0),
        origin,
    })
}
