//! Versions in a copier, whose one transaction writes a snapshot's rows and the changes of many transactions, and will bear the
//! version of none of them.
//!
//! So each delete is remembered with its version, and so is each row where anything may be compared with it. Those of rows
//! are gathered here first: one that changes a thousand times meanwhile gets one entry, not a thousand to be read through.
#![allow(unsafe_code)]

use std::cell::{Cell, RefCell};
use std::collections::HashMap;

use pgrx::pg_sys;

use super::tombstones;
use crate::logical::apply::exec::target::Target;
use crate::logical::apply::exec::{Stamp, truncate};
use crate::pg::bgworker;
use crate::shmem::tombstone_hints;

/// Versions that are gathered before they are written.
const MOST: usize = 10_000;

/// A row's version, as [`tombstones::note_version`] takes it.
#[derive(Clone)]
pub(super) struct Gathered {
    pub(crate) table: pg_sys::Oid,
    pub(crate) version: (i64, Option<u16>),
    pub(crate) null_columns: Vec<i16>,
}

thread_local! {
    // A copier ends with its transaction.
    static CATCHES_UP: Cell<bool> = const { Cell::new(false) };
    static HORIZON: Cell<Option<i64>> = const { Cell::new(None) };
    static GATHERED: RefCell<HashMap<(pg_sys::Oid, Vec<u8>), Gathered>> = RefCell::new(HashMap::new());
}

/// Changes are applied to copied rows from now on. `horizon`: rows that came without a version are not later than this; None:
/// versions of rows do not matter.
pub(crate) fn begin(horizon: Option<i64>) {
    CATCHES_UP.set(true);
    HORIZON.set(horizon);
}

/// Whether this process does that.
pub(crate) fn catches_up() -> bool {
    CATCHES_UP.get()
}

/// What a row of this transaction counts as unless its version is noted; None where versions are not noted.
pub(crate) fn unnoted() -> Option<Stamp> {
    HORIZON.get().map(|timestamp| Stamp::NotAfter { timestamp })
}

/// What was gathered of a row.
pub(super) fn gathered(root: pg_sys::Oid, key: &[u8]) -> Option<Gathered> {
    unnoted()?;
    GATHERED.with_borrow(|gathered| gathered.get(&(root, key.to_owned())).cloned())
}

/// Notes the version of a row that is written.
pub(super) fn gather(root: pg_sys::Oid, key: &[u8], version: Gathered) {
    if GATHERED.with_borrow(HashMap::len) >= MOST {
        write_gathered();
    }
    GATHERED.with_borrow_mut(|gathered| gathered.insert((root, key.to_owned()), version));
}

/// Writes them to `ha.row_versions`, in place of what this transaction has there of their rows.
pub(crate) fn write_gathered() {
    // SAFETY: in the copier's transaction, which has written.
    let writer = unsafe { pg_sys::GetCurrentTransactionId() };
    for ((root, key), row) in GATHERED.take() {
        tombstones::forget_noted(root, &key);
        tombstones::note_version_of((root, row.table), &key, row.version, row.null_columns, writer);
    }
}

/// Versions of a table's rows were brought of which more matters than their time.
pub(crate) fn count_versions(table: &Target) {
    for oid in truncate::with_partitions(table) {
        tombstone_hints::count_version(oid.to_u32());
    }
}

/// Remembers that a table, and what is below it, was emptied at that time by that node. `step` tells it for each.
pub(crate) fn remember_truncate(
    table: pg_sys::Oid,
    version: (i64, u16),
    mut step: impl FnMut(pg_sys::Oid) -> u32,
) {
    // SAFETY: a look-up, in a transaction.
    let tables = match unsafe { pg_sys::get_rel_relkind(table) } as u8 {
        pg_sys::RELKIND_PARTITIONED_TABLE => {
            crate::logical::apply::exec::partition::inheritors(table, pg_sys::AccessShareLock as i32)
        }
        _ => vec![table],
    };
    for table in tables {
        let step = step(table);
        bgworker::with_latest_snapshot(|| {
            tombstones::remember_death(table, tombstones::WHOLE_TABLE, step, Some(version))
        });
    }
}
