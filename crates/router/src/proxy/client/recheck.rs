//! A recheck: a connected client is ended if it could not log in again.

use std::sync::Arc;
use std::time::Duration;

use pg_ha_router_api::login::{LoginVerdict, Method};
use pg_ha_routing::login::{self, Proof};
use pg_ha_routing::time::micros;
use pg_ha_routing::wire::SqlError;

use super::connected::{Client, End, Recheck};
use crate::host::lock;
use crate::proxy::clear_password::Way;
use crate::proxy::context::Context;
use crate::proxy::directory;

/// For how long the client's next transaction waits for the answer. The router's own server may be down.
const HOLD_FOR: Duration = Duration::from_secs(3);

pub(super) fn begin_recheck(client: &mut Client, context: &Context) {
    match &mut client.recheck {
        Some(recheck) => recheck.must_repeat = true,
        None => {
            client.recheck = Some(Recheck {
                due: context.now + micros(HOLD_FOR),
                holds_client: true,
                must_repeat: false,
            });
            context.authority.recheck(&client.admission, client.peer.address);
        }
    }
}

pub(super) fn is_overdue(client: &Client, now: u64) -> bool {
    client.recheck.as_ref().is_some_and(|recheck| now >= recheck.due)
}

/// Lets the client go on without the answer. The host drops a question after `authentication_timeout`.
pub(super) fn prolong(client: &mut Client, context: &Context) {
    let Some(recheck) = client
        .recheck
        .as_mut()
        .filter(|recheck| context.now >= recheck.due)
    else {
        return;
    };
    recheck.due = context.now + context.config.authentication_timeout_ms * 1000;
    if !std::mem::take(&mut recheck.holds_client) {
        context.authority.recheck(&client.admission, client.peer.address);
    }
}

pub(super) fn on_verdict(client: &mut Client, verdict: &LoginVerdict, context: &Context) -> Result<(), End> {
    if client.admission.grounds.has_lapsed(verdict) {
        return Err(login::lapsed().into());
    }
    let (Proof::Directory(own), &Method::Directory { uses_tls }) =
        (&client.admission.grounds.proof, &verdict.method)
    else {
        return end_recheck(client, Ok(()), context);
    };
    // To try each older password could lock the account.
    let latest = lock(&client.pool.access).password.clone();
    if !latest.is_some_and(|latest| Arc::ptr_eq(&latest, own)) {
        return Err(login::lapsed().into());
    }
    let address = client.admission.question.own_address;
    directory::recheck(
        &context.shared,
        own,
        Way { address, uses_tls },
        &client.pool.database,
        client.peer.address,
    );
    Ok(())
}

/// Takes the last answer. Only an error of class 28 is about the login.
pub(super) fn end_recheck(
    client: &mut Client,
    result: Result<(), SqlError>,
    context: &Context,
) -> Result<(), End> {
    if result.is_err_and(|error| error.code.starts_with("28")) {
        return Err(login::lapsed().into());
    }
    if client.recheck.take().is_some_and(|recheck| recheck.must_repeat) {
        begin_recheck(client, context);
    }
    Ok(())
}
