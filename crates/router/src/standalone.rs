//! `pg_ha router`: the proxy as a process of its own, with no server beside it.

use std::io;
use std::net::{SocketAddr, TcpListener};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use nix::sys::signal::{SigSet, Signal};
use pg_ha_model::Conninfo;
use pg_ha_router_api::config::{Config, PoolMode, TlsConfig};
use pg_ha_routing::discovery::Seeds;

use crate::host::{Host, PortKind};
use crate::listeners::{self, Listener};
use crate::proxy::Proxy;
use crate::{app, http, tls};

/// How long open transactions may go on after SIGTERM.
const STOP_TIMEOUT: Duration = Duration::from_secs(10);
const STOP_POLL_INTERVAL: Duration = Duration::from_millis(50);

/// A host name or address, which may be `*`, and a port.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ListenAddress(String, u16);

impl std::str::FromStr for ListenAddress {
    type Err = String;

    fn from_str(text: &str) -> Result<ListenAddress, String> {
        let (host, port) = split_address(text);
        let port = port.parse().ok().filter(|port| (1..u16::MAX - 1).contains(port));
        let address = port
            .filter(|_| !host.is_empty())
            .map(|port| ListenAddress(host.to_owned(), port));
        address.ok_or_else(|| "expected ADDRESS:PORT, such as 127.0.0.1:6432".to_owned())
    }
}

/// The host and the port of `host`, `host:port`, `[address]:port` or an IPv6 address.
fn split_address(text: &str) -> (&str, &str) {
    match text.strip_prefix('[').and_then(|rest| rest.split_once(']')) {
        Some((host, rest)) => (host, rest.strip_prefix(':').unwrap_or(rest)),
        None => text
            .split_once(':')
            .filter(|(_, port)| !port.contains(':'))
            .unwrap_or((text, "")),
    }
}

/// The command's options.
pub struct Options {
    /// Hosts with optional ports, or a connection string.
    pub from: String,
    /// For clients of the primary. The read port is the next one.
    pub listen: ListenAddress,
    /// For the health check and the metrics.
    pub http: Option<ListenAddress>,
    /// The certificate and the private key for clients.
    pub tls: Option<(PathBuf, PathBuf)>,
}

/// Reads `--from`. Of libpq's variables only those count that say how to verify a server.
fn seeds(from: &str, variable: impl Fn(&str) -> Option<String>) -> Result<Seeds, String> {
    let mut conninfo = Conninfo::default();
    if from.contains('=') || from.contains("://") {
        conninfo = Conninfo::parse(from).map_err(|error| error.to_string())?;
    } else if from.contains('@') {
        return Err("a list of hosts has no role and no password".to_owned());
    } else {
        let (hosts, ports): (Vec<_>, Vec<_>) = from.split(',').map(|host| split_address(host.trim())).unzip();
        for (keyword, list) in [("host", hosts), ("port", ports)] {
            conninfo
                .set(keyword, &list.join(","))
                .map_err(|error| error.to_string())?;
        }
    }
    let home_root = variable("HOME").map(|home| format!("{home}/.postgresql/root.crt"));
    let root = variable("PGSSLROOTCERT").or(home_root.filter(|file| std::path::Path::new(file).exists()));
    for (keyword, value) in [
        ("sslmode", variable("PGSSLMODE")),
        ("sslrootcert", root),
        ("sslcrl", variable("PGSSLCRL")),
    ] {
        if let Some(value) = value {
            conninfo
                .set_default(keyword, &value)
                .map_err(|error| error.to_string())?;
        }
    }
    Seeds::from_parameters(conninfo.iter())
}

/// Fails now if no server could ever be verified.
fn check_root_certificate(seeds: &Seeds) -> Result<(), String> {
    let mode = seeds.options.get("sslmode").map_or("", String::as_str);
    match seeds.options.get("sslrootcert").filter(|file| *file != "system") {
        Some(file) => std::fs::File::open(file)
            .map(drop)
            .map_err(|error| format!("could not read root certificate file \"{file}\": {error}")),
        None if mode.starts_with("verify") && !seeds.options.contains_key("sslrootcert") => {
            Err(format!("sslmode={mode} needs \"sslrootcert\" in --from"))
        }
        None => Ok(()),
    }
}

fn config(options: &Options) -> Config {
    let path = |path: &PathBuf| path.to_string_lossy().into_owned();
    Config {
        mode: PoolMode::Transaction,
        listen_addresses: vec![options.listen.0.clone()],
        port: options.listen.1.into(),
        read_port: u32::from(options.listen.1) + 1,
        // Many such routers share a server. `ha.router_pool_limit` changes it for a role or a database.
        pool_size: 10,
        idle_timeout_ms: 30_000,
        max_clients: 10_000,
        threads: 1,
        wait_timeout_ms: 120_000,
        authentication_timeout_ms: 60_000,
        max_lag_bytes: 16 << 20,
        read_your_writes: true,
        tls: options.tls.as_ref().map(|(certificate, key)| TlsConfig {
            cert_file: path(certificate),
            key_file: path(key),
            min_protocol_version: "TLSv1.2".to_owned(),
            ..TlsConfig::default()
        }),
        ..Config::default()
    }
}

