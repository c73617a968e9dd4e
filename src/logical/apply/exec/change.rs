//! Row changes: finds the local row, resolves any conflict and executes the plan.
#![allow(unsafe_code)]

use pg_ha_replication::conflict::{Death, Kind, Outcome, Plan, RowVersion, Whose, Write};
use pg_ha_replication::protocol::codec::{OldKind, Tuple};
use pgrx::{PgSqlErrorCode, pg_sys};

use super::partition::tuple_map::Routed;
use super::table::{KeyChange, Look, OpenTable, Updated, is_incomplete};
use super::target::{Key, Target};
use super::{ApplyError, Found, Judge, unique_conflict};
use crate::logical::apply::conflict::parked_rows::{self, Named};
use crate::logical::apply::conflict::{row_versions, sync_versions, tombstones};
use crate::pg::error::Report;
use crate::pg::run_as::Operation;
use crate::shmem::tombstone_hints;

impl OpenTable {
    /// Applies an insert. `routed`: the row as already built for the partitioned parent.
    ///
    /// # Safety
    /// Within [`Self::apply`].
    pub(crate) unsafe fn insert(
        &mut self,
        target: &Target,
        kind: Kind,
        new: &Tuple<'_>,
        look: Look,
        routed: Option<&Routed<'_>>,
        judge: &mut dyn Judge,
    ) -> Result<Outcome, ApplyError> {
        target.check(Operation::Insert)?;
        let change = KeyChange {
            kind,
            search: (OldKind::Full, new),
            new: Some(new),
        };
        // SAFETY: the slots belong to the open table.
        unsafe {
            let before = self.deaths(target);
            let mut found = match target.key {
                Key::Index { .. } if look == Look::First || self.has_waiting() => {
                    self.find(target, OldKind::Full, new, true)?
                }
                // Without a key there is nothing that an insert could collide with.
                Key::Index { .. } | Key::Full | Key::None => Found::Missing,
            };
            found = self.remembered(target, found, change.search, judge)?;
            let outcome = self.settle(target, change, found, routed, judge)?;
            self.nothing_died(target, before, change, outcome, judge)?;
            Ok(outcome)
        }
    }

