//! The listeners: TCP sockets for the configured ports. The proxy accepts its own clients, and HTTP has a thread for that.
//! A reload changes only the sockets that differ, and a port that is taken is tried again every second.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::io;
use std::net::{Ipv4Addr, Ipv6Addr, Shutdown, SocketAddr, TcpListener, TcpStream, ToSocketAddrs};
use std::sync::Arc;
use std::time::{Duration, Instant};

use nix::errno::Errno;
use pg_ha_router_api::config::{Config, PoolMode};
use pg_ha_router_api::message::{FromRouter, PortStatus, Service};
use socket2::{Domain, SockRef, Socket, Type};

use crate::app::{self, App};
use crate::host::{PortKind, lock};
use crate::{http, proxy};

const RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// The pause after `accept` has failed, as it does without free descriptors.
const ACCEPT_RETRY: Duration = Duration::from_millis(20);
/// The kernel lowers it to `net.core.somaxconn`.
const BACKLOG: i32 = 4096;

#[derive(Default)]
pub(crate) struct Listeners {
    open: BTreeMap<(Service, SocketAddr), Listener>,
    /// The configuration that was last applied, and when.
    applied: Option<(Arc<Config>, Instant)>,
}

/// A listening socket. Dropping it ends the accepting.
pub(crate) struct Listener(Arc<TcpListener>);

impl From<TcpListener> for Listener {
    fn from(socket: TcpListener) -> Listener {
        Listener(Arc::new(socket))
    }
}

impl Listener {
    pub(crate) fn is_at(&self, address: SocketAddr) -> bool {
        self.0.local_addr().is_ok_and(|own| own == address)
    }

    /// Gives an inherited socket the options of one that the router has made.
    pub(crate) fn adopt(self) -> io::Result<Listener> {
        let socket = SockRef::from(&*self.0);
        socket.set_cloexec(true)?;
        proxy::set_client_options(&socket)?;
        Ok(self)
    }

    pub(crate) fn socket(&self) -> Arc<TcpListener> {
        Arc::clone(&self.0)
    }
}

impl Drop for Listener {
    fn drop(&mut self) {
        // Frees the port, and makes `accept` fail with EINVAL.
        let _closed = SockRef::from(&*self.0).shutdown(Shutdown::Both);
    }
}

/// A port as it is configured: for each host name, its addresses or why it has none.
struct Wanted {
    service: Service,
    hosts: Vec<Result<Vec<SocketAddr>, String>>,
}

impl Listeners {
    pub(crate) fn reconcile(&mut self, app: &Arc<App>, config: &Arc<Config>) {
        if app.host.is_closing() {
            self.open.retain(|(service, _), _| *service == Service::Http);
            return;
        }
        let before = lock(&app.ports).clone();
        let has_problem = before.iter().any(|port| port.problem.is_some());
        if let Some((applied, at)) = &self.applied
            && Arc::ptr_eq(applied, config)
            && !(has_problem && at.elapsed() >= RETRY_INTERVAL)
        {
            return;
        }
        self.applied = Some((Arc::clone(config), Instant::now()));
        let http_problem = app.http.configure(config).err();
        let wanted = wanted(config);
        self.open.retain(|(service, address), _| {
            let of_service = wanted.iter().filter(|port| port.service == *service);
            // A name that cannot be resolved just now keeps its sockets.
            of_service.flat_map(|port| &port.hosts).any(|host| {
                host.as_ref()
                    .ok()
                    .is_none_or(|addresses| addresses.contains(address))
            })
        });
        let mut ports: Vec<PortStatus> = wanted.iter().map(|port| self.open_port(app, port)).collect();
        for port in &mut ports {
            if port.service == Service::Http {
                port.problem = port.problem.take().or(http_problem.clone());
            }
            if !before.contains(port) {
                app.host.log(match (&port.problem, port.open) {
                    (None, Some(number)) => {
                        format!("listening on port {number} ({})", port.service.setting())
                    }
                    (problem, _) => format!(
                        "{} ({})",
                        problem.as_deref().unwrap_or_default(),
                        port.service.setting()
                    ),
                });
            }
        }
        let mut published = lock(&app.ports);
        published.clone_from(&ports);
        app.host.send(FromRouter::Ports(ports));
    }

