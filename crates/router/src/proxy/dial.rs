//! Dialing: connections to servers, with TLS if wanted. They block, so no event loop calls this.

use std::io;
use std::net::ToSocketAddrs;
use std::time::Duration;

use pg_ha_router_api::topology::{ADDRESS_LISTS, Member};
use pg_ha_routing::startup;
use pg_ha_routing::wire::SqlError;
use socket2::{SockAddr, Socket, Type};

use super::connection::{Connection, Received};
use super::server_tls::ServerTls;

pub(super) const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);
/// For each step of a login.
const LOGIN_TIMEOUT: Duration = Duration::from_secs(15);
const KEEPALIVE: Duration = Duration::from_secs(9);
const DEFAULT_PORT: u16 = 5432;

/// Whether a connection uses TLS.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Encryption {
    Off,
    IfOffered,
    Required,
}

pub(super) fn set_timeout(socket: &Socket, timeout: Duration) -> io::Result<()> {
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
    let host = if host.is_empty() || host.starts_with(['/', '@']) {
        "localhost"
    } else {
        host
    };
    Ok((host, port).to_socket_addrs()?.map(SockAddr::from).collect())
}

/// The member at each of the further hosts that its DSN lists.
pub(super) fn further_listings(member: &Member) -> Vec<Member> {
    let [hosts, addresses, ports] = ADDRESS_LISTS.map(|(_, name)| {
        Vec::from_iter(
            member
                .options
                .get(name)
                .into_iter()
                .flat_map(|list| list.split(',')),
        )
    });
    let mut listings = Vec::new();
    for index in 1..hosts.len().max(addresses.len()) {
        let [host, address] = [&hosts, &addresses].map(|list| list.get(index).filter(|it| !it.is_empty()));
        let mut listing = member.clone();
        listing.host = host.or(address).map(|it| (*it).to_owned()).unwrap_or_default();
        listing.options.remove("hostaddr");
        listing
            .options
            .extend(address.map(|it| ("hostaddr".to_owned(), (*it).to_owned())));
        listing.port = ports
            .get(index)
            .map_or(member.port, |port| port.parse().unwrap_or(DEFAULT_PORT));
        listings.push(listing);
    }
    listings
}

/// The addresses of a member's server. A host that begins with `@` is a socket in the abstract namespace.
pub(super) fn server_addresses(member: &Member) -> io::Result<Vec<SockAddr>> {
    if !member.host.starts_with(['/', '@']) || member.options.contains_key("hostaddr") {
        return resolve(member, member.port);
    }
    let directory = match member.host.strip_prefix('@') {
        Some(name) => format!("\0{name}"),
        None => member.host.clone(),
    };
    Ok(vec![SockAddr::unix(format!(
        "{directory}/.s.PGSQL.{}",
        member.port
    ))?])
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
    tls: &ServerTls,
) -> Result<Connection, SqlError> {
    if mode == Encryption::Off {
        return Ok(connection);
    }
    if !tls.is_direct() {
        connection.send(&startup::ssl_request()).map_err(|_| closed())?;
        if !matches!(connection.fill_blocking(), Received::Bytes(1)) {
            return Err(closed());
        }
        match connection.input.pop() {
            Some(b'S') => {}
            Some(b'N') if mode == Encryption::IfOffered => return Ok(connection),
            Some(b'N') => return Err(no_encryption()),
            _ => return Err(closed()),
        }
    }
    let encrypted = tls.begin().and_then(|ssl| connection.with_tls(ssl));
    let mut connection = encrypted.map_err(unreachable)?;
    let is_complete = connection.handshake().map_err(unreachable)?;
    match connection.tls().filter(|_| is_complete) {
        None => Err(closed()),
        Some(ssl) if tls.is_direct() && !crate::tls::speaks_postgresql(ssl) => Err(unreachable(
            "the server has not named PostgreSQL's protocol in the handshake",
        )),
        Some(ssl) if !tls.accepts_name(ssl) => Err(wrong_name()),
        Some(_) => Ok(connection),
    }
}

pub(super) fn wrong_name() -> SqlError {
    unreachable("the server's certificate is for another host")
}

pub(super) fn no_encryption() -> SqlError {
    unreachable("the server does not support SSL, but its connection string requires it")
}

/// Bytes from the system's secure generator.
pub(super) fn random<const N: usize>() -> Result<[u8; N], SqlError> {
    let mut bytes = [0; N];
    openssl::rand::rand_bytes(&mut bytes)
        .map_err(|_| SqlError::new("XX000", "could not generate random bytes"))?;
    Ok(bytes)
}
