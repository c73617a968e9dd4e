//! The catch-up phase: applies the tables' changes from the snapshot to the applier's position, in the tablesync
//! worker's transaction.

use std::collections::HashMap;
use std::sync::atomic::Ordering::Acquire;
use std::time::{Duration, Instant};

use pg_ha_model::{Lsn, PgTimestamp};
use pg_ha_replication::conflict::types::Version;
use pg_ha_replication::conflict::{Outcome, Tombstone};
use pg_ha_replication::origin::dedup;
use pg_ha_replication::protocol::codec::{Decoder, Message, Truncate};
use pg_ha_replication::protocol::plugin_options::PluginOptions;
use pg_ha_replication::protocol::validate::StreamCheck;

use super::provider::SnapshotInfo;
use super::worker::{Failure, SyncJob, SyncTable};
use crate::logical::apply::exec::ApplyContext;
use crate::logical::apply::exec::table::{InsertMode, RowChange};
use crate::logical::apply::exec::truncate::delete_rows;
use crate::logical::apply::preimage::OwnedPreImage;
use crate::logical::apply::relation_map::Tables;
use crate::logical::apply::resolve::{CausalContext, OriginNodes, StreamResolver};
use crate::logical::apply::toast_fetch::ToastFetcher;
use crate::logical::catalog::copied_progress::NodeProgress;
use crate::logical::catalog::residency;
use crate::logical::catalog::{parked_rows, subscription_tables as catalog};
use crate::logical::clock;
use crate::logical::conflict::sync_versions;
use crate::pg::error::Report;
use crate::pg::walreceiver::{Connection, Received, StatusSender};
use crate::pg::{bgworker, server};
use crate::shmem::tablesync::SyncPhase;
use crate::shmem::{self, tombstone_hints};

/// The longest wait between two checks of the shared state.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Time between two reports to the provider.
const STATUS_INTERVAL: Duration = Duration::from_secs(5);

/// The interval between checks whether the applier is blocked by a lock of this process.
const LOCK_CHECK_INTERVAL: Duration = Duration::from_secs(2);

/// The state of the catch-up for all tables of one worker.
pub(super) struct CatchUp<'w> {
    work: &'w SyncJob,
    context: ApplyContext,
    tables: Tables,
    toast_fetcher: ToastFetcher,
    check: StreamCheck,
    /// The pre-image of the next change.
    prior: Option<OwnedPreImage>,
    origins: OriginNodes,
    /// Maps the stream's relation ids to indexes into the job's tables, once the provider has described them.
    relations: HashMap<u32, usize>,
    /// Indexes into the job's tables, by schema and name.
    pieces: HashMap<(&'w str, &'w str), usize>,
    /// The remote transaction in progress.
    open: Option<Version>,
    /// The step of its last TRUNCATE of each table.
    truncated: HashMap<pgrx::pg_sys::Oid, u32>,
    start: u64,
    /// All transactions that end before this LSN have been received.
    position: u64,
    /// The end LSN of the last received transaction.
    last: u64,
    /// Whether there are third nodes, whose changes may be in transit.
    others: bool,
    /// The provider has applied no third-node change since the snapshot, so its own changes depend on none.
    complete: bool,
    /// The third nodes' progress that the copy covers. Each forwarded transaction advances it.
    progress: &'w mut [NodeProgress],
}

