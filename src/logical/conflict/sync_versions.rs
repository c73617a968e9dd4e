//! Row versions in a tablesync worker. Its single transaction writes a snapshot's rows and the changes of many
//! transactions, and commits with the version of none of them.
//!
//! So every tombstone records its version, and so does every row that may later be compared. Row versions are buffered
//! here first, so that a row that changes a thousand times gets only one entry.
#![allow(unsafe_code)]

use std::cell::{Cell, RefCell};
use std::collections::HashMap;

use pgrx::pg_sys;

use super::commit_info::CommitInfo;
use super::tombstones;
use crate::pg::bgworker;

/// The number of versions that are buffered before a flush.
const BUFFER_LIMIT: usize = 10_000;

/// A row's version, in the form that [`tombstones::record_version`] takes.
#[derive(Clone)]
pub(super) struct BufferedVersion {
    pub(crate) table: pg_sys::Oid,
    pub(crate) version: (i64, Option<u16>),
    pub(crate) null_columns: Vec<i16>,
}

thread_local! {
    // Not in `ApplyContext`: every reader of row versions must see the buffer, which is in use while there is a
    // horizon, and PostgreSQL calls some of them (`capture/rewrite.rs`).
    // A tablesync worker exits after its transaction.
    static HORIZON: Cell<Option<i64>> = const { Cell::new(None) };
    static BUFFER: RefCell<HashMap<(pg_sys::Oid, Vec<u8>), BufferedVersion>> = RefCell::new(HashMap::new());
}

/// Starts the catch-up phase. `horizon`: an upper bound for rows that were copied without a version; None if row
/// versions are not needed.
pub(crate) fn begin(horizon: Option<i64>) {
    HORIZON.set(horizon);
}

/// The version of this transaction's rows that have no recorded version; None if versions are not recorded.
pub(crate) fn unrecorded() -> Option<CommitInfo> {
    HORIZON.get().map(|timestamp| CommitInfo::NotAfter { timestamp })
}

/// The buffered version of a row.
pub(super) fn buffered(root: pg_sys::Oid, key: &[u8]) -> Option<BufferedVersion> {
    unrecorded()?;
    BUFFER.with_borrow(|entries| entries.get(&(root, key.to_owned())).cloned())
}

/// Buffers the version of a row that is being written.
pub(super) fn buffer(root: pg_sys::Oid, key: &[u8], version: BufferedVersion) {
    if BUFFER.with_borrow(HashMap::len) >= BUFFER_LIMIT {
        flush();
    }
    BUFFER.with_borrow_mut(|entries| entries.insert((root, key.to_owned()), version));
}

/// Writes the buffer to `ha.row_versions`, replacing this transaction's earlier entries for the same rows.
pub(crate) fn flush() {
    // SAFETY: in the tablesync worker's transaction, which has written.
    let writer = unsafe { pg_sys::GetCurrentTransactionId() };
    for ((root, key), row) in BUFFER.take() {
        tombstones::remove_own_versions(root, &key);
        tombstones::record_version_of((root, row.table), &key, row.version, row.null_columns, writer);
    }
}

/// Records a TRUNCATE with this version for a table and its partitions. `step` returns the step for each.
pub(crate) fn record_truncate(
    table: pg_sys::Oid,
    version: (i64, u16),
    mut step: impl FnMut(pg_sys::Oid) -> u32,
) {
    // SAFETY: a look-up, in a transaction.
    let tables = match unsafe { pg_sys::get_rel_relkind(table) } as u8 {
        pg_sys::RELKIND_PARTITIONED_TABLE => {
            crate::pg::relation::inheritors(table, pg_sys::AccessShareLock as i32)
        }
        _ => vec![table],
    };
    for table in tables {
        let step = step(table);
        bgworker::with_latest_snapshot(|| {
            tombstones::record_tombstone(table, tombstones::WHOLE_TABLE, step, Some(version))
        });
    }
}
