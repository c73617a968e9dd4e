//! A backend: the router's connection to a server. Opening it and cleaning up after a client block, each on its own thread.

use std::io;
use std::net::{Shutdown, SocketAddr, ToSocketAddrs};
use std::sync::Arc;
use std::time::{Duration, Instant};

use openssl::ssl::{Ssl, SslContext, SslMethod, SslMode, SslVerifyMode};
use pg_ha_router_api::backend::MARKER;
use pg_ha_router_api::config::Config;
use pg_ha_router_api::login::LocalRoute;
use pg_ha_router_api::standalone::STANDALONE;
use pg_ha_router_api::topology::Member;
use pg_ha_routing::authentication::{self, Responder};
use pg_ha_routing::pool::{Access, PoolId, Pooled, SubpoolKey};
use pg_ha_routing::session::{Link, Session};
use pg_ha_routing::startup;
use pg_ha_routing::time::micros;
use pg_ha_routing::wire::{self, HEADER, SqlError};
use socket2::{SockAddr, Socket, Type};

use super::clear_password::Turn;
use super::connection::{Connection, Received};
use super::shared::{self, ClientEvent, PoolData, Shared, lossy};
use super::{cancel, certificate, login, standalone};
use crate::host::lock;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);
/// For each step of a login.
const LOGIN_TIMEOUT: Duration = Duration::from_secs(15);
/// How long a server that has another stored password is left alone, unless a client logs in. A standby may catch up.
const MISMATCH_PAUSE: Duration = Duration::from_secs(10);
const KEEPALIVE: Duration = Duration::from_secs(9);
/// The longest message from a server during a login.
const MAX_MESSAGE: usize = 256 << 10;
/// How often the query of a vanished client is cancelled, and when the router stops waiting for its backend.
const CANCEL_INTERVAL: Duration = Duration::from_millis(250);
const CLEANUP_TIMEOUT: Duration = Duration::from_secs(10);

pub(super) struct Backend {
    pub(super) connection: Connection,
    pub(super) link: Link,
    pub(super) target: Arc<cancel::Target>,
    /// The event loop with which its socket is registered.
    pub(super) thread: Option<usize>,
    /// How far its standby is known to have replayed.
    pub(super) replayed: u64,
    /// The client whose request it ran last; 0 if there was none.
    pub(super) last_user: u64,
    pub(super) pool: PoolId,
    pub(super) opened_at: u64,
}

impl Pooled for Box<Backend> {
    fn opened_at(&self) -> u64 {
        self.opened_at
    }

    fn pool_limit(&self) -> usize {
        self.link.pool_limit.unwrap_or(0) as usize
    }
}

impl Backend {
    /// Asks a backend that owes nothing to exit.
    pub(super) fn terminate(&mut self) {
        // If this fails, closing the socket does the same.
        _ = self.connection.send(b"X\0\0\0\x04");
    }

    /// Reads the last words of a free backend. Returns whether an administrator has ended it.
    pub(super) fn was_terminated(&mut self, buffer: &mut [u8]) -> bool {
        self.connection.wake(true);
        while let Received::Bytes(_) = self.connection.fill(buffer) {}
        let mut rest = &self.connection.input[..];
        while let Ok(Some((tag, body))) = wire::message(rest, MAX_MESSAGE) {
            if tag == b'S' {
                // The backend is closed whatever it has sent.
                _ = self.link.note_parameter(body);
            }
            rest = &rest[HEADER + body.len()..];
        }
        self.link.is_terminated
    }

    /// Ends a backend that has served nobody, and waits until its connection slot is free.
    pub(super) fn close(mut self: Box<Self>) {
        self.terminate();
        if self.connection.socket().set_nonblocking(false).is_ok()
            && set_timeout(self.connection.socket(), CANCEL_INTERVAL).is_ok()
        {
            self.await_exit(false, Some(CANCEL_INTERVAL));
        }
    }

    /// Takes it from its event loop, for use on a thread that blocks.
    pub(super) fn detach(&mut self, shared: &Shared) -> io::Result<()> {
        if let Some(thread) = self.thread.take() {
            self.connection.deregister(shared.registry(thread));
        }
        self.connection.socket().set_nonblocking(false)?;
        set_timeout(self.connection.socket(), CANCEL_INTERVAL)
    }

