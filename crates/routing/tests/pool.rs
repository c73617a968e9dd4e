//! Seeded histories of the pools: the limits always hold, and every client is served.

use std::collections::BTreeSet;
use std::time::Duration;

use pg_ha_routing::pool::{Access, Action, ConnectionLimits, Hold, Limits, Pooled, Pools, SubpoolKey, Usage};
use pg_ha_routing::time::micros;

#[derive(Debug, PartialEq)]
struct Backend;

impl Pooled for Backend {
    fn opened_at(&self) -> u64 {
        0
    }

    fn pool_limit(&self) -> usize {
        0
    }
}

fn pools(pool_size: usize, per_server: usize) -> Pools<Backend, usize> {
    let mut pools = Pools::default();
    pools.limits = Limits {
        pool_size,
        per_server,
        idle_timeout: 0,
        routers: 1,
    };
    pools.routes.primary = Some(1);
    pools
}

fn join(pools: &mut Pools<Backend, usize>, user: usize) -> SubpoolKey {
    SubpoolKey {
        pool: pools.join(&user.to_be_bytes(), b"d"),
        node: 1,
        access: Access::Primary,
    }
}

#[test]
fn busy_pools_share_a_full_server() {
    for seed in 0..12 {
        let mut random = fastrand::Rng::with_seed(seed);
        let (mut pools, users) = (pools(8, 20), [3, 30, 100][seed as usize % 3]);
        let subpools: Vec<SubpoolKey> = (0..200).map(|client| join(&mut pools, client % users)).collect();
        let (mut holders, mut opening, mut served) = (Vec::new(), Vec::new(), BTreeSet::new());
        for (client, subpool) in subpools.iter().enumerate() {
            pools.wait(*subpool, client, 0);
        }
        for now in 1..3000 {
            for action in std::mem::take(&mut pools.actions) {
                match action {
                    Action::Grant(client, subpool, _) => {
                        assert_eq!(subpool, subpools[client], "seed {seed}");
                        holders.push(client);
                    }
                    Action::Open(subpool, _) => opening.push(subpool),
                    other => panic!("seed {seed}: {other:?}"),
                }
            }
            let idle: usize = pools.subpools().values().map(|subpool| subpool.idle.len()).sum();
            assert!(
                (1..=20).contains(&(holders.len() + opening.len() + idle)),
                "seed {seed}"
            );
            assert!(
                pools
                    .subpools()
                    .values()
                    .all(|subpool| subpool.held + subpool.opening + subpool.idle.len() <= 8),
                "seed {seed}"
            );
            let index = random.usize(..holders.len() + opening.len());
            if let Some(index) = index.checked_sub(holders.len()) {
                pools.opened(opening.swap_remove(index), Backend, now);
                continue;
            }
            // Each client asks again at once, so no backend is ever free for long.
            let client = holders.swap_remove(index);
            served.insert(client);
            pools.release(
                subpools[client],
                Hold::default(),
                (random.u8(..) > 5).then_some(Backend),
                Usage::default(),
                now,
            );
            match pools.take(subpools[client], |_| 0) {
                Some(_) => holders.push(client),
                None => pools.wait(subpools[client], client, now),
            }
        }
        assert_eq!(served.len(), 200, "seed {seed}");
    }
}

#[test]
fn a_drain_waits_for_transactions_but_not_for_retained_clients() {
    let mut pools = pools(1, 4);
    let (subpool, pinned) = (
        join(&mut pools, 0),
        Hold {
            is_retained: true,
            is_pinned: true,
        },
    );
    // A pinned backend makes room for another in its pool, until three quarters of the server's are pinned.
    for client in 0..4 {
        pools.wait(subpool, client, 0);
        pools.opened(subpool, Backend, 0);
        assert_eq!(
            std::mem::take(&mut pools.actions),
            [
                Action::Open(subpool, None),
                Action::Grant(client, subpool, Backend)
            ]
        );
        assert_eq!(
            pools.change(subpool, Hold::default(), pinned, Usage::default(), 0),
            client < 3
        );
    }
    pools.routes.draining = vec![1];
    pools.wait(subpool, 4, 0);
    assert!(!pools.is_drained(|_| true) && !pools.may_begin(subpool, true));
    pools.release(subpool, Hold::default(), Some(Backend), Usage::default(), 0);
    assert!(pools.is_drained(|_| true));
    assert_eq!(std::mem::take(&mut pools.actions), [Action::Close(Backend)]);
    pools.routes.draining.clear();
    pools.maintain(0);
    assert_eq!(pools.actions, [Action::Open(subpool, None)]);
}

#[test]
fn only_unused_pools_without_backends_are_forgotten() {
    let mut pools = pools(1, 4);
    let [used, unused, opening] = [0, 1, 2].map(|user| join(&mut pools, user));
    for subpool in [used, unused, opening] {
        pools.stop_waiting(SubpoolKey { node: 2, ..subpool }, &0);
    }
    pools.wait(opening, 0, 0);
    pools.leave(unused.pool, 0);
    pools.leave(opening.pool, 0);
    pools.maintain(micros(Duration::from_secs(600)));
    let left: Vec<_> = pools.subpools().keys().map(|key| key.pool).collect();
    assert_eq!(left, [used.pool, opening.pool, opening.pool]);
    assert!(pools.actions.contains(&Action::Forget(unused.pool)) && pools.pools().len() == 2);
}

