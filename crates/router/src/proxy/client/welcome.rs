//! The end of a login: a backend checks the client's startup packet and rights, and the client gets its settings.

use std::sync::Arc;
use std::time::Duration;

use pg_ha_routing::client::Event;
use pg_ha_routing::session::Parameters;
use pg_ha_routing::time::micros;
use pg_ha_routing::verdicts::Stamp;

use super::connected::{Client, End};
use super::phase::Phase;
use super::{attachment, hold, queue};
use crate::host::lock;
use crate::proxy::context::Context;
use crate::proxy::pool::{Greeting, ReusableCheck};

/// The greetings that a pool keeps, one for each startup packet.
const MAX_GREETINGS: usize = 64;
/// How long a greeting counts as recent. A startup value can name an object of the database, whose changes no stamp shows.
const REUSE_FOR: Duration = Duration::from_secs(10);

/// The state of the roles on this member, if the router would see a change there.
fn stamp_of(client: &Client, node: u32, context: &Context) -> Option<Stamp> {
    (client.admission.is_reusable && node == context.topology.local).then(|| context.shared.host.stamp())?
}

/// Has a backend check the login, unless the check of an equal one still holds. If no backend is free, the client gets
/// the values of the last one with the same startup packet, and is checked before its first request. It gets old values only
/// where it would have to wait for other clients, or for a primary.
pub(super) fn begin_welcome(client: &mut Client, context: &mut Context) -> Result<(), End> {
    if client.state.checkout().is_none() {
        let is_same = |known: &&Greeting| {
            known.is_read_only == client.peer.is_read_only && known.state == *client.session.state()
        };
        let known = lock(&client.pool.greetings).iter().find(is_same).cloned();
        let known =
            known.filter(|_| matches!(&client.phase, Phase::Login(welcome) if !welcome.needs_backend));
        let subpool = queue::choose_subpool(client, &[], context);
        let now = context.now;
        let is_recent = known
            .as_ref()
            .is_some_and(|known| now < known.at + micros(REUSE_FOR));
        if let Some(known) = &known
            && let Some(check) = known.check.filter(|_| is_recent)
            && subpool.and_then(|subpool| stamp_of(client, subpool.node, context)) == Some(check.stamp)
        {
            client.session.inherit_check(check.digest, context.now);
            client.session.preferences = known.preferences;
            return greet(client, &known.parameters, context);
        }
        let known = known.filter(|_| {
            is_recent
                || !subpool
                    .is_some_and(|subpool| context.with_state(|state| state.pools.has_room(subpool, now)))
        });
        if !subpool.is_some_and(|subpool| queue::request_backend(client, subpool, known.is_none(), context)) {
            context.with_state(|state| state.pools.doubt_limit(client.pool.id));
            if let Some(known) = known {
                client.session.preferences = known.preferences;
                return greet(client, &known.parameters, context);
            }
            if subpool.is_none() {
                queue::begin_waiting(client, None, context);
            }
            return Ok(());
        }
    }
    let stamp = client
        .state
        .checkout()
        .and_then(|checkout| stamp_of(client, checkout.subpool.node, context));
    if let Phase::Login(welcome) = &mut client.phase {
        welcome.stamp = stamp;
    }
    if let Some(checkout) = client.state.checkout_mut() {
        client
            .session
            .attach(&mut checkout.backend.link, &mut context.to_server);
        client.state.step(Event::Check);
        client.state.step(Event::StopWaiting);
    }
    attachment::send_commands(client, context)
}

/// Goes on with a login once the backend has checked it and taken on the client's settings.
pub(super) fn finish_check(client: &mut Client, context: &mut Context) -> Result<(), End> {
    let Some(checkout) = client.state.checkout_mut() else {
        return Ok(());
    };
    let link = &mut checkout.backend.link;
    if !client.session.accept_check(link, context.now) {
        link.is_tainted = true;
        lock(&client.pool.greetings).clear();
        hold::release(client, true, context);
        return Ok(());
    }
    let Phase::Login(welcome) = &client.phase else {
        client.state.step(Event::Checked);
        return Ok(());
    };
    let (parameters, is_pinned) = (link.parameters.clone(), link.pins.any());
    let (is_read_only, state) = (client.peer.is_read_only, Arc::clone(client.session.state()));
    let check = welcome
        .stamp
        .zip(client.session.login_digest())
        .filter(|_| !is_pinned);

    let mut greetings = lock(&client.pool.greetings);
    greetings.retain(|known| known.is_read_only != is_read_only || known.state != state);
    greetings.truncate(MAX_GREETINGS - 1);
    greetings.push_front(Greeting {
        is_read_only,
        state,
        parameters: parameters.clone(),
        preferences: client.session.preferences,
        check: check.map(|(stamp, digest)| ReusableCheck { stamp, digest }),
        at: context.now,
    });
    drop(greetings);
    checkout.backend.last_user = client.peer.address.id;
    greet(client, &parameters, context)?;
    if is_pinned {
        return hold::end_transaction(client, context);
    }
    hold::release(client, true, context);
    Ok(())
}

fn greet(client: &mut Client, parameters: &Parameters, context: &mut Context) -> Result<(), End> {
    client.state.step(Event::StopWaiting);
    if let Some(welcome) = client.phase.end_login() {
        context.to_client.extend(welcome.head);
        client.session.greet(parameters, &mut context.to_client);
        context.to_client.extend(welcome.tail);
    }
    client.send_to_client(context)
}
