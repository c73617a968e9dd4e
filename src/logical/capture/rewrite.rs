//! Row versions across a rewrite of a table.
//!
//! `ALTER TABLE` and pg_repack insert every row again, so that it looks like a new local change, and remote changes that
//! are still in transit would lose against it. The old rows are therefore read first. Those above the applied watermark
//! get their own entry in `ha.row_versions`, and one entry without a key covers all others.
//!
//! VACUUM FULL, CLUSTER, plain REPACK and SET TABLESPACE keep each row's `xmin`, and need none of this.
#![allow(unsafe_code)]

pub(crate) mod alter_table;
pub(crate) mod concurrent;
pub(crate) mod repack;

use std::collections::HashSet;
use std::rc::Rc;

use pg_ha_replication::conflict::RowVersion;
use pgrx::pg_sys;

use super::merge_trigger;
use crate::guc;
use crate::logical::apply::resolve::OriginNodes;
use crate::logical::catalog::membership::extension_relation;
use crate::logical::catalog::merge_columns;
use crate::logical::conflict::commit_info;
use crate::logical::conflict::commit_info::CommitInfo;
use crate::logical::conflict::row_versions::{self, KeyColumns};
use crate::logical::conflict::{frozen, tombstones};
use crate::pg::error::Report;
use crate::pg::stored_row::StoredRow;
use crate::pg::systable::scan;
use crate::pg::{relation, server};
use crate::shmem::{table_stats, watermarks};

/// Whether changes of other nodes arrive in this database. In a transaction.
fn has_subscriptions() -> bool {
    let mut any = false;
    if server::has_extension()
        && let Some(table) = extension_relation(c"subscription_catalog")
    {
        // SAFETY: in a transaction; the table exists.
        unsafe { scan(table, pg_sys::InvalidOid, None, |_| any = true) };
    }
    any
}

/// A table's definition before the rewrite, which is needed to read its old rows.
struct Layout {
    table: pg_sys::Oid,
    descriptor: pg_sys::TupleDesc,
    key: Option<Rc<KeyColumns>>,
}

/// A row that needs its own entry.
struct RowEntry {
    /// Its position in the table's physical order.
    position: u64,
    /// The digest of its key before the rewrite.
    key: Vec<u8>,
    version: RowVersion,
    null_columns: Vec<i16>,
}

/// The versions of a table's rows before the rewrite.
struct Versions {
    table: pg_sys::Oid,
    /// In physical order.
    rows: Vec<RowEntry>,
    /// No other row is later than this. None: the current transaction wrote all other rows.
    bound: Option<i64>,
}

/// Why [`Layout::collect`] stopped.
enum Incomplete {
    /// More rows than `ha.max_row_versions` need an entry.
    TooMany,
    /// The current transaction has written a row, which a bound must not cover.
    OwnRow,
}

impl Layout {
    /// # Safety
    /// In a transaction, with the table locked. The result is valid as long as the current memory context.
    unsafe fn of(table: pg_sys::Oid) -> Layout {
        // SAFETY: the caller's promise; the relation is closed again.
        unsafe {
            let relation = pg_sys::table_open(table, pg_sys::NoLock as i32);
            let descriptor = pg_sys::CreateTupleDescCopyConstr((*relation).rd_att);
            pg_sys::table_close(relation, pg_sys::NoLock as i32);
            Layout {
                table,
                descriptor,
                key: row_versions::key_columns(table),
            }
        }
    }

    /// The table under which the entries of its rows are stored.
    fn root(&self) -> pg_sys::Oid {
        self.key.as_ref().map_or(self.table, |key| key.root)
    }

    /// Reads the versions of the old rows. Raises if a replicated table has too many to keep.
    ///
    /// # Safety
    /// The table is locked exclusively and still has its old storage.
    unsafe fn versions(&self) -> Versions {
        // SAFETY: the exclusive lock keeps the old storage unchanged while it is scanned.
        let (found, has_own_rows) = unsafe {
            match self.collect(false) {
                Err(Incomplete::OwnRow) => (self.collect(true), true),
                found => (found, false),
            }
        };
        found.unwrap_or_else(|_| {
            if self.is_replicated() {
                self.too_many(has_own_rows).raise();
            }
            Versions {
                table: self.table,
                rows: Vec::new(),
                bound: (!has_own_rows).then(|| watermarks::applied_watermark().0.max(0)),
            }
        })
    }