    /// Waits until the process has exited, so that its connection slot is free. With `cancels` its queries are cancelled.
    fn await_exit(&mut self, cancels: bool, limit: Option<Duration>) {
        let (began, mut cancelled_at) = (Instant::now(), None::<Instant>);
        while limit.is_none_or(|limit| began.elapsed() < limit) {
            if cancels && cancelled_at.is_none_or(|time| time.elapsed() >= CANCEL_INTERVAL) {
                cancel::send(&self.target);
                cancelled_at = Some(Instant::now());
            }
            if cancels || !self.connection.flush() || !self.connection.is_stalled() {
                _ = self.connection.socket().shutdown(Shutdown::Write);
            }
            self.connection.input.clear();
            if self.connection.fill_blocking() == Received::Closed {
                return;
            }
        }
    }

    /// Rolls back a session's transaction and with `discard` resets it. Returns whether it can serve another client.
    fn reset(&mut self, session: &mut Session, discard: bool) -> bool {
        let (mut bytes, began) = (Vec::new(), Instant::now());
        session.reset(&mut self.link, discard, &mut bytes);
        let mut is_alive = self.connection.send(&bytes).is_ok();
        while is_alive && !session.is_quiet() && began.elapsed() < CLEANUP_TIMEOUT {
            is_alive = self.connection.fill_blocking() != Received::Closed;
            match session.replies(&mut self.link, &self.connection.input, &mut Vec::new()) {
                Ok(used) if self.link.fatal.is_none() => self.connection.consume(used),
                _ => return false,
            }
        }
        is_alive && session.is_quiet() && !self.link.pins.any() && self.connection.input.is_empty()
    }

    /// Cleans up after a client that has left. Gives the backend back if it can serve another.
    pub(super) fn clean(
        mut self: Box<Self>,
        shared: &Shared,
        mut session: Session,
        discard: bool,
    ) -> Option<Box<Backend>> {
        self.detach(shared).ok()?;
        let is_quiet = session.is_quiet() && !self.connection.is_stalled();
        if is_quiet && !self.link.is_tainted && self.reset(&mut session, discard) {
            return self.connection.socket().set_nonblocking(true).ok().map(|()| self);
        }
        // The server finishes what a client has sent before its Terminate.
        match session.is_terminated && !is_quiet {
            true => self.await_exit(false, None),
            false => self.await_exit(!session.is_quiet(), Some(CLEANUP_TIMEOUT)),
        }
        None
    }
}

fn set_timeout(socket: &Socket, timeout: Duration) -> io::Result<()> {
    socket.set_read_timeout(Some(timeout))?;
    socket.set_write_timeout(Some(timeout))
}

/// A socket that blocks, with timeouts.
pub(super) fn connect(address: &SockAddr) -> io::Result<Connection> {
    let socket = Socket::new(address.domain(), Type::STREAM, None)?;
    set_timeout(&socket, LOGIN_TIMEOUT)?;
    if address.is_unix() {
        socket.connect(address)?;
        return Ok(Connection::new(socket));
    }
    socket.connect_timeout(address, CONNECT_TIMEOUT)?;
    Connection::tcp(socket, KEEPALIVE)
}

/// The addresses of a member's host with this port.
pub(super) fn resolve(member: &Member, port: u16) -> io::Result<Vec<SockAddr>> {
    let host = member.options.get("hostaddr").unwrap_or(&member.host);
    let host = if host.is_empty() || host.starts_with('/') {
        "localhost"
    } else {
        host
    };
    Ok((host, port).to_socket_addrs()?.map(SockAddr::from).collect())
}

/// What a backend is opened for.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Purpose {
    Clients(Access),
    /// A shared listener, which may start on a standby that is about to be promoted.
    Listener,
    /// A standalone router's check of a login, or its question for the topology.
    Inquiry,
}

/// Whether a connection uses TLS.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Encryption {
    Off,
    IfOffered,
    Required,
}

/// The ways to a member, in the order in which they are tried.
fn ways(
    member: &Member,
    is_local: bool,
    config: &Config,
    access: &shared::Access,
) -> io::Result<Vec<(SockAddr, Encryption)>> {
    use Encryption::{IfOffered, Off, Required};
    if is_local {
        let tcp = || SockAddr::from(SocketAddr::new(access.own_address, config.server_port));
        let socket = config
            .server_socket
            .as_ref()
            .filter(|_| access.local_route == LocalRoute::Socket);
        let mut ways = Vec::from_iter(
            socket
                .and_then(|path| SockAddr::unix(path).ok())
                .map(|address| (address, Off)),
        );
        ways.extend(match access.local_route {
            LocalRoute::Tls => [(tcp(), IfOffered), (tcp(), Off)],
            _ => [(tcp(), Off), (tcp(), IfOffered)],
        });
        return Ok(ways);
    }
    if member.host.starts_with('/') && !member.options.contains_key("hostaddr") {
        return Ok(vec![(
            SockAddr::unix(format!("{}/.s.PGSQL.{}", member.host, member.port))?,
            Off,
        )]);
    }
    let modes: &[Encryption] = match member.options.get("sslmode").map(String::as_str) {
        Some("disable") => &[Off],
        Some("allow") => &[Off, IfOffered],
        Some("prefer") | None => &[IfOffered, Off],
        Some(_) => &[Required],
    };
    let addresses = resolve(member, member.port)?;
    Ok(addresses
        .iter()
        .flat_map(|address| modes.iter().map(|mode| (address.clone(), *mode)))
        .collect())
}

