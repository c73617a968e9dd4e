//! Parallel apply in the dispatcher: the applier's bookkeeping around a run, and a transaction in a writer.

use std::sync::atomic::Ordering::Relaxed;

use pg_ha_model::{Lsn, PgTimestamp};
use pg_ha_replication::apply::parallel::plan::{Eligibility, Planned, RowKey, RunPlan, RunStart};
use pg_ha_replication::apply::parallel::share::{Share, Task};
use pg_ha_replication::conflict::types::VersionVector;
use pg_ha_replication::protocol::codec::{Begin, Decoder, InsertRun, Message};
use pg_ha_replication::protocol::validate::StreamCheck;

use super::two_phase::open_transaction;
use super::{ApplierError, Dispatcher, Progress, inserts, row_change};
use crate::logical::apply::exec;
use crate::logical::apply::exec::table::{InsertMode, RowChange};
use crate::logical::apply::exec::target::{LookupKey, Target};
use crate::logical::apply::parallel::turn::Turn;
use crate::logical::apply::worker::StreamEnds;
use crate::logical::catalog::tokens::{CONFIRM_MESSAGE, NOTIFY_MESSAGE};
use crate::logical::{clock, sequence};
use crate::pg::{bgworker, injection, origin, xact};
use crate::shmem::{layout, seen_history};

/// The reason why a table's changes must not be made ahead of earlier transactions. In a transaction, unless the
/// target has been asked before.
pub(crate) fn needs_order(target: &Target) -> Result<Option<&'static str>, ApplierError> {
    Ok(if !target.merges.is_empty() {
        Some("has merge columns")
    } else if !target.defaulted.is_empty() {
        Some("has defaults for columns that the provider does not send")
    } else {
        target.runs_triggers()?.then_some("fires triggers or rules")
    })
}

fn refuse(reason: impl Into<String>) -> Result<(), ApplierError> {
    Err(ApplierError::NotBeforeCommit(reason.into()))
}

/// The answers come from the applier's cache. A writer checks them again, with the table locked.
impl Eligibility for Dispatcher {
    fn key(&mut self, relation: u32) -> Option<RowKey> {
        let target = self.tables.target(relation).ok()?;
        let reason = match target.known_to_run_triggers() {
            Some(_) => needs_order(target),
            None => bgworker::in_transaction(|| needs_order(target)).ok()?,
        };
        if reason.ok()?.is_some() {
            return None;
        }
        let LookupKey::Index { columns, .. } = &target.key else {
            return Some(RowKey::None);
        };
        let identity = target.key_columns.iter().copied().enumerate();
        let (in_identity, in_row) = identity.filter(|(_, column)| columns.contains(column)).unzip();
        Some(RowKey::Columns { in_row, in_identity })
    }

    fn allows(&mut self, prefix: &str) -> bool {
        // A confirmation that comes too early does no harm: it says how far the stream is, and is asked for again.
        self.stream.confirmations.is_asked |= prefix == CONFIRM_MESSAGE;
        [sequence::DRAWN_MESSAGE, CONFIRM_MESSAGE, NOTIFY_MESSAGE].contains(&prefix)
    }
}

impl Dispatcher {
    pub(in crate::logical::apply) fn provider_watermark(&self) -> PgTimestamp {
        self.stream.provider_watermark
    }

    /// Plans at most `limit` transactions of the frames that are next to be applied.
    pub(in crate::logical::apply) fn plan_run(&mut self, frames: &[&[u8]], limit: usize) -> RunPlan {
        let start = RunStart {
            provider: self.stream.provider,
            progress: Lsn(self.stream.paths.own.progress),
            seen: self.stream.seen.iter().collect(),
        };
        RunPlan::new(frames, start, limit, self)
    }

    /// The writers have committed the plan's transactions up to `last`.
    pub(in crate::logical::apply) fn finish_run(&mut self, plan: &RunPlan, last: &Planned) {
        let known = self.stream.seen.iter().count();
        for (origin, time) in plan.seen(last).iter().skip(known) {
            self.stream.seen.advance(*origin, *time);
            self.stream.seen_changed = true;
        }
        self.stream.paths.own.progress = last.end_lsn.0;
        self.stream.shared.applied_commit.store(last.commit_ts.0, Relaxed);
    }

    /// The dispatcher of a writer.
    pub(in crate::logical::apply) fn for_writer(
        shared: &'static layout::Subscription,
        ends: &StreamEnds,
    ) -> Dispatcher {
        let seen = VersionVector::new(PgTimestamp(ends.subscription.created_at));
        let mut writer = Dispatcher::new(
            shared,
            &ends.subscription,
            ends.here,
            ends.provider,
            ends.origin,
            0,
            seen,
        );
        writer.stream.check = StreamCheck::after_hello();
        writer.stream.is_writer = true;
        writer
    }

