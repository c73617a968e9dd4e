//! The pools as the threads share them: what the clients of each have in common, and where transactions may go.

use std::collections::{BTreeMap, HashMap, VecDeque};
use std::net::{IpAddr, Ipv4Addr};
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64};
use std::sync::{Arc, Mutex, Weak};

use mio::Waker;
use pg_ha_router_api::config::Config;
use pg_ha_router_api::login::{LocalRoute, Secret};
use pg_ha_router_api::topology::{Member, Role, Topology};
use pg_ha_routing::authentication::Credentials;
use pg_ha_routing::pool::{Limits, PoolId, Pools, Routes};
use pg_ha_routing::session::{Parameters, Preferences};
use pg_ha_routing::subscribers::Subscribers;
use pg_ha_routing::verdicts::Stamp;
use pg_ha_routing::wire::SqlError;
use pg_ha_routing::{balance, discovery};

use super::backend::Backend;
use super::clear_password::ClearPassword;
use super::peer::Address;
use crate::host::lock;

/// The session parameters that are reported to a new client.
#[derive(Clone)]
pub(super) struct Greeting {
    pub(super) is_read_only: bool,
    pub(super) state: Arc<str>,
    pub(super) parameters: Parameters,
    pub(super) preferences: Preferences,
    pub(super) check: Option<ReusableCheck>,
    /// When the backend reported them.
    pub(super) at: u64,
}

/// The check of a login by a backend of the router's own server. It stands for equal logins while its stamp holds.
#[derive(Clone, Copy)]
pub(super) struct ReusableCheck {
    pub(super) stamp: Stamp,
    pub(super) digest: u64,
}

/// How a pool's backends log in. It comes from the pool's clients and is never written anywhere.
#[derive(Clone)]
pub(super) struct PoolLogin {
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

impl Default for PoolLogin {
    fn default() -> PoolLogin {
        PoolLogin {
            credentials: Credentials::default(),
            secret: Secret::default(),
            password: None,
            mismatches: BTreeMap::new(),
            local_route: LocalRoute::default(),
            own_address: Ipv4Addr::LOCALHOST.into(),
        }
    }
}

/// The part of a shared listener that its clients use.
pub(super) struct SharedListener {
    pub(super) subscribers: Mutex<Subscribers<Address>>,
    pub(super) waker: Waker,
}

impl SharedListener {
    /// A client calls [`SharedListener::wake`] after a change that needs a round.
    pub(super) fn with<R>(&self, work: impl FnOnce(&mut Subscribers<Address>) -> R) -> R {
        work(&mut lock(&self.subscribers))
    }

    pub(super) fn wake(&self) {
        // A write to an eventfd cannot fail.
        _ = self.waker.wake();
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
    /// The [`pool_limit`](pg_ha_router_api::login::LoginVerdict::pool_limit) of the last login.
    pub(super) pool_limit: AtomicU32,
    pub(super) access: Mutex<PoolLogin>,
    pub(super) greetings: Mutex<VecDeque<Greeting>>,
    /// The end of the latest commit of any of its clients.
    pub(super) last_commit: AtomicU64,
    /// How often the group was restored since this pool began.
    pub(super) restores: AtomicU32,
    /// The fingerprints of reads that a standby has refused, and until when each goes to the primary.
    pub(super) refused: Mutex<HashMap<u64, u64>>,
    /// Why the last attempt to open a backend failed, and when; empty after a success.
    pub(super) problem: Mutex<(String, u64)>,
    /// See [`Pools::is_at_limit`].
    pub(super) is_at_limit: AtomicBool,
    /// Its shared listener, while it has one.
    pub(super) listener: Mutex<Weak<SharedListener>>,
}

/// Everything under the one lock that each transaction takes, briefly, at its start and at its end.
#[derive(Default)]
pub(super) struct PoolState {
    pub(super) pools: Pools<Box<Backend>, Address>,
    pub(super) data: BTreeMap<PoolId, Arc<PoolData>>,
    /// The servers that wait for their transactions to end, with their requests.
    pub(super) drains: Vec<(u32, u64)>,
    /// Each database whose clients were moved, with the group that serves it and that group's `arrival_lsn`.
    arrivals: BTreeMap<Vec<u8>, (String, u64)>,
    /// The last primary of the router's own group, and its epoch.
    primary: Option<(u32, (u32, u64))>,
    /// The last [`Topology::system_identifier`].
    system_identifier: u64,
    /// The highest [`Topology::restored`]. None until the group is known.
    restored: Option<u32>,
}

impl PoolState {
    /// Applies the settings and the topology. Returns whether the routes have changed.
    pub(super) fn follow(&mut self, config: &Config, topology: &Topology, now: u64) -> bool {
        self.drains = topology
            .all_members()
            .filter_map(|member| Some((member.id, member.drain?)))
            .collect();
        self.follow_upgrade(topology);
        self.follow_restore(topology);
        self.follow_move(topology);
        self.follow_failover(topology);
        let routes = routes(topology);
        self.pools.limits = limits(config, topology);
        self.pools.shares = match config.max_backends {
            0 => pg_ha_routing::share::by_region(topology, config.available_connections() as usize),
            _ => Default::default(),
        };
        let is_rerouted = std::mem::replace(&mut self.pools.routes, routes) != self.pools.routes;
        if is_rerouted {
            self.pools.maintain(now);
        }
        is_rerouted
    }

