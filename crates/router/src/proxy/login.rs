//! A client's login: TLS, the startup packet, the agent's verdict, and the password.
//!
//! No pool is touched before the verdict for the client's real address has been fulfilled.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, SystemTime};

use openssl::ssl::Ssl;
use pg_ha_router_api::login::{CONSOLE_DATABASE, LoginQuestion, LoginVerdict, Method};
use pg_ha_router_api::statistics::ClientRow;
use pg_ha_routing::authentication::{self, Challenge, Credentials};
use pg_ha_routing::pool::{ConnectionLimits, Pool};
use pg_ha_routing::proxy_header;
use pg_ha_routing::startup::{self, Packet, Startup};
use pg_ha_routing::time::micros;
use pg_ha_routing::wire::{self, HEADER, SqlError};
use socket2::Socket;

use super::admission::Admission;
use super::clear_password::ClearPassword;
use super::client::Client;
use super::connection::{Connection, Received};
use super::console::Console;
use super::directory::{self, Way};
use super::event_loop::{Cause, EventLoop, Slot};
use super::shared::{self, Address, ClientEvent, Eviction, Mail, PoolData, State, lossy};
use super::standalone::{self, Verification};
use super::{cancel, certificate, other_group};
use crate::host::{Host, PortKind, lock};
use crate::tls;

/// The connections that may be logging in beyond `ha.router_max_clients`, which leaves room for cancel requests.
const EXTRA_LOGINS: usize = 256;
/// A program sends its startup packet at once; only the password can take `authentication_timeout`.
const STARTUP_TIMEOUT: Duration = Duration::from_secs(10);
/// More than any packet or message of a login.
const MAX_INPUT: usize = 16 << 10;

/// Who is at the other end of a connection.
#[derive(Clone, Copy)]
pub(super) struct Peer {
    pub(super) address: Address,
    /// Its real address.
    pub(super) remote: SocketAddr,
    pub(super) is_read_only: bool,
    pub(super) connected_at: SystemTime,
}

impl Peer {
    /// Its row of `ha.status_router_clients`, as far as it is known before the login.
    pub(super) fn row(&self, connection: &Connection) -> ClientRow {
        let connected_at = self
            .connected_at
            .duration_since(SystemTime::UNIX_EPOCH)
            .unwrap_or_default();
        ClientRow {
            id: self.address.id,
            client_addr: self.remote.ip().to_string(),
            client_port: self.remote.port(),
            read_only: self.is_read_only,
            ssl: connection.tls().is_some(),
            state: "login".to_owned(),
            connected_at_us: connected_at.as_micros() as u64,
            ..ClientRow::default()
        }
    }
}

/// A client's pool and cancel key.
pub(super) type Admitted = (Arc<PoolData>, Vec<u8>);

/// Counts a connection while it logs in.
struct Ticket(Arc<AtomicUsize>);

impl Drop for Ticket {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Relaxed);
    }
}

/// A question to the agent. It ends with its connection, so that questions cannot pile up while there is no agent.
struct Asked(Arc<Host>, u64);

impl Drop for Asked {
    fn drop(&mut self) {
        self.0.withdraw(self.1);
    }
}

enum Stage {
    ProxyHeader,
    Startup,
    Handshake,
    Verdict {
        _asked: Asked,
    },
    Password(Box<LoginVerdict>, Box<Challenge>),
    /// The server checks the password; the way is there until the check has started.
    Directory(Box<LoginVerdict>, Box<Credentials>, Option<Way>),
    /// The group that the clients were moved to checks the login too; true while that is under way.
    OtherGroup(Box<LoginVerdict>, Box<Credentials>, bool),
    /// The router has no server, and the primary checks the login.
    Standalone(Box<Verification>),
}

/// The result of a step.
enum Step {
    Continue,
    Wait,
    StartTls(Ssl),
    Cancel(u32, Vec<u8>),
    /// The router's own server admits the client.
    Authenticated(Box<LoginVerdict>, Credentials),
    /// So does the group that serves it.
    Accepted(Box<LoginVerdict>, Credentials),
    Close,
}

pub(super) struct Login {
    pub(super) connection: Connection,
    pub(super) peer: Peer,
    stage: Stage,
    startup: Startup,
    /// Each request for encryption may come once.
    asked_for_ssl: bool,
    asked_for_gss: bool,
    /// It has begun TLS without such a request.
    is_direct_tls: bool,
    began: u64,
    _ticket: Ticket,
}

