//! The dispatcher: turns the messages of a change stream into local transactions.

pub(super) mod causality;
mod consistency;
mod ddl;
mod dedup;
mod drawn;
mod early;
pub(super) mod inserts;
mod parallel;
mod quarantine;
mod row;
mod state;
mod truncate;
mod two_phase;

use std::collections::HashMap;
use std::sync::atomic::Ordering::{AcqRel, Relaxed};

use pg_ha_model::{Lsn, NodeId, PgTimestamp};
use pg_ha_replication::apply::skip::SkipAction;
use pg_ha_replication::conflict::clock_floor::lead;
use pg_ha_replication::conflict::settled::{PeerReport, settled_until};
use pg_ha_replication::conflict::types::{COMMIT_ORDER_MARGIN, VersionVector};
use pg_ha_replication::protocol::codec::{Begin, Commit, Decoder, Logical, Message};
use pg_ha_replication::protocol::validate::StreamCheck;

use super::error::ApplierError;
use super::exec;
use super::exec::table::InsertMode;
use super::log_conflict::{self, ConflictLog};
use super::paths::{OverlappingSubscriptions, PathError, PathOrigin, PathOrigins};
use super::prefetch::Prefetcher;
use super::preimage::OwnedPreImage;
use super::quarantine::{QuarantineState, is_change};
use super::relation_map::Tables;
use super::resolve::OriginNodes;
use super::skip::{SkipRequest, SkippedTransaction};
use super::stats::Counts;
use super::toast_fetch::ToastFetcher;
use crate::guc;
use crate::logical::catalog::messages::RETRIED_MESSAGE;
use crate::logical::catalog::messages::SYNCHRONOUS_MESSAGE;
use crate::logical::catalog::messages::{self, WatermarkMessage};
use crate::logical::catalog::sequences::{self, SequenceMessage};
use crate::logical::catalog::subscription_tables::{
    self, CopiedMessage, CopyMessage, ExistingRows, NewTable,
};
use crate::logical::catalog::worker_config::PlannedSubscription;
use crate::logical::catalog::{
    applied_changes, applied_tables, ddl_log, rewritten_rows, seen_origins, tokens,
};
use crate::logical::clock;
use crate::logical::sequence;
use crate::node::peer::handshake;
use crate::pg::error::Report;
use crate::pg::origin::Origin;
use crate::pg::{self, bgworker};
use crate::shmem::{self, layout, seen_history, survey, tombstone_hints, watermarks};
pub(super) use dedup::row_change;
pub(super) use parallel::needs_order;
use state::{AttemptState, OpenTransaction, StreamState, TransactionState};
use two_phase::open_transaction;

/// Receives the stream's progress from the dispatcher.
pub(crate) trait Progress {
    /// A remote transaction ending at `remote_end` is the local one whose commit record ends at `local_end`.
    fn committed(&mut self, remote_end: u64, local_end: u64);
    /// Everything before this provider LSN is processed, without a local commit.
    fn received(&mut self, position: u64);
    /// The provider is waiting for feedback up to this point.
    fn reply_requested(&mut self);
    /// Whether the provider's commits wait for this subscription.
    fn synchronous(&mut self, synchronous: bool);
}

/// The dispatcher of one stream.
pub(crate) struct Dispatcher {
    stream: StreamState,
    transaction: TransactionState,
    attempt: AttemptState,
    context: exec::ApplyContext,
    // These keep caches across transactions, and reset their own transaction state.
    tables: Tables,
    prefetcher: Prefetcher,
    toast_fetcher: ToastFetcher,
    quarantine: QuarantineState,
    conflicts: ConflictLog,
    counts: Counts,
}

