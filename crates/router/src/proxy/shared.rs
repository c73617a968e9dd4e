//! What the proxy's threads share: the pools, and a mailbox for each event loop.

use std::collections::{BTreeMap, HashMap, VecDeque};
use std::io;
use std::net::{IpAddr, Ipv4Addr};
use std::os::fd::RawFd;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, AtomicUsize};
use std::sync::mpsc::Sender;
use std::sync::{Arc, Mutex, OnceLock, Weak};
use std::time::Instant;

use mio::{Poll, Registry, Token, Waker};
use openssl::ssl::SslContext;
use pg_ha_router_api::config::Config;
use pg_ha_router_api::login::{LocalRoute, LoginVerdict, Secret};
use pg_ha_router_api::outcome::Answer;
use pg_ha_router_api::topology::{Member, Role, Topology};
use pg_ha_routing::authentication::Credentials;
use pg_ha_routing::pool::{Action, Limits, PoolId, Pools, Routes, SubpoolKey};
use pg_ha_routing::session::{self, Parameters, Preferences};
use pg_ha_routing::time::micros;
use pg_ha_routing::verdicts::Stamp;
use pg_ha_routing::wire::SqlError;
use pg_ha_routing::{balance, proxy_header};

use super::acceptor::Acceptor;
use super::backend::{self, Backend};
use super::cancel::CancelKeys;
use super::clear_password::{ClearPassword, ClearPasswords};
use super::connection::Connection;
use super::login::Login;
use super::shared_listener::SharedListener;
use super::standalone::Standalone;
use super::statistics::ClientCounts;
use crate::host::{Host, lock};

/// The token of a mailbox. All others are file descriptors.
pub(super) const MAILBOX: Token = Token(usize::MAX);

/// Where a client is served. The id tells it from a later client with the same descriptor.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Address {
    pub(super) thread: usize,
    pub(super) fd: RawFd,
    pub(super) id: u64,
}

/// A message to one client.
pub(super) enum ClientEvent {
    Verdict(Box<LoginVerdict>),
    /// The server has checked its password.
    Checked(Result<(), SqlError>),
    Backend(SubpoolKey, Box<Backend>),
    /// Its subpool could not open a backend.
    Failed(SubpoolKey, SqlError),
    /// A cancel request with the right key. Its sender waits until this connection closes.
    Cancel(Connection),
    /// A cancel request was sent to the backend with this process id; false if its delivery is not certain.
    Cancelled(u32, bool),
    /// The output of a console command.
    Output(Vec<u8>),
    /// An administrator ends its connection.
    Evict,
    /// It must be disconnected if its login would fail now.
    Recheck,
    /// Its shared listener has news.
    Notified,
    /// A primary's answer about its request whose backend was lost.
    Outcome(Answer),
}

/// The clients that an administrator ends.
#[derive(Clone)]
pub(super) enum Eviction {
    /// The one with this id.
    Client(u64),
    /// Those of one database, or of all.
    Database(Option<Vec<u8>>),
    /// A backend of this pool was terminated: its last client, and those that could not log in again.
    Backend { pool: PoolId, last_user: u64 },
    /// Those of this pool that could not log in again.
    Lapsed(PoolId),
}

/// A message to an event loop.
pub(super) enum Mail {
    Listen(Box<Acceptor>),
    Accept(Box<Login>),
    To(Address, ClientEvent),
    /// The settings or the topology have changed; true if waiting clients may now go elsewhere.
    Changed(bool),
    Evict(Eviction),
    /// A pool has reached a connection limit, and its listeners must not wait for the next tick.
    AtLimit,
    /// Asks for its statistics; true if also for a row for each client.
    ClientCounts(bool, Sender<ClientCounts>),
}

struct Mailbox {
    mail: Mutex<VecDeque<Mail>>,
    waker: Waker,
    registry: Registry,
}

