//! Notifications: their way from the shared listener to a client, and the steps for which its session pauses.

use std::sync::Arc;

use pg_ha_routing::client::Stage;
use pg_ha_routing::subscribers::missed;
use pg_ha_routing::wire::SqlError;

use super::attachment;
use super::connected::{Client, End};
use super::subscription::{Step, Subscription};
use crate::proxy::connection::READ_SIZE;
use crate::proxy::context::Context;
use crate::proxy::pool::SharedListener;
use crate::proxy::{dial, shared_listener};

pub(super) fn follow_connection_limit(client: &mut Client) {
    client.must_move_channels |= client.shares_wrongly();
    client.session.listening.may_share = client.may_share();
}

/// Takes the next step towards a backend on which they can move. Returns whether there was one.
pub(super) fn move_channels(client: &mut Client, context: &mut Context) -> Result<bool, End> {
    let is_running = client.state.is_at(Stage::Running);
    if is_running || !client.session.is_idle() {
        return Ok(false);
    }
    if attachment::obtain(client, &[], &mut 0, context)? {
        client.session.reconsider_move(&mut context.to_server);
        if let Some(checkout) = client.state.checkout_mut() {
            checkout.backend.last_user = client.peer.address.id;
        }
        attachment::send_commands(client, context)?;
    }
    Ok(true)
}

/// Takes the next step for its notifications. Returns whether anything has happened.
pub(super) fn relay_notifications(client: &mut Client, context: &mut Context) -> Result<bool, End> {
    let can_move = || client.session.is_idle() && client.state.checkout().is_some();
    let must_pause =
        client.session.listening.is_paused || (client.session.listening.due.is_some() && can_move());
    let Some(subscription) = &client.subscription else {
        return if must_pause {
            begin_pause(client, context).map(|()| true)
        } else {
            Ok(false)
        };
    };
    let &Subscription { id, step, .. } = subscription;
    let listener = Arc::clone(&subscription.listener);
    let news = listener.with(|subscribers| subscribers.look(id));
    let may_deliver = step == Step::Free
        && news.waiting > 0
        && !must_pause
        && client.session.is_idle()
        && !client.connection.is_stalled();
    if may_deliver {
        return deliver(client, news.waiting, context).map(|_| true);
    }
    if let Some(error) = news.failure {
        return on_listener_failure(client, error, context);
    }
    let next = match step {
        Step::Free if must_pause => return begin_pause(client, context).map(|()| true),
        Step::CatchUp(round) if news.round >= round => Step::Deliver(news.waiting),
        Step::Settle(round, own) if news.round >= round => {
            let pid = backend_pid(client).unwrap_or(0);
            // In a pipeline, the notifications of its later transactions may be there already.
            let is_last = client.session.is_quiet();
            let own = if is_last { usize::MAX } else { own };
            Step::Deliver(listener.with(|subscribers| {
                subscribers.rewrite(id, |queue| client.session.listening.merge_held(queue));
                subscribers.count_through(id, pid, own)
            }))
        }
        Step::Subscribe(round, mark) if news.round >= round => {
            client.session.mark(mark, &mut context.to_server);
            attachment::send_commands(client, context)?;
            Step::Mark(mark)
        }
        Step::Mark(mark) if client.session.is_quiet() => Step::Cut(subscription.request_round(), mark),
        Step::Cut(round, mark) if news.round >= round => Step::Deliver(end_move(client, &listener, mark)?),
        Step::Deliver(0) => {
            end_pause(client, context)?;
            Step::Free
        }
        Step::Deliver(count) if !client.connection.is_stalled() => {
            Step::Deliver(count - deliver(client, count, context)?)
        }
        _ => return Ok(false),
    };
    if let Some(subscription) = &mut client.subscription {
        subscription.step = next;
    }
    Ok(true)
}

/// The process id of the backend that has its session.
fn backend_pid(client: &Client) -> Option<u32> {
    let checkout = client.state.checkout()?;
    (!client.state.is_at(Stage::Granted)).then_some(checkout.backend.link.pid)
}

/// Sends one buffer of up to `count` notifications. Returns how many it has sent.
fn deliver(client: &mut Client, count: usize, context: &mut Context) -> Result<usize, End> {
    let Some(Subscription { listener, id, .. }) = &client.subscription else {
        return Ok(count);
    };
    let taken = listener.with(|subscribers| subscribers.take(*id, count, READ_SIZE, context.now));
    let pid = backend_pid(client);
    for notification in &taken {
        let session = &client.session;
        session
            .listening
            .put_notification(&session.parameters, notification, pid, &mut context.to_client)?;
    }
    client.send_to_client(context).map(|()| taken.len())
}

