//! Whole-row lookup: finds the old row of a change in a table without a key. Of several identical rows, any will do.
//!
//! A search scans an index if the table has a useful one, and otherwise the table. When the searches of one transaction
//! have read about as many rows as the table has, one more scan builds a [`RowMap`]. A bulk change therefore takes linear
//! time.
#![allow(unsafe_code)]

mod compare;

use std::collections::BTreeSet;

use pgrx::itemptr::item_pointer_get_both;
use pgrx::pg_sys::{self, Relation, TupleTableSlot};

use super::lookup;
use super::target::LocalColumn;
use crate::pg::{compat, memory};
use compare::Comparison;

/// Searches may read this many rows for each block of the table before a map is built, and [`MIN_READS`] in any case.
const READS_PER_BLOCK: u64 = 100;
const MIN_READS: u64 = 1000;
/// So many searches of a transaction first try an ordinary scan. That skips dead rows quickly and prunes them, but its
/// cost cannot be counted.
const QUICK_SEARCHES: u32 = 16;
/// The memory that one row takes in a map.
const ENTRY_BYTES: usize = 24;

/// A row's block and offset.
type Place = (u32, u16);

/// How the rows of a table are searched; valid until its definition changes.
#[derive(Default)]
pub(crate) struct SearchPlan {
    comparison: Comparison,
    /// A B-tree index, and the table's columns (from 0) that are its first ones.
    index: Option<(pg_sys::Oid, Vec<usize>)>,
    /// A row that is merely equal will do if none is identical: it may have been written here, in another way.
    accepts_equal: bool,
}

/// The state of the searches in one open table.
#[derive(Default)]
pub(crate) struct RowFinder {
    /// The row versions that scans have read since the map was last built.
    reads: u64,
    searches: u32,
    map: Option<RowMap>,
    /// The row that was found last.
    found: Option<Place>,
    /// Its hash, if there is a map.
    found_hash: u32,
}

/// The places of a table's rows by their hashes. It lacks the rows that other transactions have written since it was
/// built, which the writer of a change cannot have seen either.
struct RowMap {
    entries: BTreeSet<(u32, Place)>,
    /// What `maintenance_work_mem` allows.
    capacity: usize,
    /// The table did not fit, so this is a part of it.
    is_partial: bool,
    /// Another transaction has changed one of its rows, possibly into an identical one.
    is_stale: bool,
}

/// The result of one attempt.
#[derive(Clone, Copy)]
enum Search {
    Missing,
    Found(Place),
    /// Only this transaction, which is in progress, has such a row.
    Inserting(pg_sys::TransactionId),
}

/// One attempt to find a row.
struct Scan {
    relation: Relation,
    row: *mut TupleTableSlot,
    latest: pg_sys::Snapshot,
    /// The row versions that are read: all, or those of `latest`.
    versions: pg_sys::Snapshot,
}

impl SearchPlan {
    /// # Safety
    /// The relation is open and locked, and the columns are its own.
    pub(super) unsafe fn new(relation: Relation, columns: &[LocalColumn], accepts_equal: bool) -> SearchPlan {
        let mut best: Option<(bool, pg_sys::Oid, Vec<usize>)> = None;
        // SAFETY: the list is a copy with the oids of the table's indexes, each of which is read while it is open.
        unsafe {
            let list = pg_sys::RelationGetIndexList(relation);
            for position in 0..list.as_ref().map_or(0, |list| list.length) {
                let oid = pg_sys::list_nth_oid(list, position);
                let index = pg_sys::index_open(oid, pg_sys::AccessShareLock as i32);
                let form = &*(*index).rd_index;
                let sent = |number: &i16| columns.iter().find(|column| column.index + 1 == *number as usize);
                let numbers = form.indkey.values.as_slice(form.indnkeyatts as usize).iter();
                let leading: Vec<usize> = numbers.map_while(sent).map(|column| column.index).collect();
                let predicate = pg_sys::Anum_pg_index_indpred as i32;
                let mut keys = vec![pg_sys::ScanKeyData::default(); leading.len()];
                if form.indisvalid
                    && !leading.is_empty()
                    && pg_sys::heap_attisnull((*index).rd_indextuple, predicate, core::ptr::null_mut())
                    && lookup::equality_keys(index, &mut keys)
                    && best.as_ref().is_none_or(|(unique, _, other)| {
                        (form.indisunique, leading.len()) > (*unique, other.len())
                    })
                {
                    best = Some((form.indisunique, oid, leading));
                }
                pg_sys::index_close(index, pg_sys::AccessShareLock as i32);
            }
            pg_sys::list_free(list);
            SearchPlan {
                comparison: Comparison::new((*relation).rd_att, columns),
                index: best.map(|(_, oid, leading)| (oid, leading)),
                accepts_equal,
            }
        }
    }
}