impl<'w> CatchUp<'w> {
    pub(super) fn new(
        work: &'w SyncJob,
        snapshot: &SnapshotInfo,
        progress: &'w mut [NodeProgress],
    ) -> CatchUp<'w> {
        let (start, others) = (snapshot.start, snapshot.others);
        let waits = tombstone_hints::any_parked();
        sync_versions::begin((others || waits).then_some(snapshot.horizon));
        let mut toast_fetcher = ToastFetcher::new(&work.subscription.dsn, work.provider);
        if others {
            toast_fetcher.record_fetched(PgTimestamp(snapshot.now));
        }
        CatchUp {
            work,
            context: ApplyContext {
                precheck: waits,
                catching_up: true,
                row_size_limit: None,
            },
            tables: Tables::new(work.subscription.id),
            toast_fetcher,
            check: StreamCheck::new(),
            prior: None,
            origins: OriginNodes::new(work.here),
            relations: HashMap::new(),
            pieces: work
                .pieces
                .iter()
                .enumerate()
                .map(|(number, piece)| ((piece.table.schema.as_str(), piece.table.name.as_str()), number))
                .collect(),
            open: None,
            truncated: HashMap::new(),
            start,
            position: start,
            last: start,
            others,
            complete: true,
            progress,
        }
    }

    /// Streams until the applier is reached and waits there; returns the position up to which everything is here.
    pub(super) fn run(mut self, connection: &mut Connection, slot: &str) -> Result<u64, Failure> {
        let options = self.options()?;
        connection
            .start(slot, self.start, &options.to_pairs())
            .map_err(Failure::Refused)?;
        let mut reporter = StatusReporter::new(connection.status_sender());
        let mut last_lock_check = Instant::now();
        let mut last_received = Instant::now();
        loop {
            server::check_for_interrupts();
            if !self.work.entry.is_wanted() {
                return Err(Failure::Canceled);
            }
            if let Some(end) = self.sync_with_applier() {
                self.tables.close();
                let gone = |piece: &SyncTable| !piece.rewritten.borrow().is_empty();
                if let Some(number) = self.work.pieces.iter().position(gone) {
                    self.work.at.set(Some(number));
                    return Err(Failure::Rewritten);
                }
                bgworker::with_latest_snapshot(sync_versions::flush);
                self.toast_fetcher.publish_fetched()?;
                return Ok(end);
            }
            let lost = |error: crate::pg::walreceiver::StreamError| Failure::Lost(Report::from(&error));
            match connection.receive().map_err(lost)? {
                Received::Nothing => {
                    reporter.report(self.position, false)?;
                    if last_received.elapsed() > server::replication_timeout() {
                        return Err(Failure::lost("no response within wal_receiver_timeout"));
                    }
                    if self.work.rendezvous().phase() == SyncPhase::Waiting
                        && last_lock_check.elapsed() >= LOCK_CHECK_INTERVAL
                    {
                        last_lock_check = Instant::now();
                        self.check_applier_blocked()?;
                    }
                    connection.wait(POLL_INTERVAL);
                }
                Received::End => return Err(Failure::lost("the provider ended the stream")),
                Received::Data { payload, .. } => {
                    last_received = Instant::now();
                    self.frame(payload)?;
                    reporter.report(self.position, false)?;
                }
                Received::Keepalive {
                    wal_end,
                    reply_requested,
                    ..
                } => {
                    last_received = Instant::now();
                    if self.open.is_none() {
                        self.position = self.position.max(wal_end);
                    }
                    reporter.report(self.position, reply_requested)?;
                }
            }
        }
    }

    /// Between transactions, requests the applier's position when it is time. Returns the end LSN once that position is
    /// reached.
    fn sync_with_applier(&self) -> Option<u64> {
        if self.open.is_some() {
            return None;
        }
        match self.work.rendezvous().phase() {
            SyncPhase::CatchingUp => {
                // The applier may be far behind (apply_delay). Do not stop before the TRUNCATE that explains a
                // rewritten table.
                let awaits_truncate = |piece: &SyncTable| {
                    self.position < piece.rewritten_before.get() && !piece.rewritten.borrow().is_empty()
                };
                if self.position >= self.work.entry.applied_lsn.load(Acquire)
                    && !self.work.pieces.iter().any(awaits_truncate)
                {
                    self.work.ask_for_position();
                }
                None
            }
            SyncPhase::Finishing => {
                let target = self.work.rendezvous().target.load(Acquire);
                (self.position >= target).then(|| target.max(self.last))
            }
            _ => None,
        }
    }

    /// Fails if the applier waits for a lock of ours, for example for a TRUNCATE that reaches our table through a
    /// foreign key. It would never respond, and the server cannot detect this deadlock.
    fn check_applier_blocked(&self) -> Result<(), Failure> {
        let applier = self.work.entry.applier_pid.load(Acquire);
        let blocked = applier != 0 && bgworker::with_latest_snapshot(|| catalog::waits_for_us(applier))?;
        if blocked {
            Err(Failure::BlocksApplier)
        } else {
            Ok(())
        }
    }

    fn options(&self) -> Result<PluginOptions, Failure> {
        let local = shmem::local_node().ok_or(Failure::Canceled)?;
        Ok(PluginOptions {
            server_version_num: server::version_number(),
            extension_version: env!("CARGO_PKG_VERSION").to_owned(),
            node_id: self.work.here,
            node_name: local.node_name.as_str().to_owned(),
            provider_uid: self.work.subscription.provider_uid.clone(),
            applied_lsn: Lsn(self.start),
            encoding: server::encoding(),
            replication_sets: self.work.subscription.replication_sets.clone(),
            forward_origins: self.work.subscription.forward_origins.clone(),
            // The copy's transaction cannot wait for others to commit.
            streaming: false,
            two_phase: false,
        })
    }

    fn frame(&mut self, frame: &[u8]) -> Result<(), Failure> {
        let mut decoder = Decoder::new(frame);
        while let Some(message) = decoder.next()? {
            self.check.observe(&message)?;
            self.message(&message)?;
        }
        Ok(())
    }

    fn message(&mut self, message: &Message<'_>) -> Result<(), Failure> {
        match message {
            Message::Hello(hello) if hello.node_id != self.work.provider => {
                return Err(Failure::InvalidResponse(format!(
                    "the provider is node {}, but the subscription was created for node {}",
                    hello.node_id, self.work.provider
                )));
            }
            Message::Begin(begin) => {
                clock::admission::wait_briefly(begin.commit_ts).map_err(Failure::Premature)?;
                clock::raise(begin.commit_ts.0);
                self.toast_fetcher.begin(begin.xid);
                if self.others {
                    self.toast_fetcher.record_fetched(begin.commit_ts);
                    if begin.origin != self.work.provider || begin.seen.iter().next().is_some() {
                        self.complete = false;
                        // A value may be free there and not here.
                        self.context.precheck = true;
                    }
                }
                let origin = i32::from(begin.origin.get());
                if let Some(known) = self.progress.iter_mut().find(|known| known.node_id == origin) {
                    known.lsn = known.lsn.max(begin.origin_lsn.0);
                }
                self.open = Some(Version {
                    timestamp: begin.commit_ts,
                    origin: begin.origin,
                });
            }
            Message::Commit(commit) => {
                self.open = None;
                self.truncated.clear();
                self.last = commit.end_lsn.0;
                self.position = self.position.max(self.last);
            }
            Message::Relation(relation) => {
                // All of them, since a partition of ours is truncated under its own name.
                self.tables.describe(relation);
                let found = self.pieces.get(&(relation.namespace, relation.name)).copied();
                match (self.relations.get(&relation.id).copied(), found) {
                    (Some(before), now) if now != Some(before) => {
                        self.work.at.set(Some(before));
                        return Err(Failure::Renamed);
                    }
                    (None, Some(number)) => {
                        self.relations.insert(relation.id, number);
                    }
                    _ => {}
                }
            }
            Message::Insert(insert) => {
                self.row(
                    insert.relation,
                    &RowChange::Insert(&insert.new, InsertMode::LookupFirst),
                )?;
            }
            Message::Update(update) => {
                let old = update.old.as_ref().map(|(kind, tuple)| (*kind, tuple));
                let change = RowChange::Update(old, &update.new);
                self.row(update.relation, &change)?;
            }
            Message::Delete(delete) => {
                let change = RowChange::Delete(delete.old.0, &delete.old.1);
                self.row(delete.relation, &change)?;
            }
            Message::Truncate(truncate) => {
                for id in truncate.relations.iter() {
                    self.truncate(id, truncate.flags & Truncate::PARTIAL != 0)?;
                }
            }
            Message::Prior(prior) => self.prior = Some(OwnedPreImage::new(prior)?),
            Message::Hello(_) | Message::Logical(_) => {}
            // The stream check has rejected these: they were not requested.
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

    /// Truncates one of the tables, or the partition that the provider truncated.
    fn truncate(&mut self, id: u32, partial: bool) -> Result<(), Failure> {
        self.tables.close();
        let name = if let Some(number) = self.relations.get(&id) {
            let piece = &self.work.pieces[*number];
            piece.rewritten.borrow_mut().clear();
            piece.table.qualified_name()
        } else {
            // The table is not opened: it may belong to another tablesync worker, and the two would wait for each
            // other's locks.
            let name = self.tables.described(id)?.1.qualified_name();
            for piece in &self.work.pieces {
                piece.rewritten.borrow_mut().remove(&name);
            }
            let table = self.tables.described(id)?.1;
            let above = bgworker::with_latest_snapshot(|| {
                catalog::partition_ancestors(&table.namespace, &table.name)
            })?;
            let ours = |(schema, name): &(String, String)| {
                self.pieces.contains_key(&(schema.as_str(), name.as_str()))
            };
            if !above.iter().any(ours) {
                return Ok(());
            }
            name
        };
        let oid = bgworker::with_latest_snapshot(|| catalog::oid_of(&name))?;
        // The next copy starts after the TRUNCATE, and spares private rows.
        let origin = self.open.map_or(self.work.provider, |version| version.origin);
        if partial
            || oid
                .and_then(|oid| residency::rows_shared_with(origin.get(), oid))
                .is_some()
        {
            // Until a copy is committed, its rows do not show which of them survived on the provider.
            return Err(Failure::PartlyTruncated(name));
        }
        bgworker::with_latest_snapshot(|| delete_rows::delete_all(&name))?;
        if let (Some(oid), Some(version)) = (oid, self.open) {
            sync_versions::record_truncate(oid, (version.timestamp.0, version.origin.get()), |table| {
                let step = Tombstone::step_of_truncate(self.truncated.get(&table).copied());
                self.truncated.insert(table, step);
                step
            });
            bgworker::with_latest_snapshot(|| parked_rows::truncated(oid, None, None))?;
        }
        Ok(())
    }

    fn row(&mut self, relation: u32, change: &RowChange<'_, '_>) -> Result<(), Failure> {
        let pre_image = self.prior.take();
        let (Some(remote), Some(number)) = (self.open, self.relations.get(&relation).copied()) else {
            return Ok(());
        };
        self.work.at.set(Some(number));
        let (target, table, _) = self.tables.open(relation)?;
        let mut resolver = StreamResolver::new(
            remote,
            dedup::DedupAction::Apply,
            target,
            CausalContext::Copy {
                complete: self.complete,
            },
            &self.context,
            &mut self.origins,
        )
        .with_pre_image(pre_image.as_ref().and_then(OwnedPreImage::pre_image));
        let outcome = self
            .toast_fetcher
            .apply(target, table, relation, change, &mut resolver)?;
        if !matches!(outcome, Outcome::Execute(_)) {
            return Err(Failure::NeedsQuarantine);
        }
        self.work.at.set(None);
        Ok(())
    }
}

/// Sends periodic status updates to the provider.
struct StatusReporter {
    sender: StatusSender,
    at: Instant,
}

impl StatusReporter {
    fn new(sender: StatusSender) -> StatusReporter {
        StatusReporter {
            sender,
            at: Instant::now(),
        }
    }

    fn report(&mut self, position: u64, now: bool) -> Result<(), Failure> {
        if now || self.at.elapsed() >= STATUS_INTERVAL {
            self.at = Instant::now();
            // The slot is temporary, so the provider need not retain anything for it. Requesting a reply distinguishes
            // an idle provider from a lost one.
            self.sender
                .send(position, position, position, !now)
                .map_err(|error| Failure::Lost(Report::from(&error)))?;
        }
        Ok(())
    }
}