/// Hands a new connection to an event loop.
pub(super) fn accept(context: &mut EventLoop, client: Socket, remote: SocketAddr, port: PortKind) {
    let mut connection = Connection::new(client);
    let (shared, config) = (&context.shared, &context.config);
    let ticket = Ticket(Arc::clone(&shared.logging_in));
    if shared.logging_in.fetch_add(1, Relaxed) >= config.max_clients as usize + EXTRA_LOGINS {
        let mut out = Vec::new();
        too_many_clients().put_fatal(&mut out);
        _ = connection.send(&out);
        return;
    }
    let is_balancer = |network: &String| proxy_header::is_in_network(remote.ip(), network) == Some(true);
    let address = shared.new_address(connection.fd());
    let login = Login {
        connection,
        peer: Peer {
            address,
            remote,
            is_read_only: port == PortKind::Read,
            connected_at: SystemTime::now(),
        },
        stage: if config.proxy_networks.iter().any(is_balancer) {
            Stage::ProxyHeader
        } else {
            Stage::Startup
        },
        startup: Startup::default(),
        asked_for_ssl: false,
        asked_for_gss: false,
        is_direct_tls: false,
        began: shared.now(),
        _ticket: ticket,
    };
    context.post(address.thread, Mail::Accept(Box::new(login)));
}

/// None if the router has no TLS.
fn accept_tls(context: &EventLoop) -> Option<Ssl> {
    let mut ssl = Ssl::new(&*context.shared.tls_context()?).ok()?;
    ssl.set_accept_state();
    Some(ssl)
}

fn too_many_clients() -> SqlError {
    SqlError::new("53300", "sorry, too many clients already")
        .hint("The router's limit is \"ha.router_max_clients\".")
}

pub(super) fn cut_off() -> SqlError {
    SqlError::new("57P03", "the router is cut off from its group")
        .detail("It has not reached a majority or the primary for \"ha.router_refuse_after\".")
        .hint("Connect to another member.")
}

impl Login {
    pub(super) fn row(&self) -> ClientRow {
        ClientRow {
            database: lossy(&self.startup.database),
            role_name: lossy(&self.startup.user),
            ..self.peer.row(&self.connection)
        }
    }

    pub(super) fn serve(mut self: Box<Self>, cause: Cause, context: &mut EventLoop) -> Slot {
        let mut out = Vec::new();
        let mut step = match cause {
            Cause::Socket(_, has_hung_up) => {
                self.connection.wake(has_hung_up);
                Ok(Step::Continue)
            }
            Cause::Event(ClientEvent::Verdict(verdict)) => self.challenge(verdict, &mut out),
            Cause::Event(ClientEvent::Checked(result)) => self.on_checked(result),
            _ => self.check_time(context),
        };
        loop {
            step = match step {
                Ok(Step::Continue) => self.step(context, &mut out),
                Ok(Step::Wait) => {
                    let is_alive = self.connection.flush() && self.connection.send(&out).is_ok();
                    let is_alive = is_alive && self.connection.update_interest(context.registry()).is_ok();
                    return if is_alive { Slot::Login(self) } else { Slot::Empty };
                }
                Ok(Step::StartTls(ssl)) => {
                    if self.connection.send(&std::mem::take(&mut out)).is_err()
                        || self.connection.is_stalled()
                    {
                        return Slot::Empty;
                    }
                    let Ok(connection) = self.connection.with_tls(ssl) else {
                        return Slot::Empty;
                    };
                    (self.connection, self.stage) = (connection, Stage::Handshake);
                    Ok(Step::Continue)
                }
                Ok(Step::Cancel(pid, key)) => {
                    self.connection.deregister(context.registry());
                    cancel::receive(&context.shared, pid, key, self.connection);
                    return Slot::Empty;
                }
                Ok(Step::Authenticated(verdict, credentials))
                    if verdict.refusal.is_none()
                        && context.topology.moved_to(&self.startup.database).is_some() =>
                {
                    self.stage = Stage::OtherGroup(verdict, Box::new(credentials), false);
                    Ok(Step::Continue)
                }
                Ok(Step::Authenticated(verdict, credentials) | Step::Accepted(verdict, credentials)) => {
                    authentication::put_ok(&mut out);
                    let password = context.shared.passwords.accept(&self.startup.user, &credentials);
                    match self.admit(&verdict, credentials, password.clone(), context) {
                        Ok(admitted) => {
                            context.shared.logins.fetch_add(1, Relaxed);
                            self.log_connection(context);
                            let mut admission =
                                Admission::new(self.question(context), &verdict, password, context.now);
                            if let Stage::Standalone(verification) = &self.stage {
                                admission.claim = Some(verification.claim());
                            }
                            let Login {
                                connection,
                                peer,
                                startup,
                                ..
                            } = *self;
                            return match (admitted, verdict.console) {
                                (Some(admitted), _) => Client::start(
                                    connection, peer, startup, admitted, admission, out, context,
                                ),
                                (None, Some(access)) => {
                                    Console::start(connection, peer.address, access, admission, out, context)
                                }
                                (None, None) => Slot::Empty,
                            };
                        }
                        Err(error) => Err(error),
                    }
                }
                Ok(Step::Close) => return Slot::Empty,
                Err(error) => {
                    context.shared.login_failures.fetch_add(1, Relaxed);
                    let line = format!("refused client {}: {}", self.peer.remote, error.message);
                    context.shared.host.log(line.replace(char::is_control, " "));
                    error.put_fatal(&mut out);
                    _ = self.connection.send(&out);
                    return Slot::Empty;
                }
            };
        }
    }

