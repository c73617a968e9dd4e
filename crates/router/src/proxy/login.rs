//! A client's login: TLS, the startup packet, the authority's verdict, and the password.
//!
//! No pool is touched before the verdict for the client's real address has been fulfilled.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

use openssl::ssl::Ssl;
use pg_ha_router_api::login::{CONSOLE_DATABASE, LoginQuestion, LoginVerdict, Method};
use pg_ha_router_api::statistics::ClientRow;
use pg_ha_routing::authentication::{self, Challenge, Credentials};
use pg_ha_routing::login::{self, Awaited};
use pg_ha_routing::pool::ConnectionLimits;
use pg_ha_routing::proxy_header;
use pg_ha_routing::startup::{self, Packet, Startup};
use pg_ha_routing::wire::{self, HEADER, SqlError};

use super::admission::Admission;
use super::authority::{Asked, Begun, Verification};
use super::clear_password::{ClearPassword, Way};
use super::client::{Admitted, Client};
use super::connection::{Connection, Received};
use super::console::Console;
use super::context::{Cause, Context};
use super::mail::{ClientEvent, Eviction, Mail};
use super::peer::{Arrival, Peer, Ticket, lossy};
use super::pool::{PoolData, PoolState};
use super::{cancel_request, certificate, dial, directory, other_group};
use crate::host::lock;
use crate::tls;

/// The size of a read, and how much may arrive while the login waits for others.
const MAX_INPUT: usize = 16 << 10;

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
    /// The authority checks the password.
    Verification(Box<dyn Verification>),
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

/// What a connection is after a turn of its login.
pub(super) enum Next {
    Login(Box<Login>),
    Client(Box<Client>),
    Console(Box<Console>),
    Closed,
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

/// None if the router has no TLS.
fn accept_tls(context: &Context) -> Option<Ssl> {
    let mut ssl = Ssl::new(&*context.shared.tls_context()?).ok()?;
    ssl.set_accept_state();
    Some(ssl)
}

impl Login {
    pub(super) fn new(arrival: Arrival, context: &Context) -> Login {
        let mut balancers = context.config.proxy_networks.iter();
        let has_header = balancers
            .any(|network| proxy_header::is_in_network(arrival.peer.remote.ip(), network) == Some(true));
        Login {
            connection: Connection::new(arrival.socket),
            peer: arrival.peer,
            stage: if has_header {
                Stage::ProxyHeader
            } else {
                Stage::Startup
            },
            startup: Startup::default(),
            asked_for_ssl: false,
            asked_for_gss: false,
            is_direct_tls: false,
            began: arrival.accepted_at,
            _ticket: arrival.ticket,
        }
    }

    pub(super) fn row(&self) -> ClientRow {
        ClientRow {
            database: lossy(&self.startup.database),
            role_name: lossy(&self.startup.user),
            ..self.peer.row(&self.connection)
        }
    }

