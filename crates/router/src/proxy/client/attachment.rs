//! Attachment: the steps that make a backend ready for a client's request.

use std::time::Duration;

use pg_ha_routing::client::{Event, Stage};
use pg_ha_routing::pool::{Access, Hold, Usage};
use pg_ha_routing::session::refuses_second_attempt;
use pg_ha_routing::time::micros;
use pg_ha_routing::wire::SqlError;
use pg_ha_routing::{balance, wire};

use super::connected::{Client, End};
use super::subscription::Step;
use super::{hold, loss, queue};
use crate::proxy::context::Context;

/// How long a backend waits for the Bind of a client that has prepared a statement without Sync.
const AWAIT_BIND_FOR: Duration = Duration::from_millis(100);
/// How long a pinned client's transaction waits for its standby.
const AWAIT_STANDBY_FOR: Duration = Duration::from_secs(5);

/// Begins a transaction on a retained backend. An unpinned client gives it up if that is not allowed now.
fn resume(client: &mut Client, context: &mut Context) {
    let Some(checkout) = client.state.checkout_at(Stage::Retained) else {
        return;
    };
    let (subpool, from, now) = (checkout.subpool, checkout.hold, context.now);
    let is_pinned = checkout.backend.link.pins.any();
    let to = Hold {
        is_retained: false,
        ..from
    };
    let topology = context.topology.serving(&client.pool.database);
    let lags = |member| !balance::is_current(topology, member, context.config.max_lag_bytes);
    // A pinned client cannot leave. It waits for a standby that lags in `check_position`, and for an isolated one here.
    let is_unfit = |member| {
        if is_pinned {
            balance::is_isolated(member)
        } else {
            lags(member)
        }
    };
    let must_leave = !checkout.is_on_primary() && topology.member(subpool.node).is_some_and(is_unfit);
    let may_begin = !must_leave
        && context.with_state(|state| {
            state.pools.may_begin(subpool, is_pinned)
                && state.pools.change(subpool, from, to, Usage::default(), now)
        });
    if may_begin {
        (checkout.hold, checkout.transaction_began) = (to, now);
        check_position(client, context);
    } else if is_pinned {
        queue::begin_waiting(client, None, context);
    } else {
        hold::release(client, true, context);
    }
}

/// The position that its reads must see, and at least `floor`, unless its backend is known to have that.
pub(super) fn missing_position(client: &Client, floor: u64, context: &Context) -> Option<u64> {
    let checkout = client
        .state
        .checkout()
        .filter(|checkout| !checkout.is_on_primary())?;
    let reported = context
        .topology
        .member(checkout.subpool.node)
        .map_or(0, |member| member.replay_lsn);
    Some(queue::required_position(client).max(floor))
        .filter(|position| *position > checkout.backend.replayed.max(reported))
}

/// Asks the standby of a pinned client again, which it cannot leave. In the end it is disconnected, so that its next
/// connection goes to another server.
pub(super) fn probe_again(client: &mut Client, position: u64, context: &mut Context) -> Result<(), End> {
    let began = client.state.checkout().map_or(0, |it| it.transaction_began);
    if context.now >= began + micros(AWAIT_STANDBY_FOR) {
        let error = SqlError::new("40001", "terminating connection because its standby is behind")
            .detail("The session's state pins it to a standby that lacks the role's last commit, or exceeds \"ha.router_max_lag\".")
            .hint("Connect again.");
        return Err(error.into());
    }
    client.session.await_position(position, &mut context.to_server);
    send_commands(client, context)
}

/// Lets a standby wait for the pool's last commit, unless it is known to have it. A pinned client's standby must also be
/// near enough to the primary.
fn check_position(client: &mut Client, context: &mut Context) {
    let is_pinned = client
        .state
        .checkout()
        .is_some_and(|it| it.backend.link.pins.any());
    let floor = if is_pinned {
        let topology = context.topology.serving(&client.pool.database);
        balance::least_position(topology, context.config.max_lag_bytes)
    } else {
        0
    };
    let missing = missing_position(client, floor, context);
    if let Some(position) = missing {
        client.session.await_position(position, &mut context.to_server);
    }
    client.state.step(missing.map_or(Event::Ready, Event::Probe));
}

