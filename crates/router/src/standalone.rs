//! `pg_ha router`: the proxy as a process of its own, with no server beside it.

use std::io;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use nix::sys::signal::{SigSet, SigmaskHow, Signal};
use pg_ha_model::conninfo::pasted::{self, Bare, split_address};
use pg_ha_router_api::config::{Config, PoolMode, TlsConfig};
use pg_ha_router_api::topology::TLS_OPTIONS;
use pg_ha_routing::discovery::Seeds;

use crate::host::{Host, PortKind};
use crate::listeners::{self, Listener};
use crate::proxy::{Members, Proxy};
use crate::{app, http, inheritance, tls};

/// How long a stop may take, and how much of that the router goes on serving while it waits for a long transaction.
const STOP_TIMEOUT: Duration = Duration::from_secs(10);
const SERVE_TIMEOUT: Duration = Duration::from_secs(8);
/// A transaction of this age counts as long. A connection below it has yet to do what it came for.
const BRIEF: Duration = Duration::from_millis(500);
const POLL_INTERVAL: Duration = Duration::from_millis(10);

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
    /// As `ha.router_defer_begin`.
    pub defer_begin_ms: u64,
    /// As `ha.router_threads`.
    pub threads: u32,
}

/// Reads `--from`. Of libpq's variables only those count that say how to verify a server.
fn seeds(from: &str, variable: impl Fn(&str) -> Option<String>) -> Result<Seeds, String> {
    let mut conninfo = pasted::read(from, Bare::Hosts).map_err(|error| error.to_string())?;
    let home_root = variable("HOME").map(|home| format!("{home}/.postgresql/root.crt"));
    let home_root = home_root.filter(|file| std::path::Path::new(file).exists());
    let defaults = TLS_OPTIONS.map(|(keyword, name)| (keyword, variable(name)));
    for (keyword, value) in defaults.into_iter().chain([("sslrootcert", home_root)]) {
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
        // As in libpq, the server is then not verified.
        Some(file) if !mode.starts_with("verify") && !std::path::Path::new(file).exists() => Ok(()),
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
        threads: options.threads,
        wait_timeout_ms: 120_000,
        defer_begin_ms: options.defer_begin_ms,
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

/// Listens on each address of a name, with an inherited socket if there is one. The name may have addresses of a family that
/// the machine lacks.
fn open(
    ListenAddress(host, port): &ListenAddress,
    inherited: &mut Vec<Listener>,
) -> io::Result<Vec<Listener>> {
    let (mut open, mut problem) = (Vec::new(), None);
    for address in listeners::resolve(host, *port).map_err(io::Error::other)? {
        let known = inherited.iter().position(|listener| listener.is_at(address));
        match known.map_or_else(
            || listeners::bind(address),
            |index| inherited.swap_remove(index).adopt(),
        ) {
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

fn cannot_listen((address, error): (SocketAddr, io::Error)) -> io::Error {
    io::Error::new(error.kind(), format!("could not listen on {address}: {error}"))
}

/// Like [`open`], but the port may still be that of a router which is stopping.
fn open_when_free(
    host: &Host,
    address: &ListenAddress,
    inherited: &mut Vec<Listener>,
) -> io::Result<Vec<Listener>> {
    let began = Instant::now();
    let mut has_logged = false;
    loop {
        match open(address, inherited) {
            Err(error) if error.kind() == io::ErrorKind::AddrInUse && began.elapsed() < STOP_TIMEOUT => {
                if !std::mem::replace(&mut has_logged, true) {
                    host.log(format!(
                        "{error}; waiting {} seconds for it",
                        STOP_TIMEOUT.as_secs()
                    ));
                }
                std::thread::sleep(POLL_INTERVAL);
            }
            result => return result,
        }
    }
}

/// Opens the ports. Those of the primary's clients come last in the result, which closes them in its order.
fn listen(
    options: &Options,
    host: &Arc<Host>,
    proxy: &Arc<Proxy>,
    members: &Arc<Members>,
    mut inherited: Vec<Listener>,
) -> io::Result<Vec<Listener>> {
    let ListenAddress(name, port) = &options.listen;
    let read = ListenAddress(name.clone(), port + 1);
    let http = options
        .http
        .clone()
        .unwrap_or(ListenAddress("127.0.0.1".to_owned(), port + 2));
    // A socket of earlier options could be in the way, and nothing would answer its clients.
    let resolved = [&options.listen, &read, &http]
        .map(|ListenAddress(name, port)| listeners::resolve(name, *port).unwrap_or_default());
    inherited.retain(|listener| resolved.iter().flatten().any(|address| listener.is_at(*address)));

    let mut ports = open_when_free(host, &options.listen, &mut inherited)?;
    // Every thread has the mask already, so from now on only `run` takes these.
    signals().thread_block()?;
    for listener in &ports {
        proxy.listen(listener.socket(), PortKind::ReadWrite)?;
    }
    host.log(format!("listening on {name}:{port} for clients of the primary"));
    for (address, what, kind) in [
        (&read, "clients of the standbys", Some(PortKind::Read)),
        (&http, "HTTP", None),
    ] {
        match open(address, &mut inherited) {
            Ok(opened) => {
                for listener in &opened {
                    match kind {
                        Some(kind) => proxy.listen(listener.socket(), kind)?,
                        None => http::standalone::serve(host, proxy, members, listener.socket())?,
                    }
                }
                ports.splice(..0, opened);
                host.log(format!("listening on {}:{} for {what}", address.0, address.1));
            }
            Err(error) if kind.is_none() && options.http.is_some() => return Err(error),
            Err(error) => host.log(format!("going on without a port for {what}: {error}")),
        }
    }
    Ok(ports)
}

fn signals() -> SigSet {
    SigSet::from_iter([Signal::SIGTERM, Signal::SIGINT, Signal::SIGHUP, Signal::SIGUSR2])
}

/// Serves until SIGTERM or SIGINT. SIGHUP reads the certificate again, and SIGUSR2 runs the installed program in this process.
pub fn run(options: &Options) -> Result<(), String> {
    // A failure shuts them down. Clients would wait at them in vain, instead of trying their next host.
    let inherited = inheritance::take();
    let variable = |name: &str| std::env::var(name).ok().filter(|value| !value.is_empty());
    let seeds = seeds(&options.from, variable).map_err(|problem| format!("invalid --from: {problem}"))?;
    check_root_certificate(&seeds)?;
    let config = config(options);
    config.tls.as_ref().map(tls::server_context).transpose()?;

    let host = Arc::new(Host::standalone(config));
    let (proxy, members) =
        start(&host, seeds).map_err(|error| format!("could not start the router: {error}"))?;
    let proxy = Arc::new(proxy);
    let ports = listen(options, &host, &proxy, &members, inherited).map_err(|error| error.to_string())?;
    let is_stored = inheritance::store(&ports).unwrap_or_else(|error| {
        host.log(format!(
            "a restart will refuse connections: could not give the sockets to systemd: {error}"
        ));
        false
    });

    loop {
        match signals().wait() {
            Ok(Signal::SIGHUP) => {
                let config = host.config();
                host.set_config(Config {
                    reload: config.reload + 1,
                    ..Config::clone(&config)
                });
                proxy.changed();
            }
            Ok(Signal::SIGUSR2) => {
                if let Err(error) = inheritance::check_program() {
                    host.log(format!(
                        "not restarting: could not run the installed program: {error}"
                    ));
                    continue;
                }
                host.log("restarting when the open transactions have ended");
                finish(&host, &proxy, Vec::new());
                return Err(format!(
                    "could not run the installed program: {}",
                    inheritance::run_again(&ports)
                ));
            }
            _ => break,
        }
    }
    host.announce_stop();
    host.log("stopping when the open transactions have ended");
    if is_stored || inheritance::is_of_systemd() {
        // To drop one would shut it down for the next router too.
        std::mem::forget(ports);
        finish(&host, &proxy, Vec::new());
    } else {
        finish(&host, &proxy, ports);
    }
    Ok(())
}

/// Starts the threads, none of which takes a signal. The caller's own thread still does.
fn start(host: &Arc<Host>, seeds: Seeds) -> io::Result<(Proxy, Arc<Members>)> {
    let mask = signals().thread_swap_mask(SigmaskHow::SIG_BLOCK)?;
    app::prepare_to_serve()?;
    let started = Proxy::start_standalone(Arc::clone(host), seeds)?;
    mask.thread_set_mask()?;
    Ok(started)
}

/// Ends the clients between their transactions. Nobody is served while it does so, which is why it waits for long
/// transactions first. `ports` are closed when the accepting ends.
fn finish(host: &Host, proxy: &Proxy, ports: Vec<Listener>) {
    let began = Instant::now();
    while began.elapsed() < SERVE_TIMEOUT {
        let long = BRIEF.min(began.elapsed());
        if proxy.activity().oldest_transaction.is_none_or(|age| age < long) {
            break;
        }
        std::thread::sleep(POLL_INTERVAL);
    }
    proxy.stop_accepting();
    drop(ports);
    let stopped = Instant::now();
    while stopped.elapsed() < 2 * BRIEF
        && proxy
            .activity()
            .youngest_connection
            .is_some_and(|age| age < BRIEF)
    {
        std::thread::sleep(POLL_INTERVAL);
    }
    host.close();
    while proxy.activity().clients > 0 && began.elapsed() < STOP_TIMEOUT {
        std::thread::sleep(POLL_INTERVAL);
    }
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