/// The session parameters that are reported to a new client.
#[derive(Clone)]
pub(super) struct Greeting {
    pub(super) is_read_only: bool,
    pub(super) state: Arc<str>,
    pub(super) parameters: Parameters,
    pub(super) preferences: Preferences,
    pub(super) check: Option<ReusableCheck>,
}

/// The check of a login by a backend of the router's own server. It stands for equal logins while its stamp holds.
#[derive(Clone, Copy)]
pub(super) struct ReusableCheck {
    pub(super) stamp: Stamp,
    pub(super) digest: u64,
    pub(super) until: u64,
}

/// How a pool's backends log in. It comes from the pool's clients and is never written anywhere.
#[derive(Clone)]
pub(super) struct Access {
    pub(super) credentials: Credentials,
    /// The stored password to which the credentials belong.
    pub(super) secret: Secret,
    /// Their password in clear text, if they have one.
    pub(super) password: Option<Arc<ClearPassword>>,
    /// The servers that have another stored password, by name: when each is tried again, and its error.
    pub(super) mismatches: BTreeMap<String, (u64, SqlError)>,
    pub(super) local_route: LocalRoute,
    pub(super) own_address: IpAddr,
}

impl Default for Access {
    fn default() -> Access {
        Access {
            credentials: Credentials::default(),
            secret: Secret::default(),
            password: None,
            mismatches: BTreeMap::new(),
            local_route: LocalRoute::default(),
            own_address: Ipv4Addr::LOCALHOST.into(),
        }
    }
}

/// What the clients of one role and database have in common.
#[derive(Default)]
pub(super) struct PoolData {
    pub(super) id: PoolId,
    pub(super) user: Vec<u8>,
    pub(super) database: Vec<u8>,
    pub(super) created_at: u64,
    /// The OID that the role's name had at the last login.
    pub(super) role_id: AtomicU32,
    pub(super) access: Mutex<Access>,
    pub(super) greetings: Mutex<VecDeque<Greeting>>,
    /// The end of the latest commit of any of its clients.
    pub(super) last_commit: AtomicU64,
    /// The fingerprints of reads that a standby has refused, and until when each goes to the primary.
    pub(super) refused: Mutex<HashMap<u64, u64>>,
    /// Why the last attempt to open a backend failed; empty after a success.
    pub(super) problem: Mutex<String>,
    /// See [`Pools::is_at_limit`].
    pub(super) is_at_limit: AtomicBool,
    /// Its shared listener, while it has one.
    pub(super) listener: Mutex<Weak<SharedListener>>,
}

/// Everything under the one lock that each transaction takes, briefly, at its start and at its end.
#[derive(Default)]
pub(super) struct State {
    pub(super) pools: Pools<Box<Backend>, Address>,
    pub(super) data: BTreeMap<PoolId, Arc<PoolData>>,
    /// The servers that wait for their transactions to end, with their requests.
    drains: Vec<(u32, u64)>,
    /// Each database whose clients were moved, with the group that serves it and that group's `arrival_lsn`.
    arrivals: BTreeMap<Vec<u8>, (String, u64)>,
    /// The last primary of the router's own group, and its epoch.
    primary: Option<(u32, (u32, u64))>,
}

impl State {
    /// Reads must not wait for commits that a failover has lost. Called before any transaction begins on the new primary.
    fn follow_failover(&mut self, topology: &Topology) {
        let is_later = self.primary.is_none_or(|(_, epoch)| topology.epoch > epoch);
        let Some(new) = topology
            .primary
            .filter(|_| is_later)
            .and_then(|id| topology.member(id))
        else {
            return;
        };
        let previous = self.primary.replace((new.id, topology.epoch));
        if previous.is_some_and(|(old, _)| old != new.id) && new.lsn != 0 {
            for pool in self
                .data
                .values()
                .filter(|pool| topology.moved_to(&pool.database).is_none())
            {
                pool.last_commit.fetch_min(new.lsn, Relaxed);
            }
        }
    }

