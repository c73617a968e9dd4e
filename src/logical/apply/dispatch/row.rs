//! Row changes in the dispatcher: filters a change, resolves its conflicts, applies it and records the outcome.

use pg_ha_model::{Lsn, PgTimestamp};
use pg_ha_replication::conflict::types::{Conflict, ConflictType, Operation, Version, VersionVector};
use pg_ha_replication::conflict::{Outcome, Plan, WriteAction};
use pg_ha_replication::origin::dedup::{DedupAction, DedupResult, MergeHazard, PathInfo};
use pg_ha_replication::protocol::codec::Prior;

use super::causality::Dependency;
use super::state::{OpenTransaction, StreamState};
use super::{ApplierError, Dispatcher, dedup, two_phase};
use crate::logical::apply::exec::table::RowChange;
use crate::logical::apply::exec::target::{LookupKey, Target};
use crate::logical::apply::log_conflict::ConflictLog;
use crate::logical::apply::preimage::OwnedPreImage;
use crate::logical::apply::resolve::{CausalContext, DetectedConflict, StreamResolver};
use crate::logical::apply::stats::Counts;
use crate::shmem::layout::TableCounters;
use crate::shmem::{tombstone_hints, watermarks};

fn is_missing(conflict: Conflict) -> bool {
    matches!(
        conflict.kind,
        ConflictType::UpdateMissing | ConflictType::DeleteMissing
    )
}

/// A change that is to be applied.
struct Admitted {
    /// As it was sent. What remains of a duplicate may be another.
    operation: Operation,
    dedup: DedupResult,
    path: PathInfo,
    /// The changes of other groups to wait for, if the row is not found.
    dependency: Option<Dependency>,
}

/// Records the conflicts of the change that the origin committed at `source`, and counts what it has `written`.
#[inline]
fn account(
    (conflicts, counts): (&mut ConflictLog, &mut Counts),
    (target, counters): (&Target, Option<&'static TableCounters>),
    source: (Version, u64),
    detected: &[DetectedConflict],
    written: Option<Operation>,
) -> Result<(), ApplierError> {
    for detected in detected {
        conflicts.record(detected, target, source, counters)?;
    }
    match written {
        Some(operation) => counts.wrote(operation, counters),
        None => counts.skipped(),
    }
    Ok(())
}

impl Dispatcher {
    /// See [`Prefetcher::is_wanted`](crate::logical::apply::prefetch::Prefetcher::is_wanted).
    pub(in crate::logical::apply) fn wants_prefetch(&self) -> bool {
        self.prefetcher.is_wanted()
    }

    /// Requests the pages for frames that are next to be applied, if that pays.
    pub(in crate::logical::apply) fn prefetch<'a>(&mut self, frames: impl IntoIterator<Item = &'a [u8]>) {
        self.prefetcher.run(&mut self.tables, frames);
    }

    pub(super) fn row(&mut self, relation: u32, change: RowChange<'_, '_>) -> Result<(), ApplierError> {
        self.count_skipped();
        self.prefetcher.count_change();
        let pre_image = self.transaction.pre_image.take();
        match self.admit_row(relation, change, pre_image.is_some())? {
            Some(admitted) => self.apply_row(relation, change, pre_image.as_ref(), &admitted),
            None => Ok(()),
        }
    }

    /// Decides whether a change is applied at all. None: its transaction is skipped, its table is being copied, or it is a
    /// duplicate.
    #[inline]
    fn admit_row(
        &mut self,
        relation: u32,
        change: RowChange<'_, '_>,
        has_pre_image: bool,
    ) -> Result<Option<Admitted>, ApplierError> {
        let Some(open) = self.transaction.open.as_ref().filter(|open| !open.skip) else {
            return Ok(None);
        };
        if !self.tables.may_change(relation, open.end_lsn) {
            return if open.is_prepare {
                Err(two_phase::being_copied())
            } else {
                self.skip_for_copy(relation).map(|()| None)
            };
        }
        let (end_lsn, operation) = (open.end_lsn, change.operation());
        let dedup = self.check_duplicate_row(relation, change, has_pre_image)?;
        let Some(open) = self
            .transaction
            .open
            .as_mut()
            .filter(|_| dedup.action != DedupAction::Skip)
        else {
            return Ok(None);
        };
        open.changes += 1;
        let path = open.path_info(has_pre_image);
        let searches_whole_row = operation != Operation::Insert && self.stream.retry.is_none() && {
            let target = self.tables.open(relation)?.0;
            target.is_mirrored && matches!(target.key, LookupKey::Full)
        };
        let dependency = if searches_whole_row {
            self.dependency(end_lsn)?
        } else {
            None
        };
        Ok(Some(Admitted {
            operation,
            dedup,
            path,
            dependency,
        }))
    }

    /// Resolves the change's conflicts, and writes the row.
    #[inline]
    fn apply_row(
        &mut self,
        relation: u32,
        change: RowChange<'_, '_>,
        pre_image: Option<&OwnedPreImage>,
        admitted: &Admitted,
    ) -> Result<(), ApplierError> {
        let Some(open) = &self.transaction.open else {
            return Ok(());
        };
        let (operation, change) = (admitted.operation, &dedup::remainder(admitted.dedup, change));
        let (remote, origin_lsn, is_prepare) = (open.version, open.origin_lsn, open.is_prepare);
        let (target, table, counters) = self.tables.open(relation)?;
        if target.sync_progress.covers(remote.origin, Lsn(origin_lsn)) {
            self.counts.skipped();
            return Ok(());
        }
        // Also if this is the only path, so that there was no duplicate check.
        if admitted.path.lacks_delta(operation) && !target.merges.is_empty() {
            return Err(ApplierError::not_merged(&target.name, self.stream.provider));
        }
        if matches!(admitted.dedup.hazard, Some(MergeHazard::MayCountTwice)) {
            return Err(ApplierError::may_count_twice(&target.name));
        }
        let only_inserts = target.is_mirrored && operation == Operation::Insert;
        let check_preparable = || is_prepare.then(|| two_phase::check_preparable(target, only_inserts));
        check_preparable().transpose()?;
        let is_settled =
            operation == Operation::Delete && !is_prepare && self.stream.settles(remote.timestamp);
        let pre_image = pre_image.and_then(OwnedPreImage::pre_image);
        let context =
            (self.stream).causal_context(&self.stream.seen, open, admitted.path.forwarded, pre_image);
        let (action, origins) = (admitted.dedup.action, &mut self.stream.origins);
        let mut resolver = StreamResolver::new(remote, action, target, context, &self.context, origins)
            .with_pre_image(pre_image);
        resolver.is_settled = is_settled;
        let is_tentative = is_prepare || self.stream.is_writer;
        let outcome = if is_tentative {
            // Do not fetch TOAST values. Those of a prepared transaction are not visible on the provider.
            resolver.unseen = is_prepare;
            table.apply(target, change, &mut resolver)?
        } else {
            self.toast_fetcher
                .apply(target, table, relation, change, &mut resolver)?
        };
        let detected = resolver.into_detected();
        if is_tentative {
            // The row's partition is locked only now.
            check_preparable().transpose()?;
            two_phase::require_applied_as_sent(target, operation, &outcome, &detected)?;
        }
        let plan = plan_of(outcome, target)?;
        if let Some(dependency) = admitted
            .dependency
            .filter(|_| plan.conflict.is_some_and(is_missing))
        {
            return Err(self.stream.causality.missing_row(dependency, &target.name));
        }
        let written = (plan.write != WriteAction::Nothing).then_some(operation);
        let books = (&mut self.conflicts, &mut self.counts);
        account(
            books,
            (target, counters),
            (remote, origin_lsn),
            &detected,
            written,
        )
    }

    /// Skips a change that a table copy covers. A retried change stays in quarantine while the copy is pending, because
    /// it would be lost if the copy were canceled.
    pub(super) fn skip_for_copy(&self, relation: u32) -> Result<(), ApplierError> {
        if self.stream.retry.is_none() || !self.tables.awaits_copy(relation) {
            return Ok(());
        }
        let table = self.tables.described(relation)?.1;
        Err(ApplierError::awaits_copy(&table.namespace, &table.name))
    }
}

