//! Quarantine: stores changes that cannot be applied, in the local transaction that advances the progress past them.
//! Later changes of the same rows are quarantined too, so that they keep their order.
//!
//! Each change is stored as a frame of the stream, preceded by the descriptions of the tables that it is the first in
//! its transaction to use. That is enough to apply it at any later time.

pub(crate) mod commands;
mod entry;
pub(crate) mod file;
mod json;
mod other_subscriptions;
pub(crate) mod retry_worker;

use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::sync::atomic::Ordering::Acquire;
use std::time::{Duration, Instant};

use pg_ha_model::text::count;
use pg_ha_model::{Lsn, NodeId, PgTimestamp};
use pg_ha_replication::apply::quarantine::{QuarantineIndex, QuarantinedChange};
use pg_ha_replication::protocol::codec::{Begin, Encoder, List, Logical, Message, Seen};

use super::error::{ApplierError, ClassifiedError};
use super::exec;
use super::preimage::OwnedPreImage;
use super::relation_map::Tables;
use crate::guc;
use crate::logical::catalog::ddl_log;
use crate::logical::catalog::exceptions::{self as catalog, ApplyFailure, NewChange, NewTransaction};
use crate::logical::catalog::messages::RETRIED_MESSAGE;
use crate::logical::catalog::messages::{self, WatermarkMessage};
use crate::node::events::{self, Severity};
use crate::pg::error::Report;
use crate::pg::{bgworker, origin};
use crate::shmem::{layout, watermarks};
use entry::{relations, shown, touched};
use other_subscriptions::OtherQuarantines;

/// The most changes, and the most bytes, that are buffered for one write.
const BATCH: usize = 1000;
const BATCH_BYTES: usize = 4 << 20;

/// Shortest time between log messages. `ha.exceptions` shows all changes.
const LOG_INTERVAL: Duration = Duration::from_secs(1);

/// The time between reloads of the quarantine, as a multiple of the last reload's duration.
const RELOAD_FACTOR: u32 = 10;

/// A reload that takes no longer than this needs no pause.
const CHEAP_RELOAD: Duration = Duration::from_millis(2);

/// For this long after a transaction was quarantined, others with the same error are not retried.
const REPEATED_ERROR_WINDOW: Duration = Duration::from_secs(60);

/// The messages of one remote transaction, which can be visited repeatedly.
pub(crate) trait Replay {
    fn each(
        &self,
        visit: &mut dyn FnMut(&Message<'_>) -> Result<(), ApplierError>,
    ) -> Result<(), ApplierError>;

    /// Called when the transaction is quarantined, before the local commit.
    fn on_quarantine(&self) -> Result<(), ApplierError> {
        Ok(())
    }
}

/// The changes that the open transaction is quarantining.
struct QuarantineBatch {
    transaction_id: i64,
    commit_ts: PgTimestamp,
    /// Tables whose description is in a stored frame.
    described: HashSet<u32>,
    changes: Vec<NewChange>,
    buffered_bytes: usize,
    /// The transaction is small enough for `ha.exceptions` to show its rows.
    shows_rows: bool,
    /// The changes written so far with their ids, reduced to what is needed to block later ones.
    written: Vec<(i64, NewChange)>,
    count: u64,
    bytes: u64,
    number: i32,
    /// The error of the first failed change.
    fault: Option<ApplyFailure>,
}

/// An error for which a transaction was quarantined recently.
struct RecentError {
    sqlstate: String,
    /// Schema and name of the table whose change failed.
    table: Option<(String, String)>,
    at: Instant,
}

/// The applier's view of one subscription's quarantine.
pub(super) struct QuarantineState {
    shared: &'static layout::Subscription,
    /// The index of the subscription's shared memory entry.
    index: usize,
    /// The origin that the subscription delivers; None if there are several.
    origin: Option<NodeId>,
    subscription_id: i32,
    subscription: String,
    /// The quarantine generation of this view.
    generation: Option<u64>,
    /// [`Self::refresh`] does not reload before this time.
    next_reload: Option<Instant>,
    pending: QuarantineIndex,
    /// The commit time of the oldest quarantined transaction, which holds back the applied watermark.
    oldest: Option<PgTimestamp>,
    /// The quarantine of other subscriptions that deliver the same origins.
    other_subscriptions: OtherQuarantines,
    /// The changes quarantined in the open transaction, under the ids of their blockers.
    fresh: QuarantineIndex,
    batch: Option<QuarantineBatch>,
    /// The open transaction holds the lock that excludes retries.
    locked: bool,
    recent_errors: Vec<RecentError>,
    last_line: Option<Instant>,
    unlogged: u64,
}

/// The header of a transaction whose changes are quarantined.
pub(super) struct TransactionHeader<'h> {
    pub(super) xid: u32,
    pub(super) commit_lsn: Lsn,
    pub(super) end_lsn: Lsn,
    pub(super) commit_ts: PgTimestamp,
    pub(super) origin: NodeId,
    pub(super) origin_lsn: Lsn,
    pub(super) path_id: u16,
    pub(super) via: &'h [NodeId],
    /// Its writer's version vector.
    pub(super) seen: &'h [Seen],
    /// The applied watermark of its writer's node.
    pub(super) watermark: PgTimestamp,
}

