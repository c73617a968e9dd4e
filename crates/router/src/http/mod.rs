//! The HTTP server: health checks, metrics and the status page. It only reports.
//!
//! Each connection has a thread and carries one request. Time, memory and the number of connections are bounded.

mod auth;
mod checks;
mod demand;
mod format;
mod metrics;
pub(crate) mod observed;
mod patroni;
mod request;
mod response;
pub(crate) mod standalone;
mod ui;

use std::collections::VecDeque;
use std::io::{self, Read, Write};
use std::net::{Shutdown, TcpStream};
use std::sync::{Arc, Mutex, Weak};
use std::time::{Duration, Instant};

use openssl::ssl::{Ssl, SslContext};
use pg_ha_router_api::config::{Config, TlsConfig};
use pg_ha_router_api::status::Monitor;

use crate::app::{self, App};
use crate::host::lock;
use crate::proxy::Proxy;
use crate::tls;
use observed::Snapshot;
use request::{Method, Request};
use response::Response;

/// The time for a whole exchange, from the TLS handshake to the end of the response.
const TIMEOUT: Duration = Duration::from_secs(5);
/// A further connection closes the oldest one, so that slow clients cannot lock out health checks.
const MAX_CONNECTIONS: usize = 64;
/// Closing a socket with unread input would reset it and could discard the response. This much input is read first.
const MAX_DISCARDED_BYTES: u64 = 256 * 1024;

#[derive(Default)]
pub(crate) struct Server {
    pub(crate) demand: demand::Demand,
    transport: Mutex<Transport>,
    /// Oldest first.
    connections: Mutex<VecDeque<Weak<TcpStream>>>,
}

#[derive(Clone, Default)]
enum Transport {
    /// TLS is required but not usable.
    #[default]
    Closed,
    Plain,
    Tls(SslContext),
}

impl Server {
    /// Applies the settings. After an error no client gets more than they allow.
    pub(crate) fn configure(&self, config: &Config) -> Result<(), String> {
        let Some(http) = &config.http else { return Ok(()) };
        let context = http.ssl.then(|| {
            let tls = config
                .tls
                .clone()
                .ok_or("\"ha.http_ssl\" is on, but \"ssl\" is off")?;
            // Browsers would ask their users for a client certificate.
            let ca_file = String::new();
            tls::server_context(&TlsConfig { ca_file, ..tls })
        });
        let mut transport = lock(&self.transport);
        match context {
            None => *transport = Transport::Plain,
            Some(Ok(context)) => *transport = Transport::Tls(context),
            Some(Err(problem)) => {
                // Like the server, keep the last certificate that worked.
                if matches!(*transport, Transport::Plain) {
                    *transport = Transport::Closed;
                }
                return Err(problem);
            }
        }
        auth::check_file(&http.auth_file)
    }

    /// Serves a new client. `answer` gives the bytes of a response.
    fn accept(&self, client: TcpStream, answer: impl Fn(&Request) -> Vec<u8> + Send + 'static) {
        let socket = Arc::new(client);
        let mut connections = lock(&self.connections);
        connections.retain(|connection| connection.strong_count() > 0);
        if connections.len() >= MAX_CONNECTIONS
            && let Some(oldest) = connections.pop_front().and_then(|oldest| oldest.upgrade())
        {
            let _closed = oldest.shutdown(Shutdown::Both);
        }
        connections.push_back(Arc::downgrade(&socket));
        drop(connections);
        let transport = lock(&self.transport).clone();
        // Without a thread the client is disconnected. Clients' failures are not logged: health checkers reset connections.
        let _started = app::spawn("http", move || drop(serve(transport, &socket, &answer)));
    }
}

/// Serves a new client of a member.
pub(crate) fn accept(app: &Arc<App>, client: TcpStream) {
    let shared = Arc::clone(app);
    app.http.accept(client, move |request| answer(&shared, request));
}

/// A socket whose reads and writes share one deadline.
#[derive(Debug, Clone, Copy)]
struct Timed<'a>(&'a TcpStream, Instant);

impl Timed<'_> {
    fn left(&self) -> io::Result<Option<Duration>> {
        match self.1.saturating_duration_since(Instant::now()) {
            Duration::ZERO => Err(io::ErrorKind::TimedOut.into()),
            left => Ok(Some(left)),
        }
    }
}

