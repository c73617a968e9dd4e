//! `OpenTable`: a target opened for the current transaction, with its executor state and row lookup.
#![allow(unsafe_code)]

use std::hash::Hasher;
use std::rc::Rc;

use pg_ha_replication::conflict::types as conflict_types;
use pg_ha_replication::conflict::{ChangeKind, Outcome, Plan};
use pg_ha_replication::protocol::codec::{Column, OldKind, Tuple};
use pgrx::pg_sys;
use rustc_hash::FxHasher;

use super::build_tuple::datum_of;
use super::deferred_triggers::{self, DeferredTriggers};
use super::lookup::{self, OpenIndex};
use super::rules::RewriteRules;
use super::target::{LookupKey, Target};
use super::tid_cache::RowSearch;
use super::triggers::{fire_as_replica, fires, look_up_trigger_functions};
use super::whole_row::RowFinder;
use super::{ApplyError, CommitInfo, ConflictResolver, LookupResult, checks, estate_cache};
use crate::guc;
use crate::logical::apply::conflict::parked_rows::{self, ParkedRow, RowIdentity};
use crate::logical::apply::conflict::{commit_ts_cache, row_versions, tombstones};
use crate::pg::run_as::confinement::{self, OwnerSession};
use crate::pg::run_as::{ApplyUser, SavedUserContext};
use crate::pg::{compat, inval, unguarded};
use crate::shmem::tombstone_hints;

/// Everything here is allocated in the transaction's memory and released by [`OpenTable::close`], or by the abort of
/// the transaction.
pub(crate) struct OpenTable {
    pub(crate) relation: pg_sys::Relation,
    pub(crate) estate: *mut pg_sys::EState,
    pub(crate) result: *mut pg_sys::ResultRelInfo,
    pub(super) epq: *mut pg_sys::EPQState,
    /// The row to write.
    pub(super) new_row: *mut pg_sys::TupleTableSlot,
    /// The existing local row.
    pub(crate) local_row: *mut pg_sys::TupleTableSlot,
    /// The row to search for, when whole rows are compared.
    pub(super) search_row: *mut pg_sys::TupleTableSlot,
    pub(super) finder: RowFinder,
    /// See [`Target::has_row_log`].
    pub(super) has_row_log: bool,
    /// The lookup index, opened by the first search.
    pub(crate) index: Option<OpenIndex>,
    /// The last index search.
    pub(crate) search: RowSearch,
    pub(super) defaults: Vec<(usize, *mut pg_sys::ExprState)>,
    /// The remote index of a column whose value is missing from `new_row`.
    pub(super) missing_column: Option<usize>,
    /// The attribute numbers of the delta columns of `new_row` that are NULL in its newest version but hold a number.
    pub(crate) null_columns: Vec<i16>,
    /// `new_row` includes the counter values of `local_row`.
    pub(super) includes_local_counts: bool,
    /// Set if `local_row` holds a parked row.
    pub(super) parked: Option<ParkedRow>,
    /// `new_row` was parked instead of written.
    pub(super) was_parked: bool,
    /// The role that changes the rows.
    apply_user: ApplyUser,
    has_triggers: bool,
    /// The deferred triggers, if they are queued separately.
    pub(super) deferred: Option<DeferredTriggers>,
    /// The rewrite rules; for a partition, those of the table that it was opened through.
    pub(super) rules: Option<Rc<RewriteRules>>,
    /// Updates and deletes need no prior row lock, because no trigger or generated column needs the row first.
    pub(super) direct_updates: bool,
    pub(super) indexes_open: bool,
    /// The state has its own memory context and can be cached, see `estate_cache.rs`.
    pub(super) cacheable: bool,
    /// The invalidation generation at which the table was opened.
    pub(crate) generation: u64,
    /// The indexes whose information is cached.
    pub(crate) indexes: Vec<pg_sys::Oid>,
    /// The relation under which the rows' conflict metadata is recorded.
    pub(crate) root: Option<pg_sys::Oid>,
}

/// Whether an insert first looks up its key.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum InsertMode {
    LookupFirst,
    /// Skips the lookup, which saves two index scans. After a unique violation the transaction is retried with lookups.
    Optimistic,
}

/// A remote row change.
#[derive(Clone, Copy)]
pub(crate) enum RowChange<'t, 'a> {
    Insert(&'t Tuple<'a>, InsertMode),
    Update(Option<(OldKind, &'t Tuple<'a>)>, &'t Tuple<'a>),
    Delete(OldKind, &'t Tuple<'a>),
}

