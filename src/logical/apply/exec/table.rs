//! `OpenTable`: a target opened for the current transaction, with its executor state.
#![allow(unsafe_code)]

use std::rc::Rc;

use pg_ha_replication::conflict::types as conflict_types;
use pg_ha_replication::conflict::{ChangeKind, Outcome, Plan};
use pg_ha_replication::protocol::codec::{Column, OldKind, Tuple};
use pgrx::{PgRelation, pg_sys};

use super::deferred_triggers::{self, DeferredTriggers};
use super::lookup::OpenIndex;
use super::rules::RewriteRules;
use super::target::{LookupKey, Target};
use super::tid_cache::RowSearch;
use super::triggers::{fire_as_replica, fires, look_up_trigger_functions};
use super::whole_row::RowFinder;
use super::{ApplyError, ConflictResolver, checks, estate_cache};
use crate::guc;
use crate::logical::conflict::{parked_rows, row_versions};
use crate::pg::run_as::ApplyUser;
use crate::pg::scope::call;
use crate::pg::{compat, inval};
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
    /// `new_row` includes the counter values of `local_row`.
    pub(super) includes_local_counts: bool,
    /// The role that changes the rows.
    pub(super) apply_user: ApplyUser,
    pub(super) has_triggers: bool,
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

impl OpenTable {
    /// Opens the table and an executor state, in the current transaction. `locked`: it has been locked already
    /// ([`super::lock_table`]).
    ///
    /// # Errors
    /// The table and one of another owner both have deferred triggers, which the server cannot separate.
    pub(crate) fn open(target: &Target, locked: bool) -> Result<OpenTable, ApplyError> {
        call::set_time_limit(guc::apply_function_timeout());
        let scope = target.apply_user.enter();
        let opened = Self::open_as_owner(target, locked);
        scope.leave();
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
            // Planning a default or a check may run a function that reads.
            pg_sys::PushActiveSnapshot(pg_sys::GetTransactionSnapshot());
            let generation = inval::generation();
            let cacheable = estate_cache::is_cacheable(target, &PgRelation::from_pg(relation));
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
            let deferred = (defers && target.apply_user.is_restricted())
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
            // Generated columns and checks may read `tableoid` before the row is stored.
            (*new_row).tts_tableOid = target.oid;
            let search_row = if matches!(target.key, LookupKey::Full) {
                virtual_row()
            } else {
                core::ptr::null_mut()
            };
            let local_row =
                pg_sys::ExecInitExtraTupleSlot(estate, desc, pg_sys::table_slot_callbacks(relation));
            let defaults = default_expressions(target, relation);
            pg_sys::MemoryContextSwitchTo(transaction);
            pg_sys::PopActiveSnapshot();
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
                includes_local_counts: false,
                apply_user: target.apply_user,
                has_triggers,
                deferred,
                rules: RewriteRules::of(target, &PgRelation::from_pg(relation)),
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
        self.applying(target, |table| match change {
            RowChange::Insert(new, mode) => table.insert(ChangeKind::Insert, new, *mode, None, resolver),
            RowChange::Update(old, new) => match target.changed_key(*old, new) {
                Some(old) => table.change_key(old, new, resolver),
                None => {
                    let search = old.unwrap_or((OldKind::Full, new));
                    Ok(
                        match table.update(ChangeKind::Update, search, new, None, resolver)? {
                            UpdateResult::Done(outcome) => outcome,
                            UpdateResult::ToInsert(plan) | UpdateResult::Moves(plan) => {
                                Outcome::Execute(plan)
                            }
                        },
                    )
                }
            },
            RowChange::Delete(kind, old) => table.delete(ChangeKind::Delete, (*kind, old), resolver),
        })
    }

    /// Whether the table may have parked rows.
    pub(crate) fn has_parked(&self) -> bool {
        self.root
            .is_some_and(|root| tombstone_hints::has_parked(root.to_u32()))
    }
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

/// The defaults of the columns that the provider does not send, in the current memory context.
///
/// # Safety
/// `relation` is the target's, and open.
unsafe fn default_expressions(
    target: &Target,
    relation: pg_sys::Relation,
) -> Vec<(usize, *mut pg_sys::ExprState)> {
    // SAFETY: the columns are the relation's.
    unsafe {
        target
            .defaulted
            .iter()
            .filter_map(|column| {
                let expression = pg_sys::build_column_default(relation, *column as i32 + 1);
                (!expression.is_null()).then(|| {
                    let planned = pg_sys::expression_planner(expression.cast());
                    (*column, pg_sys::ExecInitExpr(planned, core::ptr::null_mut()))
                })
            })
            .collect()
    }
}