/// TLS that verifies the server as libpq would with the member's connection string.
pub(super) fn client_tls(member: &Member, is_local: bool, cluster_root: Option<&str>) -> io::Result<Ssl> {
    let option = |name: &str| member.options.get(name).map(String::as_str).filter(|_| !is_local);
    let mut context = SslContext::builder(SslMethod::tls_client())?;
    context.set_mode(SslMode::ACCEPT_MOVING_WRITE_BUFFER | SslMode::ENABLE_PARTIAL_WRITE);
    let mode = option("sslmode").unwrap_or_default();
    if mode.starts_with("verify") || option("sslrootcert").is_some() {
        context.set_verify(SslVerifyMode::PEER);
        match option("sslrootcert").or(cluster_root) {
            Some("system") => context.set_default_verify_paths()?,
            Some(file) => context.set_ca_file(file)?,
            None => context.set_ca_file(
                std::env::home_dir()
                    .unwrap_or_default()
                    .join(".postgresql/root.crt"),
            )?,
        }
    }
    if let Some(file) = option("sslcrl") {
        use openssl::x509::{store::X509Lookup, verify::X509VerifyFlags};
        let store = context.cert_store_mut();
        store
            .add_lookup(X509Lookup::file())?
            .load_crl_file(file, openssl::ssl::SslFiletype::PEM)?;
        store.set_flags(X509VerifyFlags::CRL_CHECK | X509VerifyFlags::CRL_CHECK_ALL)?;
    }
    let mut ssl = Ssl::new(&context.build())?;
    if mode == "verify-full" || option("sslrootcert") == Some("system") {
        match member.host.parse() {
            Ok(address) => ssl.param_mut().set_ip(address)?,
            Err(_) => ssl.param_mut().set_host(&member.host)?,
        }
    }
    ssl.set_connect_state();
    Ok(ssl)
}

pub(super) fn unreachable(error: impl std::fmt::Display) -> SqlError {
    SqlError::new("08001", error.to_string())
}

pub(super) fn closed() -> SqlError {
    unreachable("the server closed the connection or did not answer")
}

pub(super) fn encrypt(
    mut connection: Connection,
    mode: Encryption,
    tls: impl Fn() -> io::Result<Ssl>,
) -> Result<Connection, SqlError> {
    if mode == Encryption::Off {
        return Ok(connection);
    }
    connection.send(&startup::ssl_request()).map_err(|_| closed())?;
    if !matches!(connection.fill_blocking(), Received::Bytes(1)) {
        return Err(closed());
    }
    match connection.input.pop() {
        Some(b'S') => {
            let mut connection = tls()
                .and_then(|ssl| connection.with_tls(ssl))
                .map_err(unreachable)?;
            connection
                .handshake()
                .map_err(unreachable)?
                .then_some(connection)
                .ok_or_else(closed)
        }
        _ if mode == Encryption::IfOffered => Ok(connection),
        _ => Err(unreachable(
            "the server does not support SSL, but its connection string requires it",
        )),
    }
}

/// The router writes the startup packet itself: nothing of a client's is in it but the role and the database.
fn startup_message(purpose: Purpose, pool: &PoolData, is_standalone: bool) -> Vec<u8> {
    let kind = match purpose {
        Purpose::Listener => b'3',
        Purpose::Clients(Access::Guarded) => b'2',
        Purpose::Clients(_) => b'1',
        Purpose::Inquiry => b'0',
    };
    let marker = [kind + if is_standalone { STANDALONE } else { 0 }];
    let mut parameters = vec![
        ("user", &pool.user[..]),
        ("database", &pool.database),
        (MARKER, &marker),
    ];
    if purpose == Purpose::Inquiry {
        parameters.push(("application_name", b"pg_ha router"));
    }
    startup::startup_message(&parameters)
}