impl RowFinder {
    /// Finds a row like the one in `wanted`, locks it, and stores it in `row`.
    ///
    /// # Safety
    /// In a transaction with an active snapshot; the plan and both slots are of the relation, which is open and locked.
    pub(super) unsafe fn find(
        &mut self,
        relation: Relation,
        plan: &SearchPlan,
        wanted: *mut TupleTableSlot,
        row: *mut TupleTableSlot,
    ) -> bool {
        // SAFETY: the snapshot is registered for as long as the scans use it.
        unsafe {
            loop {
                let latest = pg_sys::RegisterSnapshot(pg_sys::GetLatestSnapshot());
                let search = self.search(
                    &Scan {
                        relation,
                        row,
                        latest,
                        versions: &raw mut pg_sys::SnapshotAnyData,
                    },
                    plan,
                    wanted,
                );
                pg_sys::ExecClearTuple(row);
                pg_sys::UnregisterSnapshot(latest);
                match search {
                    Search::Missing => return false,
                    Search::Inserting(xid) => {
                        let none = core::ptr::null_mut();
                        pg_sys::XactLockTableWait(xid, none, none.cast(), pg_sys::XLTW_Oper::XLTW_None);
                    }
                    Search::Found(place) => {
                        (*row).tts_tid = crate::pg::datum::item_pointer(place.0, place.1);
                        if lookup::lock(relation, row) {
                            self.found = Some(place);
                            return true;
                        }
                    }
                }
            }
        }
    }

    /// The row that was found last has been updated or deleted.
    pub(super) fn note_removed(&mut self) {
        if let (Some(map), Some(place)) = (&mut self.map, self.found) {
            map.entries.remove(&(self.found_hash, place));
        }
    }

    /// The row in the slot has been written.
    ///
    /// # Safety
    /// The slot holds a row of the plan's table.
    pub(super) unsafe fn note_written(&mut self, plan: &SearchPlan, row: *mut TupleTableSlot) {
        let Some(map) = &mut self.map else { return };
        // SAFETY: the slot holds a row of the plan's table.
        let (hash, tid) = unsafe { (plan.comparison.hash(row), (*row).tts_tid) };
        // A trigger may have suppressed the write.
        map.is_stale |= tid.ip_posid == 0 || map.entries.len() >= map.capacity;
        if !map.is_stale {
            map.entries.insert((hash, item_pointer_get_both(tid)));
        }
    }

    /// # Safety
    /// As [`Self::find`].
    unsafe fn search(&mut self, scan: &Scan, plan: &SearchPlan, wanted: *mut TupleTableSlot) -> Search {
        // SAFETY: all slots are of the scan's relation.
        unsafe {
            if self.reads > MIN_READS && self.reads > scan.blocks() * READS_PER_BLOCK {
                // A bulk change tends to go on from the row that it changed last.
                let is_partial = self.map.take().is_some_and(|map| map.is_partial);
                let from = self.found.filter(|_| is_partial).map_or(0, |(block, _)| block);
                self.map = Some(RowMap::build(scan, plan, from));
                self.reads = 0;
            }
            let identical = || plan.comparison.identical(wanted, scan.row);
            let mut search = Search::Missing;
            self.searches = self.searches.saturating_add(1);
            if self.searches <= QUICK_SEARCHES && self.map.is_none() {
                let quick = Scan {
                    versions: scan.latest,
                    ..*scan
                };
                search = quick.first(plan, wanted, &mut 0, identical);
            }
            if let Some(map) = &mut self.map {
                self.found_hash = plan.comparison.hash(wanted);
                search = map.probe(scan, self.found_hash, identical);
            }
            let is_certain = self
                .map
                .as_ref()
                .is_some_and(|map| !map.is_partial && !map.is_stale);
            if matches!(search, Search::Missing) && !is_certain {
                search = scan.first(plan, wanted, &mut self.reads, identical);
            }
            if matches!(search, Search::Missing) && plan.accepts_equal {
                search = scan.first(plan, wanted, &mut 0, || plan.comparison.equal(wanted, scan.row));
            }
            search
        }
    }
}

