//! Unique conflicts: rows of other keys that hold a new row's value in a secondary unique or exclusion constraint.
//!
//! Normally there is no search for them. When the server's own check raises an error, the transaction is retried with a
//! check before each write ([`super::ApplyContext::precheck`]). The resolver decides which rows stay in the table,
//! and the others are parked (`parked_rows.rs`).
#![allow(unsafe_code)]

use pg_ha_replication::conflict::{Placement, RowVersion};
use pgrx::pg_sys;

use super::applying::Applying;
use super::table::{KeyChange, per_tuple_context};
use super::target::LookupKey;
use super::{ApplyError, CommitInfo, ConflictResolver, lookup};
use crate::logical::catalog::leftovers;
use crate::logical::conflict::commit_info;
use crate::logical::conflict::parked_rows::{self, RowIdentity};
use crate::logical::conflict::row_versions::{self, KeyDigest};
use crate::logical::conflict::tombstones;
use crate::pg::error::or_raise;
use crate::pg::stored_row::StoredRow;
use crate::pg::{compat, origin, server, storage};

/// A row that holds a unique value of the new row.
pub(crate) struct ConflictingRow {
    pub(crate) version: RowVersion,
    /// Its key's digest.
    pub(crate) key: KeyDigest,
    /// The open transaction wrote it.
    pub(crate) own: bool,
}

/// A conflicting row, locked in a slot of its own.
struct LockedRow {
    slot: *mut pg_sys::TupleTableSlot,
    commit: CommitInfo,
    writer: pg_sys::TransactionId,
}

/// Attempts to lock all conflicting rows, before the row is left to the server's own check.
const TRIES: usize = 100;