/// Logs in, up to the first ReadyForQuery.
fn log_in(
    mut connection: Connection,
    address: &SockAddr,
    server: &str,
    purpose: Purpose,
    pool: &PoolData,
    access: &shared::Access,
    now: u64,
) -> Result<Box<Backend>, SqlError> {
    let is_standalone = access.credentials.is_standalone();
    let mut out = startup_message(purpose, pool, is_standalone);
    let binding = connection
        .tls()
        .and_then(|tls| certificate::binding(&*tls.peer_certificate()?));
    let mut responder = Responder::new(access.credentials.clone(), binding, shared::random()?);
    let (mut link, mut is_accepted, mut has_reported) = (Link::default(), false, false);
    let mut turn = None;
    let mut target = cancel::Target {
        address: address.clone(),
        pid: 0,
        key: Vec::new(),
    };
    loop {
        connection.send(&std::mem::take(&mut out)).map_err(|_| closed())?;
        let Some((tag, body)) = wire::message(&connection.input, MAX_MESSAGE).map_err(|_| closed())? else {
            let Received::Bytes(_) = connection.fill_blocking() else {
                return Err(closed());
            };
            continue;
        };
        match tag {
            b'E' => {
                // A standby that cannot reach the directory must not take the password from the primary.
                let is_standby = matches!(
                    purpose,
                    Purpose::Clients(Access::Standby | Access::Guarded) | Purpose::Inquiry
                );
                return Err(match turn {
                    Some(turn) => Turn::fail(turn, is_standby.then_some(server), SqlError::parse(body)),
                    None => SqlError::parse(body),
                });
            }
            b'R' if !is_accepted => {
                turn = None;
                if let Some(password) = access.password.as_ref()
                    && authentication::asks_for_password(body)
                {
                    turn = Some(password.take_turn(Some(server))?);
                }
                is_accepted = responder.respond(body, &mut out)?;
            }
            b'N' => {}
            _ if !is_accepted => return Err(SqlError::protocol("the server skipped authentication")),
            b'S' => has_reported |= link.note_parameter(body)?.is_some(),
            b'K' => {
                (target.pid, target.key) = wire::number(body)
                    .map(|(pid, key)| (pid, key.to_vec()))
                    .ok_or_else(closed)?
            }
            _ => {}
        }
        let length = HEADER + body.len();
        connection.consume(length);
        if tag == b'Z' {
            break;
        }
    }
    link.pid = target.pid;
    link.is_guarded = purpose == Purpose::Clients(Access::Guarded);
    link.note_ready();
    if !has_reported {
        return Err(SqlError::new(
            "55000",
            "the server has not loaded a version of pg_ha that supports the router",
        ));
    }
    if is_standalone && !responder.was_asked() {
        return Err(standalone::not_asked());
    }
    responder.save_key(&mut lock(&pool.access).credentials);
    if purpose == Purpose::Clients(Access::Primary) && link.is_standby() {
        return Err(SqlError::new("57P03", "the server is a standby"));
    }
    if !connection.input.is_empty() {
        return Err(closed());
    }
    connection.socket().set_nonblocking(true).map_err(unreachable)?;
    Ok(Box::new(Backend {
        connection,
        link,
        target: Arc::new(target),
        thread: None,
        replayed: 0,
        last_user: 0,
        pool: pool.id,
        opened_at: now,
    }))
}

/// The line that a server's `pg_hba.conf` lacks, if it has refused a connection from this socket.
fn hba_hint(connection: &Connection, pool: &PoolData, is_standalone: bool) -> String {
    let source = connection
        .socket()
        .local_addr()
        .ok()
        .and_then(|address| address.as_socket());
    let (database, user) = (lossy(&pool.database), lossy(&pool.user));
    let line = match source.map(|source| source.ip()) {
        Some(ip) => format!(
            "host \"{database}\" \"{user}\" {ip}/{}",
            if ip.is_ipv4() { 32 } else { 128 }
        ),
        None => format!("local \"{database}\" \"{user}\""),
    };
    let limit = match is_standalone {
        true => "The router presents no client certificate, so it cannot use the method cert.",
        false => "For clients that give no password, the method must be trust.",
    };
    format!(
        "The router logs in with its client's credentials. That node's pg_hba.conf needs a line like: {line} \
         scram-sha-256. {limit}"
    )
}

pub(super) fn try_open(
    shared: &Shared,
    purpose: Purpose,
    pool: &PoolData,
    member: &Member,
    is_local: bool,
) -> Result<Box<Backend>, SqlError> {
    let opened = try_ways(shared, purpose, pool, member, is_local);
    match shared.standalone.get() {
        Some(standalone) => standalone.accept(member, purpose, opened),
        None => opened,
    }
}

