//! Row changes: finds the local row, resolves any conflict and executes the plan.
#![allow(unsafe_code)]

use pg_ha_replication::conflict::{ChangeKind, Outcome, Plan, RowVersion, Side, Tombstone, WriteAction};
use pg_ha_replication::protocol::codec::{OldKind, Tuple};

use super::applying::Applying;
use super::partition::tuple_map::RoutedRow;
use super::referrers::Fate;
use super::row_key;
use super::table::{InsertMode, KeyChange, is_incomplete};
use super::target::LookupKey;
use super::{ApplyError, ConflictResolver, LookupResult};
use crate::logical::conflict::parked_rows::{self, RowIdentity};
use crate::logical::conflict::{delete_buffer, row_versions, sync_versions, tombstones};
use crate::pg::run_as::Operation;
use crate::shmem::tombstone_hints;

impl Applying<'_> {
    /// Applies an insert. `routed`: the row as already built for the partitioned parent.
    pub(crate) fn insert(
        &mut self,
        kind: ChangeKind,
        new: &Tuple<'_>,
        mode: InsertMode,
        routed: Option<&RoutedRow<'_>>,
        resolver: &mut dyn ConflictResolver,
    ) -> Result<Outcome, ApplyError> {
        let target = self.target;
        target.check(Operation::Insert)?;
        let change = KeyChange {
            kind,
            search: (OldKind::Full, new),
            new: Some(new),
        };

        let before = self.tombstone_count();
        let mut found = match target.key {
            LookupKey::Index { .. } if mode == InsertMode::LookupFirst || self.has_parked() => {
                self.find(OldKind::Full, new, true)?
            }
            // Without a key there is nothing that an insert could collide with.
            LookupKey::Index { .. } | LookupKey::Full | LookupKey::None => LookupResult::Missing,
        };
        found = self.with_tombstones(found, change.search, resolver)?;
        let outcome = self.resolve_and_execute(change, found, routed, resolver)?;
        self.check_concurrent_delete(before, change, outcome, resolver)?;
        Ok(outcome)
    }

    /// Applies a delete.
    pub(super) fn delete(
        &mut self,
        kind: ChangeKind,
        search: (OldKind, &Tuple<'_>),
        resolver: &mut dyn ConflictResolver,
    ) -> Result<Outcome, ApplyError> {
        let target = self.target;
        target.check(Operation::Delete)?;
        let change = KeyChange {
            kind,
            search,
            new: None,
        };
        let direct = self.direct_updates
            && self.rules.is_none()
            && target.merges.is_empty()
            && !self.has_parked()
            && !resolver.apply_context().precheck;

        let mut found = self.find_for(search, !direct, Some(resolver))?;
        if direct && found.exists() {
            let outcome = resolver.resolve(kind, found, false);
            if let Outcome::Execute(plan) = outcome
                && plan.write == WriteAction::Delete
                && plan.conflict.is_none()
                && self.parked.is_none()
                && self.delete_row()
            {
                self.note_for_referrers(Fate::after(kind));
                self.record_metadata(&plan, change, resolver)?;
                return Ok(outcome);
            }
            // There is a conflict, or the row has changed: lock it and resolve again.
            found = self.find_for(search, true, Some(resolver))?;
        }
        found = self.with_tombstones(found, search, resolver)?;
        self.resolve_and_execute(change, found, None, resolver)
    }

    /// Applies a key change as a delete of the old key and an insert of the new one. If both win and the new key is
    /// free, the row is updated in place, which preserves the columns that the provider does not send.
    pub(super) fn change_key(
        &mut self,
        old: (OldKind, &Tuple<'_>),
        new: &Tuple<'_>,
        resolver: &mut dyn ConflictResolver,
    ) -> Result<Outcome, ApplyError> {
        self.target.check(Operation::Update)?;
        let (away, here) = key_change_halves(old, new);

        let before = self.tombstone_count();
        let mut there = self.find(OldKind::Full, new, true)?;
        there = self.with_tombstones(there, here.search, resolver)?;
        let left = if there.exists() {
            None
        } else {
            let left = self.find(old.0, old.1, true)?;
            Some(self.with_tombstones(left, old, resolver)?)
        };
        let (mut new_key, mut old_key) = resolve_key_change(resolver, there, left, is_incomplete(new));
        if let Outcome::CallResolver(conflict) = new_key {
            self.call_resolver(conflict, there, here, resolver)?;
            (new_key, old_key) = resolve_key_change(resolver, there, left, is_incomplete(new));
        }
        let Outcome::Execute(new_key) = new_key else {
            return Ok(new_key);
        };
        if let Some(left) = left
            && let Some(Outcome::Execute(old_key)) = old_key
            && old_key.write == WriteAction::Delete
            && new_key.write == WriteAction::Insert
        {
            self.report_conflict(&old_key, left, away, resolver);
            self.report_conflict(&new_key, there, here, resolver);
            self.build_row(new, true)?;
            self.replace(here, new_key.version, resolver)?;
            self.check_concurrent_delete(before, here, Outcome::Execute(new_key), resolver)?;
            self.record_metadata(&old_key, away, resolver)?;
            self.record_metadata(&new_key, here, resolver)?;
            return Ok(Outcome::Execute(new_key));
        }
        let left = self.delete(ChangeKind::MoveAway, old, resolver)?;
        if !matches!(left, Outcome::Execute(_)) {
            return Ok(left);
        }
        self.next_command();
        self.insert(ChangeKind::MoveHere, new, InsertMode::LookupFirst, None, resolver)
    }

    /// Resolves a change and executes the plan. The local row, if any, is locked and in its slot.
    fn resolve_and_execute(
        &mut self,
        change: KeyChange<'_, '_, '_>,
        found: LookupResult,
        routed: Option<&RoutedRow<'_>>,
        resolver: &mut dyn ConflictResolver,
    ) -> Result<Outcome, ApplyError> {
        let mut incomplete = false;

        loop {
            let outcome = resolver.resolve(change.kind, found, incomplete);
            if let Outcome::CallResolver(conflict) = outcome {
                self.call_resolver(conflict, found, change, resolver)?;
                continue;
            }
            let Outcome::Execute(plan) = outcome else {
                return Ok(outcome);
            };
            if let Some(new) = change.new
                && matches!(plan.write, WriteAction::Insert | WriteAction::Update)
            {
                match routed {
                    Some(routed) if plan.write == WriteAction::Insert => {
                        self.missing_column = routed.missing_column
                    }
                    _ => self.build_planned_row(&plan, change, new, resolver)?,
                }
                if let Some(column) = self.missing_column {
                    if incomplete && plan.write == WriteAction::Insert {
                        return Err(self.target.incomplete(column));
                    }
                    if !incomplete {
                        incomplete = true;
                        continue;
                    }
                }
            }
            self.report_conflict(&plan, found, change, resolver);
            match (plan.write, routed) {
                (WriteAction::Nothing, _) => {}
                (WriteAction::Insert, Some(routed)) => {
                    routed.copy_to_partition(self);
                    self.insert_or_park(change, plan.version, resolver)?;
                }
                (WriteAction::Insert, None) => self.insert_or_park(change, plan.version, resolver)?,
                (WriteAction::Update, _) => self.replace(change, plan.version, resolver)?,
                (WriteAction::Delete, _) => {
                    // Record the tombstone first, so that a backend that sees the delete also finds it for its
                    // pre-image.
                    self.record_metadata(&plan, change, resolver)?;
                    self.note_for_referrers(Fate::after(change.kind));
                    self.remove();
                }
            }
            if plan.write != WriteAction::Delete {
                self.record_metadata(&plan, change, resolver)?;
            }
            if change.kind.deletes() && !found.exists() && plan.tombstone.is_some() {
                self.check_concurrent_insert(change.search)?;
            }
            return Ok(outcome);
        }
    }

    /// After recording a tombstone for a missing row, checks that no row was inserted since the lookup. Another stream
    /// may be applying an older insert right now. Either this check waits for that row and finds it, or its writer
    /// finds the tombstone in [`Self::check_concurrent_delete`].
    ///
    /// # Errors
    /// Raises a serialization failure if a row exists.
    fn check_concurrent_insert(&mut self, search: (OldKind, &Tuple<'_>)) -> Result<(), ApplyError> {
        if self.find(search.0, search.1, true)?.exists() {
            report!(
                ERRCODE_T_R_SERIALIZATION_FAILURE,
                "could not apply DELETE on table \"{}\" due to concurrent insert",
                self.target.name
            )
            .detail("A change from another node inserted the row. The transaction will be retried.")
            .raise();
        }
        Ok(())
    }

    /// Records the plan's conflict metadata: a tombstone, and the row's true version if it differs from the current
    /// transaction's.
    pub(super) fn record_metadata(
        &mut self,
        plan: &Plan,
        change: KeyChange<'_, '_, '_>,
        resolver: &mut dyn ConflictResolver,
    ) -> Result<(), ApplyError> {
        let target = self.target;
        if plan.write == WriteAction::Delete
            && self.has_parked()
            && let Some((root, key)) = row_key::name_as_owner(target, change.search)?
        {
            // A row may have been parked under this key when a backend inserted the row that is now deleted.
            parked_rows::delete(RowIdentity { root, key: &key });
        }
        // A version that was recorded for an earlier generation in this transaction does not apply to this row.
        let begins =
            plan.write == WriteAction::Insert || plan.write == WriteAction::Update && !plan.merge_local;
        if begins
            && tombstones::has_recorded()
            && let Some(new) = change.new
            && let Some((root, key)) = row_key::name_as_owner(target, (OldKind::Full, new))?
        {
            tombstones::remove_own_versions(root, &key.exact);
        }
        let own = resolver.own_version();
        let writes = matches!(plan.write, WriteAction::Insert | WriteAction::Update);
        let version = plan.version.filter(|version| {
            writes
                && !self.was_parked
                && (*version != RowVersion::Known(own)
                    || !self.null_columns.is_empty()
                    || sync_versions::unrecorded().is_some())
        });
        // With merge columns every delete is recorded, even if a later one is known: the changes that follow it in its
        // transaction belong to the next generation.
        let own_delete = (change.kind.deletes() && !target.merges.is_empty()).then(|| Tombstone {
            version: own,
            step: resolver.step(),
        });
        if plan.write == WriteAction::Nothing && plan.tombstone.is_some() {
            self.relay_missed_delete(change.search)?;
        }
        let tombstone = plan.tombstone.or(own_delete);
        let tombstone =
            tombstone.filter(|tombstone| tombstone.version != own || self.needs_tombstone(resolver));
        if version.is_none() && tombstone.is_none() || self.root.is_none() {
            return Ok(());
        }
        if let Some(tombstone) = tombstone
            && let Some((root, key)) = row_key::text_as_owner(target, change.search)?
        {
            let version = (tombstone.version != own || resolver.apply_context().catching_up)
                .then(|| (tombstone.version.timestamp.0, tombstone.version.origin.get()));
            // Only the lock on a row in the table makes others wait for a buffered tombstone.
            let may_buffer = plan.write == WriteAction::Delete
                && self.parked.is_none()
                && !self.has_parked()
                && target.merges.is_empty()
                && (tombstone.step, version) == (0, None);
            if may_buffer {
                delete_buffer::record(root, key.compact())
            } else {
                tombstones::record_tombstone(root, key.digest().identity(), tombstone.step, version)
            }
        }
        if let (Some(version), Some(new)) = (version, change.new)
            && let Some((root, key)) = match (plan.write, plan.plain) {
                // The row keeps its own spelling of the key, which may differ from the change's.
                // SAFETY: the slot holds the row that was written to this table.
                (WriteAction::Update, Side::Local) => unsafe {
                    row_versions::name_of_slot(target.oid, self.built_row())
                },
                _ => row_key::name_as_owner(target, (OldKind::Full, new))?,
            }
        {
            let node = match version {
                RowVersion::Known(version) => Some(version.origin.get()),
                RowVersion::NotAfter(_) => None,
            };
            let nulls = self.null_columns.clone();
            tombstones::record_version((root, target.oid), &key.exact, version.timestamp().0, node, nulls);
        }
        Ok(())
    }

    /// Whether the delete that is being applied must be recorded.
    fn needs_tombstone(&self, resolver: &dyn ConflictResolver) -> bool {
        // The tombstone separates row generations, even with only two nodes.
        !self.target.merges.is_empty()
            || tombstone_hints::records_remote() && (!resolver.is_settled() || self.has_parked())
    }

    /// After an insert, checks that no transaction inserted and deleted the same key since the lookup. The insert
    /// waited for concurrent writers of the key, so none can do that from now on.
    ///
    /// # Errors
    /// Raises a serialization failure if such a delete wins.
    pub(super) fn check_concurrent_delete(
        &self,
        before: u64,
        change: KeyChange<'_, '_, '_>,
        outcome: Outcome,
        resolver: &mut dyn ConflictResolver,
    ) -> Result<(), ApplyError> {
        if !self.may_have_been_deleted(before, outcome) {
            return Ok(());
        }
        self.resolve_again(change, resolver)
    }

    /// Whether a row was inserted and tombstones were recorded since [`Self::tombstone_count`] returned `before`.
    pub(super) fn may_have_been_deleted(&self, before: u64, outcome: Outcome) -> bool {
        matches!(outcome, Outcome::Execute(plan) if plan.write == WriteAction::Insert)
            && self.tombstone_count() != before
    }

    /// The second half of [`Self::check_concurrent_delete`], called on the table that holds the row.
    pub(super) fn resolve_again(
        &self,
        change: KeyChange<'_, '_, '_>,
        resolver: &mut dyn ConflictResolver,
    ) -> Result<(), ApplyError> {
        let found = self.missing(change.search, resolver)?;
        match resolver.resolve(change.kind, found, false) {
            Outcome::Execute(plan) if plan.write == WriteAction::Insert => Ok(()),
            _ => report!(
                ERRCODE_T_R_SERIALIZATION_FAILURE,
                "could not apply INSERT on table \"{}\" due to concurrent delete",
                self.target.name
            )
            .detail("The delete is the newer change. The transaction will be retried.")
            .raise(),
        }
    }
}

/// Splits a key change into its two halves.
pub(crate) fn key_change_halves<'c, 't, 'a>(
    old: (OldKind, &'c Tuple<'a>),
    new: &'t Tuple<'a>,
) -> (KeyChange<'c, 't, 'a>, KeyChange<'t, 't, 'a>) {
    (
        KeyChange {
            kind: ChangeKind::MoveAway,
            search: old,
            new: None,
        },
        KeyChange {
            kind: ChangeKind::MoveHere,
            search: (OldKind::Full, new),
            new: Some(new),
        },
    )
}

/// Resolves both halves of a key change. Returns the outcome for the new key first, since it may need a resolver call.
/// `left`: the state of the old key, if already known.
pub(super) fn resolve_key_change(
    resolver: &mut dyn ConflictResolver,
    there: LookupResult,
    left: Option<LookupResult>,
    incomplete: bool,
) -> (Outcome, Option<Outcome>) {
    let old_key = left.map(|left| resolver.resolve(ChangeKind::MoveAway, left, false));
    let is_moved = matches!(old_key, Some(Outcome::Execute(plan)) if plan.write == WriteAction::Delete)
        && !there.exists();
    // The local row at the old key supplies the unchanged values.
    let taken = is_moved && left.is_some_and(|left| resolver.unchanged_columns_match(left));
    (
        resolver.resolve(ChangeKind::MoveHere, there, incomplete && !taken),
        old_key,
    )
}
