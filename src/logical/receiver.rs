//! The receiver: one per enabled subscription, started by the supervisor.
//!
//! It connects to the provider, starts the stream at this node's progress of the provider's origin, and starts an
//! applier, which it feeds through a queue in dynamic shared memory. It reports the applier's progress to the provider.
//! While the queue is full it stops reading but keeps reporting, so that a slow applier does not look like a dead
//! subscriber. It blocks only on its latch and its socket, and interruptibly while it connects or probes.
//!
//! It exits on request, when the stream ends or when its applier exits; the supervisor starts a new one. It has no
//! durable state, because progress is stored with the data.

mod error;
mod liveness;
mod provider;
mod slot_takeover;

use std::sync::atomic::Ordering::{Acquire, Relaxed, Release, SeqCst};
use std::time::{Duration, Instant};

use pg_ha_model::conninfo::is_secret;
use pg_ha_model::sql::quote_literal;
use pg_ha_model::{Conninfo, Lsn, NodeId, PgTimestamp};
use pg_ha_replication::conflict::clock_floor::SkewEstimator;
use pg_ha_replication::protocol::plugin_options::PluginOptions;
use pgrx::prelude::*;

use super::catalog::origins;
use super::catalog::worker_config::{self, PlannedSubscription};
use crate::guc;
use crate::logical::catalog::worker_errors::{not_a_node, origin_not_created, subscription_dropped};
use crate::node::events::{self, Severity};
use crate::pg::error::Report;
use crate::pg::origin::Origin;
use crate::pg::shm_mq::{SendResult, Sender};
use crate::pg::walreceiver::{Connection, Received, StatusSender, StreamError};
use crate::pg::{self, bgworker, fatal_error};
use crate::shmem::{self, Status, layout};
use error::StreamEnd;
use liveness::{Liveness, Next};

/// Time between reports while messages keep arriving. Answering each one would be too expensive for both sides.
const BUSY_REPORT: Duration = Duration::from_millis(50);

/// Longest time between reports while the applier is behind. The provider's lag control ignores a silent subscriber.
const BEHIND_REPORT: Duration = Duration::from_millis(500);

/// While messages keep arriving, the clock and shared state are checked once per this many.
const CHECK_EVERY: u32 = 32;

/// How long to let messages accumulate while the applier has a backlog. A wake-up per message would cost more than
/// forwarding it.
const BATCH_DELAY: Duration = Duration::from_millis(1);

/// How long an applier may take to start.
const APPLIER_START: Duration = Duration::from_secs(10);

/// The size of a queue message's header: its kind, and the provider's WAL positions and send time.
pub(crate) const HEADER: usize = 25;
pub(crate) const KIND_DATA: u8 = b'd';
pub(crate) const KIND_POSITION: u8 = b'p';
/// A position for which the provider has requested a reply, for example at shutdown.
pub(crate) const KIND_REPLY_REQUESTED: u8 = b'a';

pub(crate) fn run(index: usize) {
    let Some(database) = shmem::database() else {
        bgworker::exit(0)
    };
    let Some(shared) = database.subscriptions.get(index) else {
        bgworker::exit(0)
    };
    if shared
        .receiver_pid
        .compare_exchange(0, bgworker::process_id(), SeqCst, SeqCst)
        .is_err()
    {
        bgworker::exit(0);
    }
    bgworker::at_exit(clear_pid, index);
    if !shared.is_wanted() {
        bgworker::exit(0);
    }
    fatal_error::on_exit(move |fatal| {
        if shared.is_wanted() {
            shared.set_error(
                &Report::from(fatal.error)
                    .prefixed("the receiver ended")
                    .to_string(),
            );
            shared.set_status(Status::Down);
        }
    });
    bgworker::connect(database.local.read(|local| local.database_oid));
    let (name, ended) = serve(index, shared);
    shared.contact.retries_soon.store(ended.is_outage(), Relaxed);
    let applier_error = matches!(ended, StreamEnd::ApplierGone).then(|| appliers_error(shared));
    if let Some(status) = ended.status(shared) {
        let (applier_error, report) = (applier_error.flatten(), ended.into_report());
        let text = applier_error.clone().unwrap_or_else(|| report.to_string());
        // Set the error first, so that a reader of the status finds it.
        let other = shared.set_error(&text);
        if shared.set_status(status) || other {
            let context = format!(
                "pg_ha {} is {}",
                events::subscription_label(&name),
                status.as_str()
            );
            match applier_error {
                Some(line) => log!("{context}: {line}"),
                None => report.log_as(&context),
            }
            record(&name, Severity::Warning, status.as_str(), &text);
        }
        shared.set_waiting("waiting to try again");
    }
    bgworker::exit(0);
}