    fn on_checked(&mut self, result: Result<(), SqlError>) -> Result<Step, SqlError> {
        match (&mut self.stage, result) {
            (Stage::Standalone(verification), result) => Ok(match verification.on_checked(result)? {
                true => Step::Continue,
                false => Step::Wait,
            }),
            (Stage::OtherGroup(_, _, is_under_way), Err(error)) if other_group::is_transient(&error) => {
                // The next tick tries again.
                *is_under_way = false;
                Ok(Step::Wait)
            }
            (_, Err(error)) => Err(error),
            (Stage::Directory(verdict, credentials, _), _) => {
                Ok(Step::Authenticated(verdict.clone(), (**credentials).clone()))
            }
            (Stage::OtherGroup(verdict, credentials, _), _) => {
                Ok(Step::Accepted(verdict.clone(), (**credentials).clone()))
            }
            _ => Ok(Step::Close),
        }
    }

    /// Whether `ha.router_refuse_after` applies to it.
    fn wants_primary(&self) -> bool {
        !self.peer.is_read_only && self.startup.database != CONSOLE_DATABASE
    }

    fn check_time(&self, context: &EventLoop) -> Result<Step, SqlError> {
        let (age, limit) = (
            context.now.saturating_sub(self.began),
            context.config.authentication_timeout_ms * 1000,
        );
        let refuse_after = context.config.refuse_after_ms * 1000;
        let is_refused = self.wants_primary() && refuse_after > 0 && age >= refuse_after;
        if let (Stage::Standalone(verification), Some(standalone)) =
            (&self.stage, context.shared.standalone.get())
        {
            return match age >= context.config.wait_timeout_ms * 1000 {
                true => Err(verification.timeout(standalone)),
                false => Ok(Step::Continue),
            };
        }
        match self.stage {
            Stage::ProxyHeader | Stage::Startup | Stage::Handshake
                if age >= limit.min(micros(STARTUP_TIMEOUT)) =>
            {
                Ok(Step::Close)
            }
            Stage::Verdict { .. } if age >= limit || is_refused => Err(SqlError::new(
                "57P03",
                "the router's server is not accepting connections",
            )
            .detail("The router needs its own server to check a login.")),
            Stage::OtherGroup(..) if age >= limit => Err(SqlError::new(
                "57P03",
                "the group that the clients were moved to is not accepting connections",
            )
            .detail("The router needs its primary to check a login.")),
            _ if age >= limit => Err(SqlError::new("57014", "canceling authentication due to timeout")),
            Stage::Directory(_, _, Some(_)) | Stage::OtherGroup(_, _, false) => Ok(Step::Continue),
            _ => Ok(Step::Wait),
        }
    }

    fn shake_hands(&mut self, context: &EventLoop) -> Result<Step, SqlError> {
        Ok(match self.connection.handshake() {
            Ok(false) => Step::Wait,
            Ok(true) if self.is_direct_tls && !self.connection.tls().is_some_and(tls::speaks_postgresql) => {
                return Err(SqlError::protocol(
                    "received direct SSL connection request without ALPN protocol negotiation extension",
                ));
            }
            Ok(true) => {
                self.stage = Stage::Startup;
                Step::Continue
            }
            Err(error) => {
                let remote = self.peer.remote;
                context
                    .shared
                    .host
                    .log(format!("could not accept SSL connection from {remote}: {error}"));
                Step::Close
            }
        })
    }