fn try_ways(
    shared: &Shared,
    purpose: Purpose,
    pool: &PoolData,
    member: &Member,
    is_local: bool,
) -> Result<Box<Backend>, SqlError> {
    let access = lock(&pool.access).clone();
    if let Some((until, error)) = access.mismatches.get(&member.name)
        && shared.now() < *until
    {
        return Err(error.clone());
    }
    let (mut first_error, mut unreachable_address) = (None::<SqlError>, None);
    for (address, mode) in ways(member, is_local, &shared.host.config(), &access).map_err(unreachable)? {
        if unreachable_address.as_ref() == Some(&address) {
            continue;
        }
        let connection = match connect(&address) {
            Ok(connection) => connection,
            Err(error) => {
                first_error.get_or_insert(unreachable(error));
                unreachable_address = Some(address);
                continue;
            }
        };
        let hint = hba_hint(&connection, pool, access.credentials.is_standalone());
        let result = encrypt(connection, mode, || {
            client_tls(member, is_local, shared.host.config().root_certificate.as_deref())
        })
        .and_then(|connection| {
            log_in(
                connection,
                &address,
                &member.name,
                purpose,
                pool,
                &access,
                shared.now(),
            )
        });
        match result {
            // Another line of pg_hba.conf may apply to the next way.
            Err(error) if error.code == "28000" => {
                let error = if error.hint.is_empty() {
                    error.hint(hint)
                } else {
                    error
                };
                first_error = first_error.filter(|first| first.code == "28000").or(Some(error));
            }
            Err(error) if error.code == "28P01" => {
                let (mut current, until) = (lock(&pool.access), shared.now() + micros(MISMATCH_PAUSE));
                // A standalone router's primary has the last word, since its clients gave the password itself.
                let is_final =
                    access.credentials.is_standalone() && purpose == Purpose::Clients(Access::Primary);
                let until = if is_final { u64::MAX } else { until };
                if current.secret == access.secret {
                    current
                        .mismatches
                        .insert(member.name.clone(), (until, error.clone()));
                }
                return Err(error);
            }
            other => return other,
        }
    }
    Err(first_error.unwrap_or_else(|| unreachable("its host has no address")))
}

/// Opens a backend for a subpool, in the place of `evicted`, and reports to the pools.
pub(super) fn open(
    shared: &Arc<Shared>,
    subpool: SubpoolKey,
    pool: &PoolData,
    evicted: Option<Box<Backend>>,
) {
    if let Some(mut old) = evicted
        && old.detach(shared).is_ok()
    {
        old.terminate();
        old.await_exit(false, Some(CONNECT_TIMEOUT));
    }
    let topology = shared.host.topology();
    let member = topology.member(subpool.node).cloned().unwrap_or_default();
    let result = match topology.member(subpool.node) {
        Some(member) => try_open(
            shared,
            Purpose::Clients(subpool.access),
            pool,
            member,
            member.id == topology.local,
        ),
        None => Err(unreachable("it is no longer a member of the group")),
    };
    let mut error = match result {
        Ok(backend) => {
            lock(&pool.problem).clear();
            return shared.with_state(|state| state.pools.opened(subpool, backend, shared.now()));
        }
        Err(error) => error,
    };
    error.message = format!(
        "router could not connect to node \"{}\": {}",
        member.name, error.message
    );
    if std::mem::replace(&mut *lock(&pool.problem), error.message.clone()) != error.message {
        shared.host.log(
            error
                .message
                .trim_start_matches("router ")
                .replace(char::is_control, " "),
        );
    }
    // Writes wait for a primary that is away or full. Reads have other servers.
    let is_transient = ["08", "53", "57"]
        .iter()
        .any(|class| error.code.starts_with(class));
    let gives_up = !is_transient || subpool.access != Access::Primary;
    for client in shared.with_state(|state| state.pools.open_failed(subpool, gives_up, shared.now())) {
        shared.send(client, ClientEvent::Failed(subpool, error.clone()));
    }
    if error.code == "08001" {
        send_away(shared, subpool);
    }
}

/// The primary cannot be connected to from here, although the controller may reach it over connections that are open. Ends
/// the clients that have waited for it for `ha.router_refuse_after`.
fn send_away(shared: &Arc<Shared>, subpool: SubpoolKey) {
    let (limit, now) = (shared.host.config().refuse_after_ms * 1000, shared.now());
    if limit == 0 {
        return;
    }
    let overdue: Vec<_> = shared.with_state(|state| {
        let waiting = state
            .pools
            .subpools()
            .get(&subpool)
            .into_iter()
            .flat_map(|known| &known.waiting);
        waiting
            .filter(|(_, since)| now >= since + limit)
            .map(|(client, _)| *client)
            .collect()
    });
    for client in overdue {
        shared.send(client, ClientEvent::Failed(subpool, login::cut_off()));
    }
}
