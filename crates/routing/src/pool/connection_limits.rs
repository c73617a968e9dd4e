//! The `CONNECTION LIMIT` of a role or a database. It has room for each client, so no backend may take a client's place.

use super::{Access, Pool, PoolId, Pooled, Pools, Subpool, SubpoolKey};

/// The limits that a pool's last login has found.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct ConnectionLimits {
    /// The limit of its role.
    pub role: Option<u32>,
    /// The limit of its database.
    pub database: Option<u32>,
}

impl ConnectionLimits {
    /// Whether there is one.
    pub fn any(self) -> bool {
        self.role.or(self.database).is_some()
    }
}

impl Pool {
    /// The backends of a subpool that its clients could not all use, if other clients may need their places.
    pub(super) fn surplus<B, W>(&self, subpool: &Subpool<B, W>) -> usize {
        if self.connection_limits.any() {
            subpool.total().saturating_sub(subpool.listeners + self.clients)
        } else {
            0
        }
    }
}

impl<B: Pooled, W: PartialEq> Pools<B, W> {
    /// Takes the limits from a login.
    pub fn set_connection_limits(&mut self, id: PoolId, limits: ConnectionLimits) {
        if let Some(pool) = self.pools.get_mut(&id) {
            pool.connection_limits = limits;
        }
    }

    /// Whether a pool's clients should listen on their own backends, because a shared listener would take a connection
    /// that a client may need. After `was_at_limit`, a connection must also be free for it.
    pub fn is_at_limit(&self, id: PoolId, was_at_limit: bool) -> bool {
        let Some(own) = self.pools.get(&id).filter(|pool| pool.connection_limits.any()) else {
            return false;
        };
        let Some(node) = self.routes.primary else {
            return was_at_limit;
        };
        let unused = Subpool::default();
        let demand = |(&pool, Pool { clients, .. }): (&PoolId, &Pool)| {
            let key = SubpoolKey {
                pool,
                node,
                access: Access::Primary,
            };
            let subpool = self.subpools.get(&key).unwrap_or(&unused);
            let wanted = (*clients).min(subpool.max_size(self.limits) + subpool.pinned - subpool.listeners);
            let open = if was_at_limit {
                subpool.total() - subpool.listeners
            } else {
                0
            };
            wanted.max(open) + if pool == id { 1 } else { subpool.listeners }
        };
        let exceeds = |limit: Option<u32>, counts: &dyn Fn(&Pool) -> bool| {
            let pools = self.pools.iter().filter(|(_, pool)| counts(pool));
            limit.is_some_and(|limit| pools.map(demand).sum::<usize>() > limit as usize)
        };
        let ConnectionLimits { role, database } = own.connection_limits;
        // A client that cannot be pinned is disconnected, which is worse than a wait.
        let others = self.on_server(node).filter(|(key, _)| key.pool != id);
        others.map(|(_, subpool)| subpool.pinned).sum::<usize>() + own.clients < self.max_pinned(node)
            && (exceeds(role, &|pool| pool.user == own.user)
                || exceeds(database, &|pool| pool.database == own.database))
    }
}
