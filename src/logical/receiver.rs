//! The receiver: one per enabled subscription, started by the supervisor.
//!
//! It connects to the provider, starts the stream at this node's progress of the provider's origin, and starts an
//! applier, which it feeds through a queue in dynamic shared memory. It reports the applier's progress to the provider.
//! While the queue is full it stops reading but keeps reporting, so that a slow applier does not look like a dead
//! subscriber. It blocks only on its latch and its socket, and interruptibly while connecting.
//!
//! It exits on request, when the stream ends or when its applier exits; the supervisor starts a new one. It has no
//! durable state, because progress is stored with the data.

mod error;
mod provider;

use std::sync::atomic::Ordering::{AcqRel, Acquire, Relaxed, Release};
use std::time::{Duration, Instant};

use pg_ha_model::conninfo::is_secret;
use pg_ha_model::{Conninfo, Lsn, NodeId, PgTimestamp};
use pg_ha_replication::conflict::clock_floor::Skew;
use pg_ha_replication::protocol::codec::{PROTOCOL_MAX, PROTOCOL_MIN};
use pg_ha_replication::protocol::negotiate::PluginOptions;
use pgrx::prelude::*;

use super::apply::error::{not_a_node, origin_not_created, subscription_dropped};
use super::catalog::origins;
use super::catalog::worker_config::{self, PlannedSubscription};
use crate::guc;
use crate::node::events::{self, Severity};
use crate::node::peer::connection::literal;
use crate::pg::error::Report;
use crate::pg::origin::Origin;
use crate::pg::shm_mq::{Sender, Sent};
use crate::pg::walreceiver::{Connection, Received, StatusSender, StreamError};
use crate::pg::{self, bgworker, fatal_error};
use crate::shmem::{self, Status, layout};
use error::Ended;

/// Time between reports while messages keep arriving. Answering each one would be too expensive for both sides.
const BUSY_REPORT: Duration = Duration::from_millis(50);

/// While messages keep arriving, the clock and shared state are checked once per this many.
const LOOK: u32 = 32;

/// How long to let messages accumulate while the applier has a backlog. A wake-up per message would cost more than
/// forwarding it.
const NAP: Duration = Duration::from_millis(1);

/// How long an applier may take to start.
const APPLIER_START: Duration = Duration::from_secs(10);

/// The size of a queue message's header: its kind, and the provider's WAL positions and send time.
pub(crate) const HEADER: usize = 25;
pub(crate) const KIND_DATA: u8 = b'd';
pub(crate) const KIND_POSITION: u8 = b'p';
/// A position for which the provider has requested a reply, for example at shutdown.
pub(crate) const KIND_ASKED: u8 = b'a';

pub(crate) fn run(index: usize) {
    let Some(area) = shmem::area() else {
        bgworker::exit(0)
    };
    let Some(place) = area.subscriptions.get(index) else {
        bgworker::exit(0)
    };
    if place
        .receiver_pid
        .compare_exchange(0, bgworker::process_id(), AcqRel, Acquire)
        .is_err()
    {
        bgworker::exit(0);
    }
    bgworker::at_exit(forget, index);
    if !place.is_wanted() {
        bgworker::exit(0);
    }
    fatal_error::on_exit(move |fatal| {
        if place.is_wanted() {
            place.set_error(
                &Report::from(fatal.error)
                    .prefixed("the receiver ended")
                    .to_string(),
            );
            place.set_status(Status::Down);
        }
    });
    bgworker::connect(area.local.read(|local| local.database_oid));
    let (name, ended) = serve(index, place);
    let said = matches!(ended, Ended::ApplierGone).then(|| appliers_error(place));
    if let Some(status) = ended.status(place) {
        let (said, report) = (said.flatten(), ended.into_report());
        let text = said.clone().unwrap_or_else(|| report.to_string());
        // Set the error first, so that a reader of the status finds it.
        let other = place.set_error(&text);
        if place.set_status(status) || other {
            let context = format!("pg_ha subscription \"{name}\" is {}", status.as_str());
            match said {
                Some(line) => log!("{context}: {line}"),
                None => report.log_as(&context),
            }
            record(&name, Severity::Warning, status.as_str(), &text);
        }
        place.set_action("waiting to try again");
    }
    bgworker::exit(0);
}