    pub(super) fn serve(mut self: Box<Self>, cause: Cause, context: &mut Context) -> Next {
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
                    return if is_alive { Next::Login(self) } else { Next::Closed };
                }
                Ok(Step::StartTls(ssl)) => {
                    if self.connection.send(&std::mem::take(&mut out)).is_err()
                        || self.connection.is_stalled()
                    {
                        return Next::Closed;
                    }
                    let Ok(connection) = self.connection.with_tls(ssl) else {
                        return Next::Closed;
                    };
                    (self.connection, self.stage) = (connection, Stage::Handshake);
                    Ok(Step::Continue)
                }
                Ok(Step::Cancel(pid, key)) => {
                    self.connection.deregister(context.registry());
                    cancel_request::receive(&context.shared, pid, key, self.connection);
                    return Next::Closed;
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
                            if let Stage::Verification(verification) = &self.stage {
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
                                )
                                .map_or(Next::Closed, Next::Client),
                                (None, Some(access)) => {
                                    Console::start(connection, peer.address, access, admission, out, context)
                                        .map_or(Next::Closed, Next::Console)
                                }
                                (None, None) => Next::Closed,
                            };
                        }
                        Err(error) => Err(error),
                    }
                }
                Ok(Step::Close) => return Next::Closed,
                Err(error) => {
                    context.shared.login_failures.fetch_add(1, Relaxed);
                    let line = format!("refused client {}: {}", self.peer.remote, error.message);
                    context.shared.host.log(line.replace(char::is_control, " "));
                    error.put_fatal(&mut out);
                    _ = self.connection.send(&out);
                    return Next::Closed;
                }
            };
        }
    }

    fn on_checked(&mut self, result: Result<(), SqlError>) -> Result<Step, SqlError> {
        match (&mut self.stage, result) {
            (Stage::Verification(verification), result) => Ok(if verification.on_checked(result)? {
                Step::Continue
            } else {
                Step::Wait
            }),
            (Stage::OtherGroup(_, _, is_under_way), Err(error)) if login::is_server_away(&error) => {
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

    /// Whether `ha.router_refuse_after` limits its wait for the router's own server.
    fn wants_primary(&self) -> bool {
        !self.peer.is_read_only && self.startup.database != CONSOLE_DATABASE
    }

    fn check_time(&self, context: &Context) -> Result<Step, SqlError> {
        let age = context.now.saturating_sub(self.began);
        let awaited = match &self.stage {
            Stage::Verification(verification) if age >= context.config.wait_timeout_ms * 1000 => {
                return Err(verification.timeout());
            }
            Stage::Verification(_) => return Ok(Step::Continue),
            Stage::ProxyHeader | Stage::Startup | Stage::Handshake
                if login::is_startup_late(age, &context.config) =>
            {
                return Ok(Step::Close);
            }
            Stage::Verdict { .. } => Awaited::Verdict {
                wants_primary: self.wants_primary(),
            },
            Stage::OtherGroup(..) => Awaited::OtherGroup,
            _ => Awaited::Password,
        };
        login::check_time(awaited, age, &context.config)?;
        Ok(match self.stage {
            Stage::Directory(_, _, Some(_)) | Stage::OtherGroup(_, _, false) => Step::Continue,
            _ => Step::Wait,
        })
    }

    fn shake_hands(&mut self, context: &Context) -> Result<Step, SqlError> {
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
    fn step(&mut self, context: &mut Context, out: &mut Vec<u8>) -> Result<Step, SqlError> {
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
                    if let Some(verification) = context.authority.verify(&self.startup, &credentials) {
                        self.stage = Stage::Verification(verification);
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
                    let authority = Arc::clone(&context.authority);
                    *is_under_way = other_group::start_check(
                        &context.shared,
                        authority,
                        primary,
                        &self.startup,
                        credentials,
                        self.peer.address,
                    );
                }
                return Ok(Step::Wait);
            }
            Stage::Verification(verification) => verification.step(self.peer.address)?,
            Stage::Verdict { .. } => {}
        }
        let is_waiting = matches!(self.stage, Stage::Verdict { .. } | Stage::Verification(_));
        if is_waiting && self.connection.input.len() >= MAX_INPUT {
            return Ok(Step::Wait);
        }
        Ok(match self.connection.fill(&mut context.buffer[..MAX_INPUT]) {
            Received::Bytes(_) => Step::Continue,
            Received::Nothing => Step::Wait,
            Received::Closed => Step::Close,
        })
    }

    fn on_packet(&mut self, packet: Packet, context: &Context, out: &mut Vec<u8>) -> Result<Step, SqlError> {
        let is_repeated = match packet {
            Packet::Cancel(pid, key) => return Ok(Step::Cancel(pid, key)),
            Packet::Startup(startup) => {
                startup.negotiate(out);
                self.startup = startup;
                if self.startup.database != CONSOLE_DATABASE
                    && context.topology.serving(&self.startup.database).is_cut_off
                {
                    return Err(login::cut_off());
                }
                match context.authority.begin_login(
                    &self.question(context),
                    &self.startup,
                    self.peer.address,
                )? {
                    Begun::Known(verdict) => return self.challenge(verdict, out),
                    Begun::Asked(asked) => self.stage = Stage::Verdict { _asked: asked },
                }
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
    fn own_address(&self, context: &Context) -> IpAddr {
        login::loopback_of(&context.config.listen_addresses).unwrap_or_else(|| {
            let local = self
                .connection
                .socket()
                .local_addr()
                .ok()
                .and_then(|address| address.as_socket());
            local.map_or(Ipv4Addr::LOCALHOST.into(), |local| local.ip())
        })
    }

    /// The server sees only the logins of the router's backends.
    fn log_connection(&self, context: &Context) {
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

    fn question(&self, context: &Context) -> LoginQuestion {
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

    fn challenge(&mut self, verdict: Box<LoginVerdict>, out: &mut Vec<u8>) -> Result<Step, SqlError> {
        if let Stage::Verification(verification) = &self.stage {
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
            match Challenge::begin(&verdict, &self.startup.user, binding, dial::random()?, out)? {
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
        context: &mut Context,
    ) -> Result<Option<Admitted>, SqlError> {
        if let Some(refusal) = &verdict.refusal {
            return Err(refusal.into());
        }
        if verdict.console.is_some() {
            return Ok(None);
        }
        let key = dial::random::<32>()?[..self.startup.cancel_key_length()].to_vec();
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
        let is_out_of_reach = |state: &mut PoolState| {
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

/// Adds a client to its pool. Also returns whether the pool was that of another role with this name.
fn join(
    state: &mut PoolState,
    startup: &Startup,
    verdict: &LoginVerdict,
    max_clients: u32,
    now: u64,
) -> Result<(Arc<PoolData>, bool), SqlError> {
    let Startup { user, database, .. } = startup;
    login::check_limits(state.pools.pools().values(), user, database, verdict, max_clients)?;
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
            pool_limit: verdict.pool_limit.into(),
            ..PoolData::default()
        })
    };
    let pool = Arc::clone(state.data.entry(id).or_insert_with(new));
    // The open backends are those of a role that has been dropped or renamed.
    let is_new_role = pool.role_id.swap(verdict.role_id, Relaxed) != verdict.role_id;
    let is_new_limit = pool.pool_limit.swap(verdict.pool_limit, Relaxed) != verdict.pool_limit;
    if is_new_role || is_new_limit {
        state.pools.reconnect(Some(database), now);
    }
    if is_new_role {
        lock(&pool.greetings).clear();
    }
    Ok((pool, is_new_role))
}
