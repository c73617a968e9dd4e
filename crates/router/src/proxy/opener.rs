//! The opener: it logs in to a server with a pool's credentials, on a thread of its own.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use pg_ha_model::TooOld;
use pg_ha_model::too_old::VERSION_SETTING;
use pg_ha_router_api::backend::MARKER;
use pg_ha_router_api::config::Config;
use pg_ha_router_api::login::LocalRoute;
use pg_ha_router_api::standalone::STANDALONE;
use pg_ha_router_api::topology::Member;
use pg_ha_routing::authentication::{self, Responder};
use pg_ha_routing::pool::{Access, SubpoolKey};
use pg_ha_routing::session::Link;
use pg_ha_routing::time::micros;
use pg_ha_routing::wire::{self, HEADER, SqlError};
use pg_ha_routing::{login, startup};
use socket2::SockAddr;

use super::authority::Authority;
use super::backend::{Backend, MAX_MESSAGE, Purpose};
use super::backlog::Place;
use super::clear_password::Turn;
use super::connection::{Connection, Received};
use super::dial::{self, CONNECT_TIMEOUT, Encryption, closed, unreachable};
use super::mail::ClientEvent;
use super::peer::lossy;
use super::pool::{PoolData, PoolLogin};
use super::server_tls::ServerTls;
use super::shared::Shared;
use super::{cancel, certificate};
use crate::host::lock;

/// How long a server that has another stored password is left alone, unless a client logs in. A standby may catch up.
const MISMATCH_PAUSE: Duration = Duration::from_secs(10);
/// How long a server counts as crowded after it has had no connection for the router.
const CROWDED_FOR: Duration = Duration::from_secs(30);

fn requires_binding(member: &Member) -> bool {
    member
        .options
        .get("channel_binding")
        .is_some_and(|value| value == "require")
}

/// The ways to a member, in the order in which they are tried.
fn ways(
    member: &Member,
    is_local: bool,
    config: &Config,
    access: &PoolLogin,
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
    let modes: &[Encryption] = match member.options.get("sslmode").map(String::as_str) {
        Some("disable") => &[Off],
        Some("allow" | "prefer") | None if requires_binding(member) => &[IfOffered],
        Some("allow") => &[Off, IfOffered],
        Some("prefer") | None => &[IfOffered, Off],
        Some(_) => &[Required],
    };
    let mut ways = Vec::new();
    for address in dial::server_addresses(member)? {
        let modes = if address.is_unix() { &[Off] } else { modes };
        ways.extend(modes.iter().map(|mode| (address.clone(), *mode)));
    }
    Ok(ways)
}

/// The router writes the startup packet itself: nothing of a client's is in it but the role and the database.
fn startup_message(purpose: Purpose, pool: &PoolData, is_standalone: bool) -> Vec<u8> {
    let kind = match purpose {
        Purpose::Listener => b'3',
        Purpose::Clients(Access::Guarded) => b'2',
        Purpose::Clients(_) => b'1',
        Purpose::Check => b'0',
    };
    let marker = [kind + if is_standalone { STANDALONE } else { 0 }];
    let mut parameters = vec![
        ("user", &pool.user[..]),
        ("database", &pool.database),
        (MARKER, &marker),
        (VERSION_SETTING, env!("CARGO_PKG_VERSION").as_bytes()),
    ];
    if purpose == Purpose::Check {
        parameters.push(("application_name", b"pg_ha router"));
    }
    startup::startup_message(&parameters)
}