    /// Handles what has been received, or else reads more.
    fn step(&mut self, context: &mut EventLoop, out: &mut Vec<u8>) -> Result<Step, SqlError> {
        match &mut self.stage {
            Stage::Handshake => return self.shake_hands(context),
            Stage::ProxyHeader => {
                if let Some((remote, length)) = proxy_header::parse(&self.connection.input)? {
                    let remote = remote.unwrap_or(self.peer.remote);
                    self.peer.remote = SocketAddr::new(remote.ip().to_canonical(), remote.port());
                    self.connection.consume(length);
                    self.stage = Stage::Startup;
                    return Ok(Step::Continue);
                }
            }
            Stage::Startup
                if !(self.asked_for_ssl || self.asked_for_gss) && startup::is_tls(&self.connection.input) =>
            {
                (self.asked_for_ssl, self.is_direct_tls) = (true, true);
                // Without TLS there is no way to say why.
                return Ok(accept_tls(context).map_or(Step::Close, Step::StartTls));
            }
            Stage::Startup => {
                if let Some((packet, length)) = startup::parse(&self.connection.input)? {
                    self.connection.consume(length);
                    return self.on_packet(packet, context, out);
                }
            }
            Stage::Password(verdict, challenge) => {
                if let Some((tag, body)) = wire::message(&self.connection.input, authentication::MAX_MESSAGE)?
                {
                    if tag == b'X' {
                        return Ok(Step::Close);
                    }
                    let (credentials, length) = (challenge.respond(tag, body, out)?, HEADER + body.len());
                    self.connection.consume(length);
                    let Some(credentials) = credentials else {
                        return Ok(Step::Continue);
                    };
                    if let Some(standalone) = context.shared.standalone.get() {
                        let verification = Verification::begin(standalone, &self.startup, credentials);
                        self.stage = Stage::Standalone(Box::new(verification));
                        return Ok(Step::Continue);
                    }
                    let verdict = verdict.clone();
                    let Method::Directory { uses_tls } = verdict.method else {
                        return Ok(Step::Authenticated(verdict, credentials));
                    };
                    let way = Way {
                        address: self.own_address(context),
                        uses_tls,
                    };
                    self.stage = Stage::Directory(verdict, Box::new(credentials), Some(way));
                    return Ok(Step::Continue);
                }
            }
            Stage::Directory(_, claimed, way) => {
                way.take_if(|way| {
                    directory::start(&context.shared, *way, &self.startup, claimed, self.peer.address)
                });
                return Ok(Step::Wait);
            }
            Stage::OtherGroup(verdict, credentials, is_under_way) => {
                let Some(group) = context.topology.moved_to(&self.startup.database) else {
                    return Ok(Step::Accepted(verdict.clone(), (**credentials).clone()));
                };
                if !*is_under_way && let Some(primary) = group.primary.and_then(|id| group.member(id)) {
                    let (shared, client) = (&context.shared, self.peer.address);
                    *is_under_way =
                        other_group::start_check(shared, primary, &self.startup, credentials, client);
                }
                return Ok(Step::Wait);
            }
            Stage::Standalone(verification) => verification.step(&context.shared, self.peer.address)?,
            Stage::Verdict { .. } => {}
        }
        let is_waiting = matches!(self.stage, Stage::Verdict { .. } | Stage::Standalone(_));
        if is_waiting && self.connection.input.len() >= MAX_INPUT {
            return Ok(Step::Wait);
        }
        Ok(match self.connection.fill(&mut context.buffer[..MAX_INPUT]) {
            Received::Bytes(_) => Step::Continue,
            Received::Nothing => Step::Wait,
            Received::Closed => Step::Close,
        })
    }