impl RowMap {
    /// Maps as many rows as fit, from this block on.
    ///
    /// # Safety
    /// The plan is of the scan's relation.
    unsafe fn build(scan: &Scan, plan: &SearchPlan, from: u32) -> RowMap {
        // SAFETY: the slot holds a row of the table during each visit.
        unsafe {
            let capacity = pg_sys::maintenance_work_mem as usize * 1024 / ENTRY_BYTES;
            let mut entries = BTreeSet::new();
            scan.each_in_table(|| {
                let place = item_pointer_get_both((*scan.row).tts_tid);
                if place.0 >= from && !matches!(scan.state(), Search::Missing) {
                    entries.insert((plan.comparison.hash(scan.row), place));
                }
                entries.len() < capacity
            });
            RowMap {
                is_partial: from > 0 || entries.len() >= capacity,
                is_stale: false,
                entries,
                capacity,
            }
        }
    }

    /// Looks at the rows with this hash, and forgets those that are gone.
    ///
    /// # Safety
    /// The map is of the scan's relation, which has been locked since the map was built.
    unsafe fn probe(&mut self, scan: &Scan, hash: u32, matches: impl Fn() -> bool) -> Search {
        let (mut result, mut gone) = (Search::Missing, Vec::new());
        for entry in self.entries.range((hash, (0, 0))..=(hash, (u32::MAX, u16::MAX))) {
            let mut tid = crate::pg::datum::item_pointer(entry.1.0, entry.1.1);
            // SAFETY: the lock keeps the table from being truncated, so the block exists.
            let state = unsafe {
                let any = &raw mut pg_sys::SnapshotAnyData;
                if pg_sys::table_tuple_fetch_row_version(scan.relation, &mut tid, any, scan.row) {
                    scan.state()
                } else {
                    Search::Missing
                }
            };
            if matches!(state, Search::Missing) {
                gone.push(*entry);
            } else if matches() {
                result = state;
            }
            if matches!(result, Search::Found(_)) {
                break;
            }
        }
        for entry in gone {
            self.is_stale |= self.entries.remove(&entry);
        }
        result
    }
}

impl Scan {
    fn blocks(&self) -> u64 {
        // SAFETY: the relation is open for as long as the scan exists.
        u64::from(unsafe {
            pg_sys::RelationGetNumberOfBlocksInFork(self.relation, pg_sys::ForkNumber::MAIN_FORKNUM)
        })
    }

    /// Whether the row version in the slot counts. The latest snapshot cannot miss a row that is being moved. A dirty one
    /// adds rows whose commit has reached another node but is not visible here yet.
    ///
    /// # Safety
    /// The slot holds a row version as a scan or fetch has left it.
    unsafe fn state(&self) -> Search {
        // SAFETY: the slot still has its buffer; a dirty snapshot is just its type.
        unsafe {
            let found = Search::Found(item_pointer_get_both((*self.row).tts_tid));
            if pg_sys::table_tuple_satisfies_snapshot(self.relation, self.row, self.latest) {
                return found;
            }
            let mut dirty = pg_sys::SnapshotData {
                snapshot_type: pg_sys::SnapshotType::SNAPSHOT_DIRTY,
                ..Default::default()
            };
            match pg_sys::table_tuple_satisfies_snapshot(self.relation, self.row, &mut dirty) {
                false => Search::Missing,
                true if dirty.xmin != pg_sys::InvalidTransactionId => Search::Inserting(dirty.xmin),
                true => found,
            }
        }
    }

