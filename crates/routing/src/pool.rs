//! The pools: which client gets which backend, and when backends are opened and closed.
//!
//! A pool belongs to one role and database. It has a *subpool* for each server and kind of access. A subpool has at most
//! [`Limits::pool_size`] backends that are not pinned, unless it has a limit of its own. A server has at most
//! [`Limits::per_server`] in all. Where that holds a subpool back, subpools with more backends give some up.

mod connection_limits;
mod crowding;
mod outage;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

pub use self::connection_limits::ConnectionLimits;
pub use self::crowding::Loan;
use crate::time::micros;

/// A pool without clients closes its backends after this time. DROP DATABASE waits five seconds for them.
const UNUSED_FOR: Duration = Duration::from_millis(2500);
/// It is forgotten, with its statistics, after this time.
const FORGET_AFTER: Duration = Duration::from_secs(600);
/// Beyond this many pools without clients, the oldest are forgotten earlier.
const MAX_UNUSED: usize = 256;
/// A backend is replaced at this age, which bounds the growth of its caches.
const LIFETIME: Duration = Duration::from_secs(3600);
/// The pause after a failed attempt to open a backend.
const RETRY_AFTER: Duration = Duration::from_millis(200);
/// A full subpool reads its limit again after a client has waited this long, and then not before the interval has passed.
const REREAD_AFTER: Duration = Duration::from_millis(200);
const REREAD_INTERVAL: Duration = Duration::from_secs(1);
/// Backends that one subpool opens at a time.
const MAX_OPENING: usize = 4;

/// A pool's number. It is never used again.
pub type PoolId = u64;

/// What a subpool's backends are for.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Access {
    /// Anything, on the primary.
    Primary,
    /// The read port, on a standby.
    Standby,
    /// Split reads, on a standby that refuses whatever could write.
    Guarded,
}

/// The backends of one pool on one server, for one kind of access.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct SubpoolKey {
    /// The pool.
    pub pool: PoolId,
    /// The server's node id.
    pub node: u32,
    /// The kind of access.
    pub access: Access,
}

impl SubpoolKey {
    /// The lowest key that a pool can have.
    fn first_of(pool: PoolId) -> SubpoolKey {
        SubpoolKey {
            pool,
            node: 0,
            access: Access::Primary,
        }
    }
}

/// How a client holds a backend.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Hold {
    /// A drain does not wait for it: it is between two transactions, or has asked for the switchover.
    pub is_retained: bool,
    /// Its session cannot move.
    pub is_pinned: bool,
}

impl Hold {
    /// How a shared listener holds its backend.
    pub const LISTENER: Hold = Hold {
        is_retained: true,
        is_pinned: true,
    };
}

/// The limits on backends.
#[derive(Debug, Clone, Copy, Default)]
pub struct Limits {
    /// For one subpool, without pinned backends.
    pub pool_size: usize,
    /// For one server.
    pub per_server: usize,
    /// How long a backend may be free; 0 means for ever.
    pub idle_timeout: u64,
    /// The routers that may have backends on one server, including this one.
    pub routers: usize,
}

/// Where transactions may begin.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Routes {
    /// The primary, while it accepts commits.
    pub primary: Option<u32>,
    /// The standbys that take reads.
    pub standbys: Vec<u32>,
    /// The servers that are about to stop.
    pub draining: Vec<u32>,
    /// The databases whose clients were moved to another group, and the routes there. No name stands for all.
    pub moved: Option<(Vec<Vec<u8>>, Box<Routes>)>,
}

/// What the pools must know about a backend.
pub trait Pooled {
    /// When it was opened.
    fn opened_at(&self) -> u64;

    /// The size that the settings of its role and database give to its subpool; 0 means [`Limits::pool_size`].
    fn pool_limit(&self) -> usize;
}

/// What the caller must do.
#[derive(Debug, PartialEq, Eq)]
pub enum Action<B, W> {
    /// Give the backend to this waiting client. It counts as held.
    Grant(W, SubpoolKey, B),
    /// Close the given backend, then open one; report with [`Pools::opened`] or [`Pools::open_failed`].
    Open(SubpoolKey, Option<B>),
    /// Close the backend.
    Close(B),
    /// The pool has had no client for a while: forget its credentials.
    Unused(PoolId),
    /// The pool is gone.
    Forget(PoolId),
}

