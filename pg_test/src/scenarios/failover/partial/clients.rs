//! The clients of a run. They write a few rows a second over TCP, from a host that reaches all members.
//!
//! Each tries a list of hosts as libpq does, with a connect timeout and keepalives. None has a timeout for an answer,
//! except the newcomer, which stands for the application's next connection.

use std::sync::atomic::{AtomicBool, AtomicI64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, mpsc};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use postgres::config::TargetSessionAttrs;
use postgres::types::Type;
use postgres::{Config, NoTls};

use super::combination::Place;
use super::members::Members;
use crate::faults::in_namespace;
use crate::harness::node::Node;
use crate::harness::wait::{self, Probe, TIMEOUT};
use crate::workload::client::{Acknowledgement, INSERT};

const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
/// After this time the kernel gives up a connection whose packets vanish.
const TCP_TIMEOUT: Duration = Duration::from_secs(5);
/// Between two rows, and between two rounds through the hosts.
const PAUSE: Duration = Duration::from_millis(600);
const NEWCOMER_PAUSE: Duration = Duration::from_secs(1);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Route {
    /// To the servers' ports, with a new connection for each row. It abandons one that does not answer.
    Newcomer,
    /// To the servers' ports, with `target_session_attrs=read-write`.
    Direct,
    /// To the routers, first to that of this member.
    Router(Place),
}

/// A client's state.
#[derive(Debug, Clone)]
pub(super) struct Client {
    pub(super) route: Route,
    pub(super) name: String,
    /// Its last row that was acknowledged.
    pub(super) last: Option<Acknowledgement>,
    /// When it sent the statement that has no answer yet.
    pub(super) waits_since: Option<Instant>,
    /// The host of its last connection, and its last error.
    pub(super) host: String,
    pub(super) error: String,
}

impl Client {
    pub(super) fn has_written_since(&self, time: Instant) -> bool {
        self.last.as_ref().is_some_and(|row| row.sent > time)
    }

    /// For how long it has had no acknowledgement, counted from `start` at the earliest.
    pub(super) fn gap(&self, start: Instant) -> Duration {
        self.last
            .as_ref()
            .map_or(start, |row| row.at.max(start))
            .elapsed()
    }
}

#[derive(Debug, Default)]
struct Seen {
    clients: Vec<Client>,
    acknowledged: Vec<Acknowledgement>,
}

#[derive(Debug, Default)]
struct Shared {
    stop: AtomicBool,
    next: AtomicI64,
    seen: Mutex<Seen>,
}

impl Shared {
    fn seen(&self) -> MutexGuard<'_, Seen> {
        self.seen.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn update(&self, index: usize, change: impl FnOnce(&mut Client)) {
        if let Some(client) = self.seen().clients.get_mut(index) {
            change(client);
        }
    }

    fn is_running(&self) -> bool {
        !self.stop.load(Ordering::Relaxed)
    }
}

/// The threads are not joined: one that waits for an answer ends with its server.
#[derive(Debug)]
pub(super) struct Clients(Arc<Shared>);

impl Clients {
    /// Returns when each client has written.
    pub(super) fn start(members: &Members) -> Result<Self> {
        let clients = Self(Arc::default());
        let nodes: Vec<&Node> = members.with_data().collect();
        let servers: Vec<Host> = nodes.iter().map(|node| Host::new(node, node.port)).collect();
        let mut routers: Vec<Host> = nodes
            .iter()
            .map(|node| Host::new(node, node.router_port()))
            .collect();
        let mut all = vec![
            (Route::Newcomer, "a new client".to_owned(), servers.clone()),
            (Route::Direct, "the direct client".to_owned(), servers),
        ];
        for node in &nodes {
            let name = format!("the client of {}'s router", node.name);
            all.extend(
                members
                    .place_of(node)
                    .map(|place| (Route::Router(place), name, routers.clone())),
            );
            routers.rotate_left(1);
        }
        // A thread inherits the network of the one that starts it.
        in_namespace(members.cluster.network()?.add_clients()?, || {
            for (index, (route, name, hosts)) in all.into_iter().enumerate() {
                clients.0.seen().clients.push(Client {
                    route,
                    name,
                    last: None,
                    waits_since: None,
                    host: String::new(),
                    error: String::new(),
                });
                let shared = Arc::clone(&clients.0);
                thread::spawn(move || match route {
                    Route::Newcomer => run_newcomer(&shared, index, &hosts),
                    Route::Direct | Route::Router(_) => run_patient(&shared, index, &hosts),
                });
            }
            Ok(())
        })?;
        clients.wait_writing()?;
        Ok(clients)
    }

    pub(super) fn states(&self) -> Vec<Client> {
        self.0.seen().clients.clone()
    }

    /// In the order of their arrival.
    pub(super) fn acknowledged(&self) -> Vec<Acknowledgement> {
        self.0.seen().acknowledged.clone()
    }