    /// Scans for a row that matches, preferring a committed one.
    ///
    /// # Safety
    /// The plan and `wanted` are of the relation.
    unsafe fn first(
        &self,
        plan: &SearchPlan,
        wanted: *mut TupleTableSlot,
        reads: &mut u64,
        matches: impl Fn() -> bool,
    ) -> Search {
        let mut result = Search::Missing;
        let visit = || {
            *reads += 1;
            // SAFETY: the slot holds a row version during each visit.
            let state = unsafe { self.state() };
            if !matches!(state, Search::Missing) && matches() {
                result = state;
            }
            !matches!(result, Search::Found(_))
        };
        // SAFETY: the index and its columns are the table's.
        unsafe {
            match &plan.index {
                Some((index, columns)) => self.each_in_index(*index, columns, wanted, visit),
                None => self.each_in_table(visit),
            }
        }
        result
    }

    /// Puts each row version into the slot and visits it, until `visit` returns false.
    fn each_in_table(&self, visit: impl FnMut() -> bool) {
        // SAFETY: a scan of the open relation into a slot of it, ended before return.
        unsafe {
            let scan = pg_sys::table_beginscan_strat(
                self.relation,
                self.versions,
                0,
                core::ptr::null_mut(),
                true,
                false,
            );
            let forward = pg_sys::ScanDirection::ForwardScanDirection;
            each(|| pg_sys::table_scan_getnextslot(scan, forward, self.row), visit);
            pg_sys::table_endscan(scan);
        }
    }

    /// As [`Self::each_in_table`], for the versions that equal `wanted` in the first columns of an index.
    ///
    /// # Safety
    /// The index is the table's and begins with these columns; `wanted` holds a row of the table in a virtual slot.
    unsafe fn each_in_index(
        &self,
        index: pg_sys::Oid,
        columns: &[usize],
        wanted: *mut TupleTableSlot,
        visit: impl FnMut() -> bool,
    ) {
        let mut keys = vec![pg_sys::ScanKeyData::default(); columns.len()];
        // SAFETY: the keys have values of the columns' types, and outlive the scan.
        unsafe {
            let index = pg_sys::index_open(index, pg_sys::AccessShareLock as i32);
            lookup::equality_keys(index, &mut keys);
            for (key, column) in keys.iter_mut().zip(columns) {
                match compare::value(wanted, *column) {
                    Some(value) => key.sk_argument = value,
                    None => key.sk_flags |= (pg_sys::SK_ISNULL | pg_sys::SK_SEARCHNULL) as i32,
                }
            }
            let count = keys.len() as i32;
            let scan = compat::index_beginscan(self.relation, index, self.versions, count);
            pg_sys::index_rescan(scan, keys.as_mut_ptr(), count, core::ptr::null_mut(), 0);
            let forward = pg_sys::ScanDirection::ForwardScanDirection;
            each(|| pg_sys::index_getnext_slot(scan, forward, self.row), visit);
            pg_sys::index_endscan(scan);
            pg_sys::index_close(index, pg_sys::NoLock as i32);
        }
    }
}

/// Calls `visit` after each `next` until one returns false, and frees what a visit has allocated.
fn each(mut next: impl FnMut() -> bool, mut visit: impl FnMut() -> bool) {
    // SAFETY: the scan allocates in its caller's context, and nothing from a visit outlives it.
    unsafe {
        let outer = pg_sys::CurrentMemoryContext;
        memory::with_temporary(|| {
            let inner = pg_sys::MemoryContextSwitchTo(outer);
            while next() {
                pgrx::check_for_interrupts();
                pg_sys::MemoryContextSwitchTo(inner);
                let goes_on = visit();
                pg_sys::MemoryContextSwitchTo(outer);
                if !goes_on {
                    break;
                }
                if !(*inner).isReset {
                    pg_sys::MemoryContextReset(inner);
                }
            }
        });
    }
}