impl Dispatcher {
    pub(crate) fn new(
        shared: &'static layout::Subscription,
        subscription: &PlannedSubscription,
        here: NodeId,
        provider: NodeId,
        stamp: Origin,
        progress: u64,
        seen: VersionVector,
    ) -> Dispatcher {
        let own = PathOrigin {
            origin: stamp,
            progress,
        };
        let stream = StreamState {
            shared,
            subscription_id: subscription.id,
            replication_sets: subscription.replication_sets.clone(),
            provider,
            paths: PathOrigins::new(here, provider, &subscription.provider_uid, own),
            overlapping: OverlappingSubscriptions::new(subscription.id, &subscription.provider_uid),
            origins: OriginNodes::new(here),
            check: StreamCheck::new(),
            skip: SkipRequest::new(subscription.id, &subscription.name, subscription.skip_lsn),
            is_writer: false,
            retry: None,
            resumes: None,
            prepared_counts: HashMap::new(),
            seen,
            seen_changed: false,
            // A build may have been interrupted.
            causality: causality::Causality::default(),
            index_due_at: Some(std::time::Instant::now()),
            confirmations: consistency::Confirmations::default(),
            // A watermark reported to an earlier applier precedes everything that this one will receive.
            provider_watermark: watermarks::reported_watermark(provider),
            future_floor: None,
            knows_gap_end: false,
            provider_received: PgTimestamp::BEGIN,
        };
        Dispatcher {
            stream,
            transaction: TransactionState::default(),
            attempt: AttemptState {
                number: 0,
                checked: 0,
                insert_mode: InsertMode::LookupFirst,
                by_rows: false,
            },
            context: exec::ApplyContext::default(),
            tables: Tables::new(subscription.id),
            prefetcher: Prefetcher::new(),
            toast_fetcher: ToastFetcher::new(&subscription.dsn, provider),
            quarantine: QuarantineState::new(
                shared,
                subscription.id,
                &subscription.name,
                subscription.forward_origins.is_empty().then_some(provider),
            ),
            conflicts: ConflictLog::new(shared, &subscription.name),
            counts: Counts::default(),
        }
    }

    pub(crate) fn tables(&mut self) -> &mut Tables {
        &mut self.tables
    }

    /// Sets whether unique conflicts are searched for before each write.
    pub(super) fn set_precheck(&mut self, precheck: bool) {
        self.context.precheck = precheck;
    }

    pub(super) fn in_transaction(&self) -> bool {
        self.transaction.open.is_some()
    }

    /// The provider's version vector and applied watermark, if they changed since the last call.
    pub(super) fn take_changed_seen(&mut self) -> Option<(&VersionVector, PgTimestamp)> {
        core::mem::take(&mut self.stream.seen_changed)
            .then_some((&self.stream.seen, self.stream.provider_watermark))
    }

    /// Adds the open remote transaction, and how to skip it, to an error.
    pub(super) fn add_transaction(&self, report: Report) -> Report {
        let Some(open) = &self.transaction.open else {
            return report;
        };
        report
            .more_detail(&format!(
                "Remote transaction {} of node {} ends at {}.",
                open.xid,
                open.version.origin,
                Lsn(open.end_lsn)
            ))
            .more_hint(&self.stream.skip.hint(open.end_lsn))
    }

    /// Resets the transaction state after an abort. The transaction's BEGIN will be dispatched again.
    pub(super) fn reset_transaction(&mut self) {
        self.transaction = TransactionState::default();
        self.quarantine.reset();
        self.counts.reset();
        self.toast_fetcher.reset();
        self.conflicts.reset();
        self.tables.abandon_open();
    }

    /// Applies one frame. `again`: an earlier attempt at it failed.
    pub(super) fn frame(
        &mut self,
        frame: &[u8],
        again: bool,
        mode: InsertMode,
        progress: &mut dyn Progress,
    ) -> Result<(), ApplierError> {
        self.start_frame(again, mode);
        let mut decoder = Decoder::new(frame);
        while let Some(message) = decoder.next()? {
            inserts::next(self, &message, &mut decoder, progress)?;
        }
        Ok(())
    }

    /// Starts an attempt at a frame or a spooled transaction. `again`: an earlier attempt at it failed.
    pub(super) fn start_frame(&mut self, again: bool, mode: InsertMode) {
        self.attempt.number = 0;
        self.attempt.insert_mode = mode;
        if !again {
            self.attempt.checked = 0;
        }
    }