/// Logs in, up to the first ReadyForQuery.
fn log_in(
    (mut connection, mut place): (Connection, Option<Place>),
    mut target: cancel::Target,
    (member, is_local): (&Member, bool),
    purpose: Purpose,
    pool: &PoolData,
    access: &PoolLogin,
    now: u64,
) -> Result<Box<Backend>, SqlError> {
    let is_standalone = access.credentials.is_standalone();
    let mut out = startup_message(purpose, pool, is_standalone);
    let binding = connection
        .tls()
        .and_then(|tls| certificate::binding(&*tls.peer_certificate()?));
    let mut responder = Responder::new(access.credentials.clone(), binding, dial::random()?);
    if requires_binding(member) && !is_local {
        responder.require_binding();
    }
    let server = member.name.as_str();
    let (mut link, mut is_accepted, mut has_reported) = (Link::default(), false, false);
    let mut turn = None;
    loop {
        connection.send(&std::mem::take(&mut out)).map_err(|_| closed())?;
        let Some((tag, body)) = wire::message(&connection.input, MAX_MESSAGE).map_err(|_| closed())? else {
            let Received::Bytes(_) = connection.fill_blocking() else {
                return Err(closed());
            };
            continue;
        };
        // The rest may wait for a directory or a lock, which must not hold up other pools.
        drop(place.take());
        match tag {
            b'E' => {
                // A standby that cannot reach the directory must not take the password from the primary.
                let is_standby = matches!(
                    purpose,
                    Purpose::Clients(Access::Standby | Access::Guarded) | Purpose::Check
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
            b'S' => {
                if let Some(report) = link.note_parameter(body)? {
                    report.require_release().map_err(|error| too_old(&error))?;
                    has_reported = true;
                }
            }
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
    link.tags.note_ready();
    if !has_reported {
        return Err(no_extension());
    }
    if is_standalone && !responder.was_asked() {
        return Err(login::standalone::not_asked());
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
    let limit = if is_standalone {
        "The router presents no client certificate, so it cannot use the method cert."
    } else {
        "For clients that give no password, the method must be trust."
    };
    format!(
        "The router logs in with its client's credentials. That node's pg_hba.conf needs a line like: {line} \
         scram-sha-256. {limit}"
    )
}

/// Logs in to a member, and lets the authority judge the result.
pub(super) fn try_open(
    shared: &Shared,
    authority: &dyn Authority,
    purpose: Purpose,
    pool: &PoolData,
    member: &Member,
    is_local: bool,
) -> Result<Box<Backend>, SqlError> {
    let is_unreachable = |result: &Result<_, SqlError>| result.as_ref().is_err_and(|it| it.code == "08001");
    let mut result = try_ways(shared, purpose, pool, member, is_local);
    if is_unreachable(&result) && !is_local {
        let listings = dial::further_listings(member);
        let mut further = listings
            .iter()
            .map(|it| try_ways(shared, purpose, pool, it, false));
        result = further.find(|result| !is_unreachable(result)).unwrap_or(result);
    }
    authority.accept_backend(member, purpose, result)
}

pub(super) fn try_ways(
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
    let config = shared.host.config();
    let tls = if is_local {
        ServerTls::default()
    } else {
        ServerTls::of(member, &config)
    };
    let mut first_error = None::<SqlError>;
    let mut unreachable_address = None;
    // The address that has rejected a login without TLS. A second one would only be logged.
    let mut plain_address = None;
    for (address, mut mode) in ways(member, is_local, &config, &access).map_err(unreachable)? {
        let has_tried_plain = plain_address.as_ref() == Some(&address);
        if unreachable_address.as_ref() == Some(&address) || has_tried_plain && mode == Encryption::Off {
            continue;
        }
        if has_tried_plain {
            mode = Encryption::Required;
        }
        let place = matches!(purpose, Purpose::Clients(_)).then(|| shared.backlogs.enter(&address));
        let connection = match dial::connect(&address) {
            Ok(connection) => connection,
            Err(error) => {
                first_error.get_or_insert(unreachable(error));
                unreachable_address = Some(address);
                continue;
            }
        };
        let hint = hba_hint(&connection, pool, access.credentials.is_standalone());
        let connection = match dial::encrypt(connection, mode, &tls) {
            Ok(connection) => connection,
            Err(error) => {
                if error == closed() {
                    unreachable_address = Some(address);
                }
                first_error.get_or_insert(error);
                continue;
            }
        };
        let is_encrypted = connection.tls().is_some();
        if !is_encrypted {
            plain_address = Some(address.clone());
        }
        let target = cancel::Target {
            address,
            tls: (is_encrypted && !is_local).then(|| tls.clone()),
            pid: 0,
            key: Vec::new(),
        };
        let server = (member, is_local);
        let result = log_in(
            (connection, place),
            target,
            server,
            purpose,
            pool,
            &access,
            shared.now(),
        );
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
    shared: &Shared,
    authority: &dyn Authority,
    subpool: SubpoolKey,
    pool: &PoolData,
    evicted: Option<Box<Backend>>,
) {
    if let Some(mut old) = evicted
        && old.detach(shared.registries()).is_ok()
    {
        old.terminate();
        old.await_exit(false, Some(CONNECT_TIMEOUT));
    }
    let began = shared.now();
    let topology = shared.host.topology();
    let member = topology.member(subpool.node).cloned().unwrap_or_default();
    let result = match topology.member(subpool.node) {
        Some(member) => try_open(
            shared,
            authority,
            Purpose::Clients(subpool.access),
            pool,
            member,
            member.id == topology.local,
        ),
        None => Err(unreachable("it is no longer a member of the group")),
    };
    let mut error = match result {
        Ok(backend) => {
            lock(&pool.problem).0.clear();
            return shared.with_state(|state| state.pools.opened(subpool, backend, shared.now()));
        }
        Err(error) => error,
    };
    error.message = format!(
        "router could not connect to node \"{}\": {}",
        member.name, error.message
    );
    let (previous, _) = std::mem::replace(&mut *lock(&pool.problem), (error.message.clone(), shared.now()));
    if previous != error.message {
        shared.host.log(
            error
                .message
                .trim_start_matches("router ")
                .replace(char::is_control, " "),
        );
    }
    if error.code == "53300" {
        shared.with_state(|state| {
            state
                .pools
                .note_crowded(subpool.node, shared.now() + micros(CROWDED_FOR))
        });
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
        send_away(shared, subpool, began);
    }
}

/// The primary cannot be connected to from here, although the controller may reach it over connections that are open. Ends
/// the clients for which that has lasted `ha.router_refuse_after`. The attempt that has just failed `began` then.
fn send_away(shared: &Shared, subpool: SubpoolKey, began: u64) {
    let limit = shared.host.config().refuse_after_ms * 1000;
    if limit == 0 {
        return;
    }
    let now = shared.now();
    let overdue = shared.with_state(|state| state.pools.note_unreachable(subpool, began, now, limit));
    for client in overdue {
        shared.send(client, ClientEvent::Failed(subpool, login::cut_off()));
    }
}

/// The error for a backend that has not reported its session's state.
pub(super) fn no_extension() -> SqlError {
    SqlError::new("55000", "the server has not loaded pg_ha")
        .hint("Add pg_ha to its \"shared_preload_libraries\", and restart it.")
}

pub(super) fn too_old(error: &TooOld) -> SqlError {
    SqlError::new("55000", error.to_string()).hint(TooOld::hint())
}