/// Listens on each address of a name. It may have some of a family that the machine lacks.
fn open(
    host: &str,
    port: u16,
    serve: impl Fn(Arc<TcpListener>) -> io::Result<()>,
) -> Result<Vec<Listener>, String> {
    let (mut open, mut problem) = (Vec::new(), None);
    for address in listeners::resolve(host, port)? {
        match listeners::bind(address).and_then(|listener| serve(listener.socket()).map(|()| listener)) {
            Ok(listener) => open.push(listener),
            Err(error) if listeners::lacks_family(&error) => problem = problem.or(Some((address, error))),
            Err(error) => return Err(cannot_listen((address, error))),
        }
    }
    problem
        .filter(|_| open.is_empty())
        .map(cannot_listen)
        .map_or(Ok(open), Err)
}

fn cannot_listen((address, error): (SocketAddr, io::Error)) -> String {
    format!("could not listen on {address}: {error}")
}

/// Serves until SIGTERM or SIGINT. SIGHUP reads the certificate again.
pub fn run(options: &Options) -> Result<(), String> {
    let variable = |name: &str| std::env::var(name).ok().filter(|value| !value.is_empty());
    let seeds = seeds(&options.from, variable).map_err(|problem| format!("invalid --from: {problem}"))?;
    check_root_certificate(&seeds)?;
    let config = config(options);
    config.tls.as_ref().map(tls::server_context).transpose()?;

    // Every thread inherits the mask, so only `wait` below takes these.
    let signals = SigSet::from_iter([Signal::SIGTERM, Signal::SIGINT, Signal::SIGHUP]);
    let host = Arc::new(Host::standalone(config));
    let start = || {
        signals.thread_block()?;
        app::prepare_to_serve()?;
        Proxy::start_standalone(Arc::clone(&host), seeds)
    };
    let (proxy, members) = start().map_err(|error| format!("could not start the router: {error}"))?;
    let proxy = Arc::new(proxy);

    let ListenAddress(address, port) = &options.listen;
    let mut ports = open(address, *port, |socket| proxy.listen(socket, PortKind::ReadWrite))?;
    host.log(format!(
        "listening on {address}:{port} for clients of the primary"
    ));
    let announce = |what: &str, address: &str, port: u16, opened: Result<Vec<Listener>, String>| {
        host.log(match &opened {
            Ok(_) => format!("listening on {address}:{port} for {what}"),
            Err(problem) => format!("going on without a port for {what}: {problem}"),
        });
        opened.unwrap_or_default()
    };
    let opened = open(address, port + 1, |socket| proxy.listen(socket, PortKind::Read));
    ports.extend(announce("clients of the standbys", address, port + 1, opened));
    let default = ListenAddress("127.0.0.1".to_owned(), port + 2);
    let ListenAddress(address, port) = options.http.as_ref().unwrap_or(&default);
    let _http = match open(address, *port, |socket| {
        http::standalone::serve(&host, &proxy, &members, socket)
    }) {
        Err(problem) if options.http.is_some() => return Err(problem),
        opened => announce("HTTP", address, *port, opened),
    };

    while signals.wait() == Ok(Signal::SIGHUP) {
        let config = host.config();
        host.set_config(Config {
            reload: config.reload + 1,
            ..Config::clone(&config)
        });
        proxy.changed();
    }
    drop(ports);
    host.close();
    host.log("stopping when the open transactions have ended");
    let began = Instant::now();
    while proxy.statistics().clients > 0 && began.elapsed() < STOP_TIMEOUT {
        std::thread::sleep(STOP_POLL_INTERVAL);
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn shown(from: &str) -> Result<String, String> {
        let seeds = seeds(from, |name| (name == "PGSSLMODE").then(|| "require".to_owned()))?;
        let endpoints: Vec<String> = seeds.endpoints.iter().map(ToString::to_string).collect();
        Ok(format!("{} {}", endpoints.join(" "), seeds.options["sslmode"]))
    }

    #[test]
    fn from_takes_hosts_and_both_kinds_of_connection_strings() {
        assert_eq!(
            shown("a, b:1,::1,[::2]:2").unwrap(),
            "a:5432 b:1 [::1]:5432 [::2]:2 require"
        );
        assert_eq!(
            shown("host=a,b port=7 sslmode=disable").unwrap(),
            "a:7 b:7 disable"
        );
        assert_eq!(shown("postgres://shop@a:1,b/shop").unwrap(), "a:1 b:5432 require");
        for from in [
            "postgres://shop:secret@a",
            "host=a password=secret",
            "shop:secret@a",
            "",
            "a,,b",
        ] {
            assert!(!shown(from).unwrap_err().contains("secret"), "{from}");
        }
    }
}
