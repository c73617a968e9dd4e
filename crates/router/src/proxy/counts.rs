//! Counts: what an event loop knows about its clients.

use std::collections::BTreeMap;
use std::time::Duration;

use pg_ha_router_api::statistics::{ClientRow, Histogram};
use pg_ha_routing::console::ServerSummary;
use pg_ha_routing::pool::PoolId;

#[derive(Clone, Default)]
pub(super) struct Timings {
    pub(super) wait: Histogram,
    pub(super) query: Histogram,
    pub(super) transaction: Histogram,
}

/// The clients of one pool that last used one server.
#[derive(Default)]
pub(super) struct Tally {
    pub(super) clients: u64,
    pub(super) waiting: u64,
    pub(super) pinned: u64,
    pub(super) max_wait: u64,
}

/// What a stop would interrupt.
#[derive(Clone, Copy, Default)]
pub(crate) struct Activity {
    /// The clients that have logged in.
    pub(crate) clients: usize,
    /// The age of the oldest transaction that is open or waits to begin.
    pub(crate) oldest_transaction: Option<Duration>,
    /// The age of the youngest connection; zero during a login.
    pub(crate) youngest_connection: Option<Duration>,
}

impl Activity {
    pub(super) fn add(&mut self, other: Activity) {
        self.clients += other.clients;
        self.oldest_transaction = self.oldest_transaction.max(other.oldest_transaction);
        self.youngest_connection = self
            .youngest_connection
            .into_iter()
            .chain(other.youngest_connection)
            .min();
    }
}

/// The clients of one event loop, or of all.
#[derive(Default)]
pub(super) struct ClientCounts {
    pub(super) timings: Timings,
    pub(super) activity: Activity,
    pub(super) tallies: BTreeMap<(PoolId, u32), Tally>,
    pub(super) clients: Vec<ClientRow>,
    pub(super) servers: Vec<ServerSummary>,
}