/// The applier's error, if any. The applier detaches from the queue before it reports, so wait for its exit.
fn appliers_error(shared: &layout::Subscription) -> Option<String> {
    let since = Instant::now();
    while shared.applier_pid.load(Acquire) != 0 && since.elapsed() < APPLIER_START {
        pg::latch::wait(Duration::from_millis(100));
    }
    shared.text.read(|text| text.last_error.to_option())
}

fn clear_pid(index: usize) {
    if let Some(database) = shmem::database() {
        database.subscriptions[index].receiver_pid.store(0, Release);
        pg::latch::wake(database.supervisor_pid.load(Acquire));
    }
}

fn record(name: &str, severity: Severity, status: &str, text: &str) {
    events::record(
        "subscription",
        severity,
        &format!("subscription \"{name}\" is {status}: {text}"),
        serde_json::json!({ "subscription": name, "status": status }),
    );
}

/// Runs the stream. Returns the subscription's name and the reason why the stream ended.
fn serve(index: usize, shared: &'static layout::Subscription) -> (String, StreamEnd) {
    let id = shared.id.load(Acquire);
    let shown = shared.text.read(|text| text.name.as_str().to_owned());
    let (subscription, origin) = match prepare(id) {
        Ok(prepared) => prepared,
        Err(error) => return (shown, StreamEnd::Catalog(error)),
    };
    shared.set_action("connecting");
    let ended = match bgworker::catch(|| stream(index, shared, &subscription, origin)) {
        Ok(Ok(never)) => match never {},
        Ok(Err(ended)) => ended,
        Err(caught) => StreamEnd::Lost(caught.into()),
    };
    (subscription.name, ended)
}

/// Reads the subscription and creates its replication origin if necessary.
fn prepare(id: i32) -> Result<(PlannedSubscription, Origin), Report> {
    let subscription = bgworker::read(|| worker_config::subscriptions(Some(id)))?
        .pop()
        .ok_or_else(subscription_dropped)?;
    let node = NodeId::new(subscription.provider_node as u32)?;
    let origin = bgworker::read(|| origins::ensure(node, &subscription.provider_uid))?
        .ok_or_else(origin_not_created)?;
    Ok((subscription, origin))
}

/// A stream never ends successfully.
enum Never {}

fn stream(
    index: usize,
    shared: &'static layout::Subscription,
    subscription: &PlannedSubscription,
    origin: Origin,
) -> Result<Never, StreamEnd> {
    let local = shmem::local_node().ok_or_else(|| StreamEnd::Catalog(not_a_node()))?;
    let start = subscription.start_after(origin.durable_progress());
    let mut connection = provider::connect(shared, subscription, start)?;
    let walsender_pid = &shared.contact.walsender_pid;
    slot_takeover::release_slot(
        &mut connection,
        &subscription.slot_name,
        walsender_pid.load(Relaxed),
    );
    walsender_pid.store(connection.walsender_pid(), Relaxed);
    let options = PluginOptions {
        server_version_num: pg::server::version_number(),
        extension_version: env!("CARGO_PKG_VERSION").to_owned(),
        node_id: local.origin().map_err(|error| StreamEnd::Catalog(error.into()))?,
        node_name: local.node_name.as_str().to_owned(),
        provider_uid: subscription.provider_uid.clone(),
        applied_lsn: Lsn(start),
        encoding: pg::server::encoding(),
        replication_sets: subscription.replication_sets.clone(),
        forward_origins: subscription.forward_origins.clone(),
        streaming: subscription.options.streaming(),
        two_phase: subscription.options.two_phase(),
    };
    if let Err(error) = connection.start(&subscription.slot_name, start, &options.to_pairs()) {
        return Err(diagnose_start_error(&mut connection, subscription, &error));
    }
    let (mut queue, number) = Sender::create(guc::receiver_queue_size());
    layout::Subscription::raise(&shared.received_lsn, start);
    layout::Subscription::raise(&shared.applied_lsn, start);
    bgworker::start_applier(index, number).ok_or(StreamEnd::NoWorker)?;
    shared.contact.reset();
    shared.set_action("streaming");
    // After an apply error, only the applier can clear the failed status.
    if shared.failed_in_applier.load(Acquire) == 0 && shared.set_status(Status::Replicating) {
        shared.clear_error();
        log!(
            "pg_ha {} replicates from node \"{}\"",
            events::subscription_label(&subscription.name),
            subscription.provider_name
        );
        record(
            &subscription.name,
            Severity::Info,
            "replicating",
            "the stream has started",
        );
    }
    pump(shared, subscription, &mut connection, &mut queue)
}

