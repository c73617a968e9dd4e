//! The controller's transport: one non-blocking connection to each other member.
//!
//! A connection that is down is retried continually. The result of each attempt is also a probe of the peer: refused,
//! silent, starting up or accepting.

pub(crate) mod packet;

use std::time::{Duration, Instant};

use pg_ha_model::conninfo::{Conninfo, ConninfoError};
use pg_ha_model::group::MemberId;

use crate::node::peer::dns::{DnsResolver, Resolved};
use crate::pg::libpq::Error;
use crate::pg::libpq::nonblocking::{NonblockingConnection, SocketInterest, Step};
use crate::pg::{bgworker, peek};

/// How long a connection may take to be made.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
/// How long a response may take before the connection is closed.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(3);
/// Between two attempts if the peer refuses connections. An attempt is cheap, and detects its return.
const REFUSED_PAUSE: Duration = Duration::from_millis(100);
/// Between two attempts otherwise.
const PAUSE: Duration = Duration::from_millis(500);
/// How long only the last working address is tried after the connection is lost.
const STICKY_ADDRESS_TIME: Duration = Duration::from_secs(10);
/// After that, one in this many attempts goes to another address.
const OTHER_ADDRESS_EVERY: usize = 4;
/// The type of the protocol's message ErrorResponse.
const ERROR_RESPONSE: u8 = b'E';
const INVALID_PASSWORD: &str = "28P01";

/// How a peer's port was last seen.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum PeerHealth {
    /// Not tried yet.
    Unknown,
    /// The server accepts connections.
    Accepting,
    /// The server is starting up or shutting down.
    Starting,
    /// Nothing listens on the port.
    Refused,
    /// The attempt timed out, or the host is unreachable.
    Silent,
    /// The server responds, but rejects the connection.
    Rejected,
    /// The server responds, but lacks the resources for a session, or cannot read its files.
    Failing,
}

/// The connection to one other member.
pub(super) struct Peer {
    pub(super) id: MemberId,
    pub(super) dsn: String,
    pub(super) connect_timeout: Duration,
    link: Option<NonblockingConnection>,
    /// When the connection attempt or the request began.
    since: Instant,
    connected: bool,
    /// The first byte that the server sent in this attempt.
    greeting: Option<u8>,
    /// A response was received over this connection.
    answered: bool,
    /// The address that last accepted a connection, and the one that is being tried.
    proven: Option<Address>,
    tried: Option<Address>,
    /// The number of attempts since a connection was last open, and when that was.
    attempts: usize,
    accepted: Instant,
    next_attempt: Instant,
    pub(super) health: PeerHealth,
    /// When `health` last changed.
    pub(super) health_since: Instant,
    /// When the peer last responded to a request.
    pub(super) last_answer: Option<Instant>,
    pub(super) last_error: Option<String>,
    /// That error is its refusal to return before a user has decided on its lost commits.
    pub(super) awaits_rejoin: bool,
    /// The server has rejected the password of the last attempt.
    pub(super) has_wrong_password: bool,
}

/// The index of a host in the DSN, and one of its addresses; empty if the host needs no resolution.
type Address = (usize, String);

/// An event on a peer connection.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum PeerEvent {
    /// The connection is open.
    Connected(MemberId),
    /// A response arrived.
    Response(MemberId, Vec<u8>),
    /// The request failed, or the connection was lost.
    Down(MemberId, PeerHealth),
}

impl Peer {
    pub(super) fn new(id: MemberId, dsn: &str) -> Peer {
        let now = Instant::now();
        Peer {
            id,
            dsn: dsn.to_owned(),
            connect_timeout: CONNECT_TIMEOUT,
            link: None,
            since: now,
            connected: false,
            greeting: None,
            answered: false,
            proven: None,
            tried: None,
            attempts: 0,
            accepted: now,
            next_attempt: now,
            health: PeerHealth::Unknown,
            health_since: now,
            last_answer: None,
            last_error: None,
            awaits_rejoin: false,
            has_wrong_password: false,
        }
    }

