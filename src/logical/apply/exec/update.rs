//! Updates that keep their key. The first attempt does not lock the row, which is enough for nearly all of them.

use std::ops::ControlFlow::{self, Break, Continue};

use pg_ha_replication::conflict::{ChangeKind, Outcome, Plan, WriteAction};
use pg_ha_replication::protocol::codec::{OldKind, Tuple};

use super::applying::Applying;
use super::partition::tuple_map::RoutedRow;
use super::referrers::Fate;
use super::table::{KeyChange, UpdateResult, is_incomplete};
use super::{ApplyError, ConflictResolver, LookupResult, row_key};
use crate::logical::conflict::parked_rows::{self, RowIdentity};
use crate::pg::run_as::Operation;
use crate::shmem::tombstone_hints;

/// An update, and what its earlier attempts have found out.
struct Update<'u, 'a, 'r> {
    change: KeyChange<'u, 'u, 'a>,
    new: &'u Tuple<'a>,
    routed: Option<&'u RoutedRow<'r>>,
    locks: bool,
    /// The change lacks a value that the local row cannot supply.
    is_incomplete: bool,
}

/// Why an update must find its row and resolve again.
enum Retry {
    ResolverAnswered,
    NeedsLock,
    LacksValue,
    RowChanged,
}

type Attempt = Result<ControlFlow<UpdateResult, Retry>, ApplyError>;

impl Applying<'_> {
    /// Applies an update that keeps the key. For a partition, `routed` has the parent's slot: a row that no longer fits
    /// the partition is deleted, and its new version is stored in that slot.
    pub(super) fn update(
        &mut self,
        kind: ChangeKind,
        search: (OldKind, &Tuple<'_>),
        new: &Tuple<'_>,
        routed: Option<&RoutedRow<'_>>,
        resolver: &mut dyn ConflictResolver,
    ) -> Result<UpdateResult, ApplyError> {
        self.target.check(Operation::Update)?;
        let mut update = Update {
            change: KeyChange {
                kind,
                search,
                new: Some(new),
            },
            new,
            routed,
            locks: !self.direct_updates || self.rules.is_some() || resolver.apply_context().precheck,
            is_incomplete: false,
        };
        loop {
            match self.try_update(&mut update, resolver)? {
                Break(result) => return Ok(result),
                Continue(Retry::ResolverAnswered) => {}
                Continue(Retry::NeedsLock) => update.locks = true,
                Continue(Retry::LacksValue) => update.is_incomplete = true,
                Continue(Retry::RowChanged) => update.is_incomplete = false,
            }
        }
    }

    fn try_update(
        &mut self,
        update: &mut Update<'_, '_, '_>,
        resolver: &mut dyn ConflictResolver,
    ) -> Attempt {
        let (change, tombstones_before) = (update.change, self.tombstone_count());
        let found = self.find_for(change.search, update.locks, Some(resolver))?;
        let found = self.with_tombstones(found, change.search, resolver)?;
        update.locks |= self.parked.is_some();
        if resolver.is_unparking() && self.parked.is_none() {
            // A backend has inserted a new row with this key, or another process has unparked the row.
            if let Some((root, key)) = row_key::name_as_owner(self.target, change.search)? {
                parked_rows::delete(RowIdentity { root, key: &key });
            }
            let outcome = resolver.resolve(change.kind, LookupResult::Missing, false);
            return Ok(Break(UpdateResult::Done(outcome)));
        }
        if !found.exists() {
            update.is_incomplete = is_incomplete(update.new);
        }
        let plan = match resolver.resolve(change.kind, found, update.is_incomplete) {
            Outcome::Execute(plan) => plan,
            Outcome::CallResolver(conflict) => {
                self.call_resolver(conflict, found, change, resolver)?;
                return Ok(Continue(Retry::ResolverAnswered));
            }
            outcome => return Ok(Break(UpdateResult::Done(outcome))),
        };
        match plan.write {
            WriteAction::Update => return self.overwrite(update, plan, found, resolver),
            // The recorded version may be gone if the row was replaced concurrently.
            WriteAction::Nothing
                if !update.locks && tombstone_hints::has_versions(self.target.oid.to_u32()) =>
            {
                return Ok(Continue(Retry::NeedsLock));
            }
            WriteAction::Nothing => self.report_conflict(&plan, found, change, resolver),
            WriteAction::Delete if !update.locks => return Ok(Continue(Retry::NeedsLock)),
            WriteAction::Delete => {
                self.report_conflict(&plan, found, change, resolver);
                self.remove();
            }
            WriteAction::Insert => {
                self.report_conflict(&plan, found, change, resolver);
                if update.routed.is_some() {
                    return Ok(Break(UpdateResult::ToInsert(plan)));
                }
                self.build_planned_row(&plan, change, update.new, resolver)?;
                self.insert_or_park(change, plan.version, resolver)?;
                self.check_concurrent_delete(tombstones_before, change, Outcome::Execute(plan), resolver)?;
            }
        }
        self.record_metadata(&plan, change, resolver)?;
        Ok(Break(UpdateResult::Done(Outcome::Execute(plan))))
    }

    /// Executes a plan that replaces the local row.
    fn overwrite(
        &mut self,
        update: &Update<'_, '_, '_>,
        plan: Plan,
        found: LookupResult,
        resolver: &mut dyn ConflictResolver,
    ) -> Attempt {
        let change = update.change;
        self.build_planned_row(&plan, change, update.new, resolver)?;
        if self.missing_column.is_some() && !update.is_incomplete {
            return Ok(Continue(Retry::LacksValue));
        }
        let moving = update.routed.filter(|_| !self.fits_partition());
        if update.locks {
            self.report_conflict(&plan, found, change, resolver);
            if let Some(routed) = moving {
                routed.copy_from_partition(self);
                self.remove();
                return Ok(Break(UpdateResult::Moves(plan)));
            }
            self.replace(change, plan.version, resolver)?;
        } else if moving.is_some() || !self.null_columns.is_empty() {
            // Null columns need a relay message, which could not be retracted if the unlocked update failed.
            return Ok(Continue(Retry::NeedsLock));
        } else if self.update_row(resolver) {
            self.note_for_referrers(Fate::Updated(()));
            self.report_conflict(&plan, found, change, resolver);
        } else {
            return Ok(Continue(Retry::RowChanged));
        }
        self.record_metadata(&plan, change, resolver)?;
        Ok(Break(UpdateResult::Done(Outcome::Execute(plan))))
    }
}