/// The session has just paused after a transaction.
fn begin_pause(client: &mut Client, context: &mut Context) -> Result<(), End> {
    if client.session.listening.take_shrunk()
        && let Some(Subscription { listener, id, .. }) = &client.subscription
    {
        let channels = client.session.listening.shared.clone();
        listener.with(|subscribers| subscribers.subscribe(*id, channels));
        listener.wake();
    }
    if client.session.listening.shared.is_empty() {
        client.subscription = None;
        let pid = backend_pid(client).unwrap_or(0);
        client.session.listening.release_held(pid, &mut context.to_client);
    }
    if client.session.listening.due.is_some() {
        // In a pipeline the move waits for the last answer, and so do the shared listener's notifications.
        if client.session.is_idle() && begin_move(client, context)? {
            return client.send_to_client(context);
        }
    } else if let Some(own) = client.session.listening.take_notified()
        && let Some(subscription) = &mut client.subscription
    {
        subscription.step = Step::Settle(subscription.request_round(), own);
        return Ok(());
    }
    client.session.listening.resume(&mut context.to_client);
    client.send_to_client(context)
}

fn end_pause(client: &mut Client, context: &mut Context) -> Result<(), End> {
    if !client.session.listening.is_paused {
        let is_granted = client.state.checkout().is_some();
        if let Some(subscription) = &mut client.subscription {
            subscription.has_caught_up = is_granted;
        }
        return Ok(());
    }
    if client.session.listening.shared.is_empty() {
        client.subscription = None;
    }
    client.session.listening.resume(&mut context.to_client);
    client.send_to_client(context)
}

/// False means that the channels stay on its own backend.
fn begin_move(client: &mut Client, context: &mut Context) -> Result<bool, End> {
    let (address, mark) = (client.peer.address, u64::from_be_bytes(dial::random()?));
    if let Some(checkout) = client
        .state
        .checkout_mut()
        .filter(|_| client.subscription.is_none())
    {
        let node = checkout.subpool.node;
        let listener =
            shared_listener::join(&context.shared, &context.authority, &client.pool, node, address);
        client.subscription = listener.map(|listener| Subscription {
            listener,
            id: address.id,
            step: Step::Free,
            has_caught_up: false,
        });
        checkout.backend.link.is_tainted |= context.with_state(|state| state.pools.is_over_limit(node));
    }
    let Some(subscription) = &mut client.subscription else {
        client.session.listening.decline_move();
        return Ok(false);
    };
    let channels = client.session.listening.begin_move(mark);
    subscription
        .listener
        .with(|subscribers| subscribers.subscribe(address.id, channels));
    subscription.step = Step::Subscribe(subscription.request_round(), mark);
    Ok(true)
}

/// Returns how many notifications the client gets before its ReadyForQuery.
fn end_move(client: &mut Client, listener: &SharedListener, mark: u64) -> Result<usize, End> {
    let id = client.peer.address.id;
    // Under one lock, so that nothing arrives for the old channels in between.
    let count = listener.with(|subscribers| {
        let mut merged = None;
        subscribers.rewrite(id, |queue| {
            merged = client.session.listening.end_move(mark, queue);
            Default::default()
        });
        let merged = merged?;
        let count = merged.len();
        subscribers.subscribe(id, client.session.listening.shared.clone());
        subscribers.rewrite(id, |_| merged);
        Some(count)
    });
    listener.wake();
    count.ok_or_else(|| missed("Its backend and the shared listener were on different servers.").into())
}

fn on_listener_failure(client: &mut Client, error: SqlError, context: &mut Context) -> Result<bool, End> {
    // The outcome of a request that is under way comes first, since it may be a commit.
    if !client.session.is_quiet() && !client.session.listening.is_paused {
        return Ok(false);
    }
    let step = client.subscription.take().map(|subscription| subscription.step);
    let goes_on = matches!(step, Some(Step::Subscribe(..))) && client.session.listening.decline_move();
    client.session.listening.resume(&mut context.to_client);
    if goes_on {
        client.send_to_client(context).map(|()| true)
    } else {
        Err(error.into())
    }
}