/// The extent and history of a transaction's quarantine.
pub(super) struct QuarantineInfo<'w> {
    /// All changes of the transaction are quarantined.
    pub(super) whole: bool,
    /// The transaction's size, if known in advance.
    pub(super) bytes: u64,
    pub(super) attempts: u32,
    pub(super) head: &'w TransactionHeader<'w>,
}

impl QuarantineState {
    pub(super) fn new(
        shared: &'static layout::Subscription,
        subscription_id: i32,
        subscription: &str,
        origin: Option<NodeId>,
    ) -> QuarantineState {
        let entries = crate::shmem::database().map_or(&[][..], |database| &database.subscriptions);
        QuarantineState {
            shared,
            index: entries
                .iter()
                .position(|known| core::ptr::eq(known, shared))
                .unwrap_or(usize::MAX),
            origin,
            subscription_id,
            subscription: subscription.to_owned(),
            generation: None,
            next_reload: None,
            pending: QuarantineIndex::new(),
            oldest: None,
            other_subscriptions: OtherQuarantines::default(),
            fresh: QuarantineIndex::new(),
            batch: None,
            locked: false,
            recent_errors: Vec::new(),
            last_line: None,
            unlogged: 0,
        }
    }

    /// Reloads the quarantine after retries or discards; otherwise one atomic load. Call between transactions.
    /// `others`: the subscriptions that deliver the same origins.
    ///
    /// A reload reads all pending changes, so it is throttled while many are retried in a row. A stale view is safe:
    /// only this process adds changes, so at worst it lists too many, and it is reloaded before that matters.
    pub(super) fn refresh(&mut self, others: &[i32]) -> Result<(), Report> {
        if self.other_subscriptions.set(others) {
            (self.generation, self.next_reload) = (None, None);
        }
        let current = self.current();
        if self.generation == Some(current) {
            return Ok(());
        }
        let started = Instant::now();
        if self.next_reload.is_some_and(|until| started < until) {
            return Ok(());
        }
        bgworker::read(|| self.reload(current))
            .map_err(|error| error.prefixed("could not read ha.exceptions"))?;
        let took = started.elapsed();
        self.next_reload = (took > CHEAP_RELOAD).then(|| started + took * RELOAD_FACTOR);
        Ok(())
    }

    /// Reloads without throttling, in the local transaction. Returns true if the quarantine had changed.
    fn reload_if_changed(&mut self) -> Result<bool, ApplierError> {
        let current = self.current();
        if self.generation == Some(current) {
            return Ok(false);
        }
        bgworker::with_latest_snapshot(|| self.reload(current))?;
        Ok(true)
    }

    /// Loads what other subscriptions have quarantined since the last load. This applier skips the changes that they
    /// delivered first, so nothing else would block the later changes of those rows. Call in the local transaction.
    pub(super) fn load_other_subscriptions(&mut self) -> Result<(), ApplierError> {
        if watermarks::any_held().is_some() {
            bgworker::with_latest_snapshot(|| self.other_subscriptions.load_new())?;
        }
        Ok(())
    }