impl<'t, 'a> RowChange<'t, 'a> {
    /// For messages: "INSERT into" and the like.
    pub(super) fn verb(&self) -> &'static str {
        match self {
            RowChange::Insert(..) => "INSERT into",
            RowChange::Update(..) => "UPDATE of",
            RowChange::Delete(..) => "DELETE from",
        }
    }

    pub(crate) fn operation(&self) -> conflict_types::Operation {
        match self {
            RowChange::Insert(..) => conflict_types::Operation::Insert,
            RowChange::Update(..) => conflict_types::Operation::Update,
            RowChange::Delete(..) => conflict_types::Operation::Delete,
        }
    }

    /// The old and the new row, where present.
    pub(crate) fn rows(&self) -> (Option<(OldKind, &'t Tuple<'a>)>, Option<&'t Tuple<'a>>) {
        match *self {
            RowChange::Insert(new, _) => (None, Some(new)),
            RowChange::Update(old, new) => (old, Some(new)),
            RowChange::Delete(kind, old) => (Some((kind, old)), None),
        }
    }
}

/// Whether the row lacks an unchanged TOAST value.
pub(super) fn is_incomplete(row: &Tuple<'_>) -> bool {
    row.columns().any(|value| matches!(value, Column::Unchanged))
}

/// The result of an update.
pub(super) enum UpdateResult {
    Done(Outcome),
    /// The row is to be inserted, in a partition that has to be found.
    ToInsert(Plan),
    /// The row was deleted from this partition, and its new version is in the parent's slot.
    Moves(Plan),
}

/// A change of one key.
#[derive(Clone, Copy)]
pub(crate) struct KeyChange<'c, 't, 'a> {
    pub(crate) kind: ChangeKind,
    /// The search key.
    pub(crate) search: (OldKind, &'c Tuple<'a>),
    /// The new row; None for a delete.
    pub(crate) new: Option<&'t Tuple<'a>>,
}

/// To be given back to [`OpenTable::leave`].
#[must_use]
pub(super) struct ChangeScope {
    memory: pg_sys::MemoryContext,
    saved_user: SavedUserContext,
    /// For the conditions of triggers and the actions of rules, which run outside any function.
    session: Option<OwnerSession>,
}

impl OpenTable {
    /// Opens the table and an executor state, in the current transaction. `locked`: it has been locked already
    /// ([`super::lock_table`]).
    ///
    /// # Errors
    /// The table and one of another owner both have deferred triggers, which the server cannot separate.
    pub(crate) fn open(target: &Target, locked: bool) -> Result<OpenTable, ApplyError> {
        confinement::set_time_limit(guc::apply_function_timeout());
        let saved_user = target.apply_user.begin();
        let opened = Self::open_as_owner(target, locked);
        saved_user.end();
        opened
    }

