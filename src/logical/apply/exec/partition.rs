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

use pg_ha_replication::conflict::{ChangeKind, Outcome, Plan, WriteAction};
use pg_ha_replication::protocol::codec::{InsertRun, OldKind, Tuple};
use pgrx::pg_sys;
use pgrx::{PgSqlErrorCode, PgTryBuilder};

use super::applying::Applying;
use super::batch::{self, Batch};
use super::change::{key_change_halves, resolve_key_change};
use super::referrers::{self, Fate};
use super::table::{InsertMode, KeyChange, OpenTable, RowChange, UpdateResult, is_incomplete};
use super::target::{LookupKey, Target};
use super::{ApplyError, ConflictResolver, LookupResult};
use crate::pg::compat;
use crate::pg::relation::inheritors;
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
}

/// A partitioned table, opened for the current transaction; released as an [`OpenTable`] is.
pub(crate) struct PartitionedTable {
    /// The partitioned table itself; rows are built here for routing.
    root: OpenTable,
    partitions: Partitions,
}

struct Partitions {
    state: *mut pg_sys::ModifyTableState,
    routing: *mut pg_sys::PartitionTupleRouting,
    leaves: Vec<Leaf>,
    /// Each open partition's index in `leaves`.
    opened: HashMap<pg_sys::Oid, usize>,
    /// All partitions that hold rows, once they had to be searched.
    all: Option<Vec<pg_sys::Oid>>,
}

/// A partitioned table for the length of one change.
struct Routing<'r, 't> {
    root: &'r mut Applying<'t>,
    partitions: &'r mut Partitions,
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
        // Loading a partition key may run functions, which need a snapshot.
        let scope = target.apply_user.enter();
        // SAFETY: as apply_handle_tuple_routing of PostgreSQL's own worker: a node without a plan.
        unsafe {
            let previous = pg_sys::MemoryContextSwitchTo((*root.estate).es_query_cxt);
            let state: *mut pg_sys::ModifyTableState =
                pg_sys::palloc0(core::mem::size_of::<pg_sys::ModifyTableState>()).cast();
            (*state).ps.type_ = pg_sys::NodeTag::T_ModifyTableState;
            (*state).ps.state = root.estate;
            (*state).operation = pg_sys::CmdType::CMD_INSERT;
            (*state).resultRelInfo = root.result;
            pg_sys::PushActiveSnapshot(pg_sys::GetTransactionSnapshot());
            let routing = pg_sys::ffi::pg_guard_ffi_boundary(|| {
                ExecSetupPartitionTupleRouting(root.estate, root.relation)
            });
            pg_sys::PopActiveSnapshot();
            pg_sys::MemoryContextSwitchTo(previous);
            scope.leave();
            let partitions = Partitions {
                state,
                routing,
                leaves: Vec::new(),
                opened: HashMap::new(),
                all: None,
            };
            Ok(PartitionedTable { root, partitions })
        }
    }

    /// Closes everything; the locks stay until the end of the transaction.
    pub(crate) fn close(self) {
        for leaf in self.partitions.leaves {
            leaf.table.close();
        }
        // SAFETY: set up by `open`, used up here.
        unsafe {
            pg_sys::ffi::pg_guard_ffi_boundary(|| {
                ExecCleanupTupleRouting(self.partitions.state, self.partitions.routing)
            });
        }
        self.root.close();
        referrers::run(referrers::pending(), None);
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
        let partitions = &mut self.partitions;
        self.root.applying(target, |root| {
            let mut table = Routing { root, partitions };
            match change {
                RowChange::Insert(new, mode) => table.insert(ChangeKind::Insert, new, *mode, resolver),
                RowChange::Update(old, new) => match target.changed_key(*old, new) {
                    Some(old) => table.change_key(old, new, resolver),
                    None => table.update(old.unwrap_or((OldKind::Full, new)), new, resolver),
                },
                RowChange::Delete(kind, old) => table.delete(ChangeKind::Delete, (*kind, old), resolver),
            }
        })
    }

    /// As [`super::OpenTarget::insert_batch`], for the first rows that belong to one partition.
    pub(super) fn insert_batch(
        &mut self,
        target: &Target,
        batch: &mut Batch<'_, '_>,
        resolver: &mut dyn ConflictResolver,
    ) -> Result<usize, ApplyError> {
        target.check(Operation::Insert)?;
        let partitions = &mut self.partitions;
        self.root.applying(target, |root| {
            let mut table = Routing { root, partitions };
            let mut partition = None;
            let mut count = 0;
            for row in batch.each() {
                table.root.build_row(row, false)?;
                if table.root.missing_column.is_some() {
                    break;
                }
                let oid = table.partition_of_slot();
                if *partition.get_or_insert(oid) != oid {
                    break;
                }
                count += 1;
            }
            let Some(partition) = partition.filter(|_| count >= InsertRun::MIN_ROWS) else {
                return Ok(0);
            };
            batch.rows = &batch.rows[..count];
            let leaf_idx = table.leaf(partition)?;
            table.in_leaf(leaf_idx, |leaf, _| batch::insert(leaf, batch, resolver))
        })
    }
}