    /// Applies an update that keeps the key. For a partition, `routed` has the parent's slot: a row that no longer fits
    /// the partition is deleted, and its new version is stored in that slot.
    ///
    /// # Safety
    /// Within [`Self::apply`].
    pub(super) unsafe fn update(
        &mut self,
        target: &Target,
        kind: Kind,
        search: (OldKind, &Tuple<'_>),
        new: &Tuple<'_>,
        routed: Option<&Routed<'_>>,
        judge: &mut dyn Judge,
    ) -> Result<Updated, ApplyError> {
        let change = KeyChange {
            kind,
            search,
            new: Some(new),
        };
        let mut direct = self.direct_updates && self.rules.is_none() && !unique_conflict::looks();
        let mut incomplete = false;
        target.check(Operation::Update)?;
        // SAFETY: the slots belong to the open table.
        unsafe {
            loop {
                let before = self.deaths(target);
                let mut found = self.find_for(target, search, !direct, Some(judge))?;
                found = self.remembered(target, found, search, judge)?;
                direct &= self.waits.is_none();
                if judge.returns() && self.waits.is_none() {
                    // A backend has inserted a new row with this key, or another process has unparked the row.
                    if let Some((root, key)) = row_versions::name_as_owner(target, search)? {
                        parked_rows::forget(Named { root, key: &key });
                    }
                    return Ok(Updated::Done(judge.judge(kind, Found::Missing, false)));
                }
                if !found.stands() {
                    incomplete = is_incomplete(new);
                }
                let outcome = judge.judge(kind, found, incomplete);
                if let Outcome::Ask(conflict) = outcome {
                    self.ask(target, conflict, found, change, judge)?;
                    continue;
                }
                let Outcome::Do(plan) = outcome else {
                    return Ok(Updated::Done(outcome));
                };
                match plan.write {
                    // The recorded version may be gone if the row was replaced concurrently.
                    Write::Nothing if direct && tombstone_hints::has_versions(target.oid.to_u32()) => {
                        direct = false;
                        continue;
                    }
                    Write::Nothing => self.tell(target, &plan, found, change, judge),
                    Write::Delete => {
                        if direct {
                            // The row must be locked first: find it and resolve again.
                            direct = false;
                            continue;
                        }
                        self.tell(target, &plan, found, change, judge);
                        self.remove();
                    }
                    Write::Insert => {
                        self.tell(target, &plan, found, change, judge);
                        if routed.is_some() {
                            return Ok(Updated::ToInsert(plan));
                        }
                        self.compose_plan(target, &plan, change, new, judge)?;
                        self.put(target, change, plan.version, judge)?;
                        self.nothing_died(target, before, change, outcome, judge)?;
                    }
                    Write::Update => {
                        self.compose_plan(target, &plan, change, new, judge)?;
                        if self.lacks.is_some() && !incomplete {
                            incomplete = true;
                            continue;
                        }
                        if let Some(routed) = routed
                            && !pg_sys::ExecPartitionCheck(self.result, self.new_row, self.estate, false)
                        {
                            if direct {
                                direct = false;
                                continue;
                            }
                            self.tell(target, &plan, found, change, judge);
                            routed.take(self.new_row);
                            self.remove();
                            return Ok(Updated::Moves(plan));
                        }
                        if direct && !self.null_columns.is_empty() {
                            // The relay message could not be retracted if the unlocked update failed.
                            direct = false;
                            continue;
                        }
                        if !direct {
                            self.tell(target, &plan, found, change, judge);
                            self.replace(target, change, plan.version, judge)?;
                        } else if self.update_row(target, judge) {
                            self.tell(target, &plan, found, change, judge);
                        } else {
                            // The row changed concurrently: find it and resolve again.
                            incomplete = false;
                            continue;
                        }
                    }
                }
                self.remember(target, &plan, change, judge)?;
                return Ok(Updated::Done(outcome));
            }
        }
    }

    /// Applies a delete.
    ///
    /// # Safety
    /// Within [`Self::apply`].
    pub(super) unsafe fn delete(
        &mut self,
        target: &Target,
        kind: Kind,
        search: (OldKind, &Tuple<'_>),
        judge: &mut dyn Judge,
    ) -> Result<Outcome, ApplyError> {
        target.check(Operation::Delete)?;
        let change = KeyChange {
            kind,
            search,
            new: None,
        };
        // SAFETY: the slots belong to the open table.
        unsafe {
            let mut found = self.find_for(target, search, true, Some(judge))?;
            found = self.remembered(target, found, search, judge)?;
            self.settle(target, change, found, None, judge)
        }
    }

    /// Applies a key change as a delete of the old key and an insert of the new one. If both win and the new key is
    /// free, the row is updated in place, which preserves the columns that the provider does not send.
    ///
    /// # Safety
    /// Within [`Self::apply`].
    pub(super) unsafe fn change_key(
        &mut self,
        target: &Target,
        old: (OldKind, &Tuple<'_>),
        new: &Tuple<'_>,
        judge: &mut dyn Judge,
    ) -> Result<Outcome, ApplyError> {
        target.check(Operation::Update)?;
        let (away, here) = moves(old, new);
        // SAFETY: the slots belong to the open table.
        unsafe {
            let before = self.deaths(target);
            let mut there = self.find(target, OldKind::Full, new, true)?;
            there = self.remembered(target, there, here.search, judge)?;
            let left = if there.stands() {
                None
            } else {
                let left = self.find(target, old.0, old.1, true)?;
                Some(self.remembered(target, left, old, judge)?)
            };
            let (mut arrives, mut leaves) = judge_move(judge, there, left, is_incomplete(new));
            if let Outcome::Ask(conflict) = arrives {
                self.ask(target, conflict, there, here, judge)?;
                (arrives, leaves) = judge_move(judge, there, left, is_incomplete(new));
            }
            let Outcome::Do(arrives) = arrives else {
                return Ok(arrives);
            };
            if let Some(left) = left
                && let Some(Outcome::Do(leaves)) = leaves
                && leaves.write == Write::Delete
                && arrives.write == Write::Insert
            {
                self.tell(target, &leaves, left, away, judge);
                self.tell(target, &arrives, there, here, judge);
                self.compose(target, new, true)?;
                self.replace(target, here, arrives.version, judge)?;
                self.nothing_died(target, before, here, Outcome::Do(arrives), judge)?;
                self.remember(target, &leaves, away, judge)?;
                self.remember(target, &arrives, here, judge)?;
                return Ok(Outcome::Do(arrives));
            }
            let left = self.delete(target, Kind::MoveAway, old, judge)?;
            if !matches!(left, Outcome::Do(_)) {
                return Ok(left);
            }
            pg_sys::CommandCounterIncrement();
            (*self.estate).es_output_cid = pg_sys::GetCurrentCommandId(true);
            self.insert(target, Kind::MoveHere, new, Look::First, None, judge)
        }
    }

    /// Resolves a change and executes the plan. The local row, if any, is locked and in its slot.
    ///
    /// # Safety
    /// Within [`Self::apply`].
    unsafe fn settle(
        &mut self,
        target: &Target,
        change: KeyChange<'_, '_, '_>,
        found: Found,
        routed: Option<&Routed<'_>>,
        judge: &mut dyn Judge,
    ) -> Result<Outcome, ApplyError> {
        let mut incomplete = false;
        // SAFETY: the slots belong to the open table.
        unsafe {
            loop {
                let outcome = judge.judge(change.kind, found, incomplete);
                if let Outcome::Ask(conflict) = outcome {
                    self.ask(target, conflict, found, change, judge)?;
                    continue;
                }
                let Outcome::Do(plan) = outcome else {
                    return Ok(outcome);
                };
                if let Some(new) = change.new
                    && matches!(plan.write, Write::Insert | Write::Update)
                {
                    match routed {
                        Some(routed) if plan.write == Write::Insert => self.lacks = routed.lacks,
                        _ => self.compose_plan(target, &plan, change, new, judge)?,
                    }
                    if let Some(column) = self.lacks {
                        if incomplete && plan.write == Write::Insert {
                            return Err(target.incomplete(column));
                        }
                        if !incomplete {
                            incomplete = true;
                            continue;
                        }
                    }
                }
                self.tell(target, &plan, found, change, judge);
                match (plan.write, routed) {
                    (Write::Nothing, _) => {}
                    (Write::Insert, Some(routed)) => {
                        self.put_routed(target, change, plan.version, routed, judge)?;
                    }
                    (Write::Insert, None) => self.put(target, change, plan.version, judge)?,
                    (Write::Update, _) => self.replace(target, change, plan.version, judge)?,
                    (Write::Delete, _) => {
                        // Record the tombstone first, so that a backend that sees the delete also finds it for its
                        // pre-image.
                        self.remember(target, &plan, change, judge)?;
                        self.remove();
                    }
                }
                if plan.write != Write::Delete {
                    self.remember(target, &plan, change, judge)?;
                }
                if change.kind.deletes() && !found.stands() && plan.death.is_some() {
                    self.nothing_came(target, change.search)?;
                }
                return Ok(outcome);
            }
        }
    }

    /// After recording a tombstone for a missing row, checks that no row was inserted since the lookup. Another stream
    /// may be applying an older insert right now. Either this check waits for that row and finds it, or its writer
    /// finds the tombstone in [`Self::check_concurrent_delete`].
    ///
    /// # Errors
    /// Raises a serialization failure if a row exists.
    ///
    /// # Safety
    /// Within [`Self::apply`].
    unsafe fn nothing_came(
        &mut self,
        target: &Target,
        search: (OldKind, &Tuple<'_>),
    ) -> Result<(), ApplyError> {
        // SAFETY: the caller's promise.
        if unsafe { self.find(target, search.0, search.1, true)? }.stands() {
            Report::new(
                PgSqlErrorCode::ERRCODE_T_R_SERIALIZATION_FAILURE,
                format!(
                    "could not apply DELETE on table \"{}\" due to concurrent insert",
                    target.name
                ),
            )
            .detail("A change from another node inserted the row. The transaction will be retried.")
            .raise();
        }
        Ok(())
    }

    /// Records the plan's conflict metadata: a tombstone, and the row's true version if it differs from the current
    /// transaction's.
    ///
    /// # Safety
    /// Within [`Self::apply`].
    pub(super) unsafe fn remember(
        &mut self,
        target: &Target,
        plan: &Plan,
        change: KeyChange<'_, '_, '_>,
        judge: &mut dyn Judge,
    ) -> Result<(), ApplyError> {
        if plan.write == Write::Delete
            && self.has_waiting()
            && let Some((root, key)) = row_versions::name_as_owner(target, change.search)?
        {
            // A row may have been parked under this key when a backend inserted the row that is now deleted.
            // SAFETY: in a transaction.
            unsafe { parked_rows::forget(Named { root, key: &key }) };
        }
        // A version that was recorded for an earlier generation in this transaction does not apply to this row.
        let begins = plan.write == Write::Insert || plan.write == Write::Update && !plan.merge_local;
        if begins
            && tombstones::has_noted()
            && let Some(new) = change.new
            && let Some((root, key)) = row_versions::name_as_owner(target, (OldKind::Full, new))?
        {
            tombstones::forget_noted(root, &key.exact);
        }
        let own = judge.own();
        let writes = matches!(plan.write, Write::Insert | Write::Update);
        let version = plan.version.filter(|version| {
            writes
                && !self.steps_aside
                && (*version != RowVersion::Known(own)
                    || !self.null_columns.is_empty()
                    || sync_versions::unnoted().is_some())
        });
        // With merge columns every delete is recorded, even if a later one is known: the changes that follow it in its
        // transaction belong to the next generation.
        let noted = (change.kind.deletes() && !target.merges.is_empty()).then(|| Death {
            version: own,
            step: judge.step(),
        });
        if plan.write == Write::Nothing && plan.death.is_some() {
            // SAFETY: the caller's promise; nothing is written.
            unsafe { self.relay_missed_delete(target, change.search)? };
        }
        let death = plan
            .death
            .or(noted)
            // The tombstone separates row generations, even with only two nodes.
            .filter(|death| {
                death.version != own || tombstone_hints::wants_remote() || !target.merges.is_empty()
            });
        if version.is_none() && death.is_none() || self.root.is_none() {
            return Ok(());
        }
        if let Some(death) = death
            && let Some((root, key)) = row_versions::name_as_owner(target, change.search)?
        {
            let version = (death.version != own || sync_versions::catches_up())
                .then(|| (death.version.timestamp.0, death.version.origin.get()));
            tombstones::remember_death(root, key.identity(), death.step, version);
        }
        if let (Some(version), Some(new)) = (version, change.new)
            && let Some((root, key)) = match (plan.write, plan.plain) {
                // The row keeps its own spelling of the key, which may differ from the change's.
                // SAFETY: the caller's promise; the slot holds the row that was written.
                (Write::Update, Whose::Local) => unsafe {
                    row_versions::name_of_slot(target.oid, self.new_row)
                },
                _ => row_versions::name_as_owner(target, (OldKind::Full, new))?,
            }
        {
            let node = match version {
                RowVersion::Known(version) => Some(version.origin.get()),
                RowVersion::NotAfter(_) => None,
            };
            let nulls = self.null_columns.clone();
            tombstones::note_version((root, target.oid), &key.exact, version.timestamp().0, node, nulls);
        }
        Ok(())
    }

    /// After an insert, checks that no transaction inserted and deleted the same key since the lookup. The insert
    /// waited for concurrent writers of the key, so none can do that from now on.
    ///
    /// # Errors
    /// Raises a serialization failure if such a delete wins.
    ///
    /// # Safety
    /// Within [`Self::apply`].
    unsafe fn nothing_died(
        &self,
        target: &Target,
        before: u64,
        change: KeyChange<'_, '_, '_>,
        outcome: Outcome,
        judge: &mut dyn Judge,
    ) -> Result<(), ApplyError> {
        if !self.may_have_died(target, before, outcome) {
            return Ok(());
        }
        // SAFETY: the caller's promise.
        unsafe { self.judge_again(target, change, judge) }
    }

    /// Whether a row was inserted and tombstones were recorded since [`Self::tombstone_count`] returned `before`.
    pub(super) fn may_have_died(&self, target: &Target, before: u64, outcome: Outcome) -> bool {
        matches!(outcome, Outcome::Do(plan) if plan.write == Write::Insert) && self.deaths(target) != before
    }

    /// The second half of [`Self::check_concurrent_delete`], called on the table that holds the row.
    ///
    /// # Safety
    /// Within [`Self::apply`].
    pub(super) unsafe fn judge_again(
        &self,
        target: &Target,
        change: KeyChange<'_, '_, '_>,
        judge: &mut dyn Judge,
    ) -> Result<(), ApplyError> {
        // SAFETY: the caller's promise.
        let found = unsafe { self.missing(target, change.search, judge)? };
        match judge.judge(change.kind, found, false) {
            Outcome::Do(plan) if plan.write == Write::Insert => Ok(()),
            _ => Report::new(
                PgSqlErrorCode::ERRCODE_T_R_SERIALIZATION_FAILURE,
                format!(
                    "could not apply INSERT on table \"{}\" due to concurrent delete",
                    target.name
                ),
            )
            .detail("The delete is the newer change. The transaction will be retried.")
            .raise(),
        }
    }
}

/// Splits a key change into its two halves.
pub(crate) fn moves<'c, 't, 'a>(
    old: (OldKind, &'c Tuple<'a>),
    new: &'t Tuple<'a>,
) -> (KeyChange<'c, 't, 'a>, KeyChange<'t, 't, 'a>) {
    (
        KeyChange {
            kind: Kind::MoveAway,
            search: old,
            new: None,
        },
        KeyChange {
            kind: Kind::MoveHere,
            search: (OldKind::Full, new),
            new: Some(new),
        },
    )
}

/// Resolves both halves of a key change. Returns the outcome for the new key first, since it may need a resolver call.
/// `left`: the state of the old key, if already known.
pub(super) fn judge_move(
    judge: &mut dyn Judge,
    there: Found,
    left: Option<Found>,
    incomplete: bool,
) -> (Outcome, Option<Outcome>) {
    let leaves = left.map(|left| judge.judge(Kind::MoveAway, left, false));
    let is_moved =
        matches!(leaves, Some(Outcome::Do(plan)) if plan.write == Write::Delete) && !there.stands();
    // The local row at the old key supplies the unchanged values.
    let taken = is_moved && left.is_some_and(|left| judge.same_before(left));
    (judge.judge(Kind::MoveHere, there, incomplete && !taken), leaves)
}
