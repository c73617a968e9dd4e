//! Partitioned targets: tuple routing, and row movement between partitions.
//!
//! Every partition is a target of its own, with its own columns, indexes and triggers. The server's tuple routing
//! chooses the partition of a new row. A usable unique index includes the partition key, so a row's key also determines
//! its partition. Without such an index, the partitions are searched in turn.
#![allow(unsafe_code)]

pub(crate) mod tuple_map;

use std::collections::HashMap;
use std::panic::AssertUnwindSafe;
use std::rc::Rc;

use pg_ha_replication::conflict::types::ConflictType;
use pg_ha_replication::conflict::{Kind, Outcome, Plan, Write};
use pg_ha_replication::protocol::codec::{OldKind, Tuple};
use pgrx::pg_sys;
use pgrx::{PgSqlErrorCode, PgTryBuilder};

use super::change::{judge_move, moves};
use super::table::{KeyChange, Look, OpenTable, RowChange, Updated, is_incomplete};
use super::target::{Key, Target};
use super::{ApplyError, Found, Judge};
use crate::pg::compat;
use crate::pg::run_as::Operation;
use tuple_map::Routed;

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
    places: Vec<Option<usize>>,
}

impl PartitionedTable {
    /// Opens the table in the current transaction. Partitions are opened on demand.
    ///
    /// # Errors
    /// As [`OpenTable::open`].
    pub(crate) fn open(target: &Target) -> Result<PartitionedTable, ApplyError> {
        let root = OpenTable::open(target, true)?;
        // Partition keys may be computed by functions.
        let acting = target.actor.begin();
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
            acting.end();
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
        judge: &mut dyn Judge,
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
                RowChange::Insert(new, look) => self.insert(target, Kind::Insert, new, *look, judge),
                RowChange::Update(old, new) => match target.leaves_key(*old, new) {
                    Some(old) => self.change_key(target, old, new, judge),
                    None => {
                        let search = old.unwrap_or((OldKind::Full, new));
                        self.update(target, Kind::Update, search, new, judge)
                    }
                },
                RowChange::Delete(kind, old) => self.delete(target, Kind::Delete, (*kind, old), judge),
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
        kind: Kind,
        new: &Tuple<'_>,
        look: Look,
        judge: &mut dyn Judge,
    ) -> Result<Outcome, ApplyError> {
        // SAFETY: slots and partitions belong to the open table.
        unsafe {
            self.root.compose(target, new, false)?;
            let lacks = self.root.lacks;
            let place = self.route(target)?;
            let slot = self.root.new_row;
            let leaf = &mut self.leaves[place];
            let routed = Routed {
                slot,
                places: &leaf.places,
                lacks,
            };
            let entered = leaf.table.enter();
            let outcome = leaf
                .table
                .insert(&leaf.target, kind, new, look, Some(&routed), judge);
            leaf.table.leave(entered);
            outcome
        }
    }

