//! Partitioned targets: tuple routing, and row movement between partitions.
//!
//! Every partition is a target of its own, with its own columns, indexes and triggers. The server's tuple routing
//! chooses the partition of a new row. A usable unique index includes the partition key, so a row's key also determines
//! its partition. So does a whole row in schema mode `automatic`. Otherwise the partitions are searched in turn.
#![allow(unsafe_code)]

pub(crate) mod tuple_map;

use std::collections::HashMap;
use std::panic::AssertUnwindSafe;
use std::rc::Rc;

use pg_ha_replication::conflict::types::ConflictType;
use pg_ha_replication::conflict::{ChangeKind, Outcome, Plan, WriteAction};
use pg_ha_replication::protocol::codec::{OldKind, Tuple};
use pgrx::pg_sys;
use pgrx::{PgSqlErrorCode, PgTryBuilder};

use super::change::{key_change_halves, resolve_key_change};
use super::table::{InsertMode, KeyChange, OpenTable, RowChange, UpdateResult, is_incomplete};
use super::target::{LookupKey, Target};
use super::{ApplyError, ConflictResolver, LookupResult};
use crate::pg::compat;
use crate::pg::run_as::Operation;
use tuple_map::RoutedRow;

// Exported by the server and not bound by pgrx.
unsafe extern "C-unwind" {
    fn ExecSetupPartitionTupleRouting(
        estate: *mut pg_sys::EState,
        relation: pg_sys::Relation,
    ) -> *mut pg_sys::PartitionTupleRouting;
    fn ExecFindPartition(
        state: *mut pg_sys::ModifyTableState,
        root: *mut pg_sys::ResultRelInfo,
        routing: *mut pg_sys::PartitionTupleRouting,
        slot: *mut pg_sys::TupleTableSlot,
        estate: *mut pg_sys::EState,
    ) -> *mut pg_sys::ResultRelInfo;
    fn ExecCleanupTupleRouting(
        state: *mut pg_sys::ModifyTableState,
        routing: *mut pg_sys::PartitionTupleRouting,
    );
    fn find_all_inheritors(
        parent: pg_sys::Oid,
        lock: pg_sys::LOCKMODE,
        parents: *mut *mut pg_sys::List,
    ) -> *mut pg_sys::List;
}

/// A partitioned table, opened for the current transaction; released as an [`OpenTable`] is.
pub(crate) struct PartitionedTable {
    /// The partitioned table itself; rows are built here for routing.
    root: OpenTable,
    state: *mut pg_sys::ModifyTableState,
    routing: *mut pg_sys::PartitionTupleRouting,
    leaves: Vec<Leaf>,
    /// Each open partition's index in `leaves`.
    opened: HashMap<pg_sys::Oid, usize>,
    /// All partitions that hold rows, once they had to be searched.
    all: Option<Vec<pg_sys::Oid>>,
}

struct Leaf {
    target: Rc<Target>,
    table: OpenTable,
    /// For each column of the parent, its index in the partition.
    column_map: Vec<Option<usize>>,
}

impl PartitionedTable {
    /// Opens the table in the current transaction. Partitions are opened on demand.
    ///
    /// # Errors
    /// As [`OpenTable::open`].
    pub(crate) fn open(target: &Target) -> Result<PartitionedTable, ApplyError> {
        let root = OpenTable::open(target, true)?;
        // Partition keys may be computed by functions.
        let saved_user = target.apply_user.begin();
        // SAFETY: as apply_handle_tuple_routing of PostgreSQL's own worker: a node without a plan.
        unsafe {
            let previous = pg_sys::MemoryContextSwitchTo((*root.estate).es_query_cxt);
            let state: *mut pg_sys::ModifyTableState =
                pg_sys::palloc0(core::mem::size_of::<pg_sys::ModifyTableState>()).cast();
            (*state).ps.type_ = pg_sys::NodeTag::T_ModifyTableState;
            (*state).ps.state = root.estate;
            (*state).operation = pg_sys::CmdType::CMD_INSERT;
            (*state).resultRelInfo = root.result;
            let routing = pg_sys::ffi::pg_guard_ffi_boundary(|| {
                ExecSetupPartitionTupleRouting(root.estate, root.relation)
            });
            pg_sys::MemoryContextSwitchTo(previous);
            saved_user.end();
            Ok(PartitionedTable {
                root,
                state,
                routing,
                leaves: Vec::new(),
                opened: HashMap::new(),
                all: None,
            })
        }
    }