    /// Brings [`PoolData::is_at_limit`] up to date. Returns whether a pool has reached its limit.
    pub(super) fn review_limits(&self) -> bool {
        let mut has_reached = false;
        for pool in self.data.values() {
            let was_at_limit = pool.is_at_limit.load(Relaxed);
            let is_at_limit = self.pools.is_at_limit(pool.id, was_at_limit);
            pool.is_at_limit.store(is_at_limit, Relaxed);
            has_reached |= is_at_limit && !was_at_limit;
        }
        has_reached
    }

    /// A position means nothing in another group's WAL. Reads there wait for the commits from before the move instead.
    fn follow_move(&mut self, topology: &Topology) {
        for database in topology.moved.iter().flat_map(|moved| moved.databases()) {
            self.arrivals.entry(database.clone()).or_default();
        }
        for (database, (group, position)) in &mut self.arrivals {
            let serving = topology.serving(database);
            let is_same_group = *group == serving.group;
            if is_same_group && *position == serving.arrival_lsn {
                continue;
            }
            for pool in self.data.values().filter(|pool| pool.database == *database) {
                if is_same_group {
                    pool.last_commit.fetch_max(serving.arrival_lsn, Relaxed);
                } else {
                    pool.last_commit.store(serving.arrival_lsn, Relaxed);
                    lock(&pool.greetings).clear();
                }
            }
            (*group, *position) = (serving.group.clone(), serving.arrival_lsn);
        }
    }
}

/// The TLS context for clients, and the reload at which it was made.
#[derive(Default)]
struct Tls {
    reload: Option<u64>,
    context: Option<SslContext>,
}

pub(super) struct Shared {
    pub(super) host: Arc<Host>,
    /// Set if the router has no server beside it.
    pub(super) standalone: OnceLock<Standalone>,
    pub(super) cancel_keys: CancelKeys,
    pub(super) passwords: ClearPasswords,
    pub(super) statements: session::Registry,
    /// Connections that have not finished their login.
    pub(super) logging_in: Arc<AtomicUsize>,
    pub(super) logins: AtomicU64,
    pub(super) login_failures: AtomicU64,
    state: Mutex<State>,
    mailboxes: Vec<Mailbox>,
    tls: Mutex<Tls>,
    last_id: AtomicU64,
    started: Instant,
}

impl Shared {
    pub(super) fn new(host: Arc<Host>, polls: &[Poll]) -> io::Result<Shared> {
        let mailbox = |poll: &Poll| {
            let (waker, registry) = (
                Waker::new(poll.registry(), MAILBOX)?,
                poll.registry().try_clone()?,
            );
            Ok(Mailbox {
                mail: Mutex::default(),
                waker,
                registry,
            })
        };
        Ok(Shared {
            host,
            standalone: OnceLock::new(),
            cancel_keys: CancelKeys::default(),
            passwords: ClearPasswords::default(),
            statements: session::Registry::default(),
            logging_in: Arc::default(),
            logins: AtomicU64::new(0),
            login_failures: AtomicU64::new(0),
            state: Mutex::default(),
            mailboxes: polls.iter().map(mailbox).collect::<io::Result<_>>()?,
            tls: Mutex::default(),
            last_id: AtomicU64::new(0),
            started: Instant::now(),
        })
    }

    /// Microseconds since the start.
    pub(super) fn now(&self) -> u64 {
        micros(self.started.elapsed())
    }

    /// The address of a new client.
    pub(super) fn new_address(&self, fd: RawFd) -> Address {
        let id = self.last_id.fetch_add(1, Relaxed) + 1;
        Address {
            thread: id as usize % self.mailboxes.len(),
            fd,
            id,
        }
    }

    pub(super) fn registry(&self, thread: usize) -> &Registry {
        &self.mailboxes[thread].registry
    }

    pub(super) fn tls_context(&self) -> Option<SslContext> {
        lock(&self.tls).context.clone()
    }