/// Checks whether the provider refused to stream because the slot is missing or invalidated.
fn diagnose_start_error(
    connection: &mut Connection,
    subscription: &PlannedSubscription,
    error: &StreamError,
) -> StreamEnd {
    let slot = &subscription.slot_name;
    let query = format!(
        "SELECT wal_status FROM pg_catalog.pg_replication_slots WHERE slot_name = {}",
        quote_literal(slot)
    );
    let found = connection.query(&query, 1).ok();
    match found
        .as_ref()
        .map(|rows| rows.first().and_then(|row| row.first()))
    {
        Some(None) => StreamEnd::SlotMissing(slot.clone()),
        Some(Some(Some(status))) if status == "lost" => StreamEnd::LostSlot(slot.clone()),
        _ => StreamEnd::Refused(
            mask_secrets(&subscription.dsn, error)
                .more_detail(&format!("The replication slot is \"{slot}\".")),
        ),
    }
}

/// Moves messages from the provider to the applier, and positions back.
fn pump(
    shared: &'static layout::Subscription,
    subscription: &PlannedSubscription,
    connection: &mut Connection,
    queue: &mut Sender,
) -> Result<Never, StreamEnd> {
    let lost = |error: StreamError| StreamEnd::of_stream(mask_secrets(&subscription.dsn, &error));
    let mut feed = Feed {
        shared,
        queue,
        reporter: Reporter::new(connection.status_sender()),
        liveness: Liveness::new(shared, subscription, connection.status_sender()),
        applier: ApplierWatch::new(),
        lost: &lost,
    };
    let mut shutdown = ShutdownDetector::default();
    let mut skew = SkewEstimator::new();
    let mut backlog = Backlog::default();
    loop {
        bgworker::handle_interrupts(0);
        if !shared.is_wanted() {
            bgworker::exit(0);
        }
        // Messages since the last check. The first one is flushed to the applier at once. Those right behind it are
        // batched, which saves reads of the clock and of memory that both processes write.
        let mut since_check = 0;
        let mut heard = None;
        loop {
            let (kind, position, wal_end, sent_at, payload, reply) =
                match connection.receive().map_err(lost)? {
                    Received::Nothing => break,
                    Received::End => return Err(StreamEnd::Closed),
                    Received::Data {
                        start,
                        wal_end,
                        sent_at,
                        payload,
                    } => (KIND_DATA, start, wal_end, sent_at, payload, false),
                    Received::Keepalive {
                        wal_end,
                        sent_at,
                        reply_requested,
                    } => {
                        let kind = if reply_requested {
                            KIND_REPLY_REQUESTED
                        } else {
                            KIND_POSITION
                        };
                        (kind, wal_end, wal_end, sent_at, &[][..], reply_requested)
                    }
                };
            let head = header(kind, position, wal_end, sent_at);
            let more = heard.is_some() && !reply;
            let sent = feed.queue.send(&head, payload, more);
            feed.pass_on(sent)?;
            heard = Some((position, wal_end));
            backlog.messages = backlog.messages.saturating_add(1);
            since_check += 1;
            if more && since_check < CHECK_EVERY {
                continue;
            }
            since_check = 0;
            let now = pg::now();
            shared.last_message.store(now, Relaxed);
            feed.liveness.note_message();
            let ahead = skew.read(PgTimestamp(now), PgTimestamp(sent_at));
            shared.clock_skew.store(ahead, Relaxed);
            shared.clock_measured.store(1, Release);
            feed.heard(position, wal_end);
            if reply && shutdown.should_disconnect(shared.applied_lsn.load(Acquire)) {
                return Err(StreamEnd::ProviderStopping);
            }
            // A stream that never pauses must not keep the provider waiting for an answer.
            if reply || feed.reporter.is_due() || shared.synchronous.load(Acquire) != 0 {
                feed.reporter.report(shared, reply).map_err(lost)?;
                bgworker::handle_interrupts(0);
            }
        }
        let sent = feed.queue.flush();
        feed.pass_on(sent)?;
        if let Some((position, wal_end)) = heard {
            feed.heard(position, wal_end);
        }
        if feed.applier.is_gone(shared) {
            return Err(StreamEnd::ApplierGone);
        }
        let until = match feed.liveness.check()? {
            Next::Wait(time) => time.min(feed.reporter.report(shared, false).map_err(lost)?),
            Next::Ping => {
                feed.reporter.ask(shared).map_err(lost)?;
                continue;
            }
        };
        match heard {
            // If nothing arrives meanwhile, the next iteration waits on the socket.
            Some((position, _)) if backlog.is_large(shared.applied_lsn.load(Acquire), position) => {
                pg::latch::wait(until.min(BATCH_DELAY));
            }
            _ => connection.wait(until),
        }
    }
}