    /// Applies one message.
    pub(crate) fn next(
        &mut self,
        message: &Message<'_>,
        progress: &mut dyn Progress,
    ) -> Result<(), ApplierError> {
        self.attempt.number += 1;
        // An earlier attempt has already checked the messages before its error.
        if self.attempt.number > self.attempt.checked {
            self.stream.check.observe(message)?;
            self.attempt.checked = self.attempt.number;
        }
        self.message(message, progress)
    }

    /// Whether the open transaction was applied before.
    pub(super) fn was_applied(&self) -> bool {
        self.transaction
            .open
            .as_ref()
            .is_some_and(|open| open.skip && open.skipped.is_none())
    }

    pub(crate) fn message(
        &mut self,
        message: &Message<'_>,
        progress: &mut dyn Progress,
    ) -> Result<(), ApplierError> {
        let mut may_be_hazardous = false;
        if let Some(open) = &mut self.transaction.open {
            open.dedup_results.clear();
            may_be_hazardous = open.path_id != 0 && open.dedup.is_some();
        }
        if (self.attempt.by_rows || may_be_hazardous || !self.quarantine.is_empty()) && is_change(message) {
            return self.apply_or_quarantine(message, progress);
        }
        self.dispatch(message, progress)
    }

    fn dispatch(&mut self, message: &Message<'_>, progress: &mut dyn Progress) -> Result<(), ApplierError> {
        match message {
            Message::Hello(hello) => {
                if hello.node_id != self.stream.provider {
                    return Err(ApplierError::WrongProvider {
                        found: hello.node_id,
                        wanted: self.stream.provider,
                    });
                }
                let version = hello.extension_version;
                shmem::update_node(u32::from(self.stream.provider.get()), |view| {
                    view.server_version_num = hello.server_version_num;
                    view.extension_version.set(version);
                });
                pg_ha_model::require_node_release(hello.node_name, version)
                    .map_err(|error| ApplierError::Bookkeeping(error.into()))?;
            }
            Message::Begin(begin) => self.begin(begin)?,
            Message::Commit(commit) => self.commit(commit, progress)?,
            Message::Relation(relation) => self.tables.describe(relation),
            Message::Insert(_) | Message::Update(_) | Message::Delete(_) => {
                if let Some((relation, change)) = row_change(message, self.attempt.insert_mode) {
                    self.row(relation, change)?;
                }
            }
            Message::Truncate(truncate) => {
                applied_tables::note_all();
                self.lock_frozen_tables();
                self.truncate(truncate)?;
            }
            Message::Logical(logical) => {
                if logical.transactional && ddl_log::is_message(logical.prefix) {
                    applied_tables::note_all();
                    self.ddl(logical)?;
                } else if logical.prefix == sequence::DRAWN_MESSAGE {
                    self.pass_drawn(logical, progress)?;
                } else if tokens::is_message(logical.prefix) {
                    self.consistency(logical, progress)?;
                } else if logical.transactional {
                    self.handle_transactional(logical)?;
                } else if ddl_log::is_message(logical.prefix) && self.transaction.open.is_none() {
                    self.ddl_notice(logical).map_err(ApplierError::Bookkeeping)?;
                    progress.received(logical.lsn.0);
                } else {
                    self.handle_nontransactional(logical, progress);
                }
            }
            Message::Prior(prior) => self.transaction.pre_image = Some(OwnedPreImage::new(prior)?),
            // The stream check rejects these.
            Message::StreamStart(_)
            | Message::StreamCommit(_)
            | Message::StreamAbort(_)
            | Message::StreamAbortSub(_)
            | Message::Prepare(_)
            | Message::CommitPrepared(_)
            | Message::RollbackPrepared(_) => {}
        }
        Ok(())
    }

