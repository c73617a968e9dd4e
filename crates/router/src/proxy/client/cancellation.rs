//! Cancellation: what a cancel request does to a client's request, whether that waits or runs.

use std::sync::Arc;

use pg_ha_routing::client::Stage;
use pg_ha_routing::wire::SqlError;

use super::connected::Client;
use super::queue;
use crate::proxy::cancel;
use crate::proxy::connection::Connection;
use crate::proxy::context::Context;
use crate::proxy::mail::ClientEvent;

/// The cancel requests that may be on their way to one backend.
const MAX_CANCELS: u8 = 4;

pub(super) fn on_cancel(client: &mut Client, requester: Connection, context: &mut Context) {
    client.session.note_cancel();
    let is_unsent = match client.state.stage() {
        Some(Stage::Granted | Stage::Checking | Stage::Probing(_) | Stage::Ready) => true,
        _ => client.state.wait().is_some(),
    };
    if is_unsent && !client.phase.is_login() && !client.has_no_request() {
        queue::stop_waiting(client, context);
        return client
            .session
            .refuse(&SqlError::new("57014", "canceling statement due to user request"));
    }
    let Some(checkout) = client.state.checkout_mut().filter(|checkout| {
        checkout.cancels < MAX_CANCELS && !(client.session.is_quiet() || client.session.only_begins())
    }) else {
        return;
    };
    if client.session.runs_command() {
        checkout.deferred_cancel = Some(Box::new(requester));
        return;
    }
    checkout.cancels += 1;
    let target = Arc::clone(&checkout.backend.target);
    let address = client.peer.address;
    context.shared.spawn(move |shared| {
        shared.send(address, ClientEvent::Cancelled(target.pid, cancel::send(&target)));
        drop(requester);
    });
}

pub(super) fn on_cancelled(client: &mut Client, pid: u32, is_delivered: bool) {
    if let Some(checkout) = client
        .state
        .checkout_mut()
        .filter(|checkout| checkout.backend.target.pid == pid)
    {
        checkout.cancels = checkout.cancels.saturating_sub(1);
        checkout.backend.link.is_tainted |= !is_delivered;
    }
}