    /// The socket and the events to wait for.
    pub(super) fn socket(&self) -> Option<(i32, SocketInterest)> {
        let link = self.link.as_ref()?;
        let socket = link.socket();
        (socket >= 0).then(|| (socket, link.wants()))
    }

    /// Whether the last attempt was answered at once with an error, as a host does that listens for the roll call.
    pub(super) fn was_greeted(&self) -> bool {
        self.greeting == Some(ERROR_RESPONSE)
    }

    /// Whether a request can be sent.
    pub(super) fn is_idle(&self) -> bool {
        self.connected && self.link.as_ref().is_some_and(NonblockingConnection::is_idle)
    }

    /// Whether the present request or attempt to connect has had no answer for this long.
    pub(super) fn has_waited(&self, time: Duration) -> bool {
        self.link.is_some() && !self.is_idle() && self.since.elapsed() >= time
    }

    /// When the next attempt or timeout is due.
    pub(super) fn deadline(&self) -> Instant {
        match &self.link {
            None => self.next_attempt,
            Some(_) if !self.connected => self.since + self.connect_timeout,
            Some(link) if link.is_idle() => Instant::now() + Duration::from_secs(60),
            Some(_) => self.since + RESPONSE_TIMEOUT,
        }
    }

    /// Closes the connection, and makes the next attempt after `pause`.
    pub(super) fn hang_up(&mut self, pause: Duration) {
        self.link = None;
        if std::mem::take(&mut self.connected) {
            (self.attempts, self.accepted) = (0, Instant::now());
        }
        self.next_attempt = Instant::now() + pause;
    }

    /// Sends a request to the peer's controller.
    pub(super) fn send_request(&mut self, message: &[u8]) {
        let Some(link) = self.link.as_mut().filter(|link| link.is_idle()) else {
            return;
        };
        self.since = Instant::now();
        if let Err(error) = link.send_call(c"SELECT ha.control($1::bytea)", message) {
            self.disconnect(&error);
        }
    }

    /// Advances the connection if its socket is ready or its deadline has passed.
    pub(super) fn step(&mut self, resolver: &mut DnsResolver, ready: bool, events: &mut Vec<PeerEvent>) {
        let now = Instant::now();
        if self.link.is_none() {
            if now >= self.next_attempt && self.dial(resolver) && self.health != PeerHealth::Unknown {
                events.push(PeerEvent::Down(self.id, self.health));
            }
            return;
        }
        if ready {
            if !self.connected && self.greeting.is_none() {
                self.greeting = self.socket().and_then(|(socket, _)| peek::first_byte(socket));
            }
            match self.link.as_mut().map(NonblockingConnection::step) {
                Some(Step::Connected) => {
                    self.connected = true;
                    self.proven.clone_from(&self.tried);
                    self.set_health(PeerHealth::Accepting);
                    events.push(PeerEvent::Connected(self.id));
                }
                Some(Step::Completed(Ok(_))) => {
                    let answer = self.link.as_mut().map(NonblockingConnection::take_returned);
                    self.last_answer = Some(now);
                    self.answered = true;
                    (self.last_error, self.awaits_rejoin) = (None, false);
                    self.set_health(PeerHealth::Accepting);
                    events.push(PeerEvent::Response(self.id, answer.unwrap_or_default()));
                }
                Some(Step::Completed(Err(error)) | Step::Failed(error)) => {
                    if self.disconnect(&error) {
                        events.push(PeerEvent::Down(self.id, self.health));
                    }
                }
                Some(Step::Waiting) | None => {}
            }
        }
        if self.link.is_some()
            && now >= self.deadline()
            && self.disconnect(&Error::Timeout(if self.connected {
                RESPONSE_TIMEOUT
            } else {
                self.connect_timeout
            }))
        {
            events.push(PeerEvent::Down(self.id, self.health));
        }
    }