#[test]
fn a_shared_listener_takes_no_connection_that_a_client_may_need() {
    // The last two: the pool's size leaves room for it; too few backends may be pinned.
    for (limit, clients, pool_size, per_server, wanted) in [
        (2, 1, 20, 30, false),
        (2, 2, 20, 30, true),
        (10, 9, 20, 30, false),
        (10, 10, 20, 30, true),
        (10, 10, 5, 30, false),
        (10, 10, 20, 12, false),
    ] {
        for (role, database) in [(Some(limit), None), (None, Some(limit))] {
            let mut pools = pools(pool_size, per_server);
            let id = (0..clients).map(|_| join(&mut pools, 1).pool).max().unwrap();
            pools.set_connection_limits(id, ConnectionLimits { role, database });
            assert_eq!(pools.is_at_limit(id, false), wanted, "{clients} of {limit}");
        }
    }
}

const SECOND: u64 = 1_000_000;

/// A pool with one client, and a backend that has been free from the start.
fn with_free_backend(pools: &mut Pools<Backend, usize>) -> SubpoolKey {
    let key = join(pools, 0);
    pools.wait(key, 0, 0);
    pools.opened(key, Backend, 0);
    pools.release(key, Hold::default(), Some(Backend), Usage::default(), 0);
    pools.actions.clear();
    key
}

#[test]
fn a_free_backend_is_closed_only_while_its_own_server_is_crowded() {
    let mut pools = pools(10, 100);
    with_free_backend(&mut pools);
    pools.note_crowded(1, SECOND);
    pools.note_crowded(2, 9 * SECOND);
    for now in [SECOND / 4, 2 * SECOND] {
        pools.maintain(now);
        assert_eq!(pools.actions, []);
    }
    pools.note_crowded(1, 9 * SECOND);
    pools.maintain(2 * SECOND);
    assert_eq!(pools.actions, [Action::Close(Backend)]);
}

#[test]
fn a_loan_does_not_keep_a_backend_from_its_timeout_or_from_a_client() {
    let mut pools = pools(1, 100);
    pools.limits.idle_timeout = 2 * SECOND;
    let key = with_free_backend(&mut pools);
    assert!(pools.lend(1, SECOND / 4).is_none() && pools.lend(2, SECOND).is_none());
    let (backend, loan) = pools.lend(1, SECOND).unwrap();
    assert!(pools.is_drained(|_| true));
    pools.end_loan(loan, Some(backend), SECOND);
    assert_eq!(pools.subpools()[&key].idle, [(Backend, 0)]);

    let (backend, loan) = pools.lend(1, SECOND).unwrap();
    pools.wait(key, 7, SECOND);
    pools.end_loan(loan, Some(backend), SECOND);
    assert_eq!(pools.actions, [Action::Grant(7, key, Backend)]);
}

#[test]
fn a_free_backend_leaves_a_connection_limit_that_other_routers_could_fill() {
    for (routers, role, is_closed) in [
        (1, Some(1), false),
        (3, Some(20), true),
        (3, Some(21), false),
        (usize::MAX, Some(1000), true),
        (usize::MAX, None, false),
    ] {
        let mut pools = pools(10, 100);
        pools.limits.routers = routers;
        let key = with_free_backend(&mut pools);
        pools.set_connection_limits(key.pool, ConnectionLimits { role, database: None });
        pools.maintain(3 * SECOND);
        assert_eq!(
            !pools.actions.is_empty(),
            is_closed,
            "{routers} routers, {role:?}"
        );
    }
}

/// A backend that has started with this `ha.router_pool_limit`.
#[derive(Debug, PartialEq)]
struct Limited(usize);

impl Pooled for Limited {
    fn opened_at(&self) -> u64 {
        0
    }

    fn pool_limit(&self) -> usize {
        self.0
    }
}

#[test]
fn a_full_subpool_reads_its_limit_again_once_for_each_doubt() {
    let mut pools = Pools::<Limited, usize>::default();
    pools.limits = Limits {
        pool_size: 10,
        per_server: 100,
        ..Limits::default()
    };
    pools.routes.primary = Some(1);
    let key = SubpoolKey {
        pool: pools.join(b"u", b"d"),
        node: 1,
        access: Access::Primary,
    };
    pools.wait(key, 0, 0);
    pools.opened(key, Limited(1), 0);
    pools.actions.clear();
    pools.wait(key, 1, 0);
    pools.maintain(5 * SECOND);
    assert!(pools.actions.is_empty() && pools.is_full(key) && !pools.has_room(key, 5 * SECOND));

    pools.doubt_limit(key.pool);
    pools.maintain(5 * SECOND);
    pools.opened(key, Limited(1), 5 * SECOND);
    pools.maintain(9 * SECOND);
    assert_eq!(
        std::mem::take(&mut pools.actions),
        [Action::Open(key, None), Action::Close(Limited(1))]
    );

    pools.doubt_limit(key.pool);
    pools.maintain(9 * SECOND);
    pools.opened(key, Limited(5), 9 * SECOND);
    assert_eq!(
        pools.actions,
        [Action::Open(key, None), Action::Grant(1, key, Limited(5))]
    );
    assert!(!pools.is_full(key) && pools.has_room(key, 9 * SECOND));
}

#[test]
fn only_the_youngest_unused_pools_are_kept() {
    let mut pools = pools(10, 100);
    let resident = join(&mut pools, 0).pool;
    for user in 1..=1000 {
        let pool = join(&mut pools, user).pool;
        pools.leave(pool, user as u64);
    }
    pools.maintain(SECOND);
    assert_eq!(pools.pools().len(), 1001);
    pools.maintain(5 * SECOND);
    let kept: Vec<u64> = pools.pools().keys().copied().collect();
    assert_eq!(kept, [resident].into_iter().chain(746..=1001).collect::<Vec<_>>());
}