    /// `every_row`: each row that the current transaction did not write gets an entry, and there is no bound.
    ///
    /// # Safety
    /// As [`Self::versions`].
    unsafe fn collect(&self, every_row: bool) -> Result<Versions, Incomplete> {
        let mut versions = Versions {
            table: self.table,
            rows: Vec::new(),
            bound: None,
        };
        let Some(here) = merge_trigger::local_origin() else {
            return Ok(versions);
        };
        let mut origins = OriginNodes::new(here);
        let (watermark, limit) = (
            watermarks::applied_watermark(),
            guc::max_row_versions().unsigned_abs() as usize,
        );
        let root = self.root();
        let recorded_writers = recorded_writers([root, self.table]);
        let mut last: Option<(pg_sys::TransactionId, CommitInfo)> = None;
        let mut stopped = None;
        let visit = |position: u64, row: *mut pg_sys::TupleTableSlot| {
            // SAFETY: `row` holds a row of the table, read by its old definition.
            let digest = || Some(unsafe { self.key.as_ref()?.digest_of_row(row) }?.exact);
            // SAFETY: as above, in a transaction.
            let (stamp, null_columns) = unsafe {
                let xmin = StoredRow::new(row).writer();
                let (_, stamp) = *last.insert(
                    last.filter(|(writer, _)| *writer == xmin)
                        .unwrap_or_else(|| (xmin, commit_info::commit_info_of(xmin))),
                );
                let recorded = recorded_writers.contains(&u32::from(xmin)).then(|| {
                    let key = digest().unwrap_or_default();
                    let stamp = tombstones::recorded_version((root, self.table), &key, xmin)?;
                    Some((stamp, tombstones::recorded_nulls(root, &key, xmin)))
                });
                recorded
                    .flatten()
                    .unwrap_or_else(|| (frozen::checked(stamp, xmin, StoredRow::new(row)), Vec::new()))
            };
            let Some(version) = origins.version(stamp) else {
                // Rows without a key cannot be distinguished. No remote change can be meant for this one yet.
                if !every_row && self.key.is_some() {
                    stopped = Some(Incomplete::OwnRow);
                }
                return stopped.is_none();
            };
            let is_recent = matches!(version, RowVersion::Known(known) if known.timestamp > watermark);
            // An existing entry may be needed below the watermark too: a parked row is compared with it.
            let has_entry = matches!(stamp, CommitInfo::Recorded { .. }) || !null_columns.is_empty();
            if !(every_row || is_recent || has_entry) {
                versions.bound = versions.bound.max(Some(version.timestamp().0.max(0)));
            } else if let Some(key) = digest() {
                versions.rows.push(RowEntry {
                    position,
                    key,
                    version,
                    null_columns,
                });
                stopped = (versions.rows.len() > limit).then_some(Incomplete::TooMany);
            } else {
                versions.bound = versions.bound.max(Some(0));
            }
            stopped.is_none()
        };
        // SAFETY: the caller's promise; the descriptor is that of the table's storage.
        unsafe { each_row(self.table, Some(self.descriptor), visit) };
        stopped.map_or(Ok(versions), Err)
    }

    /// Whether the table is in a replication set, or has received changes since the server started.
    fn is_replicated(&self) -> bool {
        let names = [self.table, self.root()];
        // SAFETY: the table is locked; the relation is closed again.
        let is_published = unsafe {
            let relation = pg_sys::table_open(self.table, pg_sys::NoLock as i32);
            let is_published = merge_columns::is_published(relation);
            pg_sys::table_close(relation, pg_sys::NoLock as i32);
            is_published
        };
        is_published
            || table_stats::all()
                .iter()
                .any(|(_, table, ..)| names.contains(&(*table).into()))
    }

