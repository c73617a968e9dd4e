//! Deferral: the router answers a `BEGIN` itself, and sends it with the block's first request. That saves a round trip.

use pg_ha_routing::client::{Stage, State};

use super::answered_begin::AnsweredBegin;
use super::connected::Client;
use super::queue;
use crate::proxy::context::Context;

/// Answers the input if it is such a `BEGIN`, and sets the time at which that is sent by itself. Returns whether it has.
pub(super) fn defer_begin(client: &mut Client, input: &[u8], context: &mut Context) -> bool {
    let delay = context.config.defer_begin_ms * 1000;
    let may_defer = delay > 0
        && matches!(client.state, State::Idle)
        && !(client.is_session_mode || client.peer.is_read_only);
    if !may_defer
        || !has_primary(client, context)
        || !client.session.defer_begin(input, &mut context.to_client)
    {
        return false;
    }
    let due = context.now + delay;
    client.begin = AnsweredBegin::new(context.now, due);
    context.deferred_begins.push_back((due, client.peer.address.fd));
    true
}

/// Leaves the queue if the client has sent a `ROLLBACK` while its `BEGIN` waited for a backend.
#[inline]
pub(super) fn stop_waiting_for_rollback(client: &mut Client, context: &mut Context) {
    let waits = client.begin.due().is_some() && client.state.wait().is_some();
    if waits && client.session.drop_unsent_begin(&client.connection.input) {
        queue::stop_waiting(client, context);
    }
}

fn has_primary(client: &Client, context: &Context) -> bool {
    let topology = context.topology.serving(&client.pool.database);
    topology.primary.is_some() && !topology.is_cut_off
}

/// Whether its `BEGIN` needs a backend now, even without a request.
#[inline]
pub(super) fn is_due(client: &Client, now: u64) -> bool {
    client.begin.due().is_some_and(|due| now >= due)
        && client.session.has_unsent_begin()
        && !client.state.is_at(Stage::Running)
}