impl Applying<'_> {
    /// Resolves the unique conflicts of the new row. Parks the conflicting rows and returns true, or parks the new row
    /// and returns false. `replaces`: the new row replaces `local_row`.
    pub(super) fn resolve_unique_conflicts(
        &mut self,
        change: KeyChange<'_, '_, '_>,
        version: Option<RowVersion>,
        replaces: bool,
        resolver: &mut dyn ConflictResolver,
    ) -> Result<bool, ApplyError> {
        let (Some(version), true) = (
            version,
            resolver.apply_context().precheck || self.parked.is_some(),
        ) else {
            return Ok(true);
        };
        // SAFETY: all slots hold rows of the open table, and are dropped once they are done with.
        unsafe {
            let own = (replaces && self.parked.is_none()).then(|| (*self.local_row).tts_tid);
            let Some((conflicting, locked)) = self.lock_conflicts(own, resolver) else {
                return Ok(true);
            };
            let Some((root, key)) = row_versions::name_of_slot(self.target.oid, self.built_row()) else {
                return Ok(true);
            };
            let (placement, conflict) =
                resolver.resolve_unique(change.kind, (version, &key.exact), &conflicting);
            let newest = conflicting
                .iter()
                .zip(&locked)
                .max_by_key(|(other, _)| pg_ha_replication::conflict::rank_version(other.version));
            if let (Some(conflict), Some((_, locked))) = (conflict, newest) {
                self.report_unique_conflict(conflict, locked.slot, change, resolver);
            }
            match placement {
                Placement::InTable => {
                    for (other, locked) in conflicting.iter().zip(&locked) {
                        let nulls = row_versions::recorded_nulls(StoredRow::new(locked.slot));
                        let name = RowIdentity {
                            root,
                            key: &other.key,
                        };
                        let relation = self.relation;
                        parked_rows::park(
                            name,
                            relation,
                            locked.slot,
                            other.version,
                            nulls,
                            vec![key.exact.clone()],
                        );
                        let local = core::mem::replace(&mut self.table.local_row, locked.slot);
                        // The delete is not replicated: each node reaches the same result by itself.
                        origin::unsent(|| self.delete_locked_row());
                        self.table.local_row = local;
                    }
                    self.next_command();
                }
                Placement::Parked => {
                    self.park_new_row((root, &key), version, (&conflicting, &locked), resolver)
                }
            }
            for locked in locked {
                pg_sys::ExecDropSingleTupleTableSlot(locked.slot);
            }
            self.was_parked = placement == Placement::Parked;
            Ok(!self.was_parked)
        }
    }

    fn park_new_row(
        &self,
        (root, key): (pg_sys::Oid, &KeyDigest),
        version: RowVersion,
        (conflicting, locked): (&[ConflictingRow], &[LockedRow]),
        resolver: &dyn ConflictResolver,
    ) {
        // SAFETY: the slot holds a row of the open relation.
        unsafe {
            for (other, locked) in conflicting.iter().zip(locked) {
                // The server may discard the commit timestamp, and the row would then count as newer than it is.
                if let (CommitInfo::Transaction { .. }, RowVersion::Known(known)) =
                    (locked.commit, other.version)
                {
                    let node = Some(known.origin.get());
                    let time = known.timestamp.0;
                    let name = (root, self.target.oid);
                    tombstones::record_version_of(
                        name,
                        &other.key.exact,
                        (time, node),
                        Vec::new(),
                        locked.writer,
                    );
                }
            }
            let mut keys: Vec<Vec<u8>> = conflicting.iter().map(|other| other.key.exact.clone()).collect();
            keys.sort_unstable();
            let as_before = self
                .parked
                .as_ref()
                .is_some_and(|parked| parked.blocking_keys == keys);
            if !(resolver.is_unparking() && as_before) {
                let nulls = self.null_columns.clone();
                parked_rows::park(
                    RowIdentity { root, key },
                    self.relation,
                    self.built_row(),
                    version,
                    nulls,
                    keys,
                );
            }
        }
    }

    /// Finds and locks the rows that conflict with the new row. None if there are none, or if they keep changing.
    fn lock_conflicts(
        &mut self,
        own: Option<pg_sys::ItemPointerData>,
        resolver: &mut dyn ConflictResolver,
    ) -> Option<(Vec<ConflictingRow>, Vec<LockedRow>)> {
        // SAFETY: each slot is of this table, and is read only if its row could be locked.
        unsafe {
            for _ in 0..TRIES {
                let tids = self.find_conflicts(own);
                if tids.is_empty() {
                    return None;
                }
                parked_rows::lock(self.root?, true);
                let (mut conflicting, mut locked) = (Vec::new(), Vec::new());
                for tid in &tids {
                    let slot = pg_sys::table_slot_create(self.relation, core::ptr::null_mut());
                    (*slot).tts_tid = *tid;
                    let exists = lookup::lock(self.relation, slot);
                    let commit = exists.then(|| commit_info::version_of(StoredRow::new(slot)));
                    let name = commit.and_then(|_| row_versions::name_of_slot(self.target.oid, slot));
                    let (Some(commit), Some((_, key))) = (commit, name) else {
                        pg_sys::ExecDropSingleTupleTableSlot(slot);
                        break;
                    };
                    conflicting.push(ConflictingRow {
                        version: resolver.version_of(commit),
                        key,
                        own: matches!(commit, CommitInfo::CurrentTransaction),
                    });
                    locked.push(LockedRow {
                        slot,
                        commit,
                        writer: StoredRow::new(slot).writer(),
                    });
                }
                if locked.len() == tids.len() {
                    return Some((conflicting, locked));
                }
                for locked in locked {
                    pg_sys::ExecDropSingleTupleTableSlot(locked.slot);
                }
            }
            None
        }
    }

    /// The TIDs of the rows that conflict with the new row.
    fn find_conflicts(&mut self, own: Option<pg_sys::ItemPointerData>) -> Vec<pg_sys::ItemPointerData> {
        let key_index = match self.target.key {
            LookupKey::Index { oid, .. } => oid,
            LookupKey::Full | LookupKey::None => pg_sys::InvalidOid,
        };
        let mut found = Vec::new();
        // SAFETY: the arrays are those that ExecOpenIndices made.
        unsafe {
            self.table.open_indexes();
            let (result, estate, row) = (self.result, self.estate, self.built_row());
            let constraints = (*(*self.relation).rd_att).constr;
            if !constraints.is_null() && (*constraints).has_generated_stored {
                storage::compute_generated(result, estate, row);
            }
            for position in 0..usize::try_from((*result).ri_NumIndices).unwrap_or(0) {
                let index = *(*result).ri_IndexRelationDescs.add(position);
                let info = *(*result).ri_IndexRelationInfo.add(position);
                if index.is_null() {
                    continue;
                }
                let form = &*(*index).rd_index;
                // Under a key WITHOUT OVERLAPS, rows with different keys conflict too.
                if !(form.indisunique && (*index).rd_id != key_index || form.indisexclusion)
                    || !form.indisready
                    || super::dropped_indexes::is_left_out(index)
                {
                    continue;
                }
                let known = found.len();
                self.conflicts_in_index(index, info, own, &mut found);
                let gives_way = !form.indisvalid
                    && found.len() > known
                    && or_raise(leftovers::give_way_to_row((*index).rd_id).map_err(Into::into));
                // Each write of this transaction passes here, and the invalidation keeps later ones from reusing `info`.
                (*info).ii_ReadyForInserts = !gives_way;
                if gives_way {
                    found.truncate(known);
                    server::invalidate_relation(self.target.oid);
                }
            }
        }
        found
    }

    /// # Safety
    /// The index is a unique or exclusion index of the table.
    unsafe fn conflicts_in_index(
        &self,
        index: pg_sys::Relation,
        info: *mut pg_sys::IndexInfo,
        own: Option<pg_sys::ItemPointerData>,
        found: &mut Vec<pg_sys::ItemPointerData>,
    ) {
        const MAX_KEYS: usize = pg_sys::INDEX_MAX_KEYS as usize;
        // SAFETY: what is kept with the index lives as long as the executor's state; the server's own way to look for such
        // rows (check_exclusion_or_unique_constraint).
        unsafe {
            let (estate, row) = (self.estate, self.built_row());
            let context = per_tuple_context(estate);
            let excludes = !(*info).ii_ExclusionOps.is_null();
            let previous = pg_sys::MemoryContextSwitchTo((*estate).es_query_cxt);
            if !excludes && (*info).ii_UniqueProcs.is_null() {
                pg_sys::BuildSpeculativeIndexInfo(index, info);
            }
            if !(*info).ii_Predicate.is_null() && (*info).ii_PredicateState.is_null() {
                (*info).ii_PredicateState = pg_sys::ExecPrepareQual((*info).ii_Predicate, estate);
            }
            pg_sys::MemoryContextSwitchTo(previous);
            (*context).ecxt_scantuple = row;
            if !(*info).ii_PredicateState.is_null() {
                let mut null = false;
                let holds = pg_sys::ExecEvalExpr((*info).ii_PredicateState, context, &mut null);
                if null || holds.value() as u8 == 0 {
                    return;
                }
            }
            let (mut values, mut nulls) = ([pg_sys::Datum::from(0); MAX_KEYS], [false; MAX_KEYS]);
            pg_sys::FormIndexDatum(info, row, estate, values.as_mut_ptr(), nulls.as_mut_ptr());
            let count = (*info).ii_NumIndexKeyAttrs as usize;
            if nulls.iter().take(count).any(|null| *null) && !(*info).ii_NullsNotDistinct {
                return;
            }
            let (functions, strategies) = if excludes {
                ((*info).ii_ExclusionProcs, (*info).ii_ExclusionStrats)
            } else {
                ((*info).ii_UniqueProcs, (*info).ii_UniqueStrats)
            };
            let mut keys: [pg_sys::ScanKeyData; MAX_KEYS] = core::mem::zeroed();
            for position in 0..count {
                let flags = if nulls[position] {
                    pg_sys::SK_ISNULL | pg_sys::SK_SEARCHNULL
                } else {
                    0
                };
                pg_sys::ScanKeyEntryInitialize(
                    &mut keys[position],
                    flags as i32,
                    position as i16 + 1,
                    *strategies.add(position),
                    pg_sys::InvalidOid,
                    *(*index).rd_indcollation.add(position),
                    *functions.add(position),
                    values[position],
                );
            }
            let slot = pg_sys::table_slot_create(self.relation, core::ptr::null_mut());
            let is_same = || {
                (*context).ecxt_scantuple = slot;
                let (mut theirs, mut null) = ([pg_sys::Datum::from(0); MAX_KEYS], [false; MAX_KEYS]);
                pg_sys::FormIndexDatum(info, slot, estate, theirs.as_mut_ptr(), null.as_mut_ptr());
                (*context).ecxt_scantuple = row;
                (0..count).all(|position| {
                    if null[position] || nulls[position] {
                        return null[position] == nulls[position];
                    }
                    let collation = *(*index).rd_indcollation.add(position);
                    let (theirs, ours) = (theirs[position], values[position]);
                    pg_sys::OidFunctionCall2Coll(*functions.add(position), collation, theirs, ours).value()
                        as u8
                        != 0
                })
            };
            let before = found.len();
            while let Some(busy) = self.scan(index, &mut keys[..count], slot, |slot, recheck| {
                let tid = (*slot).tts_tid;
                let known = own.iter().chain(found.iter()).any(|other| same_tid(*other, tid));
                if !known && (!recheck || is_same()) {
                    found.push(tid);
                    return true;
                }
                false
            }) {
                found.truncate(before);
                let none = core::ptr::null_mut();
                pg_sys::XactLockTableWait(busy, none, none.cast(), pg_sys::XLTW_Oper::XLTW_None);
            }
            pg_sys::ExecDropSingleTupleTableSlot(slot);
        }
    }

    /// Scans an index for these keys, including uncommitted rows. Returns the transaction to wait for if a row that
    /// `matters` accepts has an in-progress writer.
    ///
    /// # Safety
    /// As [`Self::conflicts_in_index`].
    unsafe fn scan(
        &self,
        index: pg_sys::Relation,
        keys: &mut [pg_sys::ScanKeyData],
        slot: *mut pg_sys::TupleTableSlot,
        mut matters: impl FnMut(*mut pg_sys::TupleTableSlot, bool) -> bool,
    ) -> Option<pg_sys::TransactionId> {
        let mut dirty = pg_sys::SnapshotData {
            snapshot_type: pg_sys::SnapshotType::SNAPSHOT_DIRTY,
            ..Default::default()
        };
        let (snapshot, count) = (&raw mut dirty, keys.len() as i32);
        let mut busy = None;
        // SAFETY: the snapshot outlives the scan.
        unsafe {
            let scan = compat::index_beginscan(self.relation, index, snapshot, count);
            pg_sys::index_rescan(scan, keys.as_mut_ptr(), count, core::ptr::null_mut(), 0);
            while busy.is_none()
                && pg_sys::index_getnext_slot(scan, pg_sys::ScanDirection::ForwardScanDirection, slot)
            {
                let writers = [(*snapshot).xmin, (*snapshot).xmax];
                if matters(slot, (*scan).xs_recheck) {
                    busy = writers
                        .into_iter()
                        .find(|xid| *xid != pg_sys::InvalidTransactionId);
                }
            }
            pg_sys::index_endscan(scan);
        }
        busy
    }
}

fn same_tid(one: pg_sys::ItemPointerData, other: pg_sys::ItemPointerData) -> bool {
    (one.ip_blkid.bi_hi, one.ip_blkid.bi_lo, one.ip_posid)
        == (other.ip_blkid.bi_hi, other.ip_blkid.bi_lo, other.ip_posid)
}