    fn on_packet(
        &mut self,
        packet: Packet,
        context: &EventLoop,
        out: &mut Vec<u8>,
    ) -> Result<Step, SqlError> {
        let is_repeated = match packet {
            Packet::Cancel(pid, key) => return Ok(Step::Cancel(pid, key)),
            Packet::Startup(startup) => {
                startup.negotiate(out);
                self.startup = startup;
                if self.wants_primary() && context.topology.serving(&self.startup.database).is_cut_off {
                    return Err(cut_off());
                }
                if context.shared.standalone.get().is_some() {
                    let has_tls = self.connection.tls().is_some();
                    return self.challenge(
                        Box::new(standalone::first_verdict(&self.startup, &self.peer, has_tls)?),
                        out,
                    );
                }
                let question = self.question(context);
                if let Some(verdict) = context.shared.host.recall(&question) {
                    return self.challenge(Box::new(verdict), out);
                }
                self.ask(&question, context);
                return Ok(Step::Continue);
            }
            Packet::Ssl => std::mem::replace(&mut self.asked_for_ssl, true),
            Packet::Gss => {
                std::mem::replace(&mut self.asked_for_gss, true) || self.connection.tls().is_some()
            }
        };
        if is_repeated {
            return Err(SqlError::protocol("encryption was already negotiated"));
        }
        // Otherwise a third party could put bytes in front of the encrypted stream.
        if !self.connection.input.is_empty() {
            return Err(SqlError::protocol("received unencrypted data after SSL request"));
        }
        let Some(ssl) = (packet == Packet::Ssl).then(|| accept_tls(context)).flatten() else {
            out.push(b'N');
            return Ok(Step::Continue);
        };
        out.push(b'S');
        Ok(Step::StartTls(ssl))
    }

    /// Where the router's own server listens. The router listens on the same addresses.
    fn own_address(&self, context: &EventLoop) -> IpAddr {
        let listens = |names: &[&str]| {
            context
                .config
                .listen_addresses
                .iter()
                .any(|name| names.contains(&name.as_str()))
        };
        if listens(&["*", "0.0.0.0", "localhost", "127.0.0.1"]) {
            Ipv4Addr::LOCALHOST.into()
        } else if listens(&["::", "::1"]) {
            Ipv6Addr::LOCALHOST.into()
        } else {
            let local = self
                .connection
                .socket()
                .local_addr()
                .ok()
                .and_then(|address| address.as_socket());
            local.map_or(Ipv4Addr::LOCALHOST.into(), |local| local.ip())
        }
    }

    /// The server sees only the logins of the router's backends.
    fn log_connection(&self, context: &EventLoop) {
        if !context.config.log_connections {
            return;
        }
        let Startup {
            user,
            database,
            settings,
            ..
        } = &self.startup;
        let mut line = format!(
            "connection authorized: user={} database={}",
            lossy(user),
            lossy(database)
        );
        if let Some((_, name)) = settings.iter().rfind(|(name, _)| name == b"application_name") {
            line += &format!(" application_name={}", lossy(&name[..name.len().min(63)]));
        }
        line += &format!(" host={} port={}", self.peer.remote.ip(), self.peer.remote.port());
        if let Some(tls) = self.connection.tls() {
            line += &format!(" SSL enabled (protocol={})", tls.version_str());
        }
        context.shared.host.log(line.replace(char::is_control, " "));
    }

    fn question(&self, context: &EventLoop) -> LoginQuestion {
        let tls = self.connection.tls();
        LoginQuestion {
            address: self.peer.remote.ip(),
            user: self.startup.user.clone(),
            database: self.startup.database.clone(),
            tls: tls.is_some(),
            // The handshake has failed if a certificate could not be verified.
            certificate: tls
                .and_then(|tls| tls.peer_certificate())
                .map(|certificate| certificate::subject(&certificate)),
            own_address: self.own_address(context),
        }
    }

    fn ask(&mut self, question: &LoginQuestion, context: &EventLoop) {
        let (shared, address) = (Arc::clone(&context.shared), self.peer.address);
        let answer = move |verdict| shared.send(address, ClientEvent::Verdict(Box::new(verdict)));
        let host = Arc::clone(&context.shared.host);
        let number = host.ask(question, Box::new(answer));
        self.stage = Stage::Verdict {
            _asked: Asked(host, number),
        };
    }

    fn challenge(&mut self, verdict: Box<LoginVerdict>, out: &mut Vec<u8>) -> Result<Step, SqlError> {
        if let Stage::Standalone(verification) = &self.stage {
            return Ok(Step::Accepted(verdict, verification.credentials()));
        }
        // It needs neither a nonce nor the certificate's hash.
        if verdict.method == Method::Trust {
            return Ok(Step::Authenticated(verdict, Credentials::default()));
        }
        let binding = self
            .connection
            .tls()
            .and_then(|tls| certificate::binding(tls.certificate()?));
        Ok(
            match Challenge::begin(&verdict, &self.startup.user, binding, shared::random()?, out)? {
                Some(challenge) => {
                    self.stage = Stage::Password(verdict, Box::new(challenge));
                    Step::Continue
                }
                None => Step::Authenticated(verdict, Credentials::default()),
            },
        )
    }

