//! A client's hold on a backend: taking it, counting its work, and giving it back.

use std::time::Duration;

use pg_ha_routing::client::{Event, Stage};
use pg_ha_routing::pool::{Access, Hold, SubpoolKey, Usage};
use pg_ha_routing::time::micros;
use pg_ha_routing::wire::SqlError;

use super::checkout::Checkout;
use super::connected::{Client, End};
use crate::host::lock;
use crate::proxy::backend::Backend;
use crate::proxy::context::Context;

/// The refused reads that a pool remembers.
const MAX_REFUSED: usize = 4096;
/// When a standby tries such a read again. A function may have changed, or the error was that of an outdated statement.
const REFUSED_FOR: Duration = Duration::from_secs(600);
/// The bytes of a split read's answer that are held back.
const MAX_HELD: usize = 4 << 20;

/// Takes a backend that the pools count as held.
pub(super) fn take_backend(
    client: &mut Client,
    subpool: SubpoolKey,
    mut backend: Box<Backend>,
    context: &mut Context,
) {
    let mut is_usable = true;
    let home = backend.thread.replace(context.index);
    if home != Some(context.index) {
        if let Some(home) = home {
            backend.connection.deregister(&context.shared.registries()[home]);
        }
        is_usable = backend.connection.register(context.registry()).is_ok();
    }
    context.set_holder(backend.connection.fd(), Some(client.peer.address.fd));
    backend.link.is_tainted |= client.session.is_outdated(&backend.link, backend.opened_at);
    let is_outdated = backend.link.is_tainted;
    client.node = subpool.node;
    if let Some(subscription) = &mut client.subscription {
        subscription.forget_catch_up();
    }
    client.state.step(Event::Grant(Checkout {
        backend,
        subpool,
        held_answer: Vec::new(),
        hold: Hold::default(),
        usage: Usage::default(),
        transaction_began: context.now,
        query_began: context.now,
        has_unread_replies: false,
        fingerprint: 0,
        cancels: 0,
        deferred_cancel: None,
    }));
    if !is_usable || is_outdated {
        release(client, is_usable, context);
    }
}

/// Gives the backend back, or closes it.
pub(super) fn release(client: &mut Client, is_reusable: bool, context: &mut Context) {
    let Some(mut checkout) = client.state.step(Event::Release) else {
        return;
    };
    context.set_holder(checkout.backend.connection.fd(), None);
    let is_watched = checkout
        .backend
        .connection
        .update_interest(context.registry())
        .is_ok();
    let is_kept = is_reusable && is_watched && checkout.is_clean() && !checkout.backend.link.is_tainted;
    if is_reusable && !is_kept {
        checkout.backend.terminate();
    }
    let (subpool, hold, usage) = (checkout.subpool, checkout.hold, checkout.usage);
    let (backend, now) = (is_kept.then_some(checkout.backend), context.now);
    context.with_state(|state| state.pools.release(subpool, hold, backend, usage, now));
}

/// Counts what the last replies have completed, and holds them back during a trial.
pub(super) fn account(client: &mut Client, context: &mut Context) {
    let progress = client.session.take_progress();
    if progress.needs_primary {
        remember_refusal(client, context.now);
    }
    if let Some(Stage::Trying(_) | Stage::Refused) = client.state.stage()
        && !end_trial(client, progress.failed || progress.needs_primary, context)
    {
        return;
    }
    let Some(checkout) = client.state.checkout_mut() else {
        return;
    };
    if progress.awaits_switchover {
        let from = checkout.hold;
        checkout.hold.is_retained = true;
        let now = context.now;
        context.with_state(|state| {
            state
                .pools
                .change(checkout.subpool, from, checkout.hold, Usage::default(), now)
        });
    }
    let (usage, now) = (&mut checkout.usage, context.now);
    usage.sent += context.to_client.len() as u64;
    if progress.queries > 0 {
        let time = now.saturating_sub(std::mem::replace(&mut checkout.query_began, now));
        (usage.queries, usage.query_time) = (usage.queries + progress.queries, usage.query_time + time);
        context.timings.query.record(time);
    }
    if progress.transactions > 0 {
        let time = now.saturating_sub(std::mem::replace(&mut checkout.transaction_began, now));
        usage.transactions += progress.transactions;
        usage.transaction_time += time;
        context.timings.transaction.record(time);
    }
}