    /// Handles a non-transactional logical message.
    fn handle_nontransactional(&mut self, logical: &Logical<'_>, progress: &mut dyn Progress) {
        if self.transaction.open.is_none() {
            progress.received(logical.lsn.0);
        }
        match logical.prefix {
            SYNCHRONOUS_MESSAGE => progress.synchronous(logical.content == b"on"),
            messages::WATERMARK_MESSAGE if self.transaction.open.is_none() => {
                self.handle_watermark(logical.content)
            }
            messages::WATERMARK_MESSAGE => {}
            handshake::MEMBERS_MESSAGE if self.transaction.open.is_none() => {
                // A failure is harmless: the next connection fetches the members anyway.
                if let Err(error) = bgworker::read(|| handshake::merge_members_message(logical.content)) {
                    error.log_as("pg_ha could not record the members of the provider's group");
                }
            }
            survey::GROUP_MESSAGE => survey::set_provider(self.stream.shared, logical.content),
            prefix @ (messages::AHEAD_MESSAGE | messages::GAP_MESSAGE) => {
                let time = str::from_utf8(logical.content)
                    .ok()
                    .and_then(|time| time.parse().ok());
                // An unparsable time comes from another version of pg_ha; assume the worst.
                let time = PgTimestamp(time.unwrap_or(i64::MAX));
                match prefix {
                    messages::GAP_MESSAGE => watermarks::set_reported_gap(self.stream.provider, time),
                    _ => watermarks::set_reported_ahead(self.stream.provider, time),
                }
            }
            _ => progress.reply_requested(),
        }
    }

    /// Handles the provider's watermark message. An unparsable one comes from another version and is ignored.
    fn handle_watermark(&mut self, content: &[u8]) {
        let Ok(message) = serde_json::from_slice::<WatermarkMessage>(content) else {
            return;
        };
        self.accept_floor(PgTimestamp(message.floor));
        watermarks::set_reported_gap(self.stream.provider, PgTimestamp(message.gap_end.unwrap_or(0)));
        self.stream.knows_gap_end = message.gap_end.is_some();
        self.note_settled(&message, content);
        let here = self.stream.origins.here().get();
        self.stream.provider_received = PgTimestamp(message.received.get(&here).copied().unwrap_or(0));
        // The provider relies on this, and an earlier primary with a faster clock may have promised it.
        if let Some(Some(promised)) = message.applied.get(&here) {
            clock::raise(*promised);
        }
        watermarks::set_reported_watermark(self.stream.provider, PgTimestamp(message.settled));
        // A provider that has just started reports a lower watermark, but the earlier one still holds.
        let newer = PgTimestamp(message.settled) > self.stream.provider_watermark;
        self.stream.provider_watermark = self.stream.provider_watermark.max(PgTimestamp(message.settled));
        for (node, time) in message.applied {
            let Ok(node) = NodeId::new(u32::from(node)) else {
                continue;
            };
            if let Some(time) = time {
                // The same information in the provider's transactions may have been lost with an earlier stream.
                self.stream.seen.advance(node, PgTimestamp(time));
                self.stream.seen_changed = true;
                seen_history::record(
                    self.stream.provider,
                    node,
                    PgTimestamp(message.at),
                    PgTimestamp(time),
                );
            }
            // This counts only for origins that this provider forwards and no other subscription delivers.
            if self.stream.overlapping.only_forwarded(node) {
                watermarks::reach(node, PgTimestamp(time.unwrap_or(1)));
            }
        }
        // From now on the provider may omit tombstones up to the watermark, so the next applier needs it too. Without
        // it, that applier would assume that the writers did not know those deletes, or would reject their changes if
        // the tombstones were force-pruned.
        if newer && (tombstone_hints::any_tombstone() || watermarks::force_pruned() > PgTimestamp::BEGIN) {
            self.save_seen();
        }
    }

    /// Publishes up to when the provider needs no tombstones for other nodes' deletes.
    fn note_settled(&mut self, message: &WatermarkMessage, content: &[u8]) {
        // The changes that this stream skips for a table copy are applied later, against the tombstones.
        if self.stream.retry.is_some() || self.tables.has_sync_states() {
            return;
        }
        let Some(subscribers) = messages::subscribers_in_watermark(content) else {
            return;
        };
        if self.stream.overlapping.refresh().is_err() {
            return;
        }
        let report = PeerReport {
            peer: self.stream.provider,
            floor: PgTimestamp(message.floor),
            applied: &message.applied,
            subscribers: &subscribers,
        };
        let providers = self.stream.overlapping.providers();
        let until = settled_until(
            &report,
            self.stream.origins.here(),
            &providers,
            COMMIT_ORDER_MARGIN,
        );
        self.stream.shared.peer.settled_until.fetch_max(until.0, AcqRel);
    }

