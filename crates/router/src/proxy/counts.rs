//! Counts: what an event loop knows about its clients.

use std::collections::BTreeMap;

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

/// The clients of one event loop, or of all.
#[derive(Default)]
pub(super) struct ClientCounts {
    pub(super) timings: Timings,
    pub(super) tallies: BTreeMap<(PoolId, u32), Tally>,
    pub(super) clients: Vec<ClientRow>,
    pub(super) servers: Vec<ServerSummary>,
}