/// A subpool's totals.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Usage {
    /// Transactions.
    pub transactions: u64,
    /// Queries.
    pub queries: u64,
    /// Bytes from clients.
    pub received: u64,
    /// Bytes to clients.
    pub sent: u64,
    /// Time in transactions.
    pub transaction_time: u64,
    /// Time in queries.
    pub query_time: u64,
    /// Time that clients waited for a backend.
    pub wait_time: u64,
}

impl Usage {
    /// Adds other totals to these.
    pub fn add(&mut self, other: Usage) {
        self.transactions += other.transactions;
        self.queries += other.queries;
        self.received += other.received;
        self.sent += other.sent;
        self.transaction_time += other.transaction_time;
        self.query_time += other.query_time;
        self.wait_time += other.wait_time;
    }
}

/// One subpool.
pub struct Subpool<B, W> {
    /// Free backends and since when; the most recently used is last.
    pub idle: Vec<(B, u64)>,
    /// Waiting clients and since when; the longest waiting is first.
    pub waiting: VecDeque<(W, u64)>,
    /// Backends that clients hold.
    pub held: usize,
    /// Backends that are being opened.
    pub opening: usize,
    /// Its totals.
    pub usage: Usage,
    retained: usize,
    pinned: usize,
    /// Those among the pinned that shared listeners hold.
    listeners: usize,
    /// The [`Pooled::pool_limit`] of the backend that was opened last.
    limit: usize,
    /// Set if that may have changed since: only a new backend can tell.
    is_limit_in_doubt: bool,
    /// When it last began to open a backend for that purpose.
    reread_at: u64,
    /// No backend is opened before this time.
    retry_at: u64,
    /// Backends that were opened before this time are not used again.
    retire_before: u64,
}

impl<B, W> Default for Subpool<B, W> {
    fn default() -> Self {
        Subpool {
            idle: Vec::new(),
            waiting: VecDeque::new(),
            held: 0,
            opening: 0,
            usage: Usage::default(),
            retained: 0,
            pinned: 0,
            listeners: 0,
            limit: 0,
            is_limit_in_doubt: false,
            reread_at: 0,
            retry_at: 0,
            retire_before: 0,
        }
    }
}

impl<B, W> Subpool<B, W> {
    fn total(&self) -> usize {
        self.idle.len() + self.held + self.opening
    }

    /// The backends that can serve a waiting client, now or later.
    fn size(&self) -> usize {
        self.total() - self.pinned
    }

    fn max_size(&self, limits: Limits) -> usize {
        match self.limit {
            0 => limits.pool_size,
            limit => limit,
        }
    }

    fn wants_more(&self, limits: Limits, now: u64) -> bool {
        self.waiting.len() > self.opening
            && (self.size() < self.max_size(limits) || self.must_reread_limit(now))
            && self.opening < MAX_OPENING
            && now >= self.retry_at
    }

    /// Whether it opens a backend although it is full. Unless its limit has grown, that one is closed unused.
    fn must_reread_limit(&self, now: u64) -> bool {
        self.is_limit_in_doubt
            && self.opening == 0
            && now >= self.reread_at + micros(REREAD_INTERVAL)
            && self
                .waiting
                .front()
                .is_some_and(|(_, since)| now >= since + micros(REREAD_AFTER))
    }

    /// Its claim to the next free slot on its server; lower comes first.
    fn claim(&self) -> (usize, u64) {
        (
            self.size(),
            self.waiting.front().map_or(u64::MAX, |(_, since)| *since),
        )
    }

    fn count(&mut self, from: Hold, to: Hold) {
        self.retained = self.retained + usize::from(to.is_retained) - usize::from(from.is_retained);
        self.pinned = self.pinned + usize::from(to.is_pinned) - usize::from(from.is_pinned);
    }
}

/// One role and database.
pub struct Pool {
    /// The role.
    pub user: Vec<u8>,
    /// The database.
    pub database: Vec<u8>,
    /// Its clients.
    pub clients: usize,
    connection_limits: ConnectionLimits,
    /// When the last client left.
    unused_since: u64,
}

