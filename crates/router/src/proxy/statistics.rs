//! The proxy's statistics: the pools' counts, put together with what each event loop knows about its clients.

use std::collections::BTreeMap;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::mpsc;
use std::time::Duration;

use pg_ha_router_api::config::PoolMode;
use pg_ha_router_api::statistics::{PoolRow, Statistics};
use pg_ha_routing::console::{PoolSummary, ServerSummary, Snapshot};
use pg_ha_routing::pool::PoolId;

use super::counts::{Activity, ClientCounts};
use super::mail::Mail;
use super::peer::lossy;
use super::pool::PoolState;
use super::shared::Shared;

/// How long an event loop may take to answer.
const TIMEOUT: Duration = Duration::from_secs(2);

fn counts(shared: &Shared, with_rows: bool) -> ClientCounts {
    let (sender, receiver) = mpsc::channel();
    shared.broadcast(|| Mail::ClientCounts(with_rows, sender.clone()));
    drop(sender);
    let mut all = ClientCounts::default();
    while let Ok(part) = receiver.recv_timeout(TIMEOUT) {
        all.timings.wait.merge(&part.timings.wait);
        all.timings.query.merge(&part.timings.query);
        all.timings.transaction.merge(&part.timings.transaction);
        all.activity.add(part.activity);
        all.clients.extend(part.clients);
        all.servers.extend(part.servers);
        for (key, tally) in part.tallies {
            let sum = all.tallies.entry(key).or_default();
            (sum.clients, sum.waiting) = (sum.clients + tally.clients, sum.waiting + tally.waiting);
            (sum.pinned, sum.max_wait) = (sum.pinned + tally.pinned, sum.max_wait.max(tally.max_wait));
        }
    }
    all
}

pub(super) fn activity(shared: &Shared) -> Activity {
    // Read first, so that a login which ends meanwhile is counted at least once.
    let logins = shared.logging_in.load(Relaxed);
    let mut activity = counts(shared, false).activity;
    if logins > 0 {
        activity.youngest_connection = Some(Duration::ZERO);
    }
    activity
}

/// The pools' figures, added up by the key that `group` makes of a pool and a node.
fn summarize<K: Ord>(
    state: &PoolState,
    counts: &ClientCounts,
    now: u64,
    group: impl Fn(PoolId, u32) -> K,
) -> BTreeMap<K, PoolSummary> {
    let mut summaries = BTreeMap::new();
    let mut add = |id: PoolId, node: u32, change: &dyn Fn(&mut PoolSummary)| {
        if let Some(pool) = state.data.get(&id) {
            change(summaries.entry(group(id, node)).or_insert_with(|| PoolSummary {
                database: lossy(&pool.database),
                user: lossy(&pool.user),
                is_paused: state.pools.is_paused(id),
                age: now.saturating_sub(pool.created_at) / 1_000_000,
                ..PoolSummary::default()
            }));
        }
    };
    for (key, subpool) in state.pools.subpools() {
        add(key.pool, key.node, &|sum| {
            sum.held += subpool.held as u64;
            sum.idle += subpool.idle.len() as u64;
            sum.opening += subpool.opening as u64;
            sum.usage.add(subpool.usage);
        });
    }
    for (&(pool, node), tally) in &counts.tallies {
        add(pool, node, &|sum| {
            (sum.clients, sum.waiting) = (sum.clients + tally.clients, sum.waiting + tally.waiting);
            sum.max_wait = sum.max_wait.max(tally.max_wait);
        });
    }
    summaries
}

pub(super) fn statistics(shared: &Shared) -> Statistics {
    let (counts, topology) = (counts(shared, false), shared.host.topology());
    let mode = if shared.host.config().mode == PoolMode::Session {
        "session"
    } else {
        "transaction"
    };
    let summaries =
        shared.with_state(|state| summarize(state, &counts, shared.now(), |pool, node| (pool, node)));
    let pools = summaries.into_iter().filter_map(|(key, sum)| {
        Some(PoolRow {
            node_name: topology.member(key.1)?.name.clone(),
            database: sum.database,
            role_name: sum.user,
            pool_mode: mode.to_owned(),
            clients_active: sum.clients - sum.waiting,
            clients_waiting: sum.waiting,
            clients_pinned: counts.tallies.get(&key).map_or(0, |tally| tally.pinned),
            backends_active: sum.held,
            backends_idle: sum.idle,
            max_wait_us: sum.max_wait,
            transactions: sum.usage.transactions,
            queries: sum.usage.queries,
            bytes_received: sum.usage.received,
            bytes_sent: sum.usage.sent,
        })
    });
    Statistics {
        pools: pools.collect(),
        clients: counts.tallies.values().map(|tally| tally.clients).sum(),
        logins: shared.logins.load(Relaxed),
        login_failures: shared.login_failures.load(Relaxed),
        wait_time: counts.timings.wait,
        query_time: counts.timings.query,
        transaction_time: counts.timings.transaction,
    }
}

/// Every pool, client and backend.
pub(super) fn snapshot(shared: &Shared) -> Snapshot {
    let (mut counts, topology) = (counts(shared, true), shared.host.topology());
    shared.with_state(|state| {
        let pools = summarize(state, &counts, shared.now(), |pool, _| pool)
            .into_values()
            .collect();
        for (key, subpool) in state.pools.subpools() {
            let Some((pool, member)) = state.data.get(&key.pool).zip(topology.member(key.node)) else {
                continue;
            };
            counts
                .servers
                .extend(subpool.idle.iter().map(|(backend, _)| ServerSummary {
                    database: lossy(&pool.database),
                    user: lossy(&pool.user),
                    is_active: false,
                    node_name: member.name.clone(),
                    pid: backend.target.pid.into(),
                }));
        }
        Snapshot {
            pools,
            clients: counts.clients,
            servers: counts.servers,
        }
    })
}