    /// Adds an authenticated client to its pool, and makes its cancel key. A client of the console has neither.
    fn admit(
        &self,
        verdict: &LoginVerdict,
        credentials: Credentials,
        password: Option<Arc<ClearPassword>>,
        context: &mut EventLoop,
    ) -> Result<Option<Admitted>, SqlError> {
        if let Some(refusal) = &verdict.refusal {
            return Err(refusal.into());
        }
        if verdict.console.is_some() {
            return Ok(None);
        }
        let key = shared::random::<32>()?[..self.startup.cancel_key_length()].to_vec();
        let (max_clients, now) = (context.config.max_clients, context.now);
        let (pool, is_new_role) =
            context.with_state(|state| join(state, &self.startup, verdict, max_clients, now))?;
        if verdict.role_limit.or(verdict.database_limit).is_some()
            && context.with_state(|state| state.review_limits())
        {
            context.shared.broadcast(|| Mail::AtLimit);
        }
        let mut access = lock(&pool.access);
        let mut is_new_password = access.secret != verdict.secret;
        if is_new_password {
            (access.secret, access.credentials) = (verdict.secret.clone(), Credentials::default());
            access.password = None;
        }
        if let Some(password) = password {
            let previous = access.password.replace(Arc::clone(&password));
            is_new_password |= previous.is_some_and(|previous| !Arc::ptr_eq(&previous, &password));
        }
        access.credentials.merge(credentials);
        access.mismatches.clear();
        (access.local_route, access.own_address) = (verdict.local_route, self.own_address(context));
        drop(access);
        // Without a backend, pg_terminate_backend() has not reached the old password's clients. They must not gain the new one.
        let is_out_of_reach = |state: &mut State| {
            !state.pools.has_backends(pool.id)
                && state
                    .pools
                    .pools()
                    .get(&pool.id)
                    .is_some_and(|pool| pool.clients > 1)
        };
        if is_new_role || (is_new_password && context.with_state(is_out_of_reach)) {
            context
                .shared
                .broadcast(|| Mail::Evict(Eviction::Lapsed(pool.id)));
        }
        Ok(Some((pool, key)))
    }
}

/// The server counts its backends against connection limits. The router counts its clients as well. Also returns whether
/// the pool was that of another role with this name.
fn join(
    state: &mut State,
    startup: &Startup,
    verdict: &LoginVerdict,
    max_clients: u32,
    now: u64,
) -> Result<(Arc<PoolData>, bool), SqlError> {
    let Startup { user, database, .. } = startup;
    let is_full = |limit: Option<u32>, counts: &dyn Fn(&Pool) -> bool| {
        let pools = state.pools.pools().values().filter(|pool| counts(pool));
        limit.is_some_and(|limit| pools.map(|pool| pool.clients).sum::<usize>() >= limit as usize)
    };
    if is_full(Some(max_clients), &|_| true) {
        return Err(too_many_clients());
    }
    if is_full(verdict.role_limit, &|pool| pool.user == *user) {
        return Err(SqlError::new(
            "53300",
            format!("too many connections for role \"{}\"", lossy(user)),
        ));
    }
    if is_full(verdict.database_limit, &|pool| pool.database == *database) {
        return Err(SqlError::new(
            "53300",
            format!("too many connections for database \"{}\"", lossy(database)),
        ));
    }
    let id = state.pools.join(user, database);
    let limits = ConnectionLimits {
        role: verdict.role_limit,
        database: verdict.database_limit,
    };
    state.pools.set_connection_limits(id, limits);
    let new = || {
        Arc::new(PoolData {
            id,
            user: user.clone(),
            database: database.clone(),
            created_at: now,
            role_id: verdict.role_id.into(),
            ..PoolData::default()
        })
    };
    let pool = Arc::clone(state.data.entry(id).or_insert_with(new));
    // The open backends are those of a role that has been dropped or renamed.
    let is_new_role = pool.role_id.swap(verdict.role_id, Relaxed) != verdict.role_id;
    if is_new_role {
        state.pools.reconnect(Some(database), now);
        lock(&pool.greetings).clear();
    }
    Ok((pool, is_new_role))
}