/// All pools. `B` is a backend and `W` names a waiting client.
pub struct Pools<B, W> {
    /// The limits. [`Pools::maintain`] applies a change.
    pub limits: Limits,
    /// The servers for which another number replaces [`Limits::per_server`].
    pub shares: BTreeMap<u32, usize>,
    /// The routes. [`Pools::maintain`] applies a change.
    pub routes: Routes,
    /// The databases that the console has paused; None stands for all. [`Pools::maintain`] applies a change.
    pub paused: BTreeSet<Option<Vec<u8>>>,
    /// What the caller must do; it takes them after each call.
    pub actions: Vec<Action<B, W>>,
    pools: BTreeMap<PoolId, Pool>,
    subpools: BTreeMap<SubpoolKey, Subpool<B, W>>,
    last_id: PoolId,
    /// The servers whose limit may be holding a subpool back.
    contended: BTreeSet<u32>,
    /// The servers that have no connections to spare, and until when that counts.
    crowded: BTreeMap<u32, u64>,
    /// The servers that cannot be connected to, and since when.
    outages: BTreeMap<u32, u64>,
    /// When a backend was last opened on each server.
    last_opened: BTreeMap<u32, u64>,
}

impl<B, W> Default for Pools<B, W> {
    fn default() -> Self {
        Pools {
            limits: Limits::default(),
            shares: BTreeMap::new(),
            routes: Routes::default(),
            paused: BTreeSet::new(),
            actions: Vec::new(),
            pools: BTreeMap::new(),
            subpools: BTreeMap::new(),
            last_id: 0,
            contended: BTreeSet::new(),
            crowded: BTreeMap::new(),
            outages: BTreeMap::new(),
            last_opened: BTreeMap::new(),
        }
    }
}

impl<B: Pooled, W: PartialEq> Pools<B, W> {
    /// The pools.
    pub fn pools(&self) -> &BTreeMap<PoolId, Pool> {
        &self.pools
    }

    /// The subpools.
    pub fn subpools(&self) -> &BTreeMap<SubpoolKey, Subpool<B, W>> {
        &self.subpools
    }

    fn subpool(&mut self, key: SubpoolKey) -> &mut Subpool<B, W> {
        self.subpools.entry(key).or_default()
    }

    fn on_server(&self, node: u32) -> impl Iterator<Item = (&SubpoolKey, &Subpool<B, W>)> {
        self.subpools.iter().filter(move |(key, _)| key.node == node)
    }

    /// Adds a client to the pool of its role and database.
    pub fn join(&mut self, user: &[u8], database: &[u8]) -> PoolId {
        let known = self
            .pools
            .iter()
            .find(|(_, pool)| pool.user == user && pool.database == database);
        let id = known.map_or(self.last_id + 1, |(id, _)| *id);
        self.last_id = self.last_id.max(id);
        let new = || Pool {
            user: user.to_vec(),
            database: database.to_vec(),
            clients: 0,
            connection_limits: ConnectionLimits::default(),
            unused_since: 0,
        };
        self.pools.entry(id).or_insert_with(new).clients += 1;
        id
    }

    /// A login has not seen a backend's present defaults, among which is the pool's limit.
    pub fn doubt_limit(&mut self, id: PoolId) {
        for (_, subpool) in self
            .subpools
            .range_mut(SubpoolKey::first_of(id)..SubpoolKey::first_of(id + 1))
        {
            subpool.is_limit_in_doubt = true;
        }
    }

    /// Whether a subpool has as many backends as its own limit allows.
    pub fn is_full(&self, key: SubpoolKey) -> bool {
        self.subpools
            .get(&key)
            .is_some_and(|subpool| subpool.size() - subpool.opening >= subpool.max_size(self.limits))
    }

    /// Whether a client that finds no free backend would get a new one without a wait.
    pub fn has_room(&self, key: SubpoolKey, now: u64) -> bool {
        let busy: usize = self
            .on_server(key.node)
            .map(|(_, subpool)| subpool.held + subpool.opening)
            .sum();
        self.is_open(key)
            && busy < self.per_server(key.node)
            && !self.crowded.contains_key(&key.node)
            && self.subpools.get(&key).is_none_or(|subpool| {
                subpool.size() < subpool.max_size(self.limits) && now >= subpool.retry_at
            })
    }

    /// Removes a client from its pool.
    pub fn leave(&mut self, id: PoolId, now: u64) {
        if let Some(pool) = self.pools.get_mut(&id) {
            (pool.clients, pool.unused_since) = (pool.clients - 1, now);
        }
    }

    /// Whether a pool has a backend on any server.
    pub fn has_backends(&self, id: PoolId) -> bool {
        let mut own = self
            .subpools
            .range(SubpoolKey::first_of(id)..SubpoolKey::first_of(id + 1));
        own.any(|(_, subpool)| subpool.idle.len() + subpool.held > 0)
    }

    /// Whether the console has paused a pool.
    pub fn is_paused(&self, id: PoolId) -> bool {
        let database = || self.pools.get(&id).map(|pool| &pool.database);
        self.paused
            .iter()
            .any(|paused| paused.is_none() || paused.as_ref() == database())
    }

