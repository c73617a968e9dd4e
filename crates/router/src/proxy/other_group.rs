//! Logins to the group that clients are moved to: the trial before a move, and the check of each new client after it.
//!
//! That group's roles can differ from those of the router's own server, and do not reach it at all once it has parted. A
//! pooled backend proves nothing about a new client, so each client's own credentials are tried there.

use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use pg_ha_router_api::topology::Member;
use pg_ha_routing::authentication::Credentials;
use pg_ha_routing::pool::Access;
use pg_ha_routing::startup::Startup;
use pg_ha_routing::wire::SqlError;

use super::authority::Authority;
use super::backend::{Backend, Purpose};
use super::mail::ClientEvent;
use super::opener;
use super::peer::{Address, lossy};
use super::pool::{PoolData, PoolLogin};
use super::shared::Shared;
use crate::host::lock;

/// Each check takes one of the server's connections.
const MAX_CHECKS: usize = 8;
static CHECKS: AtomicUsize = AtomicUsize::new(0);
/// A trial begins no login after this time, so that its caller still gets the answer.
const TRIAL_TIME: Duration = Duration::from_secs(3);

fn log_in(
    shared: &Shared,
    authority: &dyn Authority,
    pool: &PoolData,
    member: &Member,
) -> Result<(), SqlError> {
    opener::try_open(
        shared,
        authority,
        Purpose::Clients(Access::Standby),
        pool,
        member,
        false,
    )
    .map(Backend::close)
}

/// A pool for one login, whose outcome no other login sees.
fn alone(user: &[u8], database: &[u8], credentials: Credentials) -> PoolData {
    PoolData {
        user: user.to_vec(),
        database: database.to_vec(),
        access: Mutex::new(PoolLogin {
            credentials,
            ..PoolLogin::default()
        }),
        ..PoolData::default()
    }
}

/// Starts the check of a client, whose result goes to it. False means that too many are under way.
pub(super) fn start_check(
    shared: &Arc<Shared>,
    authority: Arc<dyn Authority>,
    member: &Member,
    startup: &Startup,
    credentials: &Credentials,
    client: Address,
) -> bool {
    let add = |count: usize| (count < MAX_CHECKS).then_some(count + 1);
    if CHECKS.try_update(Relaxed, Relaxed, add).is_err() {
        return false;
    }
    let alone = alone(&startup.user, &startup.database, credentials.clone());
    let member = member.clone();
    shared.spawn(move |shared| {
        let result = log_in(shared, &*authority, &alone, &member).map_err(|mut error| {
            if error.code == "28P01" {
                let user = lossy(&alone.user);
                return SqlError::new(
                    "28P01",
                    format!("password authentication failed for user \"{user}\""),
                )
                .detail(format!(
                    "Node \"{}\", which serves this router's clients, has another password.",
                    member.name
                ))
                .hint("Connect to a router of that node's group.");
            }
            error.message = format!(
                "router could not connect to node \"{}\": {}",
                member.name, error.message
            );
            error
        });
        CHECKS.fetch_sub(1, Relaxed);
        shared.send(client, ClientEvent::Checked(result));
    });
    true
}

/// Logs in as each role that has clients in the database. Returns a line for each failure.
pub(super) fn try_logins(
    shared: &Shared,
    authority: &dyn Authority,
    database: &[u8],
    member: &Member,
) -> Vec<String> {
    let pools: Vec<Arc<PoolData>> = shared.with_state(|state| {
        let pools = state.pools.pools().iter();
        let used = pools.filter(|(_, pool)| pool.clients > 0 && pool.database == database);
        used.filter_map(|(id, _)| state.data.get(id).cloned()).collect()
    });
    let began = Instant::now();
    let in_time = pools.iter().take_while(|_| began.elapsed() < TRIAL_TIME);
    in_time
        .filter_map(|pool| {
            let credentials = lock(&pool.access).credentials.clone();
            let error = log_in(
                shared,
                authority,
                &alone(&pool.user, database, credentials),
                member,
            )
            .err()?;
            Some(format!("role \"{}\": {}", lossy(&pool.user), error.message))
        })
        .collect()
}