    /// Records the provider's promise not to commit before `floor`. One from the future counts only when its time has
    /// come: if the provider's clock is wrong, its group's next primary will not keep it.
    fn accept_floor(&mut self, floor: PgTimestamp) {
        let now = PgTimestamp(pg::now());
        for floor in self.stream.future_floor.take().into_iter().chain([floor]) {
            if lead(floor, now) <= guc::max_clock_skew() {
                watermarks::set_reported_floor(self.stream.provider, floor);
            } else if self.stream.future_floor.is_none_or(|kept| floor < kept) {
                self.stream.future_floor = Some(floor);
            }
        }
    }

    /// Stores the provider's version vector and applied watermark. Call between transactions.
    fn save_seen(&mut self) {
        let (id, watermark) = (self.stream.subscription_id, self.stream.provider_watermark);
        // After a failure it is saved again when the applier is idle.
        self.stream.seen_changed |=
            bgworker::read(|| seen_origins::save(id, self.stream.seen.iter(), watermark)).is_err();
    }

    /// Handles a transactional logical message.
    fn handle_transactional(&mut self, logical: &Logical<'_>) -> Result<(), ApplierError> {
        if self.transaction.open.as_ref().is_none_or(|open| open.skip) {
            return Ok(());
        }
        if logical.prefix == RETRIED_MESSAGE
            && self.stream.retry.is_none()
            && let Some(open) = &mut self.transaction.open
        {
            open.quarantined_upstream = true;
            let position = logical.content.try_into();
            open.position =
                u64::from_le_bytes(position.map_err(|_| ApplierError::Position(logical.content.len()))?);
            exec::relay::retried(open.position);
            // It is the transaction's first message.
            self.start_dedup()?;
        }
        if logical.prefix == rewritten_rows::MESSAGE {
            rewritten_rows::receive(logical.content);
        }
        let acted_upon = [
            sequences::MESSAGE,
            sequence::FLOOR_MESSAGE,
            subscription_tables::COPIED_MESSAGE,
            subscription_tables::COPY_MESSAGE,
        ];
        if self.transaction.open.as_ref().is_some_and(|open| open.is_prepare)
            && acted_upon.contains(&logical.prefix)
        {
            return Err(ApplierError::NotBeforeCommit(format!(
                "message \"{}\" cannot be applied before commit",
                logical.prefix
            )));
        }
        if logical.prefix == sequences::MESSAGE {
            let message: SequenceMessage =
                serde_json::from_slice(logical.content).map_err(ApplierError::Message)?;
            if message
                .set_names
                .iter()
                .any(|set| self.stream.replication_sets.contains(set))
            {
                bgworker::with_latest_snapshot(|| sequences::set(&message.value))?;
            }
            return Ok(());
        }
        if logical.prefix == tokens::NOTIFY_MESSAGE {
            return consistency::raise_notification(logical);
        }
        if logical.prefix == sequence::FLOOR_MESSAGE {
            let floor = serde_json::from_slice(logical.content).map_err(ApplierError::Message)?;
            return Ok(bgworker::with_latest_snapshot(|| sequence::apply_floor(&floor))?);
        }
        if logical.prefix == subscription_tables::COPIED_MESSAGE {
            return self.handle_copied(logical);
        }
        if logical.prefix != subscription_tables::COPY_MESSAGE {
            return Ok(());
        }
        let message: CopyMessage = serde_json::from_slice(logical.content).map_err(ApplierError::Message)?;
        if !self.stream.replication_sets.contains(&message.set_name) {
            return Ok(());
        }
        let table = NewTable {
            schema: message.schema,
            name: message.name,
            expected_rows: message.expected_rows,
            expected_bytes: message.expected_bytes,
        };
        let id = self.stream.subscription_id;
        let end = self.transaction.open.as_ref().map(|open| open.end_lsn);
        // The user may have copied the table while this message was in transit.
        let requested = bgworker::with_latest_snapshot(|| {
            subscription_tables::request_copy(id, &table, ExistingRows::Refuse, end)
        })?;
        if !requested {
            return Ok(());
        }
        // The copy also covers the table's later changes in this transaction.
        self.tables.mark_copy_pending(table.schema, table.name);
        self.transaction.copy_requested = true;
        Ok(())
    }

