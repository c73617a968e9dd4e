//! Row writes: inserts, updates and deletes through the executor.
#![allow(unsafe_code)]

use pg_ha_replication::conflict::RowVersion;
use pg_ha_replication::conflict::types::Operation;
use pgrx::pg_sys;

use super::deferred_triggers::Queued;
use super::partition::tuple_map::Routed;
use super::table::{KeyChange, OpenTable};
use super::target::Target;
use super::{ApplyError, Judge};
use crate::logical::apply::conflict::parked_rows::{self, Named};
use crate::pg::{compat, origin, unguarded};

impl OpenTable {
    /// Inserts the new row. `log_pre_image` runs directly before the insert, so that the pre-image is not attributed to
    /// a rule's change.
    ///
    /// # Safety
    /// Within [`Self::apply`]; `new_row` holds a row.
    unsafe fn insert_after(&mut self, note: impl FnOnce(&mut Self)) {
        // SAFETY: the slots belong to the open table.
        unsafe {
            self.by_rules(Operation::Insert, |table| {
                note(table);
                table.open_indexes();
                let (result, estate, row) = (table.result, table.estate, table.new_row);
                unguarded::guarded(|| unguarded::ExecSimpleRelationInsert(result, estate, row));
                table.queue_deferred(Queued::Insert);
            });
        }
    }

    /// Inserts the new row, or parks it.
    ///
    /// # Safety
    /// Within [`Self::apply`]; `new_row` holds a row, with this version.
    pub(super) unsafe fn put(
        &mut self,
        target: &Target,
        change: KeyChange<'_, '_, '_>,
        version: Option<RowVersion>,
        judge: &mut dyn Judge,
    ) -> Result<(), ApplyError> {
        // SAFETY: the slots belong to the open table.
        unsafe {
            let stands = self.may_stand(target, change, version, false, judge)?;
            if stands && self.null_columns.is_empty() {
                self.insert_after(|table| table.relay_note(target, false, judge));
                return Ok(());
            }
            self.relay_row(target, false, judge);
            if stands {
                origin::unsent(|| self.insert_after(|_| ()));
            }
        }
        Ok(())
    }

    /// Like [`Self::insert_or_park`], for a row that was built for the partitioned parent.
    ///
    /// # Safety
    /// Within [`Self::apply`] of that table.
    pub(super) unsafe fn put_routed(
        &mut self,
        target: &Target,
        change: KeyChange<'_, '_, '_>,
        version: Option<RowVersion>,
        routed: &Routed<'_>,
        judge: &mut dyn Judge,
    ) -> Result<(), ApplyError> {
        // SAFETY: the slots belong to the open tables.
        unsafe {
            routed.give(self.new_row);
            self.put(target, change, version, judge)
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
        judge: &mut dyn Judge,
    ) -> Result<(), ApplyError> {
        // SAFETY: the slots belong to the open table.
        unsafe {
            let (stands, waited) = (
                self.may_stand(target, change, version, true, judge)?,
                self.waits.is_some(),
            );
            if stands && !waited && self.null_columns.is_empty() {
                self.update_after(|table| table.relay_note(target, true, judge));
                return Ok(());
            }
            // Each node determines parked rows and counter values by itself.
            self.relay_row(target, true, judge);
            origin::unsent(|| match (stands, waited) {
                (true, false) => self.update_after(|_| ()),
                (true, true) => {
                    self.remove();
                    self.insert_after(|_| ());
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
            match (self.waits.take(), self.root) {
                (Some(waits), Some(root)) => {
                    self.relay_delete(self.local_row);
                    parked_rows::forget(Named {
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
    unsafe fn update_after(&mut self, note: impl FnOnce(&mut Self)) {
        // SAFETY: the slots belong to the open table.
        unsafe {
            self.by_rules(Operation::Update, |table| {
                note(table);
                table.open_indexes();
                let (old, new) = (table.local_row, table.new_row);
                pg_sys::ExecSimpleRelationUpdate(table.result, table.estate, table.epq, old, new);
                table.queue_deferred(Queued::Update);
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
                table.queue_deferred(Queued::Delete);
            });
        }
    }

    /// Updates the row without locking it first, which saves a WAL record and a visit of the page, and without opening
    /// the indexes when none of their columns changes. False when the row is no longer the one that was found.
    ///
    /// This is ExecSimpleRelationUpdate of PostgreSQL for a table without triggers and generated columns.
    ///
    /// # Safety
    /// Within [`Self::apply`]; `local_row` holds a row, `new_row` what it becomes.
    pub(super) unsafe fn update_row(&mut self, target: &Target, judge: &dyn Judge) -> bool {
        // SAFETY: the relation is open and the slots belong to it.
        unsafe {
            self.relay_note(target, true, judge);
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