    pub(super) fn post(&self, thread: usize, mail: Mail) {
        let mailbox = &self.mailboxes[thread];
        let mut queue = lock(&mailbox.mail);
        queue.push_back(mail);
        if queue.len() == 1 {
            drop(queue);
            // A write to an eventfd cannot fail.
            _ = mailbox.waker.wake();
        }
    }

    pub(super) fn send(&self, to: Address, client_event: ClientEvent) {
        self.post(to.thread, Mail::To(to, client_event));
    }

    pub(super) fn broadcast(&self, mail: impl Fn() -> Mail) {
        (0..self.mailboxes.len()).for_each(|thread| self.post(thread, mail()));
    }

    pub(super) fn collect_mail(&self, thread: usize, into: &mut VecDeque<Mail>) {
        into.append(&mut lock(&self.mailboxes[thread].mail));
    }

    /// Runs work that may block. If there is no thread for it, the router ends and its keeper starts another: the work
    /// holds a slot of a pool or a client's answer, which would be lost.
    pub(super) fn spawn(self: &Arc<Self>, work: impl FnOnce(&Arc<Shared>) + Send + 'static) {
        let shared = Arc::clone(self);
        if let Err(error) = std::thread::Builder::new()
            .stack_size(512 << 10)
            .spawn(move || work(&shared))
        {
            self.host.log(format!("could not start a thread: {error}"));
            std::process::abort();
        }
    }

    /// Changes the pools and carries out what follows from it.
    pub(super) fn with_state<R>(self: &Arc<Self>, change: impl FnOnce(&mut State) -> R) -> R {
        self.with_state_on(None, change)
    }

    /// Changes the pools like [`Self::with_state`], on an event loop, whose own mail needs no system call.
    pub(super) fn with_state_on<R>(
        self: &Arc<Self>,
        mut own: Option<(usize, &mut VecDeque<Mail>)>,
        change: impl FnOnce(&mut State) -> R,
    ) -> R {
        let mut guard = lock(&self.state);
        let result = change(&mut guard);
        let State {
            pools, data, drains, ..
        } = &mut *guard;
        let (mut opening, mut closing) = (Vec::new(), Vec::new());
        for action in pools.actions.drain(..) {
            match action {
                Action::Grant(to, subpool, backend) => match &mut own {
                    Some((thread, mail)) if *thread == to.thread => {
                        mail.push_back(Mail::To(to, ClientEvent::Backend(subpool, backend)))
                    }
                    _ => self.send(to, ClientEvent::Backend(subpool, backend)),
                },
                Action::Open(subpool, evicted) => opening.extend(
                    data.get(&subpool.pool)
                        .map(|pool| (subpool, Arc::clone(pool), evicted)),
                ),
                Action::Close(backend) => closing.push(backend),
                Action::Unused(id) => {
                    if let Some(pool) = data.get(&id) {
                        *lock(&pool.access) = Access::default();
                        lock(&pool.greetings).clear();
                        lock(&pool.refused).clear();
                    }
                }
                Action::Forget(id) => _ = data.remove(&id),
            }
        }
        drains.retain(|&(node, request)| {
            let is_drained = pools.is_drained(|subpool| subpool.node == node);
            if is_drained {
                self.host.drained(node, request);
            }
            !is_drained
        });
        drop(guard);
        closing.into_iter().for_each(|mut backend| backend.terminate());
        for (subpool, pool, evicted) in opening {
            self.spawn(move |shared| backend::open(shared, subpool, &pool, evicted));
        }
        result
    }