/// Sends the router's own commands where no request of the client goes with them.
pub(super) fn send_commands(client: &mut Client, context: &mut Context) -> Result<(), End> {
    let is_sent = client
        .state
        .checkout_mut()
        .is_none_or(|checkout| checkout.backend.connection.send(&context.to_server).is_ok());
    context.to_server.clear();
    if is_sent {
        Ok(())
    } else {
        loss::lose_backend(client, context)
    }
}

/// Returns whether it must wait for the listener before it attaches the backend that it was granted.
fn catch_up(client: &mut Client) -> bool {
    let Some((subscription, checkout)) = client.subscription.as_mut().zip(client.state.checkout()) else {
        return false;
    };
    let must_wait = !std::mem::take(&mut subscription.has_caught_up)
        && client.state.is_at(Stage::Granted)
        && client.session.must_catch_up(&checkout.backend.link);
    if must_wait {
        subscription.step = Step::CatchUp(subscription.request_round());
    }
    must_wait
}

/// Gets a backend ready for `request`. False means that the client waits, or that `used` has grown by a request
/// that needed none.
pub(super) fn obtain(
    client: &mut Client,
    request: &[u8],
    used: &mut usize,
    context: &mut Context,
) -> Result<bool, End> {
    resume(client, context);
    if client.state.checkout().is_none() {
        let Some(subpool) = queue::choose_subpool(client, request, context) else {
            queue::begin_waiting(client, None, context);
            return Ok(false);
        };
        let is_parse = request.first() == Some(&b'P') && request.get(wire::HEADER) != Some(&0);
        if is_parse && !queue::request_backend(client, subpool, false, context) {
            let (statements, out) = (&context.shared.statements, &mut context.to_client);
            if let Some(length) =
                client
                    .session
                    .prepare_without_backend(statements, request, context.now, out)?
            {
                *used += length;
                client.state.step(Event::StopWaiting);
                return Ok(false);
            }
        }
        if client.state.checkout().is_none() && !queue::request_backend(client, subpool, true, context) {
            return Ok(false);
        }
    }
    if catch_up(client) {
        return Ok(false);
    }
    if let Some(checkout) = client.state.checkout_at(Stage::Granted) {
        let link = &mut checkout.backend.link;
        if refuses_second_attempt(&mut client.session, link, &context.shared.crashes)? {
            return Ok(false);
        }
        client.session.attach(link, &mut context.to_server);
        if client.session.is_checked() {
            check_position(client, context);
        } else {
            client.state.step(Event::Check);
        }
    }
    let since = client.state.wait().map(|wait| wait.since);
    let Some(checkout) = client.state.checkout_at(Stage::Ready) else {
        return send_commands(client, context).map(|()| false);
    };
    let event = match checkout.subpool.access {
        // It is the request for which the subpool was chosen; anything else must not run here.
        Access::Guarded => match client.session.read_request(request) {
            Some(read) => {
                checkout.fingerprint = read.fingerprint;
                Event::Try(read.length)
            }
            None => {
                context.to_server.clear();
                client.session.abandon(&mut checkout.backend.link);
                hold::release(client, false, context);
                return Ok(false);
            }
        },
        _ => Event::Run,
    };
    let waited = since.map_or(0, |since| context.now.saturating_sub(since));
    checkout.usage.wait_time += waited;
    context.timings.wait.record(waited);
    client.state.step(event);
    client.state.step(Event::StopWaiting);
    (client.needs_primary, client.must_move_channels) = (false, false);
    Ok(true)
}

/// Whether it holds a backend for statements that it has prepared and does not run.
pub(super) fn rests_after_preparing(client: &Client, now: u64) -> bool {
    client.session.has_only_prepared()
        && now >= client.active_at + micros(AWAIT_BIND_FOR)
        && client.connection.input.is_empty()
        && client.state.is_at(Stage::Running)
}