/// The applier's error, if any. The applier detaches from the queue before it reports, so wait for its exit.
fn appliers_error(place: &layout::Subscription) -> Option<String> {
    let since = Instant::now();
    while place.applier_pid.load(Acquire) != 0 && since.elapsed() < APPLIER_START {
        pg::latch::wait(Duration::from_millis(100));
    }
    place.text.read(|text| text.last_error.to_option())
}

fn forget(index: usize) {
    if let Some(area) = shmem::area() {
        area.subscriptions[index].receiver_pid.store(0, Release);
        pg::latch::wake(area.supervisor_pid.load(Acquire));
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
fn serve(index: usize, place: &'static layout::Subscription) -> (String, Ended) {
    let id = place.id.load(Acquire);
    let shown = place.text.read(|text| text.name.as_str().to_owned());
    let (subscription, origin) = match prepare(id) {
        Ok(prepared) => prepared,
        Err(error) => return (shown, Ended::Catalog(error)),
    };
    place.set_action("connecting");
    let ended = match bgworker::catch(|| stream(index, place, &subscription, origin)) {
        Ok(Ok(never)) => match never {},
        Ok(Err(ended)) => ended,
        Err(caught) => Ended::Lost(caught.into()),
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
    place: &'static layout::Subscription,
    subscription: &PlannedSubscription,
    origin: Origin,
) -> Result<Never, Ended> {
    let local = shmem::local_node().ok_or_else(|| Ended::Catalog(not_a_node()))?;
    let start = subscription.start_after(origin.durable_progress());
    let mut connection = provider::connect(place, subscription, start)?;
    let options = PluginOptions {
        proto_min: PROTOCOL_MIN,
        proto_max: PROTOCOL_MAX,
        server_version_num: pg::server::version_number(),
        extension_version: env!("CARGO_PKG_VERSION").to_owned(),
        node_id: local.origin().map_err(|error| Ended::Catalog(error.into()))?,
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
        return Err(why_refused(&mut connection, subscription, &error));
    }
    let (mut queue, number) = Sender::create(guc::receiver_queue_size());
    layout::Subscription::raise(&place.received_lsn, start);
    layout::Subscription::raise(&place.applied_lsn, start);
    bgworker::start_applier(index, number).ok_or(Ended::NoWorker)?;
    place.set_action("streaming");
    // After an apply error, only the applier can clear the failed status.
    if place.failed_in_applier.load(Acquire) == 0 && place.set_status(Status::Replicating) {
        place.clear_error();
        log!(
            "pg_ha subscription \"{}\" replicates from node \"{}\"",
            subscription.name,
            subscription.provider_name
        );
        record(
            &subscription.name,
            Severity::Info,
            "replicating",
            "the stream has started",
        );
    }
    pump(place, subscription, &mut connection, &mut queue)
}

/// Checks whether the provider refused to stream because the slot is missing or invalidated.
fn why_refused(
    connection: &mut Connection,
    subscription: &PlannedSubscription,
    error: &StreamError,
) -> Ended {
    let slot = &subscription.slot_name;
    let query = format!(
        "SELECT wal_status FROM pg_catalog.pg_replication_slots WHERE slot_name = {}",
        literal(slot)
    );
    let found = bgworker::in_transaction(|| connection.query(&query, 1))
        .ok()
        .and_then(Result::ok);
    match found
        .as_ref()
        .map(|rows| rows.first().and_then(|row| row.first()))
    {
        Some(None) => Ended::SlotMissing(slot.clone()),
        Some(Some(Some(status))) if status == "lost" => Ended::LostSlot(slot.clone()),
        _ => Ended::Refused(
            hide(&subscription.dsn, error).more_detail(&format!("The replication slot is \"{slot}\".")),
        ),
    }
}

/// Moves messages from the provider to the applier, and positions back.
fn pump(
    place: &'static layout::Subscription,
    subscription: &PlannedSubscription,
    connection: &mut Connection,
    queue: &mut Sender,
) -> Result<Never, Ended> {
    let lost = |error: StreamError| Ended::Lost(hide(&subscription.dsn, &error));
    let mut feed = Feed {
        place,
        queue,
        reporter: Reporter::new(connection.status_sender()),
        silence: Silence::new(provider::has_others(subscription)),
        applier: ApplierWatch::new(),
        lost: &lost,
    };
    let mut urgency = Urgency::default();
    let mut skew = Skew::new();
    let mut supply = Supply::default();
    loop {
        bgworker::heed_signals(0);
        if !place.is_wanted() {
            bgworker::exit(0);
        }
        // Messages since the last check. The first one is flushed to the applier at once. Those right behind it are
        // batched, which saves reads of the clock and of memory that both processes write.
        let mut since_look = 0;
        let mut heard = None;
        loop {
            let (kind, position, wal_end, sent_at, payload, reply) =
                match connection.receive().map_err(lost)? {
                    Received::Nothing => break,
                    Received::End => return Err(Ended::Closed),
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
                            KIND_ASKED
                        } else {
                            KIND_POSITION
                        };
                        (kind, wal_end, wal_end, sent_at, &[][..], reply_requested)
                    }
                };
            feed.silence.heard();
            let head = header(kind, position, wal_end, sent_at);
            let more = heard.is_some() && !reply;
            let sent = feed.queue.send(&head, payload, more);
            feed.pass_on(sent)?;
            heard = Some((position, wal_end));
            supply.messages = supply.messages.saturating_add(1);
            since_look += 1;
            if more && since_look < LOOK {
                continue;
            }
            since_look = 0;
            let now = pg::now();
            place.last_message.store(now, Relaxed);
            let ahead = skew.read(PgTimestamp(now), PgTimestamp(sent_at));
            place.clock_skew.store(ahead, Relaxed);
            place.clock_measured.store(1, Relaxed);
            feed.heard(position, wal_end);
            if reply && urgency.is_hopeless(place.applied_lsn.load(Acquire)) {
                return Err(Ended::ProviderStopping);
            }
            // A stream that never pauses must not keep the provider waiting for an answer.
            if reply || feed.reporter.is_due() || place.synchronous.load(Acquire) != 0 {
                feed.reporter.report(place, reply).map_err(lost)?;
                bgworker::heed_signals(0);
            }
        }
        let sent = feed.queue.flush();
        feed.pass_on(sent)?;
        if let Some((position, wal_end)) = heard {
            feed.heard(position, wal_end);
        }
        if feed.applier.is_gone(place) {
            return Err(Ended::ApplierGone);
        }
        let until = match feed.silence.verdict() {
            Verdict::Alive => feed.reporter.report(place, false).map_err(lost)?,
            Verdict::Ask => feed.reporter.ask(place).map_err(lost)?,
            Verdict::Doubt if provider::has_moved(subscription) => return Err(Ended::Moved),
            Verdict::Doubt => continue,
            Verdict::Gone(seconds) => return Err(Ended::Silent(seconds)),
        };
        match heard {
            // If nothing arrives meanwhile, the next iteration waits on the socket.
            Some((position, _)) if supply.is_ample(place.applied_lsn.load(Acquire), position) => {
                pg::latch::wait(until.min(NAP));
            }
            _ => connection.wait(until.min(Duration::from_secs(1))),
        }
    }
}

/// An estimate of the applier's backlog.
#[derive(Default)]
struct Supply {
    /// A position that was queued; `messages` counts the messages after it.
    mark: u64,
    messages: u32,
}

impl Supply {
    /// More messages than the applier handles in [`BATCH_DELAY`].
    const AMPLE: u32 = 512;

    /// `applied`: the applier's position; `queued`: the last position in the queue.
    fn is_ample(&mut self, applied: u64, passed: u64) -> bool {
        if applied >= self.mark {
            self.mark = passed;
            self.messages = 0;
        }
        self.messages >= Self::AMPLE
    }
}

/// The receiver's end of the queue, with the state that it maintains while the queue is full.
struct Feed<'f> {
    place: &'static layout::Subscription,
    queue: &'f mut Sender,
    reporter: Reporter,
    silence: Silence,
    applier: ApplierWatch,
    lost: &'f dyn Fn(StreamError) -> Ended,
}