    fn open_as_owner(target: &Target, locked: bool) -> Result<OpenTable, ApplyError> {
        // SAFETY: in a transaction; the objects belong to the state's memory context, which lives as long as the
        // transaction does.
        unsafe {
            let lock = if locked {
                pg_sys::NoLock
            } else {
                pg_sys::RowExclusiveLock
            };
            let relation = pg_sys::table_open(target.oid, lock as i32);
            // Planning a default may run a function that reads.
            let plans = !target.defaulted.is_empty();
            if plans {
                pg_sys::PushActiveSnapshot(pg_sys::GetTransactionSnapshot());
            }
            let generation = inval::generation();
            let cacheable = estate_cache::is_cacheable(target, relation);
            let transaction = pg_sys::CurrentMemoryContext;
            if cacheable {
                pg_sys::MemoryContextSwitchTo(pg_sys::TopMemoryContext);
            }
            let estate = compat::executor_state(relation);
            pg_sys::MemoryContextSwitchTo((*estate).es_query_cxt);
            let result: *mut pg_sys::ResultRelInfo =
                pg_sys::palloc0(core::mem::size_of::<pg_sys::ResultRelInfo>()).cast();
            (*result).type_ = pg_sys::NodeTag::T_ResultRelInfo;
            pg_sys::InitResultRelInfo(result, relation, 1, core::ptr::null_mut(), 0);
            fire_as_replica(
                (*result).ri_TrigDesc,
                target.is_mirrored && matches!(target.key, LookupKey::Full),
            );
            checks::restrict(result, estate, &target.checks);
            look_up_trigger_functions(result);
            let defers = !target.partitioned && deferred_triggers::pin_deferral((*result).ri_TrigDesc);
            if defers && (!target.is_mirrored || deferred_triggers::run_code((*result).ri_TrigDesc)) {
                target.apply_user.may_defer(&target.name)?;
            }
            let deferred = (defers && target.apply_user.restricted)
                .then(|| DeferredTriggers::take_from((*result).ri_TrigDesc));
            // Triggers that fire at the end of the statement find the table here instead of opening it again.
            (*estate).es_opened_result_relations =
                pg_sys::lappend((*estate).es_opened_result_relations, result.cast());
            let epq: *mut pg_sys::EPQState = pg_sys::palloc0(core::mem::size_of::<pg_sys::EPQState>()).cast();
            compat::eval_plan_qual_init(epq, estate);
            // A cached state must not reference the relation's own tuple descriptor.
            let desc = if cacheable {
                pg_sys::CreateTupleDescCopyConstr((*relation).rd_att)
            } else {
                (*relation).rd_att
            };
            let virtual_row =
                || pg_sys::ExecInitExtraTupleSlot(estate, desc, &raw const pg_sys::TTSOpsVirtual);
            let new_row = virtual_row();
            let search_row = if matches!(target.key, LookupKey::Full) {
                virtual_row()
            } else {
                core::ptr::null_mut()
            };
            let local_row =
                pg_sys::ExecInitExtraTupleSlot(estate, desc, pg_sys::table_slot_callbacks(relation));
            let defaults = target
                .defaulted
                .iter()
                .filter_map(|column| {
                    let expression = pg_sys::build_column_default(relation, *column as i32 + 1);
                    (!expression.is_null()).then(|| {
                        let planned = pg_sys::expression_planner(expression.cast());
                        (*column, pg_sys::ExecInitExpr(planned, core::ptr::null_mut()))
                    })
                })
                .collect();
            pg_sys::MemoryContextSwitchTo(transaction);
            if plans {
                pg_sys::PopActiveSnapshot();
            }
            // A partitioned table's triggers fire for its partitions, which have copies of their own.
            let has_triggers = !target.partitioned && fires((*result).ri_TrigDesc);
            if !has_triggers && !target.partitioned {
                (*result).ri_TrigDesc = core::ptr::null_mut();
            }
            let constraints = (*(*relation).rd_att).constr;
            let generates = !constraints.is_null() && (*constraints).has_generated_stored;
            Ok(OpenTable {
                relation,
                estate,
                result,
                epq,
                new_row,
                local_row,
                search_row,
                finder: RowFinder::default(),
                has_row_log: target.has_row_log,
                index: None,
                search: RowSearch::default(),
                defaults,
                missing_column: None,
                null_columns: Vec::new(),
                includes_local_counts: false,
                parked: None,
                was_parked: false,
                apply_user: target.apply_user,
                has_triggers,
                deferred,
                rules: RewriteRules::of(target, relation),
                direct_updates: !has_triggers
                    && !defers
                    && !generates
                    && !target.has_row_log
                    && (*(*relation).rd_rel).relam == pg_sys::HEAP_TABLE_AM_OID
                    && !target.partitioned
                    && matches!(target.key, LookupKey::Index { .. }),
                indexes_open: false,
                cacheable,
                generation,
                indexes: Vec::new(),
                root: match target.key {
                    LookupKey::Index { .. } => row_versions::root_of(target.oid),
                    LookupKey::Full | LookupKey::None => None,
                },
            })
        }
    }

    /// Closes everything; the lock on the table stays until the end of the transaction.
    pub(crate) fn close(self) {
        if self.has_parked() {
            parked_rows::mark_may_unpark();
        }
        // SAFETY: each object is closed once, in the order PostgreSQL's own worker does it.
        unsafe {
            if let Some(index) = self.index {
                index.close();
            }
            pg_sys::ExecResetTupleTable((*self.estate).es_tupleTable, false);
            if self.indexes_open {
                pg_sys::ExecCloseIndices(self.result);
            }
            pg_sys::table_close(self.relation, pg_sys::NoLock as i32);
            pg_sys::FreeExecutorState(self.estate);
        }
    }