    /// Takes over the stream's state. A transaction that was rolled back may have left a later one.
    pub(in crate::logical::apply) fn begin_share(&mut self, share: &Share<'_>) -> Result<(), ApplierError> {
        self.stream.seen.clear();
        self.stream.provider_watermark = share.watermark;
        let mut decoder = Decoder::new(share.descriptions);
        while let Some(message @ Message::Relation(relation)) = decoder.next()? {
            self.stream.check.observe(&message)?;
            self.tables.describe(&relation);
        }
        Ok(())
    }

    /// Applies a transaction beside earlier ones, and commits it in its turn. After an error the caller must abort it.
    pub(in crate::logical::apply) fn apply_task(
        &mut self,
        task: &Task<'_>,
        turn: &Turn,
        progress: &mut dyn Progress,
    ) -> Result<(), ApplierError> {
        let (mut decoder, mut waits) = (Decoder::new(task.frame), task.waits());
        let Some(Message::Begin(begin)) = decoder.next()? else {
            return refuse("it has no Begin message");
        };
        task.seen()
            .for_each(|(origin, time)| self.stream.seen.advance(origin, time));
        self.begin_ahead(&begin)?;
        while let Some(message) = decoder.next()? {
            self.stream.check.observe(&message)?;
            if let Some(run) = decoder.insert_run(&message) {
                let awaited = run.rows.iter().map(|_| waits.next().unwrap_or(task.number));
                turn.await_commits(awaited.max().unwrap_or(task.number))?;
                self.inserts_ahead(&run)?;
                continue;
            }
            if let Some((relation, change)) = row_change(&message, InsertMode::Optimistic) {
                turn.await_commits(waits.next().unwrap_or(task.number))?;
                self.row_ahead(relation, change)?;
                continue;
            }
            if let Message::Commit(_) = message {
                self.take_turn(&begin, turn)?;
            }
            self.dispatch(&message, progress)?;
        }
        Ok(())
    }

    /// Resets the state after the abort of a task.
    pub(in crate::logical::apply) fn abandon_task(&mut self) {
        self.reset_transaction();
        self.stream.check.abandon_transaction();
    }

    fn begin_ahead(&mut self, begin: &Begin<'_>) -> Result<(), ApplierError> {
        self.refresh_paths().map_err(ApplierError::Bookkeeping)?;
        if self.stream.overlapping.share(begin.origin) {
            return refuse("another subscription can deliver it too");
        }
        if clock::admission::is_premature(begin.commit_ts) {
            return refuse("its commit time is in the future");
        }
        // The planner has checked its position.
        self.stream.check.begin_prepared(begin)?;
        clock::raise(begin.commit_ts.0);
        exec::begin();
        self.stream.paths.own.origin.mark_without_setup();
        self.transaction.open = Some(open_transaction(begin, self.stream.paths.own));
        Ok(())
    }

    /// The first row has passed the stream check.
    fn inserts_ahead(&mut self, run: &InsertRun<'_>) -> Result<(), ApplierError> {
        for message in run.messages().skip(1) {
            self.stream.check.observe(&message)?;
        }
        let mode = InsertMode::Optimistic;
        let inserted = run.in_batches(|rows| inserts::insert_batch(self, run.relation, rows, mode))?;
        if inserted > 0 {
            self.check_still_ahead(run.relation)?;
        }
        let mut rest = run.rows.iter().skip(inserted);
        rest.try_for_each(|new| self.row_ahead(run.relation, RowChange::Insert(new, mode)))
    }

    fn row_ahead(&mut self, relation: u32, change: RowChange<'_, '_>) -> Result<(), ApplierError> {
        let target = self.tables.open(relation)?.0;
        let lacks_key =
            !matches!(change, RowChange::Insert(..)) && !matches!(target.key, LookupKey::Index { .. });
        if let Some(reason) = needs_order(target)?.or(lacks_key.then_some("has no key")) {
            return refuse(format!("table \"{}\" {reason}", target.name));
        }
        self.row(relation, change)?;
        self.check_still_ahead(relation)
    }

    /// Checks after a write, since its partition is locked only now.
    fn check_still_ahead(&self, relation: u32) -> Result<(), ApplierError> {
        let target = self.tables.target(relation)?;
        if let Some(reason) = needs_order(target)? {
            return refuse(format!("table \"{}\" {reason}", target.name));
        }
        match origin::of_changes() {
            Some(_) => Ok(()),
            None => refuse("it runs a function that starts a subtransaction"),
        }
    }

    fn take_turn(&mut self, begin: &Begin<'_>, turn: &Turn) -> Result<(), ApplierError> {
        if sequence::has_deferred() || !xact::wrote() {
            return refuse("a sequence is locked, or a table copy has covered all its changes");
        }
        self.tables.close();
        let origin = self.stream.paths.own.origin;
        turn.take(origin)?;
        injection::point!("writer_has_turn");
        if origin.progress() >= begin.origin_lsn.0 {
            return refuse("it has been applied already");
        }
        for seen in begin.seen.iter() {
            seen_history::record(begin.origin, seen.origin, begin.commit_ts, seen.timestamp);
        }
        Ok(())
    }
}