impl Read for Timed<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.0.set_read_timeout(self.left()?)?;
        self.0.read(buffer)
    }
}

impl Write for Timed<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.0.set_write_timeout(self.left()?)?;
        self.0.write(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

fn serve(transport: Transport, socket: &TcpStream, answer: &dyn Fn(&Request) -> Vec<u8>) -> io::Result<()> {
    let mut timed = Timed(socket, Instant::now() + TIMEOUT);
    match transport {
        Transport::Closed => return Ok(()),
        Transport::Plain => exchange(&mut timed, answer)?,
        Transport::Tls(context) => {
            let mut stream = Ssl::new(&context)?
                .accept(timed)
                .map_err(|_| io::ErrorKind::InvalidData)?;
            exchange(&mut stream, answer)?;
            stream.shutdown().map_err(io::Error::other)?;
        }
    }
    socket.shutdown(Shutdown::Write)?;
    io::copy(&mut timed.take(MAX_DISCARDED_BYTES), &mut io::sink()).map(drop)
}

fn exchange(stream: &mut (impl Read + Write), answer: &dyn Fn(&Request) -> Vec<u8>) -> io::Result<()> {
    let bytes = match request::read(stream)? {
        Ok(request) => answer(&request),
        Err(rejection) => rejection.encode(true),
    };
    stream.write_all(&bytes)
}

fn answer(app: &App, request: &Request) -> Vec<u8> {
    let access = auth::access(&app.host.config(), request.authorization.as_deref());
    if access.is_ok() && request.method == Method::Get {
        refresh(app, &request.path);
    }
    let snapshot = lock(&app.observed).snapshot(&app.host.topology());
    respond(app, request, &snapshot, access).encode(request.method == Method::Get)
}

/// Asks for the reports that a path shows.
fn refresh(app: &App, path: &str) {
    let demand = &app.http.demand;
    match path {
        "/metrics" | "/ui" => demand.await_all(&app.host),
        "/patroni" | "/cluster" => demand.await_views(&app.host),
        "/liveness" | "/readiness" | "/history" | "/config" => {}
        // A role check never waits for a query.
        _ => demand.ask(&app.host, Monitor::Views),
    }
}

/// `access` is the response for a client that may see role checks only.
fn respond(app: &App, request: &Request, snapshot: &Snapshot, access: Result<(), Response>) -> Response {
    if let Some(status) = checks::probe(request, snapshot) {
        return Response::empty(status);
    }
    let statistics = || app.proxy.get().map(Proxy::statistics);
    let render: &dyn Fn() -> Response = match request.path.as_str() {
        "/patroni" => &|| Response::json(200, &patroni::status(snapshot)),
        "/cluster" => &|| Response::json(200, &patroni::cluster(snapshot, &app.host.config())),
        "/history" => &|| Response::json(200, &patroni::history(snapshot)),
        "/config" => {
            &|| patroni::config(snapshot).map_or(Response::empty(502), |all| Response::json(200, &all))
        }
        "/metrics" => &|| {
            Response::new(
                200,
                metrics::CONTENT_TYPE,
                metrics::render(snapshot, statistics().as_ref()),
            )
        },
        "/ui" => &|| {
            let samples = lock(&app.observed).samples();
            Response::new(
                200,
                "text/html; charset=utf-8",
                ui::render(snapshot, &samples, statistics().as_ref()),
            )
        },
        // The page's relative addresses have a second "ui" when it is opened as "/ui/".
        "/ui/style.css" | "/ui/ui/style.css" => &|| Response::new(200, "text/css", ui::STYLE.to_owned()),
        "/ui/refresh.js" | "/ui/ui/refresh.js" => {
            &|| Response::new(200, "text/javascript", ui::SCRIPT.to_owned())
        }
        _ => {
            let status = checks::role(request, snapshot);
            return match access {
                Ok(()) if request.method == Method::Get => Response::json(status, &patroni::status(snapshot)),
                _ => Response::empty(status),
            };
        }
    };
    match access {
        Ok(()) => render(),
        // After a 401 the browser would ask for a password, and keep the page's script waiting.
        Err(denial) if denial.status == 401 && request.parameter("refresh").is_some() => Response::empty(403),
        Err(denial) => denial,
    }
}
