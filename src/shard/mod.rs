//! Sharding: Citus's nodes as failover groups. See docs/internals/sharding.md.

pub(crate) mod catalog;
pub(crate) mod citus;
pub(crate) mod commands;
pub(crate) mod logins;
mod peers;
pub(crate) mod prerequisites;
pub(crate) mod rebalance;
pub(crate) mod request;
pub(crate) mod restore_points;
mod rows;
pub(crate) mod session;
pub(crate) mod settings;
pub(crate) mod status;
pub(crate) mod tasks;
pub(crate) mod worker;

use crate::group::sharded;
use crate::pg::peer_sockets;
use crate::shmem;

/// Called once, in `_PG_init`.
pub(crate) fn register() {
    if sharded::has_citus() {
        peer_sockets::register(|| shmem::shard::state().map(|state| &state.stale_addresses));
    }
}