    /// # Safety
    /// Within [`Self::apply`].
    unsafe fn update(
        &mut self,
        target: &Target,
        kind: Kind,
        search: (OldKind, &Tuple<'_>),
        new: &Tuple<'_>,
        judge: &mut dyn Judge,
    ) -> Result<Outcome, ApplyError> {
        // SAFETY: slots and partitions belong to the open table.
        unsafe {
            let change = KeyChange {
                kind,
                search,
                new: Some(new),
            };
            let before = self.root.deaths(target);
            let outcome = match self.locate(target, search.0, search.1)? {
                Some(place) => {
                    let slot = self.root.new_row;
                    let leaf = &mut self.leaves[place];
                    let routed = Routed {
                        slot,
                        places: &leaf.places,
                        lacks: None,
                    };
                    let entered = leaf.table.enter();
                    let outcome = leaf
                        .table
                        .update(&leaf.target, kind, search, new, Some(&routed), judge);
                    leaf.table.leave(entered);
                    outcome?
                }
                None => {
                    let outcome = self.without_partition(target, change, is_incomplete(new), judge)?;
                    match outcome {
                        Outcome::Do(plan) if plan.write == Write::Insert => Updated::ToInsert(plan),
                        _ => Updated::Done(outcome),
                    }
                }
            };
            let plan = match outcome {
                Updated::Done(outcome) => return Ok(outcome),
                Updated::ToInsert(plan) => {
                    self.root.compose_plan(target, &plan, change, new, judge)?;
                    if let Some(column) = self.root.lacks {
                        return Err(target.incomplete(column));
                    }
                    plan
                }
                // The old row is deleted, and the new one is in the root's slot.
                Updated::Moves(plan) => plan,
            };
            self.put(target, change, &plan, judge)?;
            let outcome = Outcome::Do(plan);
            self.nothing_died(target, before, change, outcome, judge)?;
            Ok(outcome)
        }
    }

    /// # Safety
    /// Within [`Self::apply`].
    unsafe fn delete(
        &mut self,
        target: &Target,
        kind: Kind,
        search: (OldKind, &Tuple<'_>),
        judge: &mut dyn Judge,
    ) -> Result<Outcome, ApplyError> {
        // SAFETY: slots and partitions belong to the open table.
        unsafe {
            match self.locate(target, search.0, search.1)? {
                Some(place) => {
                    let leaf = &mut self.leaves[place];
                    let entered = leaf.table.enter();
                    let outcome = leaf.table.delete(&leaf.target, kind, search, judge);
                    leaf.table.leave(entered);
                    outcome
                }
                None => {
                    let change = KeyChange {
                        kind,
                        search,
                        new: None,
                    };
                    self.without_partition(target, change, false, judge)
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
        judge: &mut dyn Judge,
    ) -> Result<Outcome, ApplyError> {
        let (away, here) = moves(old, new);
        // SAFETY: slots and partitions belong to the open table.
        unsafe {
            let before = self.root.deaths(target);
            let (there, taken) = self.look(target, here, judge)?;
            let (left, place) = self.look(target, away, judge)?;
            let left_if_free = (!there.stands()).then_some(left);
            let (mut arrives, mut leaves) = judge_move(judge, there, left_if_free, is_incomplete(new));
            if let (Outcome::Ask(conflict), Some(taken)) = (arrives, taken) {
                self.ask(taken, conflict, here, judge)?;
                (arrives, leaves) = judge_move(judge, there, left_if_free, is_incomplete(new));
            }
            let Outcome::Do(arrives) = arrives else {
                return Ok(arrives);
            };
            if let Some(Outcome::Do(leaves)) = leaves
                && leaves.write == Write::Delete
                && arrives.write == Write::Insert
                && let Some(place) = place
            {
                let outcome = self.take_along(target, place, (away, leaves), (here, arrives), judge)?;
                self.nothing_died(target, before, here, outcome, judge)?;
                return Ok(outcome);
            }
            let left = self.delete(target, Kind::MoveAway, old, judge)?;
            if !matches!(left, Outcome::Do(_)) {
                return Ok(left);
            }
            pg_sys::CommandCounterIncrement();
            self.insert(target, Kind::MoveHere, new, Look::First, judge)
        }
    }

    /// Gives a row another key, and with it perhaps another partition.
    ///
    /// # Safety
    /// Within [`Self::apply`].
    unsafe fn take_along(
        &mut self,
        target: &Target,
        place: usize,
        (away, leaves): (KeyChange<'_, '_, '_>, Plan),
        (here, arrives): (KeyChange<'_, '_, '_>, Plan),
        judge: &mut dyn Judge,
    ) -> Result<Outcome, ApplyError> {
        let Some(new) = here.new else {
            return Ok(Outcome::Do(arrives));
        };
        // SAFETY: slots and partitions belong to the open table.
        unsafe {
            let slot = self.root.new_row;
            let leaf = &mut self.leaves[place];
            let entered = leaf.table.enter();
            let outcome = (|| -> Result<bool, ApplyError> {
                let found = leaf
                    .table
                    .find(&leaf.target, away.search.0, away.search.1, true)?;
                leaf.table.tell(&leaf.target, &leaves, found, away, judge);
                leaf.table
                    .tell(&leaf.target, &arrives, Found::Missing, here, judge);
                leaf.table.compose(&leaf.target, new, true)?;
                let stays = pg_sys::ExecPartitionCheck(
                    leaf.table.result,
                    leaf.table.new_row,
                    leaf.table.estate,
                    false,
                );
                if stays {
                    leaf.table.replace(&leaf.target, here, arrives.version, judge)?;
                    leaf.table.remember(&leaf.target, &arrives, here, judge)?;
                } else {
                    let routed = Routed {
                        slot,
                        places: &leaf.places,
                        lacks: None,
                    };
                    routed.take(leaf.table.new_row);
                    leaf.table.remove();
                }
                leaf.table.remember(&leaf.target, &leaves, away, judge)?;
                Ok(stays)
            })();
            leaf.table.leave(entered);
            if !outcome? {
                self.put(target, here, &arrives, judge)?;
            }
            Ok(Outcome::Do(arrives))
        }
    }

    /// Inserts the row in the root's slot into its partition, or parks it, and records its conflict metadata.
    ///
    /// # Safety
    /// Within [`Self::apply`].
    unsafe fn put(
        &mut self,
        target: &Target,
        change: KeyChange<'_, '_, '_>,
        plan: &Plan,
        judge: &mut dyn Judge,
    ) -> Result<(), ApplyError> {
        // SAFETY: slots and partitions belong to the open table.
        unsafe {
            let place = self.route(target)?;
            let slot = self.root.new_row;
            let leaf = &mut self.leaves[place];
            leaf.target.check(Operation::Insert)?;
            let routed = Routed {
                slot,
                places: &leaf.places,
                lacks: None,
            };
            let entered = leaf.table.enter();
            let nulls = self.root.null_columns.iter();
            let nulls = nulls.filter_map(|number| leaf.places[*number as usize - 1]);
            leaf.table.null_columns = nulls.map(|place| place as i16 + 1).collect();
            let put = leaf
                .table
                .put_routed(&leaf.target, change, plan.version, &routed, judge)
                .and_then(|()| leaf.table.remember(&leaf.target, plan, change, judge));
            leaf.table.leave(entered);
            put
        }
    }

    /// As for a plain table, but checks the row's partition, which may have been truncated separately.
    ///
    /// # Safety
    /// Within [`Self::apply`].
    unsafe fn nothing_died(
        &mut self,
        target: &Target,
        before: u64,
        change: KeyChange<'_, '_, '_>,
        outcome: Outcome,
        judge: &mut dyn Judge,
    ) -> Result<(), ApplyError> {
        if !self.root.may_have_died(target, before, outcome) {
            return Ok(());
        }
        // SAFETY: slots and partitions belong to the open table.
        unsafe {
            let Some(place) = self.locate(target, change.search.0, change.search.1)? else {
                return self.root.judge_again(target, change, judge);
            };
            let leaf = &mut self.leaves[place];
            let entered = leaf.table.enter();
            let judged = leaf.table.judge_again(&leaf.target, change, judge);
            leaf.table.leave(entered);
            judged
        }
    }

    /// Finds and locks the row of a key. Returns the key's state and its partition.
    ///
    /// # Safety
    /// Within [`Self::apply`].
    unsafe fn look(
        &mut self,
        target: &Target,
        change: KeyChange<'_, '_, '_>,
        judge: &mut dyn Judge,
    ) -> Result<(Found, Option<usize>), ApplyError> {
        // SAFETY: slots and partitions belong to the open table.
        unsafe {
            let Some(place) = self.locate(target, change.search.0, change.search.1)? else {
                let found = self.root.missing(target, change.search, judge)?;
                return Ok((found, None));
            };
            let leaf = &mut self.leaves[place];
            let entered = leaf.table.enter();
            let (kind, row) = change.search;
            let found = match leaf.table.find(&leaf.target, kind, row, true) {
                Ok(found) => leaf.table.remembered(&leaf.target, found, change.search, judge),
                error => error,
            };
            leaf.table.leave(entered);
            Ok((found?, Some(place)))
        }
    }

    /// Like [`OpenTable::call_resolver`], for the row of a key in this partition.
    ///
    /// # Safety
    /// Within [`Self::apply`].
    unsafe fn ask(
        &mut self,
        place: usize,
        conflict: ConflictType,
        change: KeyChange<'_, '_, '_>,
        judge: &mut dyn Judge,
    ) -> Result<(), ApplyError> {
        // SAFETY: slots and partitions belong to the open table.
        unsafe {
            let leaf = &mut self.leaves[place];
            let entered = leaf.table.enter();
            let (kind, row) = change.search;
            let asked = match leaf.table.find(&leaf.target, kind, row, true) {
                Ok(found) => leaf.table.ask(&leaf.target, conflict, found, change, judge),
                Err(error) => Err(error),
            };
            leaf.table.leave(entered);
            asked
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
        judge: &mut dyn Judge,
    ) -> Result<Outcome, ApplyError> {
        // SAFETY: no row was found, and none is looked at.
        unsafe {
            let found = self.root.missing(target, change.search, judge)?;
            let outcome = judge.judge(change.kind, found, incomplete);
            if let Outcome::Do(plan) = outcome {
                self.root.tell(target, &plan, found, change, judge);
                self.root.remember(target, &plan, change, judge)?;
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
            if matches!(target.key, Key::Index { .. }) {
                self.root.fill_key(target, kind, row)?;
                return match self.find_partition() {
                    Some(oid) => self.leaf(target, oid).map(Some),
                    None => Ok(None),
                };
            }
            let mut searchable = false;
            for oid in self.all_leaves(target) {
                let place = self.leaf(target, oid)?;
                let leaf = &mut self.leaves[place];
                if matches!(leaf.target.key, Key::None) {
                    continue;
                }
                searchable = true;
                let entered = leaf.table.enter();
                // Lock the row, so that it cannot move to another partition before the next lookup.
                let found = leaf.table.find(&leaf.target, kind, row, true);
                leaf.table.leave(entered);
                if found?.stands() {
                    return Ok(Some(place));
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
        if let Some(place) = self.opened.get(&oid) {
            return Ok(*place);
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
        let places = unsafe {
            let (above, below) = ((*self.root.relation).rd_att, (*table.relation).rd_att);
            (0..(*above).natts as usize)
                .map(|index| {
                    let attribute = compat::attribute(above, index);
                    if attribute.attisdropped {
                        return None;
                    }
                    let name = core::ffi::CStr::from_ptr(attribute.attname.data.as_ptr());
                    (0..(*below).natts as usize).find(|place| {
                        let other = compat::attribute(below, *place);
                        !other.attisdropped && core::ffi::CStr::from_ptr(other.attname.data.as_ptr()) == name
                    })
                })
                .collect()
        };
        self.opened.insert(oid, self.leaves.len());
        self.leaves.push(Leaf {
            target: leaf_target,
            table,
            places,
        });
        Ok(self.leaves.len() - 1)
    }

    /// All partitions that hold rows here.
    fn all_leaves(&mut self, target: &Target) -> Vec<pg_sys::Oid> {
        self.all.get_or_insert_with(|| leaves(target.oid)).clone()
    }
}

/// The partitions of a table, without those that are partitioned themselves, locked for changes.
fn leaves(root: pg_sys::Oid) -> Vec<pg_sys::Oid> {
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
            .map(|place| pg_sys::list_nth_oid(list, place))
            .collect()
    }
}