    /// The quarantine generation, which increases when a change of this or an overlapping subscription leaves it.
    fn current(&self) -> u64 {
        self.shared
            .exceptions_generation
            .load(Acquire)
            .wrapping_add(self.other_subscriptions.generation())
    }

    fn reload(&mut self, generation: u64) -> Result<(), crate::pg::spi::Error> {
        let changes = catalog::pending_changes(self.subscription_id, 0)?;
        let (bytes, oldest) = catalog::pending_size(self.subscription_id)?;
        self.other_subscriptions.reload()?;
        self.pending = QuarantineIndex::new();
        for change in changes {
            self.pending.add(change.as_quarantined());
        }
        self.pending.set_bytes(bytes);
        self.oldest = oldest.map(PgTimestamp);
        watermarks::hold_back(self.index, self.oldest, self.origin);
        self.generation = Some(generation);
        Ok(())
    }

    /// Whether no change has to wait for another.
    pub(super) fn is_empty(&self) -> bool {
        self.pending.is_empty() && self.fresh.is_empty() && self.other_subscriptions.pending().is_empty()
    }

    /// The pending change that this one has to wait for.
    pub(super) fn blocker(
        &self,
        tables: &Tables,
        message: &Message<'_>,
    ) -> Result<Option<i64>, ApplierError> {
        let touched = touched(tables, message)?;
        let find = |quarantine: &QuarantineIndex| match (message, touched.tables.as_slice()) {
            (Message::Truncate(_), tables) => quarantine.truncate_blocker(tables),
            (_, [table]) => quarantine.row_blocker(*table, &touched.rows),
            _ => None,
        };
        Ok([&self.pending, &self.fresh, self.other_subscriptions.pending()]
            .into_iter()
            .filter_map(find)
            .min())
    }

    /// Waits for running retries and excludes new ones, before a transaction's first blocked change. Call in the local
    /// transaction. Returns true if the quarantine had changed.
    pub(super) fn lock(&mut self) -> Result<bool, ApplierError> {
        // Lock in a fixed order, because the other appliers take the same locks.
        let all: BTreeSet<i32> = self
            .other_subscriptions
            .ids()
            .chain([self.subscription_id])
            .collect();
        all.into_iter().for_each(exec::lock_quarantine);
        self.locked = true;
        self.reload_if_changed()
    }

    /// Whether the open transaction has [`Self::lock`]ed it.
    pub(super) fn is_locked(&self) -> bool {
        self.locked
    }

    /// Whether another transaction failed for this reason a moment ago.
    pub(super) fn is_repeated_error(
        &mut self,
        classified: &ClassifiedError,
        table: Option<&(String, String)>,
    ) -> bool {
        self.recent_errors
            .retain(|reason| reason.at.elapsed() < REPEATED_ERROR_WINDOW);
        self.recent_errors
            .iter()
            .any(|known| known.sqlstate == classified.sqlstate && known.table.as_ref() == table)
    }

