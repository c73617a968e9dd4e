//! The queue: which server a request goes to, and how a client waits for a backend there.

use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use pg_ha_routing::balance::{self, Demand};
use pg_ha_routing::client::{Event, Stage, Wait};
use pg_ha_routing::login;
use pg_ha_routing::pool::{Access, Hold, SubpoolKey, Usage};
use pg_ha_routing::session::ReadRequest;
use pg_ha_routing::time::micros;
use pg_ha_routing::wire::SqlError;

use super::connected::{Client, End};
use super::hold;
use crate::host::lock;
use crate::proxy::backend::Backend;
use crate::proxy::context::{Avoided, Context};

/// How long a pool's reads keep away from a standby that was behind or could not be reached.
const AVOID_FOR: Duration = Duration::from_secs(1);

/// The position that its reads must see.
pub(super) fn required_position(client: &Client) -> u64 {
    if client.session.preferences.read_your_writes {
        client.pool.last_commit.load(Relaxed)
    } else {
        0
    }
}

/// The request, if it is a read that may be tried on a standby.
fn split_read(client: &Client, request: &[u8], now: u64) -> Option<ReadRequest> {
    let may_split = client.session.preferences.split_reads
        && client.session.is_checked()
        && !client.session.listening.listens()
        && !(client.is_session_mode || client.needs_primary || client.peer.is_read_only);
    let read = may_split.then(|| client.session.read_request(request))??;
    let until = lock(&client.pool.refused).get(&read.fingerprint).copied();
    until.is_none_or(|until| now >= until).then_some(read)
}

/// The subpool for a request. None if there is no primary.
pub(super) fn choose_subpool(client: &Client, request: &[u8], context: &mut Context) -> Option<SubpoolKey> {
    let (pool, is_split) = (client.pool.id, split_read(client, request, context.now).is_some());
    let topology = context.topology.serving(&client.pool.database);
    if (client.peer.is_read_only || is_split) && !topology.is_cut_off {
        let demand = Demand {
            max_lag: context.config.max_lag_bytes,
            position: required_position(client),
            is_split,
        };
        context.reads += 1;
        let standby = balance::choose(topology, demand, context.reads, |member| {
            let mut avoided = context.avoided.iter();
            !avoided.any(|avoided| {
                (avoided.pool, avoided.node) == (pool, member.id) && member.replay_lsn < avoided.position
            })
        });
        if let Some(standby) = standby {
            return Some(SubpoolKey {
                pool,
                node: standby.id,
                access: if is_split {
                    Access::Guarded
                } else {
                    Access::Standby
                },
            });
        }
    }
    Some(SubpoolKey {
        pool,
        node: topology.primary?,
        access: Access::Primary,
    })
}

pub(super) fn avoid(subpool: SubpoolKey, position: u64, context: &mut Context) {
    context
        .avoided
        .retain(|avoided| (avoided.pool, avoided.node) != (subpool.pool, subpool.node));
    context.avoided.push(Avoided {
        pool: subpool.pool,
        node: subpool.node,
        position,
        until: context.now + micros(AVOID_FOR),
    });
}

/// Takes a free backend, or else with `queues` joins the subpool's queue. Returns whether it has one.
pub(super) fn request_backend(
    client: &mut Client,
    subpool: SubpoolKey,
    queues: bool,
    context: &mut Context,
) -> bool {
    let (thread, address, now) = (Some(context.index), client.peer.address, context.now);
    // A backend of another event loop costs two system calls, and another client's session a statement.
    let score = |backend: &Backend| {
        client
            .session
            .affinity(&backend.link)
            .saturating_sub(u8::from(backend.thread != thread))
    };
    let backend = context.with_state(|state| {
        let backend = state.pools.take(subpool, |backend| score(backend));
        if backend.is_none() && queues {
            state.pools.wait(subpool, address, now);
        }
        backend
    });
    match backend {
        Some(backend) => hold::take_backend(client, subpool, backend, context),
        None if queues => begin_waiting(client, Some(subpool), context),
        None => {}
    }
    client.state.checkout().is_some()
}

pub(super) fn begin_waiting(client: &mut Client, subpool: Option<SubpoolKey>, context: &Context) {
    client.node = subpool.map_or(client.node, |subpool| subpool.node);
    client.state.step(Event::Wait(subpool, context.now));
}

