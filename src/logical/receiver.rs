//! The receiver: one per enabled subscription, started by the supervisor.
//!
//! It connects to the provider, starts the stream where this node's progress of the provider's origin ends, starts an
//! applier and feeds it through a queue in dynamic shared memory, and reports to the provider how far the applier is.
//! When the queue is full it stops reading (the provider then waits too) but goes on reporting, so that a slow applier
//! is not taken for a dead subscriber. It blocks on its latch and its socket only; connecting waits for the network,
//! interruptibly. It ends when it is told to, when the provider ends the stream, or when its applier is gone; the
//! supervisor starts a new one. Nothing of it survives a crash and nothing needs to: progress is kept with the data.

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

/// Time between two reports while messages keep coming: an answer to each would cost both sides more than it tells.
const BUSY_REPORT: Duration = Duration::from_millis(50);

/// While messages keep coming, every so many of them there is a look around.
const LOOK: u32 = 32;

/// How long to let messages gather while the applier has more than enough: to be woken for each would cost more than to
/// pass it on.
const NAP: Duration = Duration::from_millis(1);

/// How long an applier may take to start.
const APPLIER_START: Duration = Duration::from_secs(10);

/// Head of a message to the applier: its kind, and where the provider's WAL was.
pub(crate) const HEADER: usize = 25;
pub(crate) const KIND_DATA: u8 = b'd';
pub(crate) const KIND_POSITION: u8 = b'p';
/// A position, and the provider waits to hear that it is durable here (when it shuts down, for one).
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
        // Whoever sees the status finds its reason.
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

/// Why the applier ended, if it has said so. It lets go of the queue before it does, so wait for its exit.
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

/// Streams until that ends; returns the subscription's name and why.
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

/// Reads the subscription and sees that its origin exists.
fn prepare(id: i32) -> Result<(PlannedSubscription, Origin), Report> {
    let subscription = bgworker::read(|| worker_config::subscriptions(Some(id)))?
        .pop()
        .ok_or_else(subscription_dropped)?;
    let node = NodeId::new(subscription.provider_node as u32)?;
    let origin = bgworker::read(|| origins::ensure(node, &subscription.provider_uid))?
        .ok_or_else(origin_not_created)?;
    Ok((subscription, origin))
}

/// There is no good end of a stream.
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
    // After a change that could not be applied it is for the applier to say that it could now.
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

/// The provider does not start the stream: is it for want of the slot?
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
        // Messages since the last look around. The first one goes to the applier at once; those that come right behind it
        // go together, and not each of them is worth a look at the clock and at what both processes write.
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
            // If nothing comes meanwhile, the next turn waits for the socket.
            Some((position, _)) if supply.is_ample(place.applied_lsn.load(Acquire), position) => {
                pg::latch::wait(until.min(NAP));
            }
            _ => connection.wait(until.min(Duration::from_secs(1))),
        }
    }
}

/// How much the applier has in front of it, roughly.
#[derive(Default)]
struct Supply {
    /// A position that was passed on, and so many messages after it.
    mark: u64,
    messages: u32,
}

impl Supply {
    /// More than it applies in [`NAP`].
    const AMPLE: u32 = 512;

    /// `applied`: how far it is; `passed`: up to where it has been given everything.
    fn is_ample(&mut self, applied: u64, passed: u64) -> bool {
        if applied >= self.mark {
            self.mark = passed;
            self.messages = 0;
        }
        self.messages >= Self::AMPLE
    }
}

/// The way from the provider to the applier.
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
            // Nothing is received before the queue has taken this; an applier that waits for a lock must not look like a
            // dead subscriber meanwhile, nor we take the provider, which we do not hear, for one.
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

    /// How far the provider is, and what has come of it.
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

/// A provider that stops asks again and again how far we are, and does not end before we have everything. That would be
/// for ever while the applier waits for something else; what it has not applied is sent again.
#[derive(Default)]
struct Urgency {
    /// When it began to ask without a pause, when it asked last, and how far the applier was at the beginning.
    asked: Option<(Instant, Instant, u64)>,
}

impl Urgency {
    /// A provider that runs does not ask twice in this time.
    const PAUSE: Duration = Duration::from_millis(500);
    /// How long nothing may be applied while it asks.
    const PATIENCE: Duration = Duration::from_secs(3);

    /// The provider asks; `applied`: how far the applier is.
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

/// How long the provider has said nothing.
struct Silence {
    /// When it was known last that it had just said something.
    heard: Instant,
    /// It has said something since; when exactly does not matter while more is at hand.
    spoke: bool,
    asked: bool,
    /// Others could have taken its place: when it was looked for them last.
    doubted: Option<Instant>,
}

enum Verdict {
    Alive,
    /// It does not answer, and one of several: another may be primary by now.
    Doubt,
    /// Half of the time is over: it should say that it is there.
    Ask,
    /// It has not said anything for so many seconds.
    Gone(u64),
}

impl Silence {
    /// How long a member of a group of several may be silent before it is asked, and then not answer before others are.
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

/// What the provider has been told.
struct Reporter {
    sender: StatusSender,
    told: (u64, u64, u64),
    at: Instant,
    /// When there was a look for news last.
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

    /// Whether the provider has not heard of us for a while, although messages keep coming.
    fn is_due(&self) -> bool {
        self.looked.elapsed() >= BUSY_REPORT
    }

    /// Reports, and wants a sign of life back.
    fn ask(&mut self, place: &layout::Subscription) -> Result<Duration, StreamError> {
        self.send(place, true)?;
        Ok(pg::status_interval())
    }

    /// Reports if there is news of what is done here, if the provider asked or if it is time
    /// (wal_receiver_status_interval); returns how long until the next time.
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
