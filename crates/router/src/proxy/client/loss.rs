//! The loss of a backend: what the client hears of it, and whether its request goes to another.

use std::time::Duration;

use pg_ha_router_api::backend::Pin;
use pg_ha_routing::client::Stage;
use pg_ha_routing::session::{Loss, recover};
use pg_ha_routing::subscribers::missed;
use pg_ha_routing::time::micros;

use super::checkout::Checkout;
use super::connected::{Client, End};
use super::phase::{Phase, RecoveryStep};
use super::subscription::Step;
use super::{hold, queue};
use crate::proxy::context::Context;
use crate::proxy::mail::{Eviction, Mail};

/// A fenced server may still answer reads, and rejects commits. A backend that does so is not given up.
const ANSWER_TIME: Duration = Duration::from_secs(1);

/// Whether it waits for an answer from a server that has been fenced, deposed or out of reach for too long. A client
/// that listens there always waits, and one with a lock there must hear that another primary may grant it again.
pub(super) fn waits_in_vain(client: &Client, context: &Context) -> bool {
    let is_overdue = |checkout: &Checkout| {
        let (node, as_primary) = (checkout.subpool.node, checkout.is_on_primary());
        context.absences.is_overdue(node, as_primary, context.now)
    };
    let relies_on_primary = |checkout: &Checkout| {
        let pins = checkout.backend.link.pins;
        checkout.is_on_primary() && (pins.has(Pin::Listen) || pins.has(Pin::AdvisoryLock))
    };
    let waits = if client.session.is_quiet() {
        client.state.checkout().is_some_and(relies_on_primary)
    } else {
        context.now >= client.active_at + micros(ANSWER_TIME)
    };
    waits && !client.connection.is_stalled() && client.state.checkout().is_some_and(is_overdue)
}

/// Gives up a backend that has gone, or must not be used any more.
pub(super) fn lose_backend(client: &mut Client, context: &mut Context) -> Result<(), End> {
    let paused = abandon_pause(client, context);
    // The requests that it has refused wait for the next one.
    if let Some(checkout) = client.state.checkout_at(Stage::Running)
        && checkout.backend.link.has_refused
        && let Some(unanswered) = &mut client.unanswered
        && let Some(requests) = unanswered.take_back(&mut client.session, &mut checkout.backend.link)
    {
        client.phase = Phase::Recovering(RecoveryStep::Resend(requests));
        hold::release(client, false, context);
        return paused.and_then(|()| client.send_to_client(context));
    }
    let Some((checkout, stage)) = client.state.holding_mut() else {
        return Ok(());
    };
    let topology = context.topology.serving(&client.pool.database);
    let member = topology.member(checkout.subpool.node);
    let is_sequel = client
        .last_loss
        .is_some_and(|(node, at)| node == checkout.subpool.node && checkout.backend.opened_at <= at);
    if !is_sequel {
        client.last_loss = Some((checkout.subpool.node, context.now));
    }
    let loss = Loss {
        is_sequel,
        is_server_leaving: checkout.backend.link.has_refused
            || member.is_none_or(|member| member.drain.is_some())
            || (checkout.is_on_primary() && topology.primary != Some(checkout.subpool.node)),
        was_standby: checkout.backend.link.is_standby() || checkout.backend.link.has_refused,
    };
    let (subpool, link) = (checkout.subpool, &mut checkout.backend.link);
    context.shared.crashes.note(link);
    if link.is_terminated && !loss.is_server_leaving {
        let (pool, last_user) = (subpool.pool, checkout.backend.last_user);
        context
            .shared
            .broadcast(|| Mail::Evict(Eviction::Backend { pool, last_user }));
    }
    let is_refused = link
        .fatal
        .as_ref()
        .is_some_and(|fatal| !fatal.code.starts_with("57"));
    let result = match stage {
        Stage::Granted => Ok(()),
        // Nothing of the client's has run, or nothing that it has heard of.
        Stage::Trying(_) | Stage::Refused | Stage::Probing(_) if !link.pins.any() => {
            client.session.abandon(link);
            if stage.is_trial() {
                client.session.retract(&client.connection.input);
            }
            queue::avoid(subpool, u64::MAX, context);
            Ok(())
        }
        Stage::Checking if !is_refused => {
            client.session.abandon(link);
            Ok(())
        }
        _ => recover(&mut client.session, link, loss, &mut context.to_client)
            .map(|recovery| client.phase.recover(recovery, link, context.now)),
    };
    hold::release(client, false, context);
    result?;
    paused?;
    client.send_to_client(context)
}

/// Ends a pause because the backend is lost. The client's transaction has ended, so it gets its ReadyForQuery.
fn abandon_pause(client: &mut Client, context: &mut Context) -> Result<(), End> {
    let was_paused = client.session.listening.is_paused;
    client.session.listening.resume(&mut context.to_client);
    let Some(subscription) = client.subscription.as_mut().filter(|_| was_paused) else {
        return Ok(());
    };
    subscription.step = Step::Free;
    // Channels that were on their way to or from the backend are gone with it.
    if client.session.listening.due.is_some() || client.session.listening.shared.is_empty() {
        Err(missed("Its backend was lost while it changed its channels.").into())
    } else {
        Ok(())
    }
}
