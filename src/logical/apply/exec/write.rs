//! Row writes: inserts, updates and deletes through the executor.
#![allow(unsafe_code)]

use pg_ha_replication::conflict::RowVersion;
use pg_ha_replication::conflict::types::Operation;
use pgrx::pg_sys;

use super::deferred_triggers::QueuedEvent;
use super::partition::tuple_map::RoutedRow;
use super::table::{KeyChange, OpenTable};
use super::target::Target;
use super::{ApplyError, ConflictResolver};
use crate::logical::apply::conflict::parked_rows::{self, RowIdentity};
use crate::pg::{compat, origin, unguarded};

impl OpenTable {
    /// Inserts the new row. `log_pre_image` runs directly before the insert, so that the pre-image is not attributed to
    /// a rule's change.
    ///
    /// # Safety
    /// Within [`Self::apply`]; `new_row` holds a row.
    unsafe fn insert_after(&mut self, target: &Target, log_pre_image: impl FnOnce(&mut Self)) {
        // SAFETY: the slots belong to the open table.
        unsafe {
            self.by_rules(Operation::Insert, |table| {
                log_pre_image(table);
                table.open_indexes();
                let (result, estate, row) = (table.result, table.estate, table.new_row);
                unguarded::guarded(|| unguarded::ExecSimpleRelationInsert(result, estate, row));
                table.finder.note_written(&target.search_plan, row);
                table.queue_deferred(QueuedEvent::Insert);
            });
        }
    }

    /// Inserts the new row, or parks it.
    ///
    /// # Safety
    /// Within [`Self::apply`]; `new_row` holds a row, with this version.
    pub(super) unsafe fn insert_or_park(
        &mut self,
        target: &Target,
        change: KeyChange<'_, '_, '_>,
        version: Option<RowVersion>,
        resolver: &mut dyn ConflictResolver,
    ) -> Result<(), ApplyError> {
        // SAFETY: the slots belong to the open table.
        unsafe {
            let in_table = self.resolve_unique_conflicts(target, change, version, false, resolver)?;
            if in_table && self.null_columns.is_empty() {
                self.insert_after(target, |table| table.relay_pre_image(target, false, resolver));
                return Ok(());
            }
            self.relay_row(target, false, resolver);
            if in_table {
                origin::unsent(|| self.insert_after(target, |_| ()));
            }
        }
        Ok(())
    }

    /// Like [`Self::insert_or_park`], for a row that was built for the partitioned parent.
    ///
    /// # Safety
    /// Within [`Self::apply`] of that table.
    pub(super) unsafe fn insert_routed(
        &mut self,
        target: &Target,
        change: KeyChange<'_, '_, '_>,
        version: Option<RowVersion>,
        routed: &RoutedRow<'_>,
        resolver: &mut dyn ConflictResolver,
    ) -> Result<(), ApplyError> {
        // SAFETY: the slots belong to the open tables.
        unsafe {
            routed.copy_to_partition(self.new_row);
            self.insert_or_park(target, change, version, resolver)
        }
    }

    /// Replaces the row that was found with the new row, or parks the new row.
    ///
    /// # Safety
    /// Within [`Self::apply`]; `local_row` holds a locked or parked row.
    pub(crate) unsafe fn replace(
        &mut self,
        target: &Target,
        change: KeyChange<'_, '_, '_>,
        version: Option<RowVersion>,
        resolver: &mut dyn ConflictResolver,
    ) -> Result<(), ApplyError> {
        // SAFETY: the slots belong to the open table.
        unsafe {
            let (in_table, was_parked) = (
                self.resolve_unique_conflicts(target, change, version, true, resolver)?,
                self.parked.is_some(),
            );
            if in_table && !was_parked && self.null_columns.is_empty() {
                self.update_after(target, |table| table.relay_pre_image(target, true, resolver));
                return Ok(());
            }
            // Each node determines parked rows and counter values by itself.
            self.relay_row(target, true, resolver);
            origin::unsent(|| match (in_table, was_parked) {
                (true, false) => self.update_after(target, |_| ()),
                (true, true) => {
                    self.remove();
                    self.insert_after(target, |_| ());
                }
                (false, false) => self.delete_locked_row(),
                (false, true) => {}
            });
        }
        Ok(())
    }