impl Routing<'_, '_> {
    /// Runs a step of the change on a partition. The step also gets the root's slot.
    fn in_leaf<T>(&mut self, leaf_idx: usize, step: impl FnOnce(&mut Applying<'_>, RoutedRow<'_>) -> T) -> T {
        let leaf = &mut self.partitions.leaves[leaf_idx];
        let routed = RoutedRow {
            slot: self.root.new_row,
            column_map: &leaf.column_map,
            missing_column: None,
        };
        leaf.table.applying(&leaf.target, |table| step(table, routed))
    }

    fn insert(
        &mut self,
        kind: ChangeKind,
        new: &Tuple<'_>,
        mode: InsertMode,
        resolver: &mut dyn ConflictResolver,
    ) -> Result<Outcome, ApplyError> {
        self.root.build_row(new, false)?;
        let missing_column = self.root.missing_column;
        let leaf_idx = self.route()?;
        referrers::note_insert(self.partitions.leaves[leaf_idx].target.oid);
        self.in_leaf(leaf_idx, |leaf, routed| {
            let routed = RoutedRow {
                missing_column,
                ..routed
            };
            leaf.insert(kind, new, mode, Some(&routed), resolver)
        })
    }

    fn update(
        &mut self,
        search: (OldKind, &Tuple<'_>),
        new: &Tuple<'_>,
        resolver: &mut dyn ConflictResolver,
    ) -> Result<Outcome, ApplyError> {
        let kind = ChangeKind::Update;
        let change = KeyChange {
            kind,
            search,
            new: Some(new),
        };
        let before = self.root.tombstone_count();
        let outcome = match self.locate(search)? {
            Some(leaf_idx) => self.in_leaf(leaf_idx, |leaf, routed| {
                leaf.update(kind, search, new, Some(&routed), resolver)
            })?,
            None => match self.without_partition(change, is_incomplete(new), resolver)? {
                Outcome::Execute(plan) if plan.write == WriteAction::Insert => UpdateResult::ToInsert(plan),
                outcome => UpdateResult::Done(outcome),
            },
        };
        let plan = match outcome {
            UpdateResult::Done(outcome) => return Ok(outcome),
            UpdateResult::ToInsert(plan) => {
                self.root.build_planned_row(&plan, change, new, resolver)?;
                if let Some(column) = self.root.missing_column {
                    return Err(self.root.target.incomplete(column));
                }
                plan
            }
            // The old row is deleted, and the new one is in the root's slot.
            UpdateResult::Moves(plan) => plan,
        };
        self.insert_or_park(change, &plan, resolver)?;
        let outcome = Outcome::Execute(plan);
        self.check_concurrent_delete(before, change, outcome, resolver)?;
        Ok(outcome)
    }

    fn delete(
        &mut self,
        kind: ChangeKind,
        search: (OldKind, &Tuple<'_>),
        resolver: &mut dyn ConflictResolver,
    ) -> Result<Outcome, ApplyError> {
        match self.locate(search)? {
            Some(leaf_idx) => self.in_leaf(leaf_idx, |leaf, _| leaf.delete(kind, search, resolver)),
            None => self.without_partition(
                KeyChange {
                    kind,
                    search,
                    new: None,
                },
                false,
                resolver,
            ),
        }
    }

    /// As [`Applying::change_key`].
    fn change_key(
        &mut self,
        old: (OldKind, &Tuple<'_>),
        new: &Tuple<'_>,
        resolver: &mut dyn ConflictResolver,
    ) -> Result<Outcome, ApplyError> {
        let (away, here) = key_change_halves(old, new);
        let before = self.root.tombstone_count();
        let (there, taken) = self.find_locked(here, resolver)?;
        let (left, leaf_idx) = self.find_locked(away, resolver)?;
        let left_if_free = (!there.exists()).then_some(left);
        let (mut new_key, mut old_key) =
            resolve_key_change(resolver, there, left_if_free, is_incomplete(new));
        if let (Outcome::CallResolver(conflict), Some(taken)) = (new_key, taken) {
            self.in_leaf(taken, |leaf, _| {
                let found = leaf.find(here.search.0, here.search.1, true)?;
                leaf.call_resolver(conflict, found, here, resolver)
            })?;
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
            let outcome = self.move_row(leaf_idx, (away, old_key), (here, new_key), resolver)?;
            self.check_concurrent_delete(before, here, outcome, resolver)?;
            return Ok(outcome);
        }
        let left = self.delete(ChangeKind::MoveAway, old, resolver)?;
        if !matches!(left, Outcome::Execute(_)) {
            return Ok(left);
        }
        // SAFETY: in the transaction of the change.
        unsafe { pg_sys::CommandCounterIncrement() };
        self.insert(ChangeKind::MoveHere, new, InsertMode::LookupFirst, resolver)
    }

    /// Gives a row another key, and with it perhaps another partition.
    fn move_row(
        &mut self,
        leaf_idx: usize,
        (away, old_key): (KeyChange<'_, '_, '_>, Plan),
        (here, new_key): (KeyChange<'_, '_, '_>, Plan),
        resolver: &mut dyn ConflictResolver,
    ) -> Result<Outcome, ApplyError> {
        let Some(new) = here.new else {
            return Ok(Outcome::Execute(new_key));
        };
        let stays = self.in_leaf(leaf_idx, |leaf, routed| -> Result<bool, ApplyError> {
            let found = leaf.find(away.search.0, away.search.1, true)?;
            leaf.report_conflict(&old_key, found, away, resolver);
            leaf.report_conflict(&new_key, LookupResult::Missing, here, resolver);
            leaf.build_row(new, true)?;
            let stays = leaf.fits_partition();
            if stays {
                leaf.replace(here, new_key.version, resolver)?;
                leaf.record_metadata(&new_key, here, resolver)?;
            } else {
                leaf.note_for_referrers(Fate::Updated(()));
                routed.copy_from_partition(leaf);
                leaf.remove();
            }
            leaf.record_metadata(&old_key, away, resolver)?;
            Ok(stays)
        })?;
        if !stays {
            self.insert_or_park(here, &new_key, resolver)?;
        }
        Ok(Outcome::Execute(new_key))
    }

    /// Inserts the row in the root's slot into its partition, or parks it, and records its conflict metadata.
    fn insert_or_park(
        &mut self,
        change: KeyChange<'_, '_, '_>,
        plan: &Plan,
        resolver: &mut dyn ConflictResolver,
    ) -> Result<(), ApplyError> {
        let leaf_idx = self.route()?;
        let leaf = &self.partitions.leaves[leaf_idx];
        leaf.target.check(Operation::Insert)?;
        let nulls = self.root.null_columns.iter();
        let nulls = nulls.filter_map(|number| leaf.column_map[*number as usize - 1]);
        let nulls = nulls.map(|position| position as i16 + 1).collect();
        self.in_leaf(leaf_idx, |leaf, routed| {
            leaf.null_columns = nulls;
            routed.copy_to_partition(leaf);
            leaf.insert_or_park(change, plan.version, resolver)?;
            leaf.record_metadata(plan, change, resolver)
        })
    }

    /// As for a plain table, but checks the row's partition, which may have been truncated separately.
    fn check_concurrent_delete(
        &mut self,
        before: u64,
        change: KeyChange<'_, '_, '_>,
        outcome: Outcome,
        resolver: &mut dyn ConflictResolver,
    ) -> Result<(), ApplyError> {
        if !self.root.may_have_been_deleted(before, outcome) {
            return Ok(());
        }
        match self.locate(change.search)? {
            Some(leaf_idx) => self.in_leaf(leaf_idx, |leaf, _| leaf.resolve_again(change, resolver)),
            None => self.root.resolve_again(change, resolver),
        }
    }

    /// Finds and locks the row of a key. Returns the key's state and its partition.
    fn find_locked(
        &mut self,
        change: KeyChange<'_, '_, '_>,
        resolver: &mut dyn ConflictResolver,
    ) -> Result<(LookupResult, Option<usize>), ApplyError> {
        let Some(leaf_idx) = self.locate(change.search)? else {
            return Ok((self.root.missing(change.search, resolver)?, None));
        };
        let found = self.in_leaf(leaf_idx, |leaf, _| {
            let found = leaf.find(change.search.0, change.search.1, true)?;
            leaf.with_tombstones(found, change.search, resolver)
        })?;
        Ok((found, Some(leaf_idx)))
    }

    /// Applies a change of a key that has no partition and therefore no row. An insert is left to the caller.
    fn without_partition(
        &mut self,
        change: KeyChange<'_, '_, '_>,
        incomplete: bool,
        resolver: &mut dyn ConflictResolver,
    ) -> Result<Outcome, ApplyError> {
        let found = self.root.missing(change.search, resolver)?;
        let outcome = resolver.resolve(change.kind, found, incomplete);
        if let Outcome::Execute(plan) = outcome {
            self.root.report_conflict(&plan, found, change, resolver);
            self.root.record_metadata(&plan, change, resolver)?;
        }
        Ok(outcome)
    }

    /// The partition that holds, or would hold, the row with this key; None if there is none.
    fn locate(&mut self, (kind, row): (OldKind, &Tuple<'_>)) -> Result<Option<usize>, ApplyError> {
        let target = self.root.target;
        let is_whole = target.is_mirrored && matches!(target.key, LookupKey::Full);
        if is_whole || matches!(target.key, LookupKey::Index { .. }) {
            self.root.fill_key(kind, row)?;
            return self.find_partition().map(|oid| self.leaf(oid)).transpose();
        }
        let mut searchable = false;
        let all = self
            .partitions
            .all
            .get_or_insert_with(|| leaf_partitions(target.oid));
        for oid in all.clone() {
            let leaf_idx = self.leaf(oid)?;
            if matches!(self.partitions.leaves[leaf_idx].target.key, LookupKey::None) {
                continue;
            }
            searchable = true;
            // Lock the row, so that it cannot move to another partition before the next lookup.
            if self
                .in_leaf(leaf_idx, |leaf, _| leaf.find(kind, row, true))?
                .exists()
            {
                return Ok(Some(leaf_idx));
            }
        }
        if searchable {
            Ok(None)
        } else {
            Err(target.no_key())
        }
    }

    /// The partition for the row in the root's slot; raises where there is none.
    fn route(&mut self) -> Result<usize, ApplyError> {
        self.leaf(self.partition_of_slot())
    }

    /// As [`Self::route`], but None where there is no partition.
    fn find_partition(&self) -> Option<pg_sys::Oid> {
        // SAFETY: the error that is caught is raised before anything is opened or locked, so that there is nothing to
        // give back; the memory context is the one of the caller again.
        unsafe {
            let memory = pg_sys::CurrentMemoryContext;
            let found = PgTryBuilder::new(AssertUnwindSafe(|| Some(self.partition_of_slot())))
                .catch_when(PgSqlErrorCode::ERRCODE_CHECK_VIOLATION, |_| None)
                .execute();
            pg_sys::MemoryContextSwitchTo(memory);
            found
        }
    }

    fn partition_of_slot(&self) -> pg_sys::Oid {
        let (root, row, Partitions { state, routing, .. }) =
            (&*self.root, self.root.built_row(), &*self.partitions);
        // SAFETY: state and routing were set up together; what it opens is kept in the query's memory.
        unsafe {
            let result = pg_sys::ffi::pg_guard_ffi_boundary(|| {
                ExecFindPartition(*state, root.result, *routing, row, root.estate)
            });
            (*(*result).ri_RelationDesc).rd_id
        }
    }

    /// A partition, opened.
    fn leaf(&mut self, oid: pg_sys::Oid) -> Result<usize, ApplyError> {
        if let Some(leaf_idx) = self.partitions.opened.get(&oid) {
            return Ok(*leaf_idx);
        }
        let leaf_target = self.root.target.partition(oid)?;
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
        self.partitions.opened.insert(oid, self.partitions.leaves.len());
        self.partitions.leaves.push(Leaf {
            target: leaf_target,
            table,
            column_map,
        });
        Ok(self.partitions.leaves.len() - 1)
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