    /// Applies one change. `resolver` decides from the local state of the key, and is called again if that changes
    /// concurrently. Nothing is written unless it returns [`Outcome::Execute`] with a write.
    ///
    /// # Errors
    /// The change cannot be applied. PostgreSQL's own errors arrive as panics.
    pub(crate) fn apply(
        &mut self,
        target: &Target,
        change: &RowChange<'_, '_>,
        resolver: &mut dyn ConflictResolver,
    ) -> Result<Outcome, ApplyError> {
        // SAFETY: in a transaction; the snapshot is popped and the per-tuple memory reset before return. On an
        // error both are released by the abort.
        unsafe {
            let entered = self.enter();
            let outcome = match change {
                RowChange::Insert(new, mode) => {
                    self.insert(target, ChangeKind::Insert, new, *mode, None, resolver)
                }
                RowChange::Update(old, new) => match target.changed_key(*old, new) {
                    Some(old) => self.change_key(target, old, new, resolver),
                    None => {
                        let search = old.unwrap_or((OldKind::Full, new));
                        match self.update(target, ChangeKind::Update, search, new, None, resolver) {
                            Ok(UpdateResult::Done(outcome)) => Ok(outcome),
                            Ok(UpdateResult::ToInsert(plan) | UpdateResult::Moves(plan)) => {
                                Ok(Outcome::Execute(plan))
                            }
                            Err(error) => Err(error),
                        }
                    }
                },
                RowChange::Delete(kind, old) => {
                    self.delete(target, ChangeKind::Delete, (*kind, old), resolver)
                }
            };
            self.leave(entered);
            outcome
        }
    }

    /// Before a change.
    ///
    /// # Safety
    /// In a transaction; every call is followed by [`Self::leave`], or by the abort.
    pub(super) unsafe fn enter(&mut self) -> ChangeScope {
        self.null_columns.clear();
        self.parked = None;
        self.was_parked = false;
        // SAFETY: the state lives as long as the open table; plain pointers and numbers cross the guard.
        unsafe {
            let saved_user = self.apply_user.begin();
            let (estate, has_triggers) = (self.estate, self.has_triggers);
            let memory = unguarded::guarded(|| {
                unguarded::PushActiveSnapshot(unguarded::GetTransactionSnapshot());
                (*estate).es_output_cid = unguarded::GetCurrentCommandId(true);
                if (*estate).es_per_tuple_exprcontext.is_null() {
                    unguarded::MakePerTupleExprContext(estate);
                }
                let memory = (*(*estate).es_per_tuple_exprcontext).ecxt_per_tuple_memory;
                let previous = pg_sys::MemoryContextSwitchTo(memory);
                if has_triggers {
                    unguarded::AfterTriggerBeginQuery();
                }
                previous
            });
            let runs_code = has_triggers || self.rules.is_some();
            ChangeScope {
                memory,
                saved_user,
                session: runs_code.then(OwnerSession::begin).flatten(),
            }
        }
    }

    /// After a change.
    ///
    /// # Safety
    /// Once after each [`Self::enter`].
    pub(super) unsafe fn leave(&mut self, entered: ChangeScope) {
        // SAFETY: undoes what `enter` did, in reverse; plain pointers and numbers cross the guard.
        unsafe {
            let (estate, has_triggers) = (self.estate, self.has_triggers);
            let (local_row, new_row) = (self.local_row, self.new_row);
            let ChangeScope {
                memory,
                saved_user,
                session: _until_done,
            } = entered;
            unguarded::guarded(|| {
                if has_triggers {
                    unguarded::AfterTriggerEndQuery(estate);
                }
                unguarded::clear_slot(local_row);
                unguarded::clear_slot(new_row);
                unguarded::PopActiveSnapshot();
                pg_sys::MemoryContextSwitchTo(memory);
                unguarded::MemoryContextReset((*(*estate).es_per_tuple_exprcontext).ecxt_per_tuple_memory);
                unguarded::CommandCounterIncrement();
                saved_user.end_unguarded();
            });
        }
    }

    /// Finds the row with the key of `row`, optionally locks it, and stores it in `local_row`.
    ///
    /// # Safety
    /// Within [`Self::apply`].
    pub(crate) unsafe fn find(
        &mut self,
        target: &Target,
        kind: OldKind,
        row: &Tuple<'_>,
        lock: bool,
    ) -> Result<LookupResult, ApplyError> {
        // SAFETY: the caller's promise.
        unsafe { self.find_for(target, (kind, row), lock, None) }
    }