    /// Epochs and WAL positions begin again after an upgrade in place, and every standby has the commits from before it.
    fn follow_upgrade(&mut self, topology: &Topology) {
        if self.system_identifier == topology.system_identifier {
            return;
        }
        self.system_identifier = topology.system_identifier;
        self.primary = None;
        self.restored = None;
        for pool in self.data.values() {
            pool.last_commit.store(0, Relaxed);
            lock(&pool.greetings).clear();
        }
    }

    /// Positions and sessions belong to the history that a restore of the group has abandoned.
    fn follow_restore(&mut self, topology: &Topology) {
        if topology.epoch == (0, 0) || Some(topology.restored) <= self.restored {
            return;
        }
        if self.restored.replace(topology.restored).is_none() {
            return;
        }
        for pool in self.data.values() {
            pool.restores.fetch_add(1, Relaxed);
            pool.last_commit.store(0, Relaxed);
            lock(&pool.greetings).clear();
        }
    }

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
        let pooled = self.data.values().map(|pool| &pool.database);
        let pooled = pooled.filter(|database| topology.moved_to(database).is_some());
        for database in topology
            .moved
            .iter()
            .flat_map(|moved| moved.databases())
            .chain(pooled)
        {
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

fn routes(topology: &Topology) -> Routes {
    let ids = |wanted: fn(&Member) -> bool| {
        let members = topology.members.iter().filter(|member| wanted(member));
        members.map(|member| member.id).collect()
    };
    let moved = topology.moved.as_ref();
    Routes {
        primary: topology.primary,
        standbys: ids(|member| balance::takes_reads(member) || balance::takes_own_reads(member)),
        draining: ids(|member| member.drain.is_some()),
        moved: moved.map(|moved| {
            let databases = moved.databases().filter(|_| !moved.has_all);
            (databases.cloned().collect(), Box::new(routes(&moved.to)))
        }),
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
        // Nothing knows how many routers there are that are no members.
        routers: if topology.local == discovery::OWN_ID {
            usize::MAX
        } else {
            routers
        },
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reads_do_not_wait_for_a_position_of_the_old_version() {
        let (mut state, pool) = (PoolState::default(), Arc::new(PoolData::default()));
        state.data.insert(1, Arc::clone(&pool));
        for (system_identifier, wanted) in [(15, 0), (15, 900), (17, 0)] {
            pool.last_commit.store(900, Relaxed);
            state.follow_upgrade(&Topology {
                system_identifier,
                ..Topology::default()
            });
            assert_eq!(pool.last_commit.load(Relaxed), wanted);
        }
    }

    #[test]
    fn only_another_primary_of_a_later_epoch_lowers_the_last_commit() {
        let (mut state, pool) = (PoolState::default(), Arc::new(PoolData::default()));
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