    /// Quarantines one change of the open transaction, with its pre-image. `fault`: its error; `waits_for`: the
    /// exception that it must not overtake.
    pub(super) fn add_change(
        &mut self,
        tables: &Tables,
        (message, pre_image): (&Message<'_>, Option<&OwnedPreImage>),
        fault: Option<ApplyFailure>,
        waits_for: Option<i64>,
        why: &QuarantineInfo<'_>,
    ) -> Result<(), ApplierError> {
        if self.batch.is_none() {
            // Changes that have left the quarantine must not count against its limits.
            self.reload_if_changed()?;
            self.batch = Some(self.begin(why)?);
        }
        let Some(batch) = &mut self.batch else {
            return Ok(());
        };
        let touched = touched(tables, message)?;
        let mut frame = Vec::new();
        for relation in relations(message) {
            if batch.described.insert(relation) {
                frame.extend_from_slice(tables.described(relation)?.0);
            }
        }
        // The retry needs the pre-image, above all to compute deltas.
        if let Some(pre_image) = pre_image {
            frame.extend_from_slice(pre_image.message());
        }
        let mut encoder = Encoder::new();
        encoder.message(message)?;
        frame.extend_from_slice(encoder.as_bytes());
        batch.number += 1;
        batch.count += 1;
        batch.bytes += frame.len() as u64;
        let taken = self
            .pending
            .check_capacity(batch.count, batch.bytes, guc::exception_limits());
        taken?;
        if batch.fault.is_none() {
            batch.fault.clone_from(&fault);
        }
        batch.buffered_bytes += frame.len();
        let change = NewChange {
            number: batch.number,
            change: Some(frame),
            failure: fault,
            waits_for,
            table_digests: touched.tables,
            row_digests: touched.rows,
            ..shown(tables, message, batch.shows_rows)?
        };
        if !why.whole {
            // Later changes of these rows in this transaction wait for the same exception.
            self.fresh.add(QuarantinedChange {
                id: waits_for.unwrap_or(i64::MAX),
                tables: &change.table_digests,
                rows: &change.row_digests,
                is_truncate: matches!(message, Message::Truncate(_)),
            });
        }
        batch.changes.push(change);
        if batch.changes.len() >= BATCH || batch.buffered_bytes >= BATCH_BYTES {
            batch.write()?;
        }
        Ok(())
    }

    fn begin(&self, why: &QuarantineInfo<'_>) -> Result<QuarantineBatch, ApplierError> {
        let head = why.head;
        let mut frame = Encoder::new();
        frame.begin(&Begin {
            xid: head.xid,
            commit_lsn: head.commit_lsn,
            end_lsn: head.end_lsn,
            commit_ts: head.commit_ts,
            origin: head.origin,
            origin_lsn: head.origin_lsn,
            lane: head.path_id,
            via: List::from(head.via),
            seen: List::from(head.seen),
        })?;
        let watermark = WatermarkMessage {
            // The message has no entries for other origins.
            at: head.watermark.0,
            floor: 0,
            settled: head.watermark.0,
            applied: BTreeMap::new(),
            gap_end: None,
            received: BTreeMap::new(),
        };
        let watermark = serde_json::to_vec(&watermark).map_err(ApplierError::Message)?;
        frame.logical(&Logical {
            transactional: false,
            lsn: head.commit_lsn,
            prefix: messages::WATERMARK_MESSAGE,
            content: &watermark,
        })?;
        let nodes = crate::shmem::nodes();
        let origin = nodes
            .iter()
            .find(|view| view.node_id == u32::from(head.origin.get()))
            .map_or_else(
                || head.origin.to_string(),
                |view| view.node_name.as_str().to_owned(),
            );
        let transaction_id = bgworker::with_latest_snapshot(|| {
            catalog::insert(&NewTransaction {
                subscription_id: self.subscription_id,
                subscription: &self.subscription,
                xid: head.xid,
                lsn: head.origin_lsn.0,
                origin: &origin,
                commit_ts: head.commit_ts.0,
                head: frame.as_bytes(),
                whole: why.whole,
                attempts: why.attempts,
            })
        })?;
        Ok(QuarantineBatch {
            transaction_id,
            commit_ts: head.commit_ts,
            described: HashSet::new(),
            changes: Vec::new(),
            buffered_bytes: 0,
            shows_rows: why.bytes <= guc::exception_max_size(),
            written: Vec::new(),
            count: 0,
            bytes: 0,
            number: 0,
            fault: None,
        })
    }

    /// Writes all buffered changes. Call before the commit.
    pub(super) fn write(&mut self) -> Result<(), ApplierError> {
        let Some(batch) = &mut self.batch else {
            return Ok(());
        };
        batch.write()?;
        // Before any later change can count as applied, here or for subscribers that read the WAL.
        watermarks::hold_back(
            self.index,
            Some(
                self.oldest
                    .map_or(batch.commit_ts, |oldest| oldest.min(batch.commit_ts)),
            ),
            self.origin,
        );
        origin::as_local(|| messages::emit_gap(batch.commit_ts.0));
        let (id, count, bytes) = (batch.transaction_id, batch.count, batch.bytes);
        bgworker::with_latest_snapshot(|| catalog::set_size(id, count, bytes))?;
        Ok(())
    }

    /// The transaction is committed.
    pub(super) fn publish(&mut self) {
        self.locked = false;
        if !self.fresh.is_empty() {
            self.fresh = QuarantineIndex::new();
        }
        let Some(batch) = self.batch.take() else { return };
        let first = self.pending.is_empty();
        for (id, change) in &batch.written {
            self.pending.add(QuarantinedChange {
                id: *id,
                tables: &change.table_digests,
                rows: &change.row_digests,
                is_truncate: change.operation == TRUNCATE,
            });
        }
        self.pending.add_bytes(batch.bytes);
        self.oldest = Some(
            self.oldest
                .map_or(batch.commit_ts, |oldest| oldest.min(batch.commit_ts)),
        );
        if let Some(fault) = &batch.fault {
            let failed = batch.written.iter().find(|(_, change)| change.failure.is_some());
            let table = failed.and_then(|(_, change)| change.table.clone());
            self.recent_errors
                .retain(|known| known.sqlstate != fault.sqlstate || known.table != table);
            self.recent_errors.push(RecentError {
                sqlstate: fault.sqlstate.clone(),
                table,
                at: Instant::now(),
            });
        }
        self.log_quarantined(&batch, first);
    }

    fn log_quarantined(&mut self, batch: &QuarantineBatch, first: bool) {
        if !first && self.last_line.is_some_and(|at| at.elapsed() < LOG_INTERVAL) {
            self.unlogged += 1;
            return;
        }
        self.last_line = Some(Instant::now());
        let why = match &batch.fault {
            Some(fault) => format!("{} [SQLSTATE {}]", fault.message, fault.sqlstate),
            None => "earlier changes of the same rows are in quarantine".to_owned(),
        };
        let number = batch.written.first().map_or(0, |(id, _)| *id);
        let more = match core::mem::take(&mut self.unlogged) {
            0 => String::new(),
            unlogged => format!(" (transactions quarantined since the last such message: {unlogged})"),
        };
        let what = format!(
            "subscription \"{}\" quarantined {}, starting at exception {number}: {why}{more}",
            self.subscription,
            count(batch.count, "change", "changes")
        );
        let mut report = report!(ERRCODE_SUCCESSFUL_COMPLETION, "pg_ha {what}");
        if let Some(detail) = batch.fault.as_ref().and_then(|fault| fault.detail.as_deref()) {
            report = report.detail(detail);
        }
        report.hint("See ha.exceptions.").log();
        if first {
            events::record(
                "exception",
                Severity::Warning,
                &what,
                serde_json::json!({ "subscription": self.subscription, "exception_id": number }),
            );
        }
    }

    /// Resets the transaction's state after an abort.
    pub(super) fn reset(&mut self) {
        self.locked = false;
        if !self.fresh.is_empty() {
            self.fresh = QuarantineIndex::new();
        }
        if self.batch.take().is_some() {
            watermarks::hold_back(self.index, self.oldest, self.origin);
        }
    }
}

impl QuarantineBatch {
    fn write(&mut self) -> Result<(), ApplierError> {
        let changes = core::mem::take(&mut self.changes);
        if changes.is_empty() {
            return Ok(());
        }
        self.buffered_bytes = 0;
        let numbers =
            bgworker::with_latest_snapshot(|| catalog::insert_changes(self.transaction_id, &changes))?;
        let written = numbers.into_iter().zip(changes).map(|(number, change)| {
            // Keep only what is needed after the write.
            let known = NewChange {
                change: None,
                row: None,
                old_key: None,
                omitted: None,
                ..change
            };
            (number, known)
        });
        self.written.extend(written);
        Ok(())
    }
}

const TRUNCATE: &str = "TRUNCATE";

/// Whether the message is a change that can be quarantined.
pub(super) fn is_change(message: &Message<'_>) -> bool {
    match message {
        Message::Insert(_) | Message::Update(_) | Message::Delete(_) | Message::Truncate(_) => true,
        // The applier ignores users' logical messages.
        Message::Logical(logical) => {
            logical.transactional
                && logical.prefix.starts_with("pg_ha.")
                && logical.prefix != RETRIED_MESSAGE
                && logical.prefix != crate::logical::sequence::DRAWN_MESSAGE
                && !ddl_log::is_message(logical.prefix)
                && !crate::logical::catalog::tokens::is_message(logical.prefix)
        }
        _ => false,
    }
}