    /// The member that has acknowledged a row in the latest epoch.
    pub(super) fn primary(&self) -> String {
        let seen = self.0.seen();
        let last = seen.acknowledged.iter().max_by_key(|row| row.epoch);
        last.map(|row| row.node.clone()).unwrap_or_default()
    }

    /// Waits until each client has written another row.
    pub(super) fn wait_writing(&self) -> Result<()> {
        let since = Instant::now();
        wait::until("all clients write", TIMEOUT, || {
            let silent = self
                .states()
                .into_iter()
                .find(|client| !client.has_written_since(since));
            Ok(silent.map_or(Probe::Ready(()), |client| {
                Probe::NotYet(format!(
                    "{} does not, at {}; {}",
                    client.name, client.host, client.error
                ))
            }))
        })
    }

    pub(super) fn wait_written_by(&self, node: &Node) -> Result<()> {
        wait::until(&format!("{} acknowledges rows", node.name), TIMEOUT, || {
            let primary = self.primary();
            Ok(Probe::when(primary == node.name, primary))
        })?;
        self.wait_writing()
    }
}

impl Drop for Clients {
    fn drop(&mut self) {
        self.0.stop.store(true, Ordering::Relaxed);
    }
}

#[derive(Debug, Clone)]
struct Host {
    name: String,
    config: Config,
}

impl Host {
    fn new(node: &Node, port: u16) -> Self {
        let mut config = Config::new();
        config
            .host(&node.address)
            .port(port)
            .user("postgres")
            .dbname(&node.database)
            .connect_timeout(CONNECT_TIMEOUT)
            .keepalives_idle(Duration::from_secs(2))
            .keepalives_interval(Duration::from_secs(1))
            .tcp_user_timeout(TCP_TIMEOUT);
        if port == node.port {
            config.target_session_attrs(TargetSessionAttrs::ReadWrite);
        }
        Self {
            name: format!("{}:{port}", node.name),
            config,
        }
    }

    /// Unlike this driver's timeout, that of libpq covers the login too.
    fn connect(&self, shared: &Shared, index: usize) -> Option<postgres::Client> {
        let config = self.config.clone();
        let session = within(CONNECT_TIMEOUT, move || config.connect(NoTls))?.ok()?;
        shared.update(index, |client| client.host.clone_from(&self.name));
        Some(session)
    }
}

/// Does the work in a thread, which is left to itself after the timeout.
fn within<T: Send + 'static>(timeout: Duration, work: impl FnOnce() -> T + Send + 'static) -> Option<T> {
    let (sender, receiver) = mpsc::channel();
    thread::spawn(move || drop(sender.send(work())));
    receiver.recv_timeout(timeout).ok()
}

fn run_patient(shared: &Shared, index: usize, hosts: &[Host]) {
    while shared.is_running() {
        if let Some(mut session) = hosts.iter().find_map(|host| host.connect(shared, index)) {
            while shared.is_running() {
                shared.update(index, |client| client.waits_since = Some(Instant::now()));
                let is_written = write(shared, index, &mut session);
                shared.update(index, |client| client.waits_since = None);
                if !is_written {
                    break;
                }
                wait::pause(PAUSE);
            }
        }
        wait::pause(PAUSE);
    }
}

/// It stays with a host for as long as that takes its rows.
fn run_newcomer(shared: &Arc<Shared>, index: usize, hosts: &[Host]) {
    while shared.is_running() {
        for host in hosts {
            while shared.is_running()
                && let Some(mut session) = host.connect(shared, index)
            {
                let shared = Arc::clone(shared);
                if within(CONNECT_TIMEOUT, move || write(&shared, index, &mut session)) != Some(true) {
                    break;
                }
                wait::pause(NEWCOMER_PAUSE);
            }
        }
        wait::pause(PAUSE);
    }
}

/// Writes one row, and records the outcome. Returns whether it was acknowledged.
fn write(shared: &Shared, index: usize, session: &mut postgres::Client) -> bool {
    let id = shared.next.fetch_add(1, Ordering::Relaxed);
    match insert(session, id) {
        Ok(row) => {
            shared.seen().acknowledged.push(row.clone());
            shared.update(index, |client| client.last = Some(row));
            true
        }
        Err(error) => {
            let text = format!("{error:#}").replace('\n', " ");
            shared.update(index, |client| client.error = format!("last error: {text}"));
            false
        }
    }
}

fn insert(session: &mut postgres::Client, id: i64) -> Result<Acknowledgement> {
    let sent = Instant::now();
    let rows = session.query_typed(INSERT, &[(&id, Type::INT8)])?;
    ensure!(rows.len() == 1, "an INSERT returned {} rows", rows.len());
    Ok(Acknowledgement {
        id,
        node: rows[0].try_get(0)?,
        epoch: rows[0].try_get(1)?,
        position: rows[0].try_get(2)?,
        sent,
        at: Instant::now(),
    })
}
