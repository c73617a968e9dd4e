//! The executor state cache: keeps tables prepared from one transaction to the next.
//!
//! Most transactions change a row or two in the same few tables. Half the cost of opening a table goes into structures
//! that depend only on its definition: executor state, slots and index information. These are cached outside the
//! transaction's memory. Relation references and locks are released and taken again as usual, which delivers
//! invalidations. Any invalidation of any relation discards the cache. Definitions rarely change, and finding the
//! relevant ones is harder: an index that becomes ready for inserts does not invalidate its table.
//!
//! Only plain tables without hidden state are cached: no triggers that fire, no checks, no generated columns or
//! defaults to compute, no partitions, and only B-tree indexes on plain columns.
#![allow(unsafe_code)]

use pgrx::{PgRelation, pg_sys};

use super::table::OpenTable;
use super::target::Target;
use super::whole_row::RowFinder;
use crate::logical::conflict::parked_rows;
use crate::pg::{inval, unguarded, xact};

/// A state that has grown beyond this many bytes is not cached. A new one takes about 16 KiB.
const MAX_MEMORY: usize = 128 << 10;

/// The executor state of a table between two transactions.
pub(crate) struct CachedEState {
    table: Box<OpenTable>,
    /// When it was opened, see [`inval::generation`].
    generation: u64,
}

impl CachedEState {
    /// Locks a table in a new transaction ([`super::lock_table`]) and opens it, if its cached state is still valid.
    /// Otherwise, or if the lock is busy, discards the state. An error while locking leaves the cache intact.
    pub(crate) fn resume(cached: &mut Option<CachedEState>, target: &Target) -> Option<super::OpenTarget> {
        let (oid, generation) = (target.oid, cached.as_ref()?.generation);
        // SAFETY: in a transaction. Once the table is locked its definition stays; where it is what it was, so is all that is
        // kept, in a memory of its own. Numbers and plain pointers cross the guard.
        unsafe {
            let relation = unguarded::guarded(|| {
                if unguarded::ConditionalLockRelationOid(oid, pg_sys::RowExclusiveLock as i32)
                    && inval::nothing_since(generation)
                {
                    unguarded::table_open(oid, pg_sys::NoLock as i32)
                } else {
                    core::ptr::null_mut()
                }
            });
            let mut table = cached.take()?.table;
            if relation.is_null() {
                table.abandon();
                return None;
            }
            table.relation = relation;
            (*table.result).ri_RelationDesc = relation;
            Some(super::OpenTarget::Plain(table))
        }
    }

    /// Frees the cached state.
    pub(crate) fn discard(self) {
        self.table.abandon();
    }
}

/// Whether the relation's definition allows caching its executor state.
pub(super) fn is_cacheable(target: &Target, relation: &PgRelation) -> bool {
    // SAFETY: an open relation has a descriptor and a row of pg_class; its triggers are null or valid.
    unsafe {
        let constraints = (*(*relation.as_ptr()).rd_att).constr;
        let plain =
            constraints.is_null() || (*constraints).num_check == 0 && !(*constraints).has_generated_stored;
        plain
            && !target.partitioned
            && target.defaulted.is_empty()
            && !super::triggers::fires((*relation.as_ptr()).trigdesc)
            && !(*(*relation.as_ptr()).rd_rel).relispartition
    }
}

impl OpenTable {
    /// Closes the table and returns its state if that can be cached. Called before the commit.
    pub(crate) fn close_and_cache(mut self: Box<Self>) -> Option<CachedEState> {
        if !self.cacheable {
            self.close();
            return None;
        }
        if self.has_parked() {
            parked_rows::mark_may_unpark();
        }
        self.finder = RowFinder::default();
        // SAFETY: what belongs to the transaction is closed once, and the rest is looked at before it is kept.
        unsafe {
            let memory = (*self.estate).es_query_cxt;
            // It raises nothing.
            if !self.plain_indexes() || unguarded::MemoryContextMemAllocated(memory, true) > MAX_MEMORY {
                self.close();
                return None;
            }
            if let Some(index) = self.index.take() {
                index.close();
            }
            let (relation, result) = (self.relation, self.result);
            let indexes = if core::mem::take(&mut self.indexes_open) {
                self.indexes.len()
            } else {
                0
            };
            unguarded::guarded(|| {
                release(result, indexes);
                unguarded::table_close(relation, pg_sys::NoLock as i32);
            });
            self.relation = core::ptr::null_mut();
        }
        let generation = self.generation;
        Some(CachedEState {
            table: self,
            generation,
        })
    }