    /// Whether a client may begin a transaction on a subpool. A pinned client may stay on a standby that takes no reads.
    pub fn may_begin(&self, key: SubpoolKey, is_pinned: bool) -> bool {
        let routes = match &self.routes.moved {
            Some((databases, routes))
                if databases.is_empty()
                    || self
                        .pools
                        .get(&key.pool)
                        .is_some_and(|pool| databases.contains(&pool.database)) =>
            {
                routes
            }
            _ => &self.routes,
        };
        let is_routed = match key.access {
            Access::Primary => routes.primary == Some(key.node),
            Access::Standby | Access::Guarded => is_pinned || routes.standbys.contains(&key.node),
        };
        is_routed && !routes.draining.contains(&key.node) && !self.is_paused(key.pool)
    }

    /// Whether a subpool gives out backends.
    pub fn is_open(&self, key: SubpoolKey) -> bool {
        self.may_begin(key, false)
    }

    /// Takes the free backend with the best score; 3 is good enough.
    pub fn take(&mut self, key: SubpoolKey, score: impl Fn(&B) -> u8) -> Option<B> {
        let subpool = self.is_open(key).then(|| self.subpools.get_mut(&key))??;
        let mut best: Option<(usize, u8)> = None;
        for (index, (backend, _)) in subpool.idle.iter().enumerate().rev() {
            let score = score(backend);
            if best.is_none_or(|(_, best)| score > best) {
                best = Some((index, score));
            }
            if score >= 3 {
                break;
            }
        }
        let (backend, _) = subpool.idle.remove(best?.0);
        subpool.held += 1;
        Some(backend)
    }

    /// Queues a client for which [`Pools::take`] had nothing.
    pub fn wait(&mut self, key: SubpoolKey, client: W, now: u64) {
        self.subpool(key).waiting.push_back((client, now));
        self.supply(key, now);
    }

    /// Removes a client from a queue. False means that a backend is already on its way to it.
    pub fn stop_waiting(&mut self, key: SubpoolKey, client: &W) -> bool {
        let waiting = &mut self.subpool(key).waiting;
        let index = waiting.iter().position(|(known, _)| known == client);
        index.and_then(|index| waiting.remove(index)).is_some()
    }

    /// Opens backends for a subpool's waiting clients, as far as the limits allow.
    fn supply(&mut self, key: SubpoolKey, now: u64) {
        while self
            .subpools
            .get(&key)
            .is_some_and(|subpool| subpool.wants_more(self.limits, now))
            && self.is_open(key)
        {
            let mut evicted = None;
            if self
                .on_server(key.node)
                .map(|(_, subpool)| subpool.total())
                .sum::<usize>()
                >= self.per_server(key.node)
            {
                let idle = self
                    .on_server(key.node)
                    .filter_map(|(key, subpool)| Some((subpool.idle.first()?.1, *key)));
                let Some((_, victim)) = idle.min() else {
                    self.contended.insert(key.node);
                    return;
                };
                evicted = Some(self.subpool(victim).idle.remove(0).0);
            }
            self.open(key, evicted, now);
        }
    }

    fn open(&mut self, key: SubpoolKey, evicted: Option<B>, now: u64) {
        let subpool = self.subpool(key);
        subpool.opening += 1;
        if std::mem::take(&mut subpool.is_limit_in_doubt) {
            subpool.reread_at = now;
        }
        self.actions.push(Action::Open(key, evicted));
    }

    /// The subpool with the best claim among those that the server's limit holds back.
    fn neediest(&mut self, node: u32, now: u64) -> Option<((usize, u64), SubpoolKey)> {
        if !self.contended.contains(&node) {
            return None;
        }
        let needy = self
            .on_server(node)
            .filter(|(key, subpool)| subpool.wants_more(self.limits, now) && self.is_open(**key));
        let neediest = needy.map(|(key, subpool)| (subpool.claim(), *key)).min();
        if neediest.is_none() {
            self.contended.remove(&node);
        }
        neediest
    }

    /// A backend has been opened.
    pub fn opened(&mut self, key: SubpoolKey, backend: B, now: u64) {
        self.outages.remove(&key.node);
        self.last_opened.insert(key.node, now);
        let subpool = self.subpool(key);
        (subpool.opening, subpool.retry_at) = (subpool.opening - 1, 0);
        subpool.limit = backend.pool_limit();
        // It serves at least one client before another subpool can claim its slot.
        self.place(key, backend, now);
        self.supply(key, now);
    }