    /// Closes everything; the locks stay until the end of the transaction.
    pub(crate) fn close(self) {
        for leaf in self.leaves {
            leaf.table.close();
        }
        // SAFETY: set up by `open`, used up here.
        unsafe {
            pg_sys::ffi::pg_guard_ffi_boundary(|| ExecCleanupTupleRouting(self.state, self.routing));
        }
        self.root.close();
    }

    /// As [`OpenTable::apply`].
    pub(crate) fn apply(
        &mut self,
        target: &Target,
        change: &RowChange<'_, '_>,
        resolver: &mut dyn ConflictResolver,
    ) -> Result<Outcome, ApplyError> {
        target.check(match change {
            RowChange::Insert(..) => Operation::Insert,
            RowChange::Update(..) => Operation::Update,
            RowChange::Delete(..) => Operation::Delete,
        })?;
        // SAFETY: in a transaction; the snapshot is popped and the per-tuple memory reset before return. On an error
        // both are released by the abort.
        unsafe {
            let entered = self.root.enter();
            let outcome = match change {
                RowChange::Insert(new, mode) => self.insert(target, ChangeKind::Insert, new, *mode, resolver),
                RowChange::Update(old, new) => match target.changed_key(*old, new) {
                    Some(old) => self.change_key(target, old, new, resolver),
                    None => {
                        let search = old.unwrap_or((OldKind::Full, new));
                        self.update(target, ChangeKind::Update, search, new, resolver)
                    }
                },
                RowChange::Delete(kind, old) => {
                    self.delete(target, ChangeKind::Delete, (*kind, old), resolver)
                }
            };
            self.root.leave(entered);
            outcome
        }
    }

    /// # Safety
    /// Within [`Self::apply`].
    unsafe fn insert(
        &mut self,
        target: &Target,
        kind: ChangeKind,
        new: &Tuple<'_>,
        mode: InsertMode,
        resolver: &mut dyn ConflictResolver,
    ) -> Result<Outcome, ApplyError> {
        // SAFETY: slots and partitions belong to the open table.
        unsafe {
            self.root.build_row(target, new, false)?;
            let missing_column = self.root.missing_column;
            let leaf_idx = self.route(target)?;
            let slot = self.root.new_row;
            let leaf = &mut self.leaves[leaf_idx];
            let routed = RoutedRow {
                slot,
                column_map: &leaf.column_map,
                missing_column,
            };
            let entered = leaf.table.enter();
            let outcome = leaf
                .table
                .insert(&leaf.target, kind, new, mode, Some(&routed), resolver);
            leaf.table.leave(entered);
            outcome
        }
    }