    /// Reports that the provider copied a table. The rows of that copy are not forwarded.
    fn handle_copied(&mut self, logical: &Logical<'_>) -> Result<(), ApplierError> {
        let message: CopiedMessage =
            serde_json::from_slice(logical.content).map_err(ApplierError::Message)?;
        if message
            .set_names
            .iter()
            .any(|name| self.stream.replication_sets.contains(name))
        {
            log_conflict::copied_on_provider(self.stream.shared, &message.schema, &message.name);
        }
        Ok(())
    }

    /// Finds a transaction's replication path and advances the version vector. Call between transactions.
    fn resolve_path(&mut self, begin: &Begin<'_>) -> Result<PathOrigin, ApplierError> {
        self.stream
            .overlapping
            .refresh()
            .map_err(ApplierError::Bookkeeping)?;
        if let Some(path) = self.stream.retry {
            for seen in begin.seen.iter() {
                self.stream.seen.advance(seen.origin, seen.timestamp);
            }
            return Ok(path);
        }
        self.refresh_quarantine().map_err(ApplierError::Bookkeeping)?;
        let path = *self.stream.paths.of(begin).map_err(|stray| match stray {
            PathError::Origin(origin) => ApplierError::ForeignOrigin(origin),
            PathError::Catalog(error) => ApplierError::Bookkeeping(error),
        })?;
        for seen in begin.seen.iter() {
            self.stream.seen.advance(seen.origin, seen.timestamp);
            self.stream.seen_changed = true;
            if begin.lane == 0 {
                seen_history::record(self.stream.provider, seen.origin, begin.commit_ts, seen.timestamp);
            }
        }
        Ok(path)
    }

    fn begin(&mut self, begin: &Begin<'_>) -> Result<(), ApplierError> {
        let path = self.resolve_path(begin)?;
        let applied = begin.origin_lsn.0 <= path.progress;
        let action = if applied {
            SkipAction::Apply
        } else {
            self.stream
                .skip
                .decide(begin)
                .map_err(ApplierError::Bookkeeping)?
        };
        let skipped = (action == SkipAction::Skip).then(|| SkippedTransaction::new(begin));
        let skip = applied || skipped.is_some();
        if !skip {
            // Later local commits must be newer than this transaction, which they may conflict with.
            clock::raise(begin.commit_ts.0);
            path.origin.use_in_session();
            exec::begin();
            path.origin.set_session_origin();
            if self.stream.retry.is_some() {
                exec::relay::retried(begin.origin_lsn.0);
            }
            self.context.row_size_limit = log_conflict::row_size_limit();
            self.toast_fetcher.begin(begin.xid);
            self.transaction.current_end_lsn = Some(begin.end_lsn.0);
        }
        self.transaction.open = Some(OpenTransaction {
            skip,
            skipped,
            clears_skip: action == SkipAction::ApplyAndClear,
            ..open_transaction(begin, path)
        });
        self.start_dedup()
    }