/// Sends the client's split read to the primary from now on.
fn remember_refusal(client: &Client, now: u64) {
    let Some((checkout, stage)) = client.state.checkout().zip(client.state.stage()) else {
        return;
    };
    let mut refused = lock(&client.pool.refused);
    if refused.len() >= MAX_REFUSED {
        refused.clear();
    }
    // Another late refusal would reach a client again.
    let until = if stage.is_trial() {
        now + micros(REFUSED_FOR)
    } else {
        u64::MAX
    };
    refused.insert(checkout.fingerprint, until);
}

/// Holds back the answer to a read that a standby is trying. Returns whether the client now gets it.
fn end_trial(client: &mut Client, has_failed: bool, context: &mut Context) -> bool {
    let checkout = client.state.checkout();
    if has_failed || checkout.is_some_and(|checkout| checkout.backend.link.fatal.is_some()) {
        client.state.step(Event::Refuse);
    }
    let Some((checkout, Stage::Trying(length))) = client.state.holding_mut() else {
        context.to_client.clear();
        return false;
    };
    if !client.session.is_quiet() && checkout.held_answer.len() + context.to_client.len() < MAX_HELD {
        checkout.held_answer.append(&mut context.to_client);
        return false;
    }
    context
        .to_client
        .splice(..0, std::mem::take(&mut checkout.held_answer));
    client.connection.consume(length);
    client.state.step(Event::Run);
    true
}

pub(super) fn end_transaction(client: &mut Client, context: &mut Context) -> Result<(), End> {
    client.begin.note_transaction_end();
    client.unanswered.iter_mut().for_each(|it| it.clear());
    let Some(checkout) = client.state.checkout_mut() else {
        return Ok(());
    };
    let pins = checkout.backend.link.pins;
    if checkout.subpool.access == Access::Guarded || !(pins.any() || client.is_session_mode) {
        release(client, !pins.any(), context);
        return Ok(());
    }
    let (subpool, from, now) = (checkout.subpool, checkout.hold, context.now);
    let usage = std::mem::take(&mut checkout.usage);
    // A client in session mode has its backend anyway, so its state takes nothing from the others.
    let to = Hold {
        is_retained: true,
        is_pinned: !client.is_session_mode,
    };
    if !context.with_state(|state| state.pools.change(subpool, from, to, usage, now)) {
        return Err(SqlError::new("53300", "too many clients are pinned to their backends")
                .detail(format!("This session has state that pins it: {}.", pins.describe().unwrap_or_default()))
                .hint("Raise \"max_connections\" or \"ha.router_max_backends\", or let such clients connect to the server itself.")
                .into());
    }
    checkout.hold = to;
    client.state.step(Event::Retain);
    Ok(())
}

/// Gives up the backend of a client that has left. Its query is cancelled and its transaction rolled back.
pub(super) fn retire(mut client: Box<Client>, context: &mut Context) {
    let Some((checkout, stage)) = client.state.holding_mut() else {
        return;
    };
    let discards = client.is_session_mode || checkout.backend.link.pins.any();
    if stage == Stage::Granted || (client.session.is_idle() && !discards) {
        return release(&mut client, true, context);
    }
    checkout.backend.link.is_tainted |= checkout.cancels > 0;
    context.set_holder(checkout.backend.connection.fd(), None);
    let Some(checkout) = client.state.step(Event::Release) else {
        return;
    };
    let (subpool, hold, usage) = (checkout.subpool, checkout.hold, checkout.usage);
    let session = client.session;
    context.shared.spawn(move |shared| {
        let backend = checkout.backend.clean(shared.registries(), session, discards);
        shared.with_state(|state| state.pools.release(subpool, hold, backend, usage, shared.now()));
    });
}
