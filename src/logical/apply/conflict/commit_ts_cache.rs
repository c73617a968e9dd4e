//! The commit timestamp cache: gives an upper bound for the version of an old row. See
//! [`pg_ha_replication::conflict::commit_ts_cache`].
#![allow(unsafe_code)]

use std::cell::RefCell;

use pg_ha_model::PgTimestamp;
use pg_ha_replication::conflict::commit_ts_cache::Writers;
use pgrx::pg_sys;

use super::{frozen, row_versions};
use crate::guc;
use crate::logical::apply::exec::{Judge, Stamp, lookup};

/// The server's own buffers hold the commit timestamps of this many recent transactions.
const YOUNG: i32 = 4096;

thread_local! {
    static WRITERS: RefCell<Writers> = RefCell::new(Writers::new(guc::commit_time_cache()));
}

/// Like [`lookup::version_of`], but may return a later time of the same origin if the change follows that too.
///
/// # Safety
/// `row` holds a row read from the table.
pub(crate) unsafe fn version_for(row: *mut pg_sys::TupleTableSlot, judge: &mut dyn Judge) -> Stamp {
    // SAFETY: the caller's promise.
    unsafe {
        let xmin = lookup::writer_of(row);
        let stamp = bound(xmin.into())
            .filter(|bound| judge.follows(*bound))
            .unwrap_or_else(|| frozen::checked(lookup::stamp_of(xmin), xmin, row));
        row_versions::true_version(stamp, xmin, row).unwrap_or(stamp)
    }
}

fn bound(xid: u32) -> Option<Stamp> {
    // SAFETY: a variable of this process, set with its snapshot: all transactions before it have ended.
    let ended = u32::from(unsafe { pg_sys::RecentXmin });
    if ended.wrapping_sub(xid).cast_signed() < YOUNG {
        return None;
    }
    // SAFETY: reads shared memory.
    let next = unsafe { pg_sys::ReadNextFullTransactionId() }.value;
    let with_epoch = next.checked_sub((next as u32).wrapping_sub(xid).into())?;
    let look_up = |xid: u64| {
        // The server rejects InvalidTransactionId.
        match (xid as u32 != 0).then(|| lookup::stamp_of((xid as u32).into()))? {
            Stamp::Transaction { timestamp, origin } => Some((origin, PgTimestamp(timestamp?))),
            _ => None,
        }
    };
    let (origin, time) = WRITERS.with_borrow_mut(|writers| writers.bound(with_epoch, look_up))?;
    Some(Stamp::Transaction {
        timestamp: Some(time.0),
        origin,
    })
}
