//! Row writes: inserts, updates and deletes through the executor.
#![allow(unsafe_code)]

use pg_ha_replication::conflict::RowVersion;
use pg_ha_replication::conflict::types::Operation;
use pgrx::pg_sys;

use super::applying::Applying;
use super::deferred_triggers::QueuedEvent;
use super::referrers::Fate;
use super::table::KeyChange;
use super::{ApplyError, ConflictResolver};
use crate::logical::catalog::rewritten_rows;
use crate::logical::conflict::parked_rows::{self, RowIdentity};
use crate::pg::{compat, origin, storage, unguarded};

impl Applying<'_> {
    /// Inserts the new row. `log_pre_image` runs directly before the insert, so that the pre-image is not attributed to
    /// a rule's change.
    fn insert_after(&mut self, log_pre_image: impl FnOnce(&mut Self)) {
        let target = self.target;
        // SAFETY: the slots belong to the open table.
        unsafe {
            self.by_rules(Operation::Insert, |change| {
                log_pre_image(change);
                change.table.open_indexes();
                let (result, estate, row) = (change.result, change.estate, change.built_row());
                unguarded::guarded(|| unguarded::ExecSimpleRelationInsert(result, estate, row));
                change.table.finder.note_written(&target.search_plan, row);
                change.queue_deferred(QueuedEvent::Insert);
            });
        }
    }

    /// Inserts the new row as a part of its table's rewrite.
    fn insert_rewritten(&mut self) {
        let (target, row) = (self.target, self.built_row());
        // SAFETY: the state and the slot belong to the open table.
        unsafe {
            self.table.open_indexes();
            storage::insert_rewritten(self.result, row, self.estate);
            self.table.finder.note_written(&target.search_plan, row);
        }
    }

    /// Inserts the new row, or parks it.
    pub(super) fn insert_or_park(
        &mut self,
        change: KeyChange<'_, '_, '_>,
        version: Option<RowVersion>,
        resolver: &mut dyn ConflictResolver,
    ) -> Result<(), ApplyError> {
        let in_table = self.resolve_unique_conflicts(change, version, false, resolver)?;
        if in_table && rewritten_rows::are_arriving() {
            self.relay_row(false, resolver);
            self.insert_rewritten();
            return Ok(());
        }
        if in_table && self.null_columns.is_empty() {
            self.insert_after(|change| change.relay_pre_image(false, resolver));
            return Ok(());
        }
        self.relay_row(false, resolver);
        if in_table {
            origin::unsent(|| self.insert_after(|_| ()));
        }

        Ok(())
    }

    /// Whether the new row satisfies the bounds of this partition.
    pub(super) fn fits_partition(&self) -> bool {
        // SAFETY: the state and the slot belong to the open table.
        unsafe { pg_sys::ExecPartitionCheck(self.result, self.built_row(), self.estate, false) }
    }

    /// Replaces the row that was found with the new row, or parks the new row.
    pub(crate) fn replace(
        &mut self,
        change: KeyChange<'_, '_, '_>,
        version: Option<RowVersion>,
        resolver: &mut dyn ConflictResolver,
    ) -> Result<(), ApplyError> {
        let (in_table, was_parked) = (
            self.resolve_unique_conflicts(change, version, true, resolver)?,
            self.parked.is_some(),
        );
        if in_table && !was_parked && self.null_columns.is_empty() {
            self.update_after(|change| change.relay_pre_image(true, resolver));
            return Ok(());
        }
        // Each node determines parked rows and counter values by itself.
        self.relay_row(true, resolver);
        origin::unsent(|| match (in_table, was_parked) {
            (true, false) => self.update_after(|_| ()),
            (true, true) => {
                self.remove();
                self.insert_after(|_| ());
            }
            (false, false) => self.delete_locked_row(),
            (false, true) => {}
        });

        Ok(())
    }

    /// Deletes the row that was found.
    pub(crate) fn remove(&mut self) {
        match (self.parked.take(), self.root) {
            (Some(waits), Some(root)) => {
                // SAFETY: the slot holds the parked row.
                unsafe { self.relay_delete(self.found_row()) };
                parked_rows::delete(RowIdentity {
                    root,
                    key: &waits.key,
                });
            }
            _ => self.delete_locked_row(),
        }
    }

    /// Updates the row. `log_pre_image` is as for [`Self::insert_after`].
    fn update_after(&mut self, log_pre_image: impl FnOnce(&mut Self)) {
        let target = self.target;
        // SAFETY: the slots belong to the open table.
        unsafe {
            self.by_rules(Operation::Update, |change| {
                log_pre_image(change);
                change.table.open_indexes();
                let (old, new) = (change.found_row(), change.built_row());
                change.note_for_referrers(Fate::Updated(()));
                pg_sys::ExecSimpleRelationUpdate(change.result, change.estate, change.epq, old, new);
                change.relay_write(new);
                change.table.finder.note_removed();
                change.table.finder.note_written(&target.search_plan, new);
                change.queue_deferred(QueuedEvent::Update);
            });
        }
    }

    pub(super) fn delete_locked_row(&mut self) {
        // SAFETY: the slots belong to the open table.
        unsafe {
            self.by_rules(Operation::Delete, |change| {
                change.table.open_indexes();
                pg_sys::ExecSimpleRelationDelete(
                    change.result,
                    change.estate,
                    change.epq,
                    change.found_row(),
                );
                change.relay_write(core::ptr::null_mut());
                change.table.finder.note_removed();
                change.queue_deferred(QueuedEvent::Delete);
            });
        }
    }

    /// Deletes the row without locking it first, which saves a WAL record and a visit of the page. False when the row is
    /// no longer the one that was found.
    pub(super) fn delete_row(&mut self) -> bool {
        // SAFETY: the relation is open and the slot belongs to it.
        unsafe {
            pg_sys::CheckCmdReplicaIdentity(self.relation, pg_sys::CmdType::CMD_DELETE);
            let result = compat::heap::delete(self.relation, &raw mut (*self.found_row()).tts_tid, true);
            result == pg_sys::TM_Result::TM_Ok
        }
    }

    /// Updates the row without locking it first, which saves a WAL record and a visit of the page, and without opening
    /// the indexes when none of their columns changes. False when the row is no longer the one that was found.
    ///
    /// This is ExecSimpleRelationUpdate of PostgreSQL for a table without triggers and generated columns.
    pub(super) fn update_row(&mut self, resolver: &dyn ConflictResolver) -> bool {
        let (old, new) = (self.found_row(), self.built_row());
        // SAFETY: the relation is open and the slots belong to it.
        unsafe {
            self.relay_pre_image(true, resolver);
            pg_sys::CheckCmdReplicaIdentity(self.relation, pg_sys::CmdType::CMD_UPDATE);
            if !(*(*self.relation).rd_att).constr.is_null() {
                pg_sys::ExecConstraints(self.result, new, self.estate);
            }
            if (*(*self.relation).rd_rel).relispartition {
                pg_sys::ExecPartitionCheck(self.result, new, self.estate, true);
            }
            let previous = pg_sys::MemoryContextSwitchTo((*self.estate).es_query_cxt);
            let updated = compat::update_tuple(self.relation, old, new);
            if let Some(compat::Updated {
                new_index_entries: Some(which),
            }) = updated
            {
                self.table.open_indexes();
                compat::insert_index_entries(self.result, new, self.estate, which);
            }
            pg_sys::MemoryContextSwitchTo(previous);
            if updated.is_some() {
                self.table.search.moved_to((*new).tts_tid);
            }
            updated.is_some()
        }
    }
}