    fn open_port(&mut self, app: &Arc<App>, wanted: &Wanted) -> PortStatus {
        let service = wanted.service;
        let problems: Vec<String> = wanted
            .hosts
            .iter()
            .filter_map(|host| {
                host.clone()
                    .and_then(|addresses| self.open_host(app, service, &addresses))
                    .err()
            })
            .collect();
        let open = self.open.keys().find(|(of, _)| *of == service);
        PortStatus {
            service,
            open: open.map(|(_, address)| address.port()),
            problem: problems.into_iter().next(),
        }
    }

    /// Listens on the addresses of one host name. A name may have addresses of a family that the machine lacks, as long
    /// as one of its addresses works.
    fn open_host(
        &mut self,
        app: &Arc<App>,
        service: Service,
        addresses: &[SocketAddr],
    ) -> Result<(), String> {
        let mut failures = Vec::new();
        for address in addresses {
            if let Entry::Vacant(entry) = self.open.entry((service, *address)) {
                match listen(app, service, *address) {
                    Ok(listener) => _ = entry.insert(listener),
                    Err(error) => failures.push((address, error)),
                }
            }
        }
        let none_works = failures.len() == addresses.len();
        let serious = failures.iter().find(|(_, error)| !lacks_family(error));
        match serious.or(failures.first().filter(|_| none_works)) {
            Some((address, error)) => Err(format!("could not listen on {address}: {error}")),
            None => Ok(()),
        }
    }
}

pub(crate) fn lacks_family(error: &io::Error) -> bool {
    let errno = error.raw_os_error().map(Errno::from_raw);
    matches!(errno, Some(Errno::EAFNOSUPPORT | Errno::EADDRNOTAVAIL))
}

fn wanted(config: &Config) -> Vec<Wanted> {
    let mut ports = Vec::new();
    if config.mode != PoolMode::Off {
        ports.push((Service::ReadWrite, config.port, &config.listen_addresses));
        ports.push((Service::Read, config.read_port, &config.listen_addresses));
    }
    if let Some(http) = &config.http {
        ports.push((Service::Http, http.port, &http.listen_addresses));
    }
    let resolved = ports.into_iter().map(|(service, port, hosts)| Wanted {
        service,
        hosts: match u16::try_from(port) {
            Err(_) => vec![Err(format!("port {port} is out of range"))],
            Ok(_) if hosts.is_empty() => vec![Err("no address to listen on is configured".to_owned())],
            Ok(port) => hosts.iter().map(|host| resolve(host, port)).collect(),
        },
    });
    resolved.collect()
}

pub(crate) fn resolve(host: &str, port: u16) -> Result<Vec<SocketAddr>, String> {
    if host == "*" {
        return Ok(vec![
            (Ipv4Addr::UNSPECIFIED, port).into(),
            (Ipv6Addr::UNSPECIFIED, port).into(),
        ]);
    }
    let addresses = (host, port).to_socket_addrs();
    addresses
        .map(Iterator::collect)
        .map_err(|error| format!("could not resolve \"{host}\": {error}"))
}

pub(crate) fn bind(address: SocketAddr) -> io::Result<Listener> {
    let socket = Socket::new(Domain::for_address(address), Type::STREAM, None)?;
    socket.set_reuse_address(true)?;
    if address.is_ipv6() {
        socket.set_only_v6(true)?;
    }
    proxy::set_client_options(&socket)?;
    socket.bind(&address.into())?;
    socket.listen(BACKLOG)?;
    Ok(Listener(Arc::new(socket.into())))
}

fn listen(app: &Arc<App>, service: Service, address: SocketAddr) -> io::Result<Listener> {
    let listener = bind(address)?;
    let shared = listener.socket();
    let proxy = || app.proxy.get().ok_or(io::ErrorKind::NotConnected);
    match service {
        Service::ReadWrite => proxy()?.listen(shared, PortKind::ReadWrite)?,
        Service::Read => proxy()?.listen(shared, PortKind::Read)?,
        Service::Http => {
            let app = Arc::clone(app);
            app::spawn("listener", move || {
                accept_all(&shared, |client| http::accept(&app, client))
            })?;
        }
    }
    Ok(listener)
}

/// Returns when the socket is shut down.
pub(crate) fn accept_all(listener: &TcpListener, serve: impl Fn(TcpStream)) {
    loop {
        match listener.accept() {
            Ok((client, _)) => serve(client),
            Err(error) if error.kind() == io::ErrorKind::InvalidInput => return,
            Err(_) => std::thread::sleep(ACCEPT_RETRY),
        }
    }
}
