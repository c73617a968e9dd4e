//! Dialing: connections to servers, with TLS if wanted. They block, so no event loop calls this.

use std::io;
use std::net::ToSocketAddrs;
use std::time::Duration;

use openssl::ssl::{Ssl, SslContext, SslMethod, SslMode, SslVerifyMode};
use pg_ha_router_api::topology::Member;
use pg_ha_routing::startup;
use pg_ha_routing::wire::SqlError;
use socket2::{SockAddr, Socket, Type};

use super::connection::{Connection, Received};

pub(super) const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);
/// For each step of a login.
const LOGIN_TIMEOUT: Duration = Duration::from_secs(15);
const KEEPALIVE: Duration = Duration::from_secs(9);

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
    let host = if host.is_empty() || host.starts_with('/') {
        "localhost"
    } else {
        host
    };
    Ok((host, port).to_socket_addrs()?.map(SockAddr::from).collect())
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
        _ => Err(no_encryption()),
    }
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