    /// Applies the host's present settings and topology.
    pub(super) fn refresh(self: &Arc<Self>) {
        self.reload(&self.host.config());
        let is_rerouted = self.with_state(|state| {
            // Read under the lock, so that the later of two callers applies the later topology.
            let (config, topology) = (self.host.config(), self.host.topology());
            state.drains = topology
                .all_members()
                .filter_map(|member| Some((member.id, member.drain?)))
                .collect();
            state.follow_move(&topology);
            state.follow_failover(&topology);
            let routes = routes(&topology);
            state.pools.limits = limits(&config, &topology);
            state.pools.shares = match config.max_backends {
                0 => pg_ha_routing::share::by_region(&topology, config.available_connections() as usize),
                _ => Default::default(),
            };
            let is_rerouted = std::mem::replace(&mut state.pools.routes, routes) != state.pools.routes;
            if is_rerouted {
                state.pools.maintain(self.now());
            }
            is_rerouted
        });
        self.broadcast(|| Mail::Changed(is_rerouted));
        let concerned = self.with_state(|state| match is_rerouted || !state.drains.is_empty() {
            true => state.data.values().cloned().collect(),
            false => Vec::new(),
        });
        for pool in concerned {
            if let Some(listener) = lock(&pool.listener).upgrade() {
                listener.wake();
            }
        }
    }

    /// Follows a reload of the configuration. Like the server, it keeps the old certificate if the new one cannot be loaded.
    fn reload(&self, config: &Config) {
        if lock(&self.tls).reload.replace(config.reload) == Some(config.reload) {
            return;
        }
        for network in &config.proxy_networks {
            if proxy_header::is_in_network(Ipv4Addr::LOCALHOST.into(), network).is_none() {
                self.host.log(format!(
                    "ignoring invalid network {network:?} in \"ha.router_proxy_networks\""
                ));
            }
        }
        match config.tls.as_ref().map(crate::tls::proxy_context).transpose() {
            Ok(context) => lock(&self.tls).context = context,
            Err(problem) => self.host.log(problem),
        }
    }
}

fn routes(topology: &Topology) -> Routes {
    let ids = |wanted: fn(&Member) -> bool| {
        let members = topology.members.iter().filter(|member| wanted(member));
        members.map(|member| member.id).collect()
    };
    let moved = topology.moved.as_ref();
    Routes {
        primary: topology.primary,
        standbys: ids(balance::takes_reads),
        draining: ids(|member| member.drain.is_some()),
        moved: moved.map(|moved| (moved.databases().cloned().collect(), Box::new(routes(&moved.to)))),
    }
}

fn limits(config: &Config, topology: &Topology) -> Limits {
    // Every member with data may run a router, and all of them may turn to one server.
    let routers = |group: &Topology| {
        let members = group.members.iter().filter(|member| member.role != Role::Witness);
        members.count() + group.guests.len()
    };
    let routers = routers(topology).max(topology.moved.as_ref().map_or(0, |moved| routers(&moved.to)));
    let available = config.available_connections();
    Limits {
        pool_size: config.pool_size as usize,
        per_server: match config.max_backends {
            0 => (available as usize / routers.max(1)).max(1),
            limit => limit as usize,
        },
        idle_timeout: config.idle_timeout_ms * 1000,
    }
}

/// Bytes from the system's secure generator.
pub(super) fn random<const N: usize>() -> Result<[u8; N], SqlError> {
    let mut bytes = [0; N];
    openssl::rand::rand_bytes(&mut bytes)
        .map_err(|_| SqlError::new("XX000", "could not generate random bytes"))?;
    Ok(bytes)
}

pub(super) fn lossy(name: &[u8]) -> String {
    String::from_utf8_lossy(name).into_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_another_primary_of_a_later_epoch_lowers_the_last_commit() {
        let (mut state, pool) = (State::default(), Arc::new(PoolData::default()));
        state.data.insert(1, Arc::clone(&pool));
        pool.last_commit.store(900, Relaxed);
        for (id, epoch, lsn, wanted) in [
            (1, 1, 100, 900),
            (1, 2, 200, 900),
            (2, 1, 300, 900),
            (2, 3, 800, 800),
            (3, 4, 850, 800),
        ] {
            state.follow_failover(&Topology {
                epoch: (1, epoch),
                primary: Some(id),
                members: vec![Member {
                    id,
                    lsn,
                    ..Member::default()
                }],
                ..Topology::default()
            });
            assert_eq!(
                pool.last_commit.load(Relaxed),
                wanted,
                "node {id} in epoch {epoch}"
            );
        }
    }
}