/// An estimate of the applier's backlog.
#[derive(Default)]
struct Backlog {
    /// A position that was queued; `messages` counts the messages after it.
    mark: u64,
    messages: u32,
}

impl Backlog {
    /// More messages than the applier handles in [`BATCH_DELAY`].
    const LARGE: u32 = 512;

    /// `applied`: the applier's position; `queued`: the last position in the queue.
    fn is_large(&mut self, applied: u64, queued: u64) -> bool {
        if applied >= self.mark {
            self.mark = queued;
            self.messages = 0;
        }
        self.messages >= Self::LARGE
    }
}

/// The receiver's end of the queue, with the state that it maintains while the queue is full.
struct Feed<'f> {
    shared: &'static layout::Subscription,
    queue: &'f mut Sender,
    reporter: Reporter,
    liveness: Liveness<'f>,
    applier: ApplierWatch,
    lost: &'f dyn Fn(StreamError) -> StreamEnd,
}

impl Feed<'_> {
    /// After an attempt to send: waits until the queue has taken it.
    fn pass_on(&mut self, mut sent: SendResult) -> Result<(), StreamEnd> {
        while sent == SendResult::Full {
            // Nothing is received meanwhile. Keep reporting, so that an applier that waits for a lock does not look
            // like a dead subscriber, and do not count this time as silence of the provider.
            let is_due = self.reporter.at.elapsed() >= BEHIND_REPORT;
            let until = self.reporter.report(self.shared, is_due).map_err(self.lost)?;
            pg::latch::wait(until.min(BEHIND_REPORT));
            bgworker::handle_interrupts(0);
            if !self.shared.is_wanted() {
                bgworker::exit(0);
            }
            if self.applier.is_gone(self.shared) {
                return Err(StreamEnd::ApplierGone);
            }
            sent = self.queue.flush();
            self.liveness.note_full_queue();
        }
        match sent {
            SendResult::Detached => Err(StreamEnd::ApplierGone),
            SendResult::Done | SendResult::Full => Ok(()),
        }
    }

    /// Publishes the provider's WAL end and the received position.
    fn heard(&self, position: u64, wal_end: u64) {
        layout::Subscription::raise(&self.shared.provider_lsn, wal_end);
        layout::Subscription::raise(&self.shared.received_lsn, position);
    }
}

/// Notices an applier that ended, or never started.
struct ApplierWatch {
    since: Instant,
    seen: bool,
}

impl ApplierWatch {
    fn new() -> ApplierWatch {
        ApplierWatch {
            since: Instant::now(),
            seen: false,
        }
    }

    fn is_gone(&mut self, shared: &layout::Subscription) -> bool {
        let runs = shared.applier_pid.load(Acquire) != 0;
        self.seen |= runs;
        !runs && (self.seen || self.since.elapsed() > APPLIER_START)
    }
}

/// Detects a provider that is shutting down. It requests replies continuously and does not exit until everything is
/// confirmed, which may be never while the applier waits. Disconnecting is safe: unapplied changes are sent again.
#[derive(Default)]
struct ShutdownDetector {
    /// The times of the first and the latest request in this burst, and the applied position at its start.
    asked: Option<(Instant, Instant, u64)>,
}