    /// Like [`Self::find`]. With a resolver, the row's version is only as exact as the decision requires.
    ///
    /// # Safety
    /// Within [`Self::apply`].
    pub(super) unsafe fn find_for(
        &mut self,
        target: &Target,
        (kind, row): (OldKind, &Tuple<'_>),
        lock: bool,
        resolver: Option<&mut dyn ConflictResolver>,
    ) -> Result<LookupResult, ApplyError> {
        self.parked = None;
        // A change of another row generation is always a conflict, and its report needs the exact version.
        let resolver = resolver.filter(|_| target.merges.is_empty() || self.tombstone_count(target) == 0);
        // SAFETY: called with the row that was found.
        let version = |row| unsafe {
            match resolver {
                Some(resolver) => commit_ts_cache::version_for(row, resolver),
                None => lookup::version_of(row),
            }
        };
        // SAFETY: keys are decoded into the per-tuple memory, which outlives the search.
        unsafe {
            let found = match &target.key {
                LookupKey::Index {
                    oid,
                    columns,
                    scan_keys,
                } if !target.partitioned => {
                    let keys = core::slice::from_raw_parts_mut(*scan_keys, columns.len());
                    let Some(hash) = set_keys(target, columns, keys, (kind, row))? else {
                        return Ok(LookupResult::Missing);
                    };
                    self.search = RowSearch { hash, buffer: 0 };
                    let numbers = columns
                        .iter()
                        .map(|position| target.columns[*position].index as i16 + 1);
                    if !lock
                        && self.search.fetch_cached(self.relation, self.local_row)
                        && lookup::has_values(
                            self.local_row,
                            numbers.zip(keys.iter().map(|key| key.sk_argument)),
                        )
                    {
                        return Ok(LookupResult::Row(version(self.local_row)));
                    }
                    let index = match &mut self.index {
                        Some(index) => index,
                        none => {
                            let previous = pg_sys::MemoryContextSwitchTo((*self.estate).es_query_cxt);
                            let opened = OpenIndex::open(self.relation, *oid, *scan_keys, columns.len());
                            pg_sys::MemoryContextSwitchTo(previous);
                            none.insert(opened)
                        }
                    };
                    // The scan keeps what it allocates from row to row.
                    let previous = pg_sys::MemoryContextSwitchTo((*self.estate).es_query_cxt);
                    let found = lookup::by_index(self.relation, index, self.local_row, lock);
                    pg_sys::MemoryContextSwitchTo(previous);
                    self.search.buffer = index.buffer();
                    found
                }
                LookupKey::Full => {
                    self.fill(target, row, self.search_row, false)?;
                    let found = self.finder.find(
                        self.relation,
                        &target.search_plan,
                        self.search_row,
                        self.local_row,
                    );
                    // Identical rows are counted: the change applies whatever version this one has.
                    return Ok(match found {
                        true => LookupResult::Row(CommitInfo::Own),
                        false => LookupResult::Missing,
                    });
                }
                _ => return Err(target.no_key()),
            };
            if found {
                return Ok(LookupResult::Row(version(self.local_row)));
            }
            if self.has_parked() {
                return self.find_parked(target, (kind, row), lock);
            }
            Ok(LookupResult::Missing)
        }
    }

    /// Whether the table may have parked rows.
    pub(crate) fn has_parked(&self) -> bool {
        self.root
            .is_some_and(|root| tombstone_hints::has_parked(root.to_u32()))
    }

    /// Searches the parked rows for a key that is not in the table.
    ///
    /// # Safety
    /// Within [`Self::find`], with the keys set.
    unsafe fn find_parked(
        &mut self,
        target: &Target,
        row: (OldKind, &Tuple<'_>),
        lock: bool,
    ) -> Result<LookupResult, ApplyError> {
        let (Some((root, key)), Some(index)) = (row_versions::name_as_owner(target, row)?, &mut self.index)
        else {
            return Ok(LookupResult::Missing);
        };
        let name = RowIdentity { root, key: &key };
        // SAFETY: the caller's promise.
        unsafe {
            for moves in [false, true] {
                parked_rows::lock(root, moves);
                // The row may have just been unparked.
                let previous = pg_sys::MemoryContextSwitchTo((*self.estate).es_query_cxt);
                let found = lookup::by_index(self.relation, index, self.local_row, lock);
                pg_sys::MemoryContextSwitchTo(previous);
                if found {
                    return Ok(LookupResult::Row(lookup::version_of(self.local_row)));
                }
                let Some(parked) = parked_rows::load(name, self.relation, self.local_row) else {
                    return Ok(LookupResult::Missing);
                };
                if moves {
                    parked_rows::mark_touched();
                    let commit = parked.commit;
                    self.parked = Some(parked);
                    return Ok(LookupResult::Row(commit));
                }
            }
        }
        Ok(LookupResult::Missing)
    }
}

impl OpenTable {
    /// A counter that changes when a tombstone is recorded for the table; 0 while there is none.
    pub(crate) fn tombstone_count(&self, target: &Target) -> u64 {
        self.root.map_or(0, |root| {
            let whole = tombstone_hints::tombstone_count(target.oid.to_u32());
            match root == target.oid {
                true => whole,
                false => whole.wrapping_add(tombstone_hints::tombstone_count(root.to_u32())),
            }
        })
    }

    /// Adds the key's tombstones to a lookup result.
    ///
    /// # Safety
    /// Within [`Self::apply`].
    pub(super) unsafe fn with_tombstones(
        &self,
        target: &Target,
        found: LookupResult,
        search: (OldKind, &Tuple<'_>),
        resolver: &mut dyn ConflictResolver,
    ) -> Result<LookupResult, ApplyError> {
        if found.exists() && target.merges.is_empty() {
            return Ok(found);
        }
        // SAFETY: the caller's promise.
        let missing = unsafe { self.missing(target, search, resolver)? };
        Ok(match (found, missing) {
            (LookupResult::Row(row), LookupResult::Deleted(deleted)) => {
                LookupResult::Reinserted(row, deleted)
            }
            (LookupResult::Missing, missing) => missing,
            (found, _) => found,
        })
    }

    /// The state of a key without a row: deleted if it has a tombstone, otherwise missing.
    ///
    /// # Safety
    /// Within [`Self::apply`].
    pub(super) unsafe fn missing(
        &self,
        target: &Target,
        search: (OldKind, &Tuple<'_>),
        resolver: &mut dyn ConflictResolver,
    ) -> Result<LookupResult, ApplyError> {
        let (Some(root), true) = (self.root, self.tombstone_count(target) != 0) else {
            return Ok(LookupResult::Missing);
        };
        let Some((_, key)) = row_versions::name_as_owner(target, search)? else {
            return Ok(LookupResult::Missing);
        };
        // Another stream may be recording a tombstone, whose time is known only after its commit.
        let mut newest = |one, other| resolver.newest(one, other);
        let tombstone = tombstones::newest_after_wait(root, target.oid, &key, &mut newest);
        Ok(tombstone.map_or(LookupResult::Missing, LookupResult::Deleted))
    }
}

/// Sets the scan keys from these remote columns and returns their hash. None if a value is null, which never matches.
///
/// # Safety
/// Within [`OpenTable::apply`].
unsafe fn set_keys(
    target: &Target,
    columns: &[usize],
    keys: &mut [pg_sys::ScanKeyData],
    (kind, row): (OldKind, &Tuple<'_>),
) -> Result<Option<u32>, ApplyError> {
    let mut hash = FxHasher::default();
    hash.write_u32(target.oid.to_u32());
    let mut left = columns.len();
    for (position, value) in row.columns().enumerate() {
        // A key row has the key columns alone.
        let position = match kind {
            OldKind::Full => position,
            OldKind::Key => target.key_columns.get(position).copied().unwrap_or(usize::MAX),
        };
        if let Some(key_idx) = columns.iter().position(|remote| *remote == position) {
            // SAFETY: the caller's promise.
            let Some(datum) = (unsafe { datum_of(target, &target.columns[position], &value) })? else {
                return Ok(None);
            };
            keys[key_idx].sk_argument = datum;
            hash.write(value.bytes().unwrap_or_default());
            left -= 1;
            if left == 0 {
                break;
            }
        }
    }
    Ok(Some(hash.finish() as u32))
}

/// # Safety
/// `estate` is valid.
pub(super) unsafe fn per_tuple_context(estate: *mut pg_sys::EState) -> *mut pg_sys::ExprContext {
    // SAFETY: made at the first call, then kept in the state.
    unsafe {
        let context = (*estate).es_per_tuple_exprcontext;
        if context.is_null() {
            pg_sys::MakePerTupleExprContext(estate)
        } else {
            context
        }
    }
}
