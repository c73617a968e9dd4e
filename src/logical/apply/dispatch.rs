//! The dispatcher: turns the messages of a change stream into local transactions.

mod dedup;
mod quarantine;
mod row;
mod state;
mod truncate;
mod two_phase;

use std::collections::HashMap;
use std::sync::atomic::Ordering::Relaxed;

use pg_ha_model::{Lsn, NodeId, PgTimestamp};
use pg_ha_replication::apply::skip::Verdict;
use pg_ha_replication::conflict::types::SeenVersions;
use pg_ha_replication::protocol::codec::{Begin, Commit, Decoder, Logical, Message};
use pg_ha_replication::protocol::validate::StreamCheck;

use super::error::Failure;
use super::exec;
use super::exec::table::Look;
use super::log_conflict::{self, Conflicts};
use super::paths::{Lane, Lanes, Rivals, Stray};
use super::preimage::Kept;
use super::quarantine::{self as ward, Ward};
use super::relation_map::Tables;
use super::resolve::Origins;
use super::skip::{Passed, Skip};
use super::stats::Counts;
use super::toast_fetch::Completer;
use crate::logical::catalog::messages::RETRIED_MESSAGE;
use crate::logical::catalog::messages::SYNCHRONOUS_MESSAGE;
use crate::logical::catalog::messages::{self, Settled};
use crate::logical::catalog::sequences::{self, SequenceMessage};
use crate::logical::catalog::subscription_tables::{
    self, CopiedMessage, CopyMessage, ExistingRows, NewTable,
};
use crate::logical::catalog::worker_config::PlannedSubscription;
use crate::logical::catalog::{applied_changes, seen_origins};
use crate::logical::clock;
use crate::node::peer::handshake;
use crate::pg::bgworker;
use crate::pg::error::Report;
use crate::pg::origin::Origin;
use crate::shmem::{self, layout, seen_history, tombstone_hints, watermarks};
use dedup::row_change;
use state::{AttemptState, Open, StreamState, TransactionState};
use two_phase::opened;

/// Receives the stream's progress from the dispatcher.
pub(crate) trait Progress {
    /// A remote transaction ending at `remote_end` is the local one whose commit record ends at `local_end`.
    fn committed(&mut self, remote_end: u64, local_end: u64);
    /// Everything before this provider LSN is processed, without a local commit.
    fn received(&mut self, position: u64);
    /// The provider is waiting for feedback up to this point.
    fn asked(&mut self);
    /// Whether the provider's commits wait for this subscription.
    fn synchronous(&mut self, synchronous: bool);
}

/// The dispatcher of one stream.
pub(crate) struct Apply {
    stream: StreamState,
    transaction: TransactionState,
    attempt: AttemptState,
    // These keep caches across transactions, and reset their own transaction state.
    tables: Tables,
    completer: Completer,
    ward: Ward,
    conflicts: Conflicts,
    counts: Counts,
}

impl Apply {
    pub(crate) fn new(
        place: &'static layout::Subscription,
        subscription: &PlannedSubscription,
        here: NodeId,
        provider: NodeId,
        stamp: Origin,
        progress: u64,
        seen: SeenVersions,
    ) -> Apply {
        let own = Lane {
            origin: stamp,
            progress,
        };
        let stream = StreamState {
            place,
            subscription_id: subscription.id,
            replication_sets: subscription.replication_sets.clone(),
            provider,
            lanes: Lanes::new(here, provider, &subscription.provider_uid, own),
            rivals: Rivals::new(subscription.id, &subscription.provider_uid),
            origins: Origins::new(here),
            check: StreamCheck::new(),
            skip: Skip::new(subscription.id, &subscription.name, subscription.skip_lsn),
            retry: None,
            resumes: None,
            prepared_counts: HashMap::new(),
            seen,
            seen_changed: false,
            // A watermark reported to an earlier applier precedes everything that this one will receive.
            provider_settled: watermarks::told_settled(provider),
        };
        Apply {
            stream,
            transaction: TransactionState::default(),
            attempt: AttemptState {
                number: 0,
                checked: 0,
                look: Look::First,
                by_rows: false,
            },
            tables: Tables::new(subscription.id),
            completer: Completer::new(&subscription.dsn, provider),
            ward: Ward::new(
                place,
                subscription.id,
                &subscription.name,
                subscription.forward_origins.is_empty().then_some(provider),
            ),
            conflicts: Conflicts::new(place, &subscription.name),
            counts: Counts::default(),
        }
    }