    /// Starts a connection attempt. Returns true if it failed at once and that reflects the peer's health.
    fn dial(&mut self, resolver: &mut DnsResolver) -> bool {
        let now = Instant::now();
        self.since = now;
        self.connected = false;
        self.greeting = None;
        self.has_wrong_password = false;
        let parameters = match self.parameters(resolver) {
            Ok(Some(parameters)) => parameters,
            Ok(None) => {
                self.next_attempt = now + Duration::from_millis(50);
                return false;
            }
            Err(error) => return self.disconnect(&error),
        };
        self.attempts = self.attempts.wrapping_add(1);
        let borrowed: Vec<(&str, &str)> = parameters
            .iter()
            .map(|(keyword, value)| (keyword.as_str(), value.as_str()))
            .collect();
        match NonblockingConnection::start(&borrowed) {
            Ok(link) => {
                self.link = Some(link);
                false
            }
            Err(error) => self.disconnect(&error),
        }
    }

    /// Closes the connection. Returns whether the error reflects the peer's health: at its other addresses nothing has
    /// to listen.
    fn disconnect(&mut self, error: &Error) -> bool {
        self.has_wrong_password =
            matches!(error, Error::Connect { sqlstate: Some(sqlstate), .. } if sqlstate == INVALID_PASSWORD);
        let had_socket = self.link.take().is_some();
        let was_connected = std::mem::take(&mut self.connected);
        let was_useful = std::mem::take(&mut self.answered);
        if was_connected {
            self.attempts = 0;
            self.accepted = Instant::now();
        }
        let (health, pause) = match (error, self.greeting) {
            // A backend's errors have a SQLSTATE. This one is the postmaster's, which could start no process. libpq does
            // not show its text if it has asked for encryption.
            (Error::Connect { sqlstate: None, .. }, Some(ERROR_RESPONSE)) => (PeerHealth::Failing, PAUSE),
            (Error::Connect { sqlstate: None, .. }, None) if had_socket => match classify(error) {
                // A server that has said nothing has rejected nothing.
                (PeerHealth::Rejected, pause) => (PeerHealth::Silent, pause),
                other => other,
            },
            _ => classify(error),
        };
        let is_conclusive = self.proven.is_none()
            || self.proven == self.tried
            || !matches!(health, PeerHealth::Refused | PeerHealth::Silent);
        if !is_conclusive {
            self.next_attempt = Instant::now() + REFUSED_PAUSE;
            return false;
        }
        self.set_health(health);
        // Reconnect at once if the connection has delivered a response; otherwise pause.
        self.next_attempt = Instant::now() + if was_useful { Duration::ZERO } else { pause };
        let text = match error {
            Error::Server(error) => error.message.clone(),
            error => error.to_string(),
        };
        self.last_error = Some(crate::group::rejoin::redacted(&text, &self.dsn));
        self.awaits_rejoin = false;
        true
    }

    fn set_health(&mut self, health: PeerHealth) {
        if self.health != health {
            self.health = health;
            self.health_since = Instant::now();
        }
    }
}

/// The peer's health after a failed attempt, and the retry delay. Server messages may be translated, so only their
/// SQLSTATEs count. libpq's own messages are in English, see [`use_english_messages`].
fn classify(error: &Error) -> (PeerHealth, Duration) {
    let unreachable = |message: &str| {
        ["timeout", "timed out", "No route", "unreachable"]
            .iter()
            .any(|words| message.contains(words))
    };
    match error {
        Error::Connect {
            sqlstate: Some(sqlstate),
            ..
        } => of_sqlstate(sqlstate),
        Error::Server(error) => of_sqlstate(&error.sqlstate),
        Error::Timeout(_) => (PeerHealth::Silent, PAUSE),
        Error::Connect { message, .. } | Error::Lost(message) if unreachable(message) => {
            (PeerHealth::Silent, PAUSE)
        }
        // A connection that closes unexpectedly means that its process has exited.
        Error::Lost(_) => (PeerHealth::Refused, REFUSED_PAUSE),
        Error::Connect { message, .. }
            if [
                "refused",
                "No such file",
                "closed the connection",
                "reset by peer",
            ]
            .iter()
            .any(|words| message.contains(words)) =>
        {
            (PeerHealth::Refused, REFUSED_PAUSE)
        }
        _ => (PeerHealth::Rejected, PAUSE),
    }
}

