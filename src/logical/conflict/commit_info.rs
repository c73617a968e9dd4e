//! When and where a row or tombstone was committed.
#![allow(unsafe_code)]

use pgrx::pg_sys;

use super::{frozen, row_versions};
use crate::pg::stored_row::StoredRow;

/// A summary of the tombstones of one key.
#[derive(Clone, Copy, Debug)]
pub(crate) struct KeyTombstones {
    /// The newest tombstone: its commit, and its step within that transaction.
    pub(crate) newest: (CommitInfo, u32),
    /// The step of the last delete by the current transaction.
    pub(crate) own: Option<u32>,
}

/// The commit time and origin of a row or tombstone.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) enum CommitInfo {
    /// Written by the current transaction.
    CurrentTransaction,
    /// Written by a committed transaction: its commit timestamp, if still available, and its replication origin (0 =
    /// local).
    Transaction { timestamp: Option<i64>, origin: u16 },
    /// A frozen row: written by this transaction, or by one with its number before the last wraparound.
    InDoubt { timestamp: i64, origin: u16 },
    /// A recorded version, which overrides that of the writing transaction: commit time and node id.
    Recorded { timestamp: i64, node: u16 },
    /// A recorded version of which only an upper bound is known.
    NotAfter { timestamp: i64 },
}

/// The commit information of the row in the slot, or its recorded version if it has one.
pub(crate) fn version_of(row: StoredRow) -> CommitInfo {
    let xmin = row.writer();
    let commit = frozen::checked(commit_info_of(xmin), xmin, row);
    row_versions::true_version(commit, xmin, row).unwrap_or(commit)
}

/// The commit information of a transaction.
pub(crate) fn commit_info_of(xid: pg_sys::TransactionId) -> CommitInfo {
    // SAFETY: answers for any number.
    unsafe {
        if pg_sys::TransactionIdIsCurrentTransactionId(xid) {
            return CommitInfo::CurrentTransaction;
        }
        let (mut timestamp, mut origin) = (0, 0);
        let known = pg_sys::TransactionIdGetCommitTsData(xid, &mut timestamp, &mut origin);
        CommitInfo::Transaction {
            timestamp: known.then_some(timestamp),
            origin: crate::pg::origin::of_commit(origin),
        }
    }
}
