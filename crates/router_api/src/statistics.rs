//! The router's statistics, for `ha.status_router`, `ha.status_router_clients` and `/metrics`.

use serde::{Deserialize, Serialize};

/// The upper bounds of a histogram's buckets, in microseconds.
pub const BUCKETS_US: [u64; 11] = [
    100, 500, 1_000, 5_000, 10_000, 50_000, 100_000, 500_000, 1_000_000, 5_000_000, 30_000_000,
];

/// A distribution of durations.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Histogram {
    /// How many fell into each bucket, not cumulative. The last counts those above all bounds.
    pub counts: [u64; BUCKETS_US.len() + 1],
    /// Their sum.
    pub sum_us: u64,
}

impl Histogram {
    /// Counts one duration.
    pub fn record(&mut self, microseconds: u64) {
        self.counts[BUCKETS_US.partition_point(|bound| *bound < microseconds)] += 1;
        self.sum_us = self.sum_us.saturating_add(microseconds);
    }

    /// Adds another histogram to this one.
    pub fn merge(&mut self, other: &Histogram) {
        for (count, more) in self.counts.iter_mut().zip(other.counts) {
            *count += more;
        }
        self.sum_us = self.sum_us.saturating_add(other.sum_us);
    }
}

/// One pool: a row of `ha.status_router`. Database, role and node identify it.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct PoolRow {
    /// The database.
    pub database: String,
    /// The role.
    pub role_name: String,
    /// The member that its backends run on.
    pub node_name: String,
    /// `session` or `transaction`.
    pub pool_mode: String,
    /// Clients that do not wait for a backend.
    pub clients_active: u64,
    /// Clients that wait for a backend.
    pub clients_waiting: u64,
    /// Clients whose session state ties them to a backend.
    pub clients_pinned: u64,
    /// Backends that serve a client.
    pub backends_active: u64,
    /// Backends that are free.
    pub backends_idle: u64,
    /// How long the oldest waiting client has waited.
    pub max_wait_us: u64,
    /// Transactions so far.
    pub transactions: u64,
    /// Queries so far.
    pub queries: u64,
    /// Bytes from clients so far.
    pub bytes_received: u64,
    /// Bytes to clients so far.
    pub bytes_sent: u64,
}

/// One client: a row of `ha.status_router_clients`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ClientRow {
    /// Its number in the console.
    pub id: u64,
    /// Its IP address.
    pub client_addr: String,
    /// Its TCP port.
    pub client_port: u16,
    /// Its database.
    pub database: String,
    /// Its role.
    pub role_name: String,
    /// Its `application_name`.
    pub application_name: String,
    /// It came through the read port.
    pub read_only: bool,
    /// It uses TLS.
    pub ssl: bool,
    /// `login`, `idle`, `waiting`, `active` or `idle in transaction`.
    pub state: String,
    /// Why it is tied to its backend.
    pub pinned: Option<String>,
    /// The member that its backend runs on.
    pub node_name: Option<String>,
    /// The process id of its backend.
    pub backend_pid: Option<i32>,
    /// When it connected, in microseconds since 1970.
    pub connected_at_us: u64,
    /// For how many microseconds it has waited, or else has been in its transaction.
    pub busy_for_us: Option<u64>,
}

/// A pool whose clients wait for a backend, as its router reports it to the primary.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Stall {
    /// A random number, which tells the routers apart.
    pub router_id: u32,
    /// The router's member. None for a standalone router.
    pub member: Option<String>,
    /// The clients that wait. 0 ends the stall.
    pub waiting: u64,
    /// How long the first of them has waited.
    pub max_wait_us: u64,
    /// Those that hold a backend and then those that wait, each with the oldest first, as far as there is room.
    pub clients: Vec<ClientRow>,
}

impl Stall {
    /// The most bytes of one as JSON.
    pub const MAX_BYTES: usize = 8000;
    /// A router reports a pool after a client has waited for so many microseconds, and then again at this interval.
    pub const INTERVAL_US: u64 = 4_000_000;
}

/// The pools, and the figures of the router as a whole.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Statistics {
    /// The pools.
    pub pools: Vec<PoolRow>,
    /// Connected clients.
    pub clients: u64,
    /// Successful logins so far.
    pub logins: u64,
    /// Rejected logins so far.
    pub login_failures: u64,
    /// How long clients waited for a backend.
    pub wait_time: Histogram,
    /// How long queries took.
    pub query_time: Histogram,
    /// How long transactions took.
    pub transaction_time: Histogram,
}