    /// Gives its memory back after an abort, which has released everything else, or between two transactions.
    pub(crate) fn abandon(self) {
        if self.cacheable {
            // SAFETY: the memory is its own, nothing else leads there; contexts may be deleted at any time.
            unsafe { pg_sys::MemoryContextDelete((*self.estate).es_query_cxt) };
        }
    }

    /// Opens the indexes for writing.
    pub(super) fn open_indexes(&mut self) {
        xact::require();
        if core::mem::replace(&mut self.indexes_open, true) {
            return;
        }
        // SAFETY: the state outlives the indexes; its memory is where they are kept.
        unsafe {
            if !self.indexes.is_empty() && self.reopen_indexes() {
                return super::dropped_indexes::leave_out(self.result);
            }
            let (result, memory) = (self.result, (*self.estate).es_query_cxt);
            unguarded::guarded(|| {
                let previous = pg_sys::MemoryContextSwitchTo(memory);
                unguarded::ExecOpenIndices(result, false);
                pg_sys::MemoryContextSwitchTo(previous);
            });
            super::dropped_indexes::leave_out(result);
            if self.cacheable {
                let count = usize::try_from((*result).ri_NumIndices).unwrap_or(0);
                let opened =
                    (0..count).map(|position| (**(*result).ri_IndexRelationDescs.add(position)).rd_id);
                self.indexes = opened.collect();
            }
        }
    }

    /// Reopens the indexes of an earlier transaction and reuses their information. Returns false, with no index open,
    /// if taking the locks delivered an invalidation.
    fn reopen_indexes(&mut self) -> bool {
        let (result, oids, count) = (self.result, self.indexes.as_ptr(), self.indexes.len());
        // SAFETY: the server's array has a place for each of ours.
        unsafe {
            unguarded::guarded(|| {
                for position in 0..count {
                    let index = unguarded::index_open(*oids.add(position), pg_sys::RowExclusiveLock as i32);
                    *(*result).ri_IndexRelationDescs.add(position) = index;
                }
            });
            let unchanged = inval::generation() == self.generation;
            if !unchanged {
                unguarded::guarded(|| release(result, count));
            }
            unchanged
        }
    }

    /// Whether all indexes are B-trees without expressions, predicates or exclusion operators.
    fn plain_indexes(&self) -> bool {
        // SAFETY: `open_indexes` has made a member for each of `indexes`, and each describes an index.
        (0..self.indexes.len()).all(|position| unsafe {
            let known = *(*self.result).ri_IndexRelationInfo.add(position);
            (*known).ii_Am == pg_sys::BTREE_AM_OID
                && (*known).ii_Expressions.is_null()
                && (*known).ii_Predicate.is_null()
                && (*known).ii_ExclusionOps.is_null()
        })
    }
}

/// Closes the indexes; their locks stay until the end of the transaction.
///
/// # Safety
/// In the transaction that opened that many of them; within [`unguarded::guarded`].
unsafe fn release(result: *mut pg_sys::ResultRelInfo, count: usize) {
    // SAFETY: each was opened once.
    unsafe {
        for position in 0..count {
            unguarded::index_close(
                *(*result).ri_IndexRelationDescs.add(position),
                pg_sys::NoLock as i32,
            );
        }
    }
}

impl super::OpenTarget {
    /// Closes the table and returns its state if that can be cached.
    pub(crate) fn close_and_cache(self) -> Option<CachedEState> {
        match self {
            super::OpenTarget::Plain(table) => table.close_and_cache(),
            super::OpenTarget::Partitioned(table) => {
                table.close();
                None
            }
        }
    }

    /// Frees, after an abort, the memory that the transaction did not own.
    pub(crate) fn abandon(self) {
        if let super::OpenTarget::Plain(table) = self {
            table.abandon();
        }
    }
}