/// Class 57P means that the server is starting, stopping or recovering. Classes 53, 58 and XX are insufficient resources,
/// system errors and internal errors; 53300 is "too many connections".
fn of_sqlstate(sqlstate: &str) -> (PeerHealth, Duration) {
    if sqlstate.starts_with("57P") {
        (PeerHealth::Starting, REFUSED_PAUSE)
    } else if ["53", "58", "XX"].iter().any(|class| sqlstate.starts_with(class)) && sqlstate != "53300" {
        (PeerHealth::Failing, PAUSE)
    } else {
        (PeerHealth::Rejected, PAUSE)
    }
}

/// Makes libpq and the C library report in English in this process, whatever the server's `lc_messages` is.
pub(super) fn use_english_messages() {
    bgworker::set(c"lc_messages", c"C");
}

impl Peer {
    /// The parameters for libpq; None while a name is being resolved. libpq gets a single address, because one that
    /// does not respond would use up the timeout for all.
    fn parameters(&mut self, resolver: &mut DnsResolver) -> Result<Option<Vec<(String, String)>>, Error> {
        let invalid = |error: ConninfoError| Error::no_connection(error.to_string());
        let mut conninfo = Conninfo::parse(&self.dsn).map_err(invalid)?;
        self.tried = None;
        if conninfo.get("hostaddr").is_none() {
            let (mut known, mut failure) = (Vec::new(), None);
            let hosts = conninfo.hosts().len();
            for (index, host) in conninfo.hosts().into_iter().enumerate() {
                match resolver.resolve(host) {
                    Resolved::AsIs => known.push((index, String::new())),
                    Resolved::Pending => return Ok(None),
                    Resolved::Addresses(addresses) => {
                        known.extend(addresses.into_iter().map(|address| (index, address)));
                    }
                    Resolved::Failed(error) => failure = Some(error),
                }
            }
            self.tried = self.choose(known);
            match (&self.tried, failure) {
                (Some((index, address)), _) => {
                    let mut addresses = vec![Vec::new(); hosts];
                    if let Some(chosen) = addresses.get_mut(*index) {
                        chosen.push(address.clone());
                    }
                    conninfo.set_addresses(&addresses);
                }
                (None, Some(error)) => return Err(Error::no_connection(error.to_string())),
                (None, None) => {}
            }
        }
        let mut set = |keyword: &str, value: &str| conninfo.set(keyword, value).map_err(invalid);
        set("application_name", "pg_ha controller")?;
        // The peer's kernel notices a controller that has vanished, and frees the session.
        let options = format!(
            "{} -c tcp_user_timeout=5000",
            conninfo.get("options").unwrap_or_default()
        );
        conninfo
            .set("options", &options)
            .and_then(|()| crate::pg::pinned_settings::pin_connection(&mut conninfo))
            .map_err(invalid)?;
        Ok(Some(
            conninfo
                .iter()
                .map(|(keyword, value)| (keyword.to_owned(), value.to_owned()))
                .collect(),
        ))
    }

    /// Chooses the last working address. Rotates through the addresses if there is none, or it has been down for long.
    fn choose(&self, known: Vec<Address>) -> Option<Address> {
        let elsewhere = self.accepted.elapsed() >= STICKY_ADDRESS_TIME
            && self.attempts % OTHER_ADDRESS_EVERY == OTHER_ADDRESS_EVERY - 1;
        let proven = self
            .proven
            .as_ref()
            .filter(|proven| !elsewhere && known.contains(proven));
        if let Some(proven) = proven {
            return Some(proven.clone());
        }
        let round = if self.proven.is_some() {
            self.attempts / OTHER_ADDRESS_EVERY
        } else {
            self.attempts
        };
        let index = round % known.len().max(1);
        known.into_iter().nth(index)
    }
}