impl Feed<'_> {
    /// After an attempt to send: waits until the queue has taken it.
    fn pass_on(&mut self, mut sent: Sent) -> Result<(), Ended> {
        while sent == Sent::Full {
            // Nothing is received meanwhile. Keep reporting, so that an applier that waits for a lock does not look
            // like a dead subscriber, and do not count this time as silence of the provider.
            let until = self.reporter.report(self.place, false).map_err(self.lost)?;
            pg::latch::wait(until.min(Duration::from_secs(1)));
            bgworker::heed_signals(0);
            if !self.place.is_wanted() {
                bgworker::exit(0);
            }
            if self.applier.is_gone(self.place) {
                return Err(Ended::ApplierGone);
            }
            sent = self.queue.flush();
            self.silence.heard();
        }
        match sent {
            Sent::Detached => Err(Ended::ApplierGone),
            Sent::Done | Sent::Full => Ok(()),
        }
    }

    /// Publishes the provider's WAL end and the received position.
    fn heard(&self, position: u64, wal_end: u64) {
        layout::Subscription::raise(&self.place.provider_lsn, wal_end);
        layout::Subscription::raise(&self.place.received_lsn, position);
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

    fn is_gone(&mut self, place: &layout::Subscription) -> bool {
        let runs = place.applier_pid.load(Acquire) != 0;
        self.seen |= runs;
        !runs && (self.seen || self.since.elapsed() > APPLIER_START)
    }
}