    /// Deletes the row that was found.
    ///
    /// # Safety
    /// Within [`Self::apply`]; `local_row` holds a locked or parked row.
    pub(crate) unsafe fn remove(&mut self) {
        // SAFETY: the slots belong to the open table.
        unsafe {
            match (self.parked.take(), self.root) {
                (Some(waits), Some(root)) => {
                    self.relay_delete(self.local_row);
                    parked_rows::delete(RowIdentity {
                        root,
                        key: &waits.key,
                    });
                }
                _ => self.delete_locked_row(),
            }
        }
    }

    /// Updates the row. `log_pre_image` is as for [`Self::insert_after`].
    ///
    /// # Safety
    /// Within [`Self::apply`]; `local_row` holds a locked row, `new_row` what it becomes.
    unsafe fn update_after(&mut self, target: &Target, log_pre_image: impl FnOnce(&mut Self)) {
        // SAFETY: the slots belong to the open table.
        unsafe {
            self.by_rules(Operation::Update, |table| {
                log_pre_image(table);
                table.open_indexes();
                let (old, new) = (table.local_row, table.new_row);
                pg_sys::ExecSimpleRelationUpdate(table.result, table.estate, table.epq, old, new);
                table.relay_write(new);
                table.finder.note_removed();
                table.finder.note_written(&target.search_plan, new);
                table.queue_deferred(QueuedEvent::Update);
            });
        }
    }

    /// # Safety
    /// Within [`Self::apply`]; `local_row` holds a locked row.
    pub(super) unsafe fn delete_locked_row(&mut self) {
        // SAFETY: the slots belong to the open table.
        unsafe {
            self.by_rules(Operation::Delete, |table| {
                table.open_indexes();
                pg_sys::ExecSimpleRelationDelete(table.result, table.estate, table.epq, table.local_row);
                table.relay_write(core::ptr::null_mut());
                table.finder.note_removed();
                table.queue_deferred(QueuedEvent::Delete);
            });
        }
    }

    /// Deletes the row without locking it first, which saves a WAL record and a visit of the page. False when the row is
    /// no longer the one that was found.
    ///
    /// # Safety
    /// Within [`Self::apply`]; `local_row` holds a row of a table without triggers.
    pub(super) unsafe fn delete_row(&mut self) -> bool {
        let mut failure = pg_sys::TM_FailureData::default();
        // SAFETY: the relation is open and the slot belongs to it.
        unsafe {
            pg_sys::CheckCmdReplicaIdentity(self.relation, pg_sys::CmdType::CMD_DELETE);
            let result = pg_sys::table_tuple_delete(
                self.relation,
                &raw mut (*self.local_row).tts_tid,
                pg_sys::GetCurrentCommandId(true),
                core::ptr::null_mut(),
                core::ptr::null_mut(),
                true,
                &mut failure,
                false,
            );
            result == pg_sys::TM_Result::TM_Ok
        }
    }

    /// Updates the row without locking it first, which saves a WAL record and a visit of the page, and without opening
    /// the indexes when none of their columns changes. False when the row is no longer the one that was found.
    ///
    /// This is ExecSimpleRelationUpdate of PostgreSQL for a table without triggers and generated columns.
    ///
    /// # Safety
    /// Within [`Self::apply`]; `local_row` holds a row, `new_row` what it becomes.
    pub(super) unsafe fn update_row(&mut self, target: &Target, resolver: &dyn ConflictResolver) -> bool {
        // SAFETY: the relation is open and the slots belong to it.
        unsafe {
            self.relay_pre_image(target, true, resolver);
            pg_sys::CheckCmdReplicaIdentity(self.relation, pg_sys::CmdType::CMD_UPDATE);
            if !(*(*self.relation).rd_att).constr.is_null() {
                pg_sys::ExecConstraints(self.result, self.new_row, self.estate);
            }
            if (*(*self.relation).rd_rel).relispartition {
                pg_sys::ExecPartitionCheck(self.result, self.new_row, self.estate, true);
            }
            let previous = pg_sys::MemoryContextSwitchTo((*self.estate).es_query_cxt);
            let updated = compat::update_tuple(self.relation, self.local_row, self.new_row);
            if let Some(compat::Updated {
                new_index_entries: Some(which),
            }) = updated
            {
                self.open_indexes();
                compat::insert_index_entries(self.result, self.new_row, self.estate, which);
            }
            pg_sys::MemoryContextSwitchTo(previous);
            if updated.is_some() {
                self.search.moved_to((*self.new_row).tts_tid);
            }
            updated.is_some()
        }
    }
}