/// The plan of a resolved change. Any other outcome is an error.
fn plan_of(outcome: Outcome, target: &Target) -> Result<Plan, ApplierError> {
    match outcome {
        Outcome::Execute(plan) => Ok(plan),
        Outcome::NeedRow => Err(two_phase::needs_toast_fetch(target)),
        Outcome::Reject(refusal) => Err(ApplierError::unresolvable(target, refusal)),
        Outcome::CallResolver(kind) => Err(ApplierError::resolver_unavailable(target, kind)),
    }
}

impl StreamState {
    /// Whether a delete that was committed at this time needs no tombstone for other nodes.
    fn settles(&mut self, time: PgTimestamp) -> bool {
        tombstone_hints::records_remote() && self.retry.is_none() && self.overlapping.is_settled(time)
    }

    /// What the writer of a change of this transaction had seen.
    pub(super) fn causal_context<'a>(
        &self,
        seen: &'a VersionVector,
        open: &'a OpenTransaction,
        is_forwarded: bool,
        pre_image: Option<Prior<'_>>,
    ) -> CausalContext<'a> {
        let gap = watermarks::reported_gap(self.provider);
        let gap_end = if self.knows_gap_end {
            gap
        } else {
            PgTimestamp(i64::MAX)
        };
        CausalContext::Stream {
            seen,
            forwarder: is_forwarded.then_some(self.provider),
            complete: &open.complete,
            // While the provider has quarantined changes, its version vector overstates what it has.
            gap_end: (self.provider_watermark < gap).then_some(gap_end),
            received: self.provider_received,
            ahead: match watermarks::reported_ahead(self.provider) {
                PgTimestamp::BEGIN => false,
                ahead => ahead > self.overlapping.others_reached(),
            },
            out_of_order: self.retry.is_some() || open.quarantined_upstream,
            watermark: self.provider_watermark,
            resumes: self.resumes,
            predates_subscription: pre_image
                .and_then(|pre_image| pre_image.after)
                .filter(|tombstone| self.overlapping.predates_subscriptions(tombstone.version)),
        }
    }
}