impl ShutdownDetector {
    /// A running provider does not request two replies within this time.
    const PAUSE: Duration = Duration::from_millis(500);
    /// How long the applier may make no progress during a burst.
    const TIMEOUT: Duration = Duration::from_secs(3);

    /// Records a request for a reply. Returns true if the receiver should disconnect.
    fn should_disconnect(&mut self, applied: u64) -> bool {
        let now = Instant::now();
        let since = match self.asked {
            Some((since, last, then)) if last.elapsed() < Self::PAUSE && then == applied => since,
            _ => now,
        };
        self.asked = Some((since, now, applied));
        now.duration_since(since) >= Self::TIMEOUT
    }
}

/// Sends status updates to the provider.
struct Reporter {
    sender: StatusSender,
    reported: (u64, u64, u64),
    at: Instant,
    /// When the positions were last checked.
    checked_at: Instant,
}

impl Reporter {
    fn new(sender: StatusSender) -> Reporter {
        Reporter {
            sender,
            reported: (0, 0, 0),
            at: Instant::now(),
            checked_at: Instant::now(),
        }
    }

    /// Whether a report is due although messages keep arriving.
    fn is_due(&self) -> bool {
        self.checked_at.elapsed() >= BUSY_REPORT
    }

    /// Reports and requests a reply.
    fn ask(&mut self, shared: &layout::Subscription) -> Result<(), StreamError> {
        self.send(shared, true)
    }

    /// Reports if the positions have advanced, if the provider asked, or after `wal_receiver_status_interval`. Returns
    /// the time until the next periodic report.
    fn report(&mut self, shared: &layout::Subscription, now: bool) -> Result<Duration, StreamError> {
        self.checked_at = Instant::now();
        let (received, flushed, applied) = self.positions(shared);
        let interval = if applied < received {
            pg::status_interval().min(BEHIND_REPORT)
        } else {
            pg::status_interval()
        };
        let synchronous = shared.synchronous.load(Acquire) != 0;
        let news = (flushed, applied) != (self.reported.1, self.reported.2)
            || synchronous && received != self.reported.0;
        if now || news || self.at.elapsed() >= interval {
            self.send(shared, false)?;
        }
        Ok(interval.saturating_sub(self.at.elapsed()))
    }

    /// Received, flushed, applied.
    fn positions(&self, shared: &layout::Subscription) -> (u64, u64, u64) {
        let flushed = shared.flushed_lsn.load(Acquire);
        let applied = shared.applied_lsn.load(Acquire).max(flushed);
        (shared.received_lsn.load(Acquire).max(applied), flushed, applied)
    }

    fn send(&mut self, shared: &layout::Subscription, answer: bool) -> Result<(), StreamError> {
        let (received, flushed, applied) = self.positions(shared);
        self.sender.send(received, flushed, applied, answer)?;
        self.reported = (received, flushed, applied);
        self.at = Instant::now();
        Ok(())
    }
}

fn header(kind: u8, position: u64, wal_end: u64, sent_at: i64) -> [u8; HEADER] {
    let mut header = [0; HEADER];
    header[0] = kind;
    header[1..9].copy_from_slice(&position.to_le_bytes());
    header[9..17].copy_from_slice(&wal_end.to_le_bytes());
    header[17..25].copy_from_slice(&sent_at.to_le_bytes());
    header
}

impl From<&StreamError> for Report {
    fn from(error: &StreamError) -> Report {
        let code = match error {
            StreamError::Connect(_) | StreamError::Rejected(_) => PgSqlErrorCode::ERRCODE_CONNECTION_FAILURE,
            StreamError::Provider { sqlstate, .. } => PgSqlErrorCode::from(*sqlstate),
            StreamError::Protocol(_) | StreamError::Compression(_) => {
                PgSqlErrorCode::ERRCODE_PROTOCOL_VIOLATION
            }
        };
        Report::new(code, error.to_string())
    }
}

/// The error, with any secrets masked that libpq may have quoted from the connection string.
fn mask_secrets(dsn: &str, error: &StreamError) -> Report {
    let report = Report::from(error);
    let Ok(parsed) = Conninfo::parse(dsn) else {
        return report;
    };
    parsed
        .iter()
        .filter(|(keyword, value)| is_secret(keyword) && !value.is_empty())
        .fold(report, |report, (_, secret)| {
            report.map_text(|text| text.replace(secret, "********"))
        })
}