    pub(crate) fn tables(&mut self) -> &mut Tables {
        &mut self.tables
    }

    pub(super) fn in_transaction(&self) -> bool {
        self.transaction.open.is_some()
    }

    /// The provider's version vector and applied watermark, if they changed since the last call.
    pub(super) fn take_changed_seen(&mut self) -> Option<(&SeenVersions, PgTimestamp)> {
        core::mem::take(&mut self.stream.seen_changed)
            .then_some((&self.stream.seen, self.stream.provider_settled))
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
            .more_hint(&self.stream.skip.advice(open.end_lsn))
    }

    /// Resets the transaction state after an abort. The transaction's BEGIN will be dispatched again.
    pub(super) fn forget_open_transaction(&mut self) {
        self.transaction = TransactionState::default();
        self.ward.forget();
        self.counts.forget();
        self.completer.forget();
        self.conflicts.forget();
        self.tables.forget_open();
    }

    /// Applies one frame. `again`: an earlier attempt at it failed.
    pub(super) fn frame(
        &mut self,
        frame: &[u8],
        again: bool,
        look: Look,
        progress: &mut dyn Progress,
    ) -> Result<(), Failure> {
        self.start_frame(again, look);
        let mut decoder = Decoder::new(frame);
        while let Some(message) = decoder.next()? {
            self.next(&message, progress)?;
        }
        Ok(())
    }

    /// Starts an attempt at a frame or a spooled transaction. `again`: an earlier attempt at it failed.
    pub(super) fn start_frame(&mut self, again: bool, look: Look) {
        self.attempt.number = 0;
        self.attempt.look = look;
        if !again {
            self.attempt.checked = 0;
        }
    }

    /// Applies one message.
    pub(crate) fn next(&mut self, message: &Message<'_>, progress: &mut dyn Progress) -> Result<(), Failure> {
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
            .is_some_and(|open| open.skip && open.passed.is_none())
    }

    pub(crate) fn message(
        &mut self,
        message: &Message<'_>,
        progress: &mut dyn Progress,
    ) -> Result<(), Failure> {
        let mut doubts = false;
        if let Some(open) = &mut self.transaction.open {
            open.met.clear();
            doubts = open.lane_number != 0 && open.arrival.is_some();
        }
        if (self.attempt.by_rows || doubts || !self.ward.is_empty()) && ward::is_change(message) {
            return self.carefully(message, progress);
        }
        self.act(message, progress)
    }