    /// # Safety
    /// Within [`Self::apply`].
    unsafe fn update(
        &mut self,
        target: &Target,
        kind: ChangeKind,
        search: (OldKind, &Tuple<'_>),
        new: &Tuple<'_>,
        resolver: &mut dyn ConflictResolver,
    ) -> Result<Outcome, ApplyError> {
        // SAFETY: slots and partitions belong to the open table.
        unsafe {
            let change = KeyChange {
                kind,
                search,
                new: Some(new),
            };
            let before = self.root.tombstone_count(target);
            let outcome = match self.locate(target, search.0, search.1)? {
                Some(leaf_idx) => {
                    let slot = self.root.new_row;
                    let leaf = &mut self.leaves[leaf_idx];
                    let routed = RoutedRow {
                        slot,
                        column_map: &leaf.column_map,
                        missing_column: None,
                    };
                    let entered = leaf.table.enter();
                    let outcome = leaf
                        .table
                        .update(&leaf.target, kind, search, new, Some(&routed), resolver);
                    leaf.table.leave(entered);
                    outcome?
                }
                None => {
                    let outcome = self.without_partition(target, change, is_incomplete(new), resolver)?;
                    match outcome {
                        Outcome::Execute(plan) if plan.write == WriteAction::Insert => {
                            UpdateResult::ToInsert(plan)
                        }
                        _ => UpdateResult::Done(outcome),
                    }
                }
            };
            let plan = match outcome {
                UpdateResult::Done(outcome) => return Ok(outcome),
                UpdateResult::ToInsert(plan) => {
                    self.root
                        .build_planned_row(target, &plan, change, new, resolver)?;
                    if let Some(column) = self.root.missing_column {
                        return Err(target.incomplete(column));
                    }
                    plan
                }
                // The old row is deleted, and the new one is in the root's slot.
                UpdateResult::Moves(plan) => plan,
            };
            self.insert_or_park(target, change, &plan, resolver)?;
            let outcome = Outcome::Execute(plan);
            self.check_concurrent_delete(target, before, change, outcome, resolver)?;
            Ok(outcome)
        }
    }

    /// # Safety
    /// Within [`Self::apply`].
    unsafe fn delete(
        &mut self,
        target: &Target,
        kind: ChangeKind,
        search: (OldKind, &Tuple<'_>),
        resolver: &mut dyn ConflictResolver,
    ) -> Result<Outcome, ApplyError> {
        // SAFETY: slots and partitions belong to the open table.
        unsafe {
            match self.locate(target, search.0, search.1)? {
                Some(leaf_idx) => {
                    let leaf = &mut self.leaves[leaf_idx];
                    let entered = leaf.table.enter();
                    let outcome = leaf.table.delete(&leaf.target, kind, search, resolver);
                    leaf.table.leave(entered);
                    outcome
                }
                None => {
                    let change = KeyChange {
                        kind,
                        search,
                        new: None,
                    };
                    self.without_partition(target, change, false, resolver)
                }
            }
        }
    }

    /// As [`OpenTable::change_key`].
    ///
    /// # Safety
    /// Within [`Self::apply`].
    unsafe fn change_key(
        &mut self,
        target: &Target,
        old: (OldKind, &Tuple<'_>),
        new: &Tuple<'_>,
        resolver: &mut dyn ConflictResolver,
    ) -> Result<Outcome, ApplyError> {
        let (away, here) = key_change_halves(old, new);
        // SAFETY: slots and partitions belong to the open table.
        unsafe {
            let before = self.root.tombstone_count(target);
            let (there, taken) = self.find_locked(target, here, resolver)?;
            let (left, leaf_idx) = self.find_locked(target, away, resolver)?;
            let left_if_free = (!there.exists()).then_some(left);
            let (mut new_key, mut old_key) =
                resolve_key_change(resolver, there, left_if_free, is_incomplete(new));
            if let (Outcome::CallResolver(conflict), Some(taken)) = (new_key, taken) {
                self.call_resolver(taken, conflict, here, resolver)?;
                (new_key, old_key) = resolve_key_change(resolver, there, left_if_free, is_incomplete(new));
            }
            let Outcome::Execute(new_key) = new_key else {
                return Ok(new_key);
            };
            if let Some(Outcome::Execute(old_key)) = old_key
                && old_key.write == WriteAction::Delete
                && new_key.write == WriteAction::Insert
                && let Some(leaf_idx) = leaf_idx
            {
                let outcome = self.move_row(target, leaf_idx, (away, old_key), (here, new_key), resolver)?;
                self.check_concurrent_delete(target, before, here, outcome, resolver)?;
                return Ok(outcome);
            }
            let left = self.delete(target, ChangeKind::MoveAway, old, resolver)?;
            if !matches!(left, Outcome::Execute(_)) {
                return Ok(left);
            }
            pg_sys::CommandCounterIncrement();
            self.insert(
                target,
                ChangeKind::MoveHere,
                new,
                InsertMode::LookupFirst,
                resolver,
            )
        }
    }

    /// Gives a row another key, and with it perhaps another partition.
    ///
    /// # Safety
    /// Within [`Self::apply`].
    unsafe fn move_row(
        &mut self,
        target: &Target,
        leaf_idx: usize,
        (away, old_key): (KeyChange<'_, '_, '_>, Plan),
        (here, new_key): (KeyChange<'_, '_, '_>, Plan),
        resolver: &mut dyn ConflictResolver,
    ) -> Result<Outcome, ApplyError> {
        let Some(new) = here.new else {
            return Ok(Outcome::Execute(new_key));
        };
        // SAFETY: slots and partitions belong to the open table.
        unsafe {
            let slot = self.root.new_row;
            let leaf = &mut self.leaves[leaf_idx];
            let entered = leaf.table.enter();
            let outcome = (|| -> Result<bool, ApplyError> {
                let found = leaf
                    .table
                    .find(&leaf.target, away.search.0, away.search.1, true)?;
                leaf.table
                    .report_conflict(&leaf.target, &old_key, found, away, resolver);
                leaf.table
                    .report_conflict(&leaf.target, &new_key, LookupResult::Missing, here, resolver);
                leaf.table.build_row(&leaf.target, new, true)?;
                let stays = pg_sys::ExecPartitionCheck(
                    leaf.table.result,
                    leaf.table.new_row,
                    leaf.table.estate,
                    false,
                );
                if stays {
                    leaf.table
                        .replace(&leaf.target, here, new_key.version, resolver)?;
                    leaf.table
                        .record_metadata(&leaf.target, &new_key, here, resolver)?;
                } else {
                    let routed = RoutedRow {
                        slot,
                        column_map: &leaf.column_map,
                        missing_column: None,
                    };
                    routed.copy_from_partition(leaf.table.new_row);
                    leaf.table.remove();
                }
                leaf.table
                    .record_metadata(&leaf.target, &old_key, away, resolver)?;
                Ok(stays)
            })();
            leaf.table.leave(entered);
            if !outcome? {
                self.insert_or_park(target, here, &new_key, resolver)?;
            }
            Ok(Outcome::Execute(new_key))
        }
    }

    /// Inserts the row in the root's slot into its partition, or parks it, and records its conflict metadata.
    ///
    /// # Safety
    /// Within [`Self::apply`].
    unsafe fn insert_or_park(
        &mut self,
        target: &Target,
        change: KeyChange<'_, '_, '_>,
        plan: &Plan,
        resolver: &mut dyn ConflictResolver,
    ) -> Result<(), ApplyError> {
        // SAFETY: slots and partitions belong to the open table.
        unsafe {
            let leaf_idx = self.route(target)?;
            let slot = self.root.new_row;
            let leaf = &mut self.leaves[leaf_idx];
            leaf.target.check(Operation::Insert)?;
            let routed = RoutedRow {
                slot,
                column_map: &leaf.column_map,
                missing_column: None,
            };
            let entered = leaf.table.enter();
            let nulls = self.root.null_columns.iter();
            let nulls = nulls.filter_map(|number| leaf.column_map[*number as usize - 1]);
            leaf.table.null_columns = nulls.map(|position| position as i16 + 1).collect();
            let put = leaf
                .table
                .insert_routed(&leaf.target, change, plan.version, &routed, resolver)
                .and_then(|()| leaf.table.record_metadata(&leaf.target, plan, change, resolver));
            leaf.table.leave(entered);
            put
        }
    }

    /// As for a plain table, but checks the row's partition, which may have been truncated separately.
    ///
    /// # Safety
    /// Within [`Self::apply`].
    unsafe fn check_concurrent_delete(
        &mut self,
        target: &Target,
        before: u64,
        change: KeyChange<'_, '_, '_>,
        outcome: Outcome,
        resolver: &mut dyn ConflictResolver,
    ) -> Result<(), ApplyError> {
        if !self.root.may_have_been_deleted(target, before, outcome) {
            return Ok(());
        }
        // SAFETY: slots and partitions belong to the open table.
        unsafe {
            let Some(leaf_idx) = self.locate(target, change.search.0, change.search.1)? else {
                return self.root.resolve_again(target, change, resolver);
            };
            let leaf = &mut self.leaves[leaf_idx];
            let entered = leaf.table.enter();
            let result = leaf.table.resolve_again(&leaf.target, change, resolver);
            leaf.table.leave(entered);
            result
        }
    }

    /// Finds and locks the row of a key. Returns the key's state and its partition.
    ///
    /// # Safety
    /// Within [`Self::apply`].
    unsafe fn find_locked(
        &mut self,
        target: &Target,
        change: KeyChange<'_, '_, '_>,
        resolver: &mut dyn ConflictResolver,
    ) -> Result<(LookupResult, Option<usize>), ApplyError> {
        // SAFETY: slots and partitions belong to the open table.
        unsafe {
            let Some(leaf_idx) = self.locate(target, change.search.0, change.search.1)? else {
                let found = self.root.missing(target, change.search, resolver)?;
                return Ok((found, None));
            };
            let leaf = &mut self.leaves[leaf_idx];
            let entered = leaf.table.enter();
            let (kind, row) = change.search;
            let found = match leaf.table.find(&leaf.target, kind, row, true) {
                Ok(found) => leaf
                    .table
                    .with_tombstones(&leaf.target, found, change.search, resolver),
                error => error,
            };
            leaf.table.leave(entered);
            Ok((found?, Some(leaf_idx)))
        }
    }

    /// Like [`OpenTable::call_resolver`], for the row of a key in this partition.
    ///
    /// # Safety
    /// Within [`Self::apply`].
    unsafe fn call_resolver(
        &mut self,
        leaf_idx: usize,
        conflict: ConflictType,
        change: KeyChange<'_, '_, '_>,
        resolver: &mut dyn ConflictResolver,
    ) -> Result<(), ApplyError> {
        // SAFETY: slots and partitions belong to the open table.
        unsafe {
            let leaf = &mut self.leaves[leaf_idx];
            let entered = leaf.table.enter();
            let (kind, row) = change.search;
            let result = match leaf.table.find(&leaf.target, kind, row, true) {
                Ok(found) => leaf
                    .table
                    .call_resolver(&leaf.target, conflict, found, change, resolver),
                Err(error) => Err(error),
            };
            leaf.table.leave(entered);
            result
        }
    }

    /// Applies a change of a key that has no partition and therefore no row. An insert is left to the caller.
    ///
    /// # Safety
    /// Within [`Self::apply`].
    unsafe fn without_partition(
        &mut self,
        target: &Target,
        change: KeyChange<'_, '_, '_>,
        incomplete: bool,
        resolver: &mut dyn ConflictResolver,
    ) -> Result<Outcome, ApplyError> {
        // SAFETY: no row was found, and none is looked at.
        unsafe {
            let found = self.root.missing(target, change.search, resolver)?;
            let outcome = resolver.resolve(change.kind, found, incomplete);
            if let Outcome::Execute(plan) = outcome {
                self.root.report_conflict(target, &plan, found, change, resolver);
                self.root.record_metadata(target, &plan, change, resolver)?;
            }
            Ok(outcome)
        }
    }

    /// The partition that holds, or would hold, the row with this key; None if there is none.
    ///
    /// # Safety
    /// Within [`Self::apply`].
    unsafe fn locate(
        &mut self,
        target: &Target,
        kind: OldKind,
        row: &Tuple<'_>,
    ) -> Result<Option<usize>, ApplyError> {
        // SAFETY: slots and partitions belong to the open table.
        unsafe {
            let is_whole = target.is_mirrored && matches!(target.key, LookupKey::Full);
            if is_whole || matches!(target.key, LookupKey::Index { .. }) {
                self.root.fill_key(target, kind, row)?;
                return match self.find_partition() {
                    Some(oid) => self.leaf(target, oid).map(Some),
                    None => Ok(None),
                };
            }
            let mut searchable = false;
            for oid in self.all_leaves(target) {
                let leaf_idx = self.leaf(target, oid)?;
                let leaf = &mut self.leaves[leaf_idx];
                if matches!(leaf.target.key, LookupKey::None) {
                    continue;
                }
                searchable = true;
                let entered = leaf.table.enter();
                // Lock the row, so that it cannot move to another partition before the next lookup.
                let found = leaf.table.find(&leaf.target, kind, row, true);
                leaf.table.leave(entered);
                if found?.exists() {
                    return Ok(Some(leaf_idx));
                }
            }
            if searchable {
                Ok(None)
            } else {
                Err(target.no_key())
            }
        }
    }

    /// The partition for the row in the root's slot; raises where there is none.
    ///
    /// # Safety
    /// Within [`Self::apply`].
    unsafe fn route(&mut self, target: &Target) -> Result<usize, ApplyError> {
        // SAFETY: the routing belongs to this table.
        let oid = unsafe { self.partition_of_slot() };
        self.leaf(target, oid)
    }

    /// As [`Self::route`], but None where there is no partition.
    ///
    /// # Safety
    /// Within [`Self::apply`].
    unsafe fn find_partition(&mut self) -> Option<pg_sys::Oid> {
        let table = AssertUnwindSafe(&*self);
        // SAFETY: the error that is caught is raised before anything is opened or locked, so that there is nothing to
        // give back; the memory context is the one of the caller again.
        unsafe {
            let memory = pg_sys::CurrentMemoryContext;
            let found = PgTryBuilder::new(AssertUnwindSafe(|| Some(table.partition_of_slot())))
                .catch_when(PgSqlErrorCode::ERRCODE_CHECK_VIOLATION, |_| None)
                .execute();
            pg_sys::MemoryContextSwitchTo(memory);
            found
        }
    }

    /// # Safety
    /// Within [`Self::apply`], with a row in the root's slot.
    unsafe fn partition_of_slot(&self) -> pg_sys::Oid {
        // SAFETY: state and routing were set up together; what it opens is kept in the query's memory.
        unsafe {
            let root = &self.root;
            let result = pg_sys::ffi::pg_guard_ffi_boundary(|| {
                ExecFindPartition(self.state, root.result, self.routing, root.new_row, root.estate)
            });
            (*(*result).ri_RelationDesc).rd_id
        }
    }

    /// A partition, opened.
    fn leaf(&mut self, target: &Target, oid: pg_sys::Oid) -> Result<usize, ApplyError> {
        if let Some(leaf_idx) = self.opened.get(&oid) {
            return Ok(*leaf_idx);
        }
        let leaf_target = target.partition(oid)?;
        // SAFETY: what is opened lives in the memory of the table above, which is closed after its partitions.
        let mut table = unsafe {
            let previous = pg_sys::MemoryContextSwitchTo((*self.root.estate).es_query_cxt);
            let table = OpenTable::open(&leaf_target, false);
            pg_sys::MemoryContextSwitchTo(previous);
            table?
        };
        table.rules.clone_from(&self.root.rules);
        // SAFETY: both relations are open.
        let column_map = unsafe {
            let (above, below) = ((*self.root.relation).rd_att, (*table.relation).rd_att);
            (0..(*above).natts as usize)
                .map(|index| {
                    let attribute = compat::attribute(above, index);
                    if attribute.attisdropped {
                        return None;
                    }
                    let name = core::ffi::CStr::from_ptr(attribute.attname.data.as_ptr());
                    (0..(*below).natts as usize).find(|position| {
                        let other = compat::attribute(below, *position);
                        !other.attisdropped && core::ffi::CStr::from_ptr(other.attname.data.as_ptr()) == name
                    })
                })
                .collect()
        };
        self.opened.insert(oid, self.leaves.len());
        self.leaves.push(Leaf {
            target: leaf_target,
            table,
            column_map,
        });
        Ok(self.leaves.len() - 1)
    }

    /// All partitions that hold rows here.
    fn all_leaves(&mut self, target: &Target) -> Vec<pg_sys::Oid> {
        self.all
            .get_or_insert_with(|| leaf_partitions(target.oid))
            .clone()
    }
}

/// The partitions of a table, without those that are partitioned themselves, locked for changes.
fn leaf_partitions(root: pg_sys::Oid) -> Vec<pg_sys::Oid> {
    inheritors(root, pg_sys::RowExclusiveLock as i32)
        .into_iter()
        // SAFETY: a look-up of an existing relation.
        .filter(|oid| unsafe { pg_sys::get_rel_relkind(*oid) as u8 } == pg_sys::RELKIND_RELATION)
        .collect()
}

/// A table and everything below it, locked.
pub(crate) fn inheritors(root: pg_sys::Oid, lock: pg_sys::LOCKMODE) -> Vec<pg_sys::Oid> {
    // SAFETY: in a transaction; the list holds oids.
    unsafe {
        let list =
            pg_sys::ffi::pg_guard_ffi_boundary(|| find_all_inheritors(root, lock, core::ptr::null_mut()));
        let count = if list.is_null() { 0 } else { (*list).length };
        (0..count)
            .map(|position| pg_sys::list_nth_oid(list, position))
            .collect()
    }
}