    fn too_many(&self, has_own_rows: bool) -> Report {
        let limit = guc::max_row_versions();
        let report = report!(
            ERRCODE_OBJECT_NOT_IN_PREREQUISITE_STATE,
            "cannot rewrite table \"{}\" without losing row versions",
            relation::label(self.table)
        );
        if has_own_rows {
            report
        .detail(format!(
            "This transaction has changed some of its rows, so the version of every other row must be stored. \
             There are more than \"ha.max_row_versions\" ({limit})."
        ))
        .hint("Run ALTER TABLE before the transaction changes rows of the table, or raise the limit.")
        } else {
            report
        .detail(format!(
            "More than \"ha.max_row_versions\" ({limit}) rows are newer than changes that may still arrive from \
             other nodes."
        ))
        .hint(
            "Enable all subscriptions of this node, resolve ha.exceptions, and retry a few seconds after they \
             have caught up; or raise the limit.",
        )
        }
    }
}

impl Versions {
    /// Stores the bound for the rows that `writer` inserted.
    fn store_bound(&self, writer: pg_sys::TransactionId) {
        if let Some(bound) = self.bound {
            tombstones::record_rewrite(self.table, bound, writer);
        }
    }

    /// Stores the version of one row that `writer` inserted with this key.
    fn store_row(&self, row: &RowEntry, (root, key): (pg_sys::Oid, &[u8]), writer: pg_sys::TransactionId) {
        let version = match row.version {
            RowVersion::Known(version) => (version.timestamp.0, Some(version.origin.get())),
            RowVersion::NotAfter(bound) => (bound.0.max(0), None),
        };
        tombstones::record_version_of((root, self.table), key, version, row.null_columns.clone(), writer);
    }
}

/// The transactions for whose rows `ha.row_versions` has entries under these tables. Other rows need no lookup.
fn recorded_writers(tables: [pg_sys::Oid; 2]) -> HashSet<u32> {
    let mut writers = HashSet::new();
    if let (Some(entries), Some(index)) = (
        extension_relation(c"row_versions"),
        extension_relation(c"row_versions_key"),
    ) {
        for table in tables {
            // SAFETY: in a transaction; the index starts with the table's oid.
            unsafe {
                scan(entries, index, Some(table), |row| {
                    writers.insert(row.integer(c"holds_for").cast_unsigned());
                });
            }
        }
    }
    writers
}

/// Shows a table's rows in physical order, with their positions, until `visit` returns false.
///
/// # Safety
/// In a transaction, with the table locked against writers. `descriptor`, by default the table's own, fits its rows.
unsafe fn each_row(
    table: pg_sys::Oid,
    descriptor: Option<pg_sys::TupleDesc>,
    mut visit: impl FnMut(u64, *mut pg_sys::TupleTableSlot) -> bool,
) {
    // SAFETY: the caller's promise; an abort releases what an error leaves open. Only what `visit` allocates for one
    // row lives in the memory that is reset.
    unsafe {
        let snapshot = pg_sys::RegisterSnapshot(pg_sys::GetLatestSnapshot());
        let relation = pg_sys::table_open(table, pg_sys::AccessShareLock as i32);
        let descriptor = descriptor.unwrap_or((*relation).rd_att);
        let row = pg_sys::MakeSingleTupleTableSlot(descriptor, pg_sys::table_slot_callbacks(relation));
        let scan = pg_sys::table_beginscan_strat(relation, snapshot, 0, core::ptr::null_mut(), true, false);
        let context = pg_sys::CreateStandaloneExprContext();
        let memory = (*context).ecxt_per_tuple_memory;
        for position in 0.. {
            if !pg_sys::table_scan_getnextslot(scan, pg_sys::ScanDirection::ForwardScanDirection, row) {
                break;
            }
            let previous = pg_sys::MemoryContextSwitchTo(memory);
            let go_on = visit(position, row);
            pg_sys::MemoryContextSwitchTo(previous);
            pg_sys::MemoryContextReset(memory);
            if !go_on {
                break;
            }
        }
        pg_sys::FreeExprContext(context, true);
        pg_sys::ExecDropSingleTupleTableSlot(row);
        pg_sys::table_endscan(scan);
        pg_sys::table_close(relation, pg_sys::NoLock as i32);
        pg_sys::UnregisterSnapshot(snapshot);
    }
}