/// Leaves its queue. A backend that is already on its way goes back when it arrives.
fn leave_queue(client: &mut Client, context: &mut Context) {
    let address = client.peer.address;
    if let Some(subpool) = client.state.queue() {
        context.with_state(|state| state.pools.stop_waiting(subpool, &address));
    }
    client.state.step(Event::LeaveQueue);
}

pub(super) fn stop_waiting(client: &mut Client, context: &mut Context) {
    leave_queue(client, context);
    client.state.step(Event::StopWaiting);
}

pub(super) fn on_grant(
    client: &mut Client,
    subpool: SubpoolKey,
    backend: Box<Backend>,
    context: &mut Context,
) {
    if client.state.checkout().is_none() && client.state.queue() == Some(subpool) {
        // It may have left the queue and joined it again since this backend was granted.
        leave_queue(client, context);
        hold::take_backend(client, subpool, backend, context);
    } else {
        let now = context.now;
        context.with_state(|state| {
            state
                .pools
                .release(subpool, Hold::default(), Some(backend), Usage::default(), now)
        });
    }
}

pub(super) fn on_failure(
    client: &mut Client,
    subpool: SubpoolKey,
    error: SqlError,
    context: &mut Context,
) -> Result<(), End> {
    if client.state.queue() == Some(subpool) {
        if subpool.access == Access::Primary {
            return Err(error.into());
        }
        avoid(subpool, u64::MAX, context);
        leave_queue(client, context);
    }
    Ok(())
}

/// Whether a router that is cut off sends this client away. One that keeps a backend of the read port would read ever older
/// rows.
pub(super) fn is_cut_off(client: &Client, context: &Context) -> bool {
    let keeps_reader = client.peer.is_read_only && client.state.checkout().is_some();
    (keeps_reader || client.state.wait().is_some())
        && context.topology.serving(&client.pool.database).is_cut_off
}

/// Ends a wait that has lasted too long, or whose server is no longer the one to wait for.
pub(super) fn check_wait(client: &mut Client, is_rerouted: bool, context: &mut Context) -> Result<(), End> {
    if is_cut_off(client, context) {
        return Err(login::cut_off().into());
    }
    let Some(wait) = client.state.wait() else {
        return Ok(());
    };
    let limit = context.config.wait_timeout_ms * 1000;
    if limit > 0 && !client.has_no_request() && context.now >= wait.since + limit {
        let error = wait_timeout(client, wait, context);
        stop_waiting(client, context);
        if client.phase.is_login() || client.is_in_doubt() {
            return Err(error.into());
        }
        client.session.refuse(&error);
    } else if wait
        .subpool
        .is_none_or(|subpool| is_rerouted && !context.with_state(|state| state.pools.is_open(subpool)))
    {
        leave_queue(client, context);
    }
    Ok(())
}

fn wait_timeout(client: &Client, wait: Wait, context: &mut Context) -> SqlError {
    let pool = client.pool.id;
    let (problem, failed_at) = lock(&client.pool.problem).clone();
    let is_full = wait
        .subpool
        .is_some_and(|subpool| context.with_state(|state| state.pools.is_full(subpool)));
    let (code, detail) = if context.with_state(|state| state.pools.is_paused(pool)) {
        (
            "57P03",
            "The database is paused in the router's console.".to_owned(),
        )
    } else if let Some(group) = context.topology.moved_to(&client.pool.database)
        && group.primary.is_none()
    {
        let detail = format!(
            "The clients were moved to group \"{}\", whose primary is not known.",
            group.group
        );
        ("57P03", detail)
    } else if context.topology.serving(&client.pool.database).primary.is_none() {
        ("57P03", "No primary accepts commits.".to_owned())
    } else if !problem.is_empty() && failed_at >= wait.since && !is_full {
        ("57P03", format!("The {problem}."))
    } else {
        ("53300", "All backends of the pool were in use.".to_owned())
    };
    SqlError::new(code, "timed out waiting for a backend")
            .detail(detail)
            .hint("See ha.status_router, and the settings \"ha.router_wait_timeout\", \"ha.router_pool_size\" and \"ha.router_pool_limit\".")
}

/// The request for which the client wanted a backend has been answered without one.
pub(super) fn stand_down(client: &mut Client, context: &mut Context) {
    stop_waiting(client, context);
    if client.session.is_idle() {
        client.begin = Default::default();
    }
    match client.state.stage() {
        Some(Stage::Granted) => hold::release(client, true, context),
        Some(Stage::Ready) => _ = client.state.step(Event::Run),
        _ => {}
    }
}