    fn act(&mut self, message: &Message<'_>, progress: &mut dyn Progress) -> Result<(), Failure> {
        match message {
            Message::Hello(hello) => {
                if hello.node_id != self.stream.provider {
                    return Err(Failure::WrongProvider {
                        found: hello.node_id,
                        wanted: self.stream.provider,
                    });
                }
                let version = hello.extension_version;
                shmem::update_node(u32::from(self.stream.provider.get()), |view| {
                    view.server_version_num = hello.server_version_num;
                    view.extension_version.set(version);
                });
            }
            Message::Begin(begin) => self.begin(begin)?,
            Message::Commit(commit) => self.commit(commit, progress)?,
            Message::Relation(relation) => self.tables.describe(relation),
            Message::Insert(_) | Message::Update(_) | Message::Delete(_) => {
                if let Some((relation, change)) = row_change(message, self.attempt.look) {
                    self.row(relation, change)?;
                }
            }
            Message::Truncate(truncate) => self.truncate(truncate)?,
            Message::Logical(logical) => {
                if logical.transactional {
                    self.told(logical)?;
                } else {
                    self.told_at_once(logical, progress);
                }
            }
            Message::Prior(prior) => self.transaction.prior = Some(Kept::keep(prior)?),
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
    fn told_at_once(&mut self, logical: &Logical<'_>, progress: &mut dyn Progress) {
        if self.transaction.open.is_none() {
            progress.received(logical.lsn.0);
        }
        match logical.prefix {
            SYNCHRONOUS_MESSAGE => progress.synchronous(logical.content == b"on"),
            messages::MESSAGE if self.transaction.open.is_none() => self.settles(logical.content),
            messages::MESSAGE => {}
            handshake::MEMBERS_MESSAGE if self.transaction.open.is_none() => {
                // A failure is harmless: the next connection fetches the members anyway.
                if let Err(error) = bgworker::read(|| handshake::take_members(logical.content)) {
                    error.log_as("pg_ha could not record the members of the provider's group");
                }
            }
            prefix @ (messages::AHEAD_MESSAGE | messages::GAP_MESSAGE) => {
                let time = str::from_utf8(logical.content)
                    .ok()
                    .and_then(|time| time.parse().ok());
                // An unparsable time comes from another version of pg_ha; assume the worst.
                let time = PgTimestamp(time.unwrap_or(i64::MAX));
                match prefix {
                    messages::GAP_MESSAGE => watermarks::tell_gap(self.stream.provider, time),
                    _ => watermarks::tell_ahead(self.stream.provider, time),
                }
            }
            _ => progress.asked(),
        }
    }

    /// Handles the provider's watermark message. An unparsable one comes from another version and is ignored.
    fn settles(&mut self, content: &[u8]) {
        let Ok(message) = serde_json::from_slice::<Settled>(content) else {
            return;
        };
        watermarks::tell_floor(self.stream.provider, PgTimestamp(message.floor));
        watermarks::tell_settled(self.stream.provider, PgTimestamp(message.settled));
        // A provider that has just started reports a lower watermark, but the earlier one still holds.
        let newer = PgTimestamp(message.settled) > self.stream.provider_settled;
        self.stream.provider_settled = self.stream.provider_settled.max(PgTimestamp(message.settled));
        for (node, time) in message.applied {
            let Ok(node) = NodeId::new(u32::from(node)) else {
                continue;
            };
            if let Some(time) = time {
                // The same information in the provider's transactions may have been lost with an earlier stream.
                self.stream.seen.advance(node, PgTimestamp(time));
                self.stream.seen_changed = true;
                seen_history::told(
                    self.stream.provider,
                    node,
                    PgTimestamp(message.at),
                    PgTimestamp(time),
                );
            }
            // This counts only for origins that this provider forwards and no other subscription delivers.
            if self.stream.rivals.only_forwarded(node) {
                watermarks::reach(node, PgTimestamp(time.unwrap_or(1)));
            }
        }
        // From now on the provider may omit tombstones up to the watermark, so the next applier needs it too. Without
        // it, that applier would assume that the writers did not know those deletes, or would reject their changes if
        // the tombstones were force-pruned.
        if newer && (tombstone_hints::any_death() || watermarks::forgotten() > PgTimestamp::BEGIN) {
            let (id, settled) = (self.stream.subscription_id, self.stream.provider_settled);
            // After a failure it is saved again when the applier is idle.
            self.stream.seen_changed |=
                bgworker::read(|| seen_origins::save(id, self.stream.seen.iter(), settled)).is_err();
        }
    }

    /// Handles a transactional logical message.
    fn told(&mut self, logical: &Logical<'_>) -> Result<(), Failure> {
        if self.transaction.open.as_ref().is_none_or(|open| open.skip) {
            return Ok(());
        }
        if logical.prefix == RETRIED_MESSAGE
            && self.stream.retry.is_none()
            && let Some(open) = &mut self.transaction.open
        {
            open.detained = true;
            let position = logical.content.try_into();
            open.position =
                u64::from_le_bytes(position.map_err(|_| Failure::Position(logical.content.len()))?);
            exec::relay::retried(open.position);
            // It is the transaction's first message.
            self.meet_others()?;
        }
        let acted_upon = [
            sequences::MESSAGE,
            subscription_tables::COPIED_MESSAGE,
            subscription_tables::COPY_MESSAGE,
        ];
        if self.transaction.open.as_ref().is_some_and(|open| open.tentative)
            && acted_upon.contains(&logical.prefix)
        {
            return Err(Failure::NotBeforeCommit(format!(
                "message \"{}\" cannot be applied before commit",
                logical.prefix
            )));
        }
        if logical.prefix == sequences::MESSAGE {
            let message: SequenceMessage =
                serde_json::from_slice(logical.content).map_err(Failure::Message)?;
            if message
                .set_names
                .iter()
                .any(|set| self.stream.replication_sets.contains(set))
            {
                bgworker::with_latest_snapshot(|| sequences::set(&message.value))?;
            }
            return Ok(());
        }
        if logical.prefix == subscription_tables::COPIED_MESSAGE {
            return self.told_of_copy(logical);
        }
        if logical.prefix != subscription_tables::COPY_MESSAGE {
            return Ok(());
        }
        let message: CopyMessage = serde_json::from_slice(logical.content).map_err(Failure::Message)?;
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
        let asked = bgworker::with_latest_snapshot(|| {
            subscription_tables::ask(id, &table, ExistingRows::Refuse, end)
        })?;
        if !asked {
            return Ok(());
        }
        // The copy also covers the table's later changes in this transaction.
        self.tables.close_gate(table.schema, table.name);
        self.transaction.asked_to_copy = true;
        Ok(())
    }

    /// Reports that the provider copied a table. The rows of that copy are not forwarded.
    fn told_of_copy(&mut self, logical: &Logical<'_>) -> Result<(), Failure> {
        let message: CopiedMessage = serde_json::from_slice(logical.content).map_err(Failure::Message)?;
        if message
            .set_names
            .iter()
            .any(|name| self.stream.replication_sets.contains(name))
        {
            log_conflict::copied_on_provider(self.stream.place, &message.schema, &message.name);
        }
        Ok(())
    }

    /// Finds a transaction's replication path and advances the version vector. Call between transactions.
    fn learn(&mut self, begin: &Begin<'_>) -> Result<Lane, Failure> {
        self.stream.rivals.attend().map_err(Failure::Bookkeeping)?;
        if let Some(lane) = self.stream.retry {
            for seen in begin.seen.iter() {
                self.stream.seen.advance(seen.origin, seen.timestamp);
            }
            return Ok(lane);
        }
        self.attend_quarantine().map_err(Failure::Bookkeeping)?;
        let lane = *self.stream.lanes.of(begin).map_err(|stray| match stray {
            Stray::Origin(origin) => Failure::ForeignOrigin(origin),
            Stray::Catalog(error) => Failure::Bookkeeping(error),
        })?;
        for seen in begin.seen.iter() {
            self.stream.seen.advance(seen.origin, seen.timestamp);
            self.stream.seen_changed = true;
            if begin.lane == 0 {
                seen_history::told(self.stream.provider, seen.origin, begin.commit_ts, seen.timestamp);
            }
        }
        Ok(lane)
    }

    fn begin(&mut self, begin: &Begin<'_>) -> Result<(), Failure> {
        let lane = self.learn(begin)?;
        let applied = begin.origin_lsn.0 <= lane.progress;
        let verdict = if applied {
            Verdict::Apply
        } else {
            self.stream.skip.judge(begin).map_err(Failure::Bookkeeping)?
        };
        let passed = (verdict == Verdict::PassOver).then(|| Passed::new(begin));
        let skip = applied || passed.is_some();
        if !skip {
            // Later local commits must be newer than this transaction, which they may conflict with.
            clock::raise(begin.commit_ts.0);
            lane.origin.use_in_session();
            exec::begin();
            lane.origin.mark_changes();
            if self.stream.retry.is_some() {
                exec::relay::retried(begin.origin_lsn.0);
            }
            self.conflicts.begin();
            self.completer.begin(begin.xid);
            self.transaction.under_way = Some(begin.end_lsn.0);
        }
        self.transaction.open = Some(Open {
            skip,
            passed,
            forget_skip: verdict == Verdict::ApplyAndForget,
            ..opened(begin, lane)
        });
        self.meet_others()
    }

    fn commit(&mut self, commit: &Commit, progress: &mut dyn Progress) -> Result<(), Failure> {
        layout::Subscription::raise(&self.stream.place.provider_lsn, commit.wal_end.0);
        self.tables.close();
        // The transaction stays open while this can fail, so that the error can name it.
        match &self.transaction.open {
            Some(open) if open.passed.is_some() => {
                open.lane.origin.use_in_session();
                self.stream.skip.begin_in_its_place()?;
            }
            Some(open) if open.forget_skip => self.stream.skip.forget()?,
            _ => {}
        }
        self.note_applied()?;
        self.completer.tell_learned()?;
        self.ward.write()?;
        let Some(open) = self.transaction.open.take() else {
            return Ok(());
        };
        if open.skip && open.passed.is_none() {
            progress.received(commit.end_lsn.0);
            return Ok(());
        }
        self.completer.rest();
        let own = open.lane_number == 0;
        let stamp = open.lane.origin;
        let position = match self.stream.retry {
            // The LSNs of a path must increase, also for the nodes to which it is forwarded.
            Some(_) => open.origin_lsn.max(stamp.progress() + 1),
            None => open.origin_lsn,
        };
        let mut local_end = exec::commit(stamp, position, open.version.timestamp.0);
        self.transaction.under_way = None;
        if local_end.is_none()
            && (!own || open.arrival.is_some() || open.changes > 0 && self.stream.retry.is_none())
        {
            // Changes that other paths applied precede this record in the WAL, so they are durable once it is. And
            // changes that lost their conflicts must not be sent again: by then the provider has reported more than
            // their writer knew.
            local_end = Some(stamp.record(open.origin_lsn));
        }
        self.ward.publish();
        if self.stream.retry.is_some() {
            self.counts.publish(self.stream.place);
            self.conflicts.publish();
            return Ok(());
        }
        self.stream
            .lanes
            .passed(&open.version.origin, open.lane_number, open.origin_lsn);
        if own {
            watermarks::reach(open.version.origin, open.version.timestamp);
        } else {
            // The provider had applied it before it wrote its later transactions.
            self.stream
                .seen
                .advance(open.version.origin, open.version.timestamp);
            self.stream.seen_changed = true;
        }
        if core::mem::take(&mut self.transaction.asked_to_copy) {
            shmem::catalog_changed();
        }
        match &open.passed {
            Some(passed) => self.stream.skip.done(passed),
            None if open.forget_skip => self.stream.skip.outrun(),
            None => {}
        }
        self.counts.publish(self.stream.place);
        self.conflicts.publish();
        self.stream.place.transactions.fetch_add(1, Relaxed);
        self.stream
            .place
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
    fn note_applied(&self) -> Result<(), Failure> {
        if let Some(open) = &self.transaction.open
            && let Some(arrival) = &open.arrival
            && !arrival.applied().is_empty()
            && self.stream.rivals.bring_too(open.version.origin)
        {
            bgworker::with_latest_snapshot(|| applied_changes::note(open.id(), arrival.applied()))?;
        }
        Ok(())
    }

    /// See [`OverlappingSubscriptions::refresh`].
    pub(super) fn attend_ways(&mut self) -> Result<(), Report> {
        self.stream.rivals.attend()
    }

    /// See [`OverlappingSubscriptions::lock_origin`].
    pub(super) fn claim(&mut self, frame: &[u8]) -> Result<bool, Report> {
        self.stream.rivals.claim(frame)
    }

    /// Releases the origin lock unless a transaction is open. That includes a frame such as PREPARE: otherwise other
    /// appliers of that origin would wait for this stream's next transaction.
    pub(super) fn release_claim(&mut self) {
        if self.transaction.open.is_none() {
            self.stream.rivals.release();
        }
    }

    /// See [`OverlappingSubscriptions::prune_digests`].
    pub(super) fn forget_noted(&mut self, oldest: PgTimestamp) -> Result<bool, Report> {
        self.stream.rivals.forget(oldest)
    }

    fn count_passed(&mut self) {
        if let Some(passed) = self
            .transaction
            .open
            .as_mut()
            .and_then(|open| open.passed.as_mut())
        {
            passed.changes += 1;
        }
    }
}