/// Detects a provider that is shutting down. It requests replies continuously and does not exit until everything is
/// confirmed, which may be never while the applier waits. Disconnecting is safe: unapplied changes are sent again.
#[derive(Default)]
struct Urgency {
    /// The times of the first and the latest request in this burst, and the applied position at its start.
    asked: Option<(Instant, Instant, u64)>,
}

impl Urgency {
    /// A running provider does not request two replies within this time.
    const PAUSE: Duration = Duration::from_millis(500);
    /// How long the applier may make no progress during a burst.
    const PATIENCE: Duration = Duration::from_secs(3);

    /// Records a request for a reply. Returns true if the receiver should disconnect.
    fn is_hopeless(&mut self, applied: u64) -> bool {
        let now = Instant::now();
        let since = match self.asked {
            Some((since, last, then)) if last.elapsed() < Self::PAUSE && then == applied => since,
            _ => now,
        };
        self.asked = Some((since, now, applied));
        now.duration_since(since) >= Self::PATIENCE
    }
}

/// Tracks the time since the provider's last message.
struct Silence {
    /// When a message was last known to have just arrived.
    heard: Instant,
    /// A message has arrived since. The clock is not read while more are available.
    spoke: bool,
    asked: bool,
    /// When the other members were last checked for a new primary; None if there are none.
    doubted: Option<Instant>,
}

enum Verdict {
    Alive,
    /// The provider does not answer, and another member may be primary by now.
    Doubt,
    /// Half of the timeout has passed: request a reply.
    Ask,
    /// The provider has been silent for this many seconds.
    Gone(u64),
}

