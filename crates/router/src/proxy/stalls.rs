//! Tells the primary about the pools whose clients wait for a backend, so that the group's owner can see who holds them.
//!
//! A standalone router has no login of its own. So each report goes through a short session of the pool's role.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::thread::sleep;
use std::time::Duration;

use pg_ha_router_api::directive::{Directive, TEXT_BETWEEN};
use pg_ha_router_api::statistics::{ClientRow, Stall};
use pg_ha_routing::pool::{Access, PoolId};
use pg_ha_routing::wire;

use super::backend::Purpose;
use super::peer::lossy;
use super::pool::{PoolData, PoolState};
use super::shared::Shared;
use super::{dial, opener, statistics};
use crate::host::lock;

/// The pools in which a client has waited for long. Those that an owner has paused must get no session.
pub(super) fn stalled(state: &PoolState, now: u64) -> impl Iterator<Item = (PoolId, &Arc<PoolData>)> {
    let subpools = state.pools.subpools().iter();
    subpools.filter_map(move |(key, subpool)| {
        let (_, since) = subpool.waiting.front()?;
        let is_stalled = now.saturating_sub(*since) >= Stall::INTERVAL_US && subpool.held > 0;
        let pool = state.data.get(&key.pool)?;
        (is_stalled && state.drains.is_empty() && !state.pools.is_paused(key.pool))
            .then_some((key.pool, pool))
    })
}

/// Reports until no pool is stalled, and the end of each stall too.
pub(super) fn report(shared: &Shared) {
    let router_id = u32::from_ne_bytes(dial::random().unwrap_or_default());
    let mut reported = BTreeMap::new();
    loop {
        let pools: BTreeMap<_, _> = shared.with_state(|state| {
            let stalled = stalled(state, shared.now());
            reported.retain(|id, _| !state.pools.is_paused(*id));
            stalled.map(|(id, pool)| (id, Arc::clone(pool))).collect()
        });
        reported.extend(pools.clone());
        let clients = statistics::snapshot(shared).clients;
        for (id, pool) in &reported {
            let stall = describe(pool, if pools.contains_key(id) { &clients } else { &[] });
            send(shared, pool, Stall { router_id, ..stall });
        }
        if pools.is_empty() {
            return;
        }
        reported = pools;
        sleep(Duration::from_micros(Stall::INTERVAL_US));
    }
}

fn describe(pool: &PoolData, clients: &[ClientRow]) -> Stall {
    let (database, role) = (lossy(&pool.database), lossy(&pool.user));
    let waits = |client: &ClientRow| client.state == "waiting";
    let own = clients
        .iter()
        .filter(|client| client.database == database && client.role_name == role);
    let mut clients = Vec::from_iter(
        own.filter(|client| waits(client) || client.backend_pid.is_some())
            .cloned(),
    );
    clients.sort_by_key(|client| (waits(client), Reverse(client.busy_for_us)));
    let waiting = || clients.iter().filter(|client| waits(client));
    Stall {
        waiting: waiting().count() as u64,
        max_wait_us: waiting().find_map(|client| client.busy_for_us).unwrap_or(0),
        clients,
        ..Stall::default()
    }
}

/// A report that fails is repeated, or expires.
fn send(shared: &Shared, pool: &PoolData, mut stall: Stall) {
    let topology = shared.host.topology();
    let Some(primary) = topology.primary.and_then(|id| topology.member(id)) else {
        return;
    };
    let purpose = if lock(&pool.access).credentials.is_standalone() {
        Purpose::Check
    } else {
        stall.member = topology.member(topology.local).map(|member| member.name.clone());
        Purpose::Clients(Access::Primary)
    };
    stall.clients.truncate(Stall::MAX_BYTES / 200);
    let json = |stall: &Stall| serde_json::to_vec(stall).unwrap_or_default();
    while json(&stall).len() > Stall::MAX_BYTES && stall.clients.pop().is_some() {}
    let mut out = Vec::new();
    Directive::Stall(json(&stall)).put(TEXT_BETWEEN, &mut out);
    wire::put(&mut out, b'S', &[]);
    if let Ok(mut backend) = opener::try_ways(shared, purpose, pool, primary, primary.id == topology.local) {
        _ = backend
            .detach(shared.registries())
            .map(|()| backend.connection.send(&out).is_ok());
        backend.close();
    }
}