    fn commit(&mut self, commit: &Commit, progress: &mut dyn Progress) -> Result<(), ApplierError> {
        layout::Subscription::raise(&self.stream.shared.provider_lsn, commit.wal_end.0);
        self.tables.close();
        // The transaction stays open while this can fail, so that the error can name it.
        match &self.transaction.open {
            Some(open) if open.skipped.is_some() => {
                open.path.origin.use_in_session();
                self.stream.skip.begin_replacement()?;
                self.log_skipped_ddl()?;
            }
            Some(open) if open.clears_skip => self.stream.skip.clear()?,
            _ => {}
        }
        self.record_digests()?;
        self.toast_fetcher.publish_fetched()?;
        self.quarantine.write()?;
        let Some(open) = self.transaction.open.take() else {
            return Ok(());
        };
        if open.skip && open.skipped.is_none() {
            progress.received(commit.end_lsn.0);
            return Ok(());
        }
        let own = open.path_id == 0;
        let stamp = open.path.origin;
        let position = match self.stream.retry {
            // The LSNs of a path must increase, also for the nodes to which it is forwarded.
            Some(_) => open.origin_lsn.max(stamp.progress() + 1),
            None => open.origin_lsn,
        };
        applied_tables::publish(self.stream.shared);
        let mut local_end = exec::commit(stamp, position, open.version.timestamp.0);
        self.transaction.current_end_lsn = None;
        if local_end.is_none()
            && (!own || open.dedup.is_some() || open.changes > 0 && self.stream.retry.is_none())
        {
            // Changes that other paths applied precede this record in the WAL, so they are durable once it is. And
            // changes that lost their conflicts must not be sent again: by then the provider has reported more than
            // their writer knew.
            local_end = Some(stamp.record(open.origin_lsn));
        }
        self.quarantine.publish();
        if self.stream.retry.is_some() {
            self.counts.publish(self.stream.shared);
            self.conflicts.publish();
            return Ok(());
        }
        self.stream
            .paths
            .set_progress(&open.version.origin, open.path_id, open.origin_lsn);
        if own {
            watermarks::reach(open.version.origin, open.version.timestamp);
        } else {
            // The provider had applied it before it wrote its later transactions.
            self.stream
                .seen
                .advance(open.version.origin, open.version.timestamp);
            self.stream.seen_changed = true;
        }
        if core::mem::take(&mut self.transaction.copy_requested) {
            shmem::catalog_changed();
        }
        match &open.skipped {
            Some(skipped) => self.stream.skip.report_skipped(skipped),
            None if open.clears_skip => self.stream.skip.report_missed(),
            None => {}
        }
        self.counts.publish(self.stream.shared);
        self.conflicts.publish();
        self.stream.shared.transactions.fetch_add(1, Relaxed);
        self.stream
            .shared
            .applied_commit
            .store(open.version.timestamp.0, Relaxed);
        match local_end {
            Some(local_end) if own => progress.committed(open.end_lsn, local_end),
            // The stream restarts at the progress of the provider's own origin, which has not moved. It is recorded
            // later.
            _ => progress.received(open.end_lsn),
        }
        Ok(())
    }

    /// Records the applied changes of the open transaction if another path may deliver it again.
    fn record_digests(&self) -> Result<(), ApplierError> {
        if let Some(open) = &self.transaction.open
            && let Some(arrival) = &open.dedup
            && !arrival.applied().is_empty()
            && self.stream.overlapping.others_deliver(open.version.origin)
        {
            bgworker::with_latest_snapshot(|| applied_changes::record(open.id(), arrival.applied()))?;
        }
        Ok(())
    }

    /// See [`ToastFetcher::disconnect_if_idle`].
    pub(super) fn disconnect_if_idle(&mut self) {
        self.toast_fetcher.disconnect_if_idle();
    }

    /// See [`OverlappingSubscriptions::refresh`].
    pub(super) fn refresh_paths(&mut self) -> Result<(), Report> {
        self.stream.overlapping.refresh()
    }

    /// See [`OverlappingSubscriptions::lock_origin`].
    pub(super) fn lock_origin(&mut self, frame: &[u8]) -> Result<bool, Report> {
        self.stream.overlapping.lock_origin(frame)
    }

    /// Releases the origin lock unless a transaction is open. That includes a frame such as PREPARE: otherwise other
    /// appliers of that origin would wait for this stream's next transaction.
    pub(super) fn unlock_origin(&mut self) {
        if self.transaction.open.is_none() {
            self.stream.overlapping.unlock_origin();
        }
    }

    /// See [`OverlappingSubscriptions::prune_digests`].
    pub(super) fn prune_digests(&mut self, oldest: PgTimestamp) -> Result<bool, Report> {
        self.stream.overlapping.prune_digests(oldest)
    }

    fn count_skipped(&mut self) {
        if let Some(skipped) = self
            .transaction
            .open
            .as_mut()
            .and_then(|open| open.skipped.as_mut())
        {
            skipped.changes += 1;
        }
    }
}