impl Silence {
    /// If the provider has other members: the silence before a ping, and the further wait before they are checked.
    const SHORT: Duration = Duration::from_secs(2);

    fn new(one_of_several: bool) -> Silence {
        Silence {
            heard: Instant::now(),
            spoke: false,
            asked: false,
            doubted: one_of_several.then(Instant::now),
        }
    }

    fn heard(&mut self) {
        self.spoke = true;
        self.asked = false;
    }

    fn verdict(&mut self) -> Verdict {
        let Some(limit) = pg::wal_receiver_timeout() else {
            return Verdict::Alive;
        };
        if core::mem::take(&mut self.spoke) {
            self.heard = Instant::now();
        }
        let silent = self.heard.elapsed();
        let patience = match self.doubted {
            Some(_) => Self::SHORT.min(limit / 2),
            None => limit / 2,
        };
        let doubts = |at: Instant| silent >= 2 * patience && at.elapsed() >= 2 * patience;
        if silent >= limit {
            Verdict::Gone(silent.as_secs())
        } else if self.asked && self.doubted.is_some_and(doubts) {
            self.doubted = Some(Instant::now());
            Verdict::Doubt
        } else if silent >= patience && !self.asked {
            self.asked = true;
            Verdict::Ask
        } else {
            Verdict::Alive
        }
    }
}

/// Sends status updates to the provider.
struct Reporter {
    sender: StatusSender,
    told: (u64, u64, u64),
    at: Instant,
    /// When the positions were last checked.
    looked: Instant,
}

impl Reporter {
    fn new(sender: StatusSender) -> Reporter {
        Reporter {
            sender,
            told: (0, 0, 0),
            at: Instant::now(),
            looked: Instant::now(),
        }
    }

    /// Whether a report is due although messages keep arriving.
    fn is_due(&self) -> bool {
        self.looked.elapsed() >= BUSY_REPORT
    }

    /// Reports and requests a reply.
    fn ask(&mut self, place: &layout::Subscription) -> Result<Duration, StreamError> {
        self.send(place, true)?;
        Ok(pg::status_interval())
    }

    /// Reports if the positions have advanced, if the provider asked, or after `wal_receiver_status_interval`. Returns
    /// the time until the next periodic report.
    fn report(&mut self, place: &layout::Subscription, now: bool) -> Result<Duration, StreamError> {
        self.looked = Instant::now();
        let (received, flushed, applied) = self.news(place);
        let interval = pg::status_interval();
        let synchronous = place.synchronous.load(Acquire) != 0;
        let news = (flushed, applied) != (self.told.1, self.told.2) || synchronous && received != self.told.0;
        if now || news || self.at.elapsed() >= interval {
            self.send(place, false)?;
        }
        Ok(interval.saturating_sub(self.at.elapsed()))
    }

    /// Received, flushed, applied.
    fn news(&self, place: &layout::Subscription) -> (u64, u64, u64) {
        let flushed = place.flushed_lsn.load(Acquire);
        let applied = place.applied_lsn.load(Acquire).max(flushed);
        (place.received_lsn.load(Acquire).max(applied), flushed, applied)
    }

    fn send(&mut self, place: &layout::Subscription, answer: bool) -> Result<(), StreamError> {
        let (received, flushed, applied) = self.news(place);
        self.sender.send(received, flushed, applied, answer)?;
        self.told = (received, flushed, applied);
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
            StreamError::Connect(_) => PgSqlErrorCode::ERRCODE_CONNECTION_FAILURE,
            StreamError::Provider { sqlstate, .. } => PgSqlErrorCode::from(*sqlstate),
            StreamError::Protocol(_) => PgSqlErrorCode::ERRCODE_PROTOCOL_VIOLATION,
        };
        Report::new(code, error.to_string())
    }
}

/// The error, with any secrets masked that libpq may have quoted from the connection string.
fn hide(dsn: &str, error: &StreamError) -> Report {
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