    /// A backend could not be opened. With `give_up`, returns the clients for which the subpool has no other backend.
    pub fn open_failed(&mut self, key: SubpoolKey, give_up: bool, now: u64) -> Vec<W> {
        let subpool = self.subpool(key);
        (subpool.opening, subpool.retry_at) = (subpool.opening - 1, now + micros(RETRY_AFTER));
        let count = if give_up && subpool.size() == 0 {
            subpool.waiting.len()
        } else {
            0
        };
        let failed = subpool.waiting.drain(..count).map(|(client, _)| client).collect();
        self.fill_slot(key, now);
        failed
    }

    /// Gives a backend that is in no count to the next client, or keeps it, or closes it.
    fn place(&mut self, key: SubpoolKey, backend: B, now: u64) {
        let (is_open, limits) = (self.is_open(key), self.limits);
        let subpool = self.subpool(key);
        let born = backend.opened_at();
        if !is_open
            || born < subpool.retire_before
            || now >= born + micros(LIFETIME)
            || subpool.size() >= subpool.max_size(limits)
        {
            self.actions.push(Action::Close(backend));
            self.fill_slot(key, now);
        } else if let Some((client, _)) = subpool.waiting.pop_front() {
            subpool.held += 1;
            self.actions.push(Action::Grant(client, key, backend));
        } else {
            subpool.idle.push((backend, now));
            if let Some((_, needy)) = self.neediest(key.node, now) {
                self.supply(needy, now);
            }
        }
    }

    /// A slot of this subpool has become free.
    fn fill_slot(&mut self, key: SubpoolKey, now: u64) {
        if let Some((_, needy)) = self.neediest(key.node, now) {
            self.supply(needy, now);
        }
        self.supply(key, now);
    }

    /// A client gives up its backend. None means that the backend is closed.
    pub fn release(&mut self, key: SubpoolKey, hold: Hold, backend: Option<B>, usage: Usage, now: u64) {
        let subpool = self.subpool(key);
        subpool.count(hold, Hold::default());
        subpool.held -= 1;
        subpool.usage.add(usage);
        let own_claim = subpool.claim();
        let Some(backend) = backend else {
            return self.fill_slot(key, now);
        };
        match self.neediest(key.node, now) {
            // Between subpools that are nearly even, moving backends to and fro would only cost connections.
            Some((claim, needy))
                if needy != key && claim < own_claim && (claim.0 == 0 || claim.0 < own_claim.0) =>
            {
                self.open(needy, Some(backend), now);
            }
            _ => self.place(key, backend, now),
        }
    }

    /// Changes how a client holds its backend. False means that nothing has changed, because pinned backends would
    /// leave too few of the server's for the others.
    pub fn change(&mut self, key: SubpoolKey, from: Hold, to: Hold, usage: Usage, now: u64) -> bool {
        self.subpool(key).usage.add(usage);
        let pins = to.is_pinned && !from.is_pinned;
        if pins && !self.may_pin(key.node) {
            return false;
        }
        self.subpool(key).count(from, to);
        if pins {
            self.supply(key, now);
        }
        true
    }

    /// Whether another backend of a server may be pinned.
    fn may_pin(&self, node: u32) -> bool {
        let pinned: usize = self.on_server(node).map(|(_, subpool)| subpool.pinned).sum();
        pinned < self.max_pinned(node)
    }

    fn max_pinned(&self, node: u32) -> usize {
        (self.per_server(node) * 3 / 4).max(1)
    }

    fn per_server(&self, node: u32) -> usize {
        self.shares.get(&node).copied().unwrap_or(self.limits.per_server)
    }

    /// Counts a backend that a shared listener opens by itself, as [`Hold::LISTENER`]. False means that there is no room.
    ///
    /// It cannot wait in a queue, because its first client holds a backend meanwhile. If the server is then
    /// [over its limit](Pools::is_over_limit), that client closes its own.
    pub fn reserve(&mut self, key: SubpoolKey) -> bool {
        let has_room = self.per_server(key.node) > 1 && self.may_pin(key.node);
        if has_room {
            let subpool = self.subpool(key);
            (subpool.held, subpool.listeners) = (subpool.held + 1, subpool.listeners + 1);
            subpool.count(Hold::default(), Hold::LISTENER);
        }
        has_room
    }

