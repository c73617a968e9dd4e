//! The outcome of a client's request whose backend was lost: the client waits while the router asks the next primary.

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant};

use pg_ha_router_api::outcome::{Answer, Question};
use pg_ha_routing::client::Event;
use pg_ha_routing::pool::{Access, SubpoolKey};
use pg_ha_routing::session::{OutcomeQuery, conclude, in_doubt};
use pg_ha_routing::wire::SqlError;

use super::checkout::Checkout;
use super::connected::{Client, End};
use super::phase::{Phase, RecoveryStep};
use super::queue;
use crate::proxy::backend::Backend;
use crate::proxy::connection::Received;
use crate::proxy::context::Context;
use crate::proxy::mail::ClientEvent;
use crate::proxy::shared::Shared;

/// A backend that is silent for longer is given up, and another is asked.
const ANSWER_TIME: Duration = Duration::from_secs(30);

/// The error that ends its connection. No other may stand in for 08007: the client would take it for a rollback.
pub(super) fn last_error(client: &Client, cause: SqlError) -> SqlError {
    if client.is_in_doubt() && cause.code != "08007" {
        in_doubt(format!("No primary could be asked: {}. {}", cause.message, cause.detail).trim_end())
    } else {
        cause
    }
}

/// Takes the next step after the loss of a backend. Returns whether anything has happened.
#[cold]
pub(super) fn continue_recovery(client: &mut Client, context: &mut Context) -> Result<bool, End> {
    let pending = match &mut client.phase {
        Phase::Recovering(RecoveryStep::Ask(pending)) if !pending.is_asking => pending,
        Phase::Recovering(RecoveryStep::Resend(request)) => {
            client.connection.input.splice(..0, std::mem::take(request));
            client.phase = Phase::Serving;
            return Ok(true);
        }
        _ => return Ok(false),
    };
    let (question, since) = (pending.question, pending.since);
    if context.shared.host.is_closing() {
        return Err(in_doubt("The router is stopping.").into());
    }
    if let Some(checkout) = client.state.step(Event::Release) {
        pending.is_asking = true;
        client.state.step(Event::StopWaiting);
        ask(client, checkout, question, context);
        return Ok(true);
    }
    if client.state.wait().is_some_and(|wait| !wait.is_over) {
        return Ok(false);
    }
    let limit = context.config.wait_timeout_ms * 1000;
    if limit > 0 && context.now >= since + limit {
        return Err(in_doubt("No primary could tell within \"ha.router_wait_timeout\".").into());
    }
    let primary = context.topology.serving(&client.pool.database).primary;
    let subpool = primary.map(|node| SubpoolKey {
        pool: client.pool.id,
        node,
        access: Access::Primary,
    });
    match subpool {
        Some(subpool) => _ = queue::request_backend(client, subpool, true, context),
        None => queue::begin_waiting(client, None, context),
    }
    client.state.step(Event::Backdate(since));
    Ok(true)
}

/// Asks on a thread of its own, which gives the backend back.
fn ask(client: &Client, checkout: Checkout, question: Question, context: &mut Context) {
    context.set_holder(checkout.backend.connection.fd(), None);
    let address = client.peer.address;
    let pool = Arc::clone(&client.pool);
    context.shared.spawn(move |shared| {
        let (mut backend, subpool) = (checkout.backend, checkout.subpool);
        let is_primary = || shared.host.topology().serving(&pool.database).primary == Some(subpool.node);
        let result = ask_backend(shared, &mut backend, question, is_primary);
        shared.crashes.note(&backend.link);
        if let Ok(Answer::Committed(_, position)) = result {
            // Before the client hears of its commit, so that its next read on any connection waits for it.
            pool.last_commit.fetch_max(position, Relaxed);
        }
        let backend = result.is_ok().then_some(backend);
        shared.with_state(|state| {
            let (hold, usage) = (checkout.hold, checkout.usage);
            state.pools.release(subpool, hold, backend, usage, shared.now())
        });
        shared.send(
            address,
            ClientEvent::Outcome(result.unwrap_or_else(|answer| answer)),
        );
    });
}

pub(super) fn on_outcome(client: &mut Client, answer: &Answer, context: &mut Context) -> Result<(), End> {
    let Phase::Recovering(RecoveryStep::Ask(pending)) = &mut client.phase else {
        return Ok(());
    };
    if *answer == Answer::Later {
        pending.is_asking = false;
        return Ok(());
    }
    let link = &mut std::mem::take(&mut pending.link);
    client.phase = Phase::Serving;
    let recovery = conclude(&mut client.session, link, answer, &mut context.to_client)?;
    client.phase.recover(recovery, link, context.now);
    client.send_to_client(context)
}

/// Asks one backend. After an `Err` it is of no further use.
fn ask_backend(
    shared: &Shared,
    backend: &mut Backend,
    question: Question,
    is_primary: impl Fn() -> bool,
) -> Result<Answer, Answer> {
    backend.detach(shared.registries()).map_err(|_| Answer::Later)?;
    let (mut bytes, began) = (Vec::new(), Instant::now());
    let mut query = OutcomeQuery::begin(&mut backend.link, question, &mut bytes);
    backend.connection.send(&bytes).map_err(|_| Answer::Later)?;
    let answer = loop {
        let is_closed = backend.connection.fill_blocking() == Received::Closed;
        let replies = query.replies(&mut backend.link, &backend.connection.input);
        let (used, answer) = replies.map_err(|error| {
            if error.code.starts_with("57") {
                Answer::Later
            } else {
                Answer::Unknown(format!("The primary could not tell: {}.", error.message))
            }
        })?;
        backend.connection.consume(used);
        match answer {
            Some(answer) => break answer,
            None if is_closed || !is_primary() || began.elapsed() >= ANSWER_TIME => {
                return Err(Answer::Later);
            }
            None => {}
        }
    };
    if backend.connection.input.is_empty() && backend.connection.socket().set_nonblocking(true).is_ok() {
        Ok(answer)
    } else {
        Err(answer)
    }
}