    /// The backend of [`Pools::reserve`] is closed.
    pub fn end_reservation(&mut self, key: SubpoolKey, now: u64) {
        self.subpool(key).listeners -= 1;
        self.release(key, Hold::LISTENER, None, Usage::default(), now);
    }

    /// Whether a server has more backends than it should.
    pub fn is_over_limit(&self, node: u32) -> bool {
        self.on_server(node)
            .map(|(_, subpool)| subpool.total())
            .sum::<usize>()
            > self.per_server(node)
    }

    /// Removes a free backend that has failed.
    pub fn remove_idle(&mut self, is_it: impl Fn(&B) -> bool) -> Option<B> {
        self.subpools.values_mut().find_map(|subpool| {
            let index = subpool.idle.iter().position(|(backend, _)| is_it(backend))?;
            Some(subpool.idle.remove(index).0)
        })
    }

    /// Whether no transaction is open on the subpools that `includes` selects.
    pub fn is_drained(&self, includes: impl Fn(SubpoolKey) -> bool) -> bool {
        self.subpools
            .iter()
            .all(|(key, subpool)| subpool.held == subpool.retained || !includes(*key))
    }

    /// Replaces the backends of one database, or of all, as soon as each is free.
    pub fn reconnect(&mut self, database: Option<&[u8]>, now: u64) {
        for (key, subpool) in &mut self.subpools {
            if database.is_none() || self.pools.get(&key.pool).map(|pool| &pool.database[..]) == database {
                subpool.retire_before = now;
                subpool.is_limit_in_doubt = true;
            }
        }
        self.maintain(now);
    }

    /// Since when the youngest pool beyond [`MAX_UNUSED`] has had no client.
    fn last_surplus_pool(&self) -> Option<u64> {
        if self.pools.len() <= MAX_UNUSED {
            return None;
        }
        let unused = self.pools.values().filter(|pool| pool.clients == 0);
        let mut times: Vec<u64> = unused.map(|pool| pool.unused_since).collect();
        times.sort_unstable();
        times.into_iter().nth_back(MAX_UNUSED)
    }

    /// Closes the backends that are no longer wanted and retries failed subpools. Called several times a second.
    pub fn maintain(&mut self, now: u64) {
        let keys: Vec<SubpoolKey> = self.subpools.keys().copied().collect();
        let is_unused =
            |pool: &Pool, time: Duration| pool.clients == 0 && now >= pool.unused_since + micros(time);
        self.crowded.retain(|_, until| now < *until);
        for &key in &keys {
            let is_wanted = self.is_open(key)
                && self
                    .pools
                    .get(&key.pool)
                    .is_some_and(|pool| !is_unused(pool, UNUSED_FOR));
            let idle_timeout = self.idle_timeout(key);
            let limits = self.limits;
            let subpool = self.subpools.entry(key).or_default();
            let (mut excess, retire_before) = (
                subpool.size().saturating_sub(subpool.max_size(limits)),
                subpool.retire_before,
            );
            let mut surplus = self.pools.get(&key.pool).map_or(0, |pool| pool.surplus(subpool));
            let closed = subpool.idle.extract_if(.., |(backend, since)| {
                let is_expired = now >= since.saturating_add(idle_timeout)
                    || surplus > 0 && now >= *since + micros(UNUSED_FOR);
                surplus = surplus.saturating_sub(1);
                let is_closed = !is_wanted || excess > 0 || is_expired || backend.opened_at() < retire_before;
                excess = excess.saturating_sub(1);
                is_closed
            });
            self.actions
                .extend(closed.map(|(backend, _)| Action::Close(backend)));
        }
        for key in keys {
            self.supply(key, now);
        }
        let last_surplus = self.last_surplus_pool();
        let (subpools, actions) = (&mut self.subpools, &mut self.actions);
        self.pools.retain(|id, pool| {
            let own = SubpoolKey::first_of(*id)..SubpoolKey::first_of(id + 1);
            let is_surplus = is_unused(pool, UNUSED_FOR) && Some(pool.unused_since) <= last_surplus;
            let is_kept = !(is_surplus || is_unused(pool, FORGET_AFTER))
                || subpools
                    .range(own.clone())
                    .any(|(_, subpool)| subpool.total() > 0);
            if !is_kept {
                while let Some((&key, _)) = subpools.range(own.clone()).next() {
                    subpools.remove(&key);
                }
                actions.push(Action::Forget(*id));
            } else if is_unused(pool, UNUSED_FOR) {
                actions.push(Action::Unused(*id));
            }
            is_kept
        });
    }
}
