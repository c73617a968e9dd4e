//! What the log and the statistics say about a client.

use std::time::Duration;

use pg_ha_router_api::backend::SessionState;
use pg_ha_routing::console::ServerSummary;
use pg_ha_routing::wire::SqlError;

use super::connected::Client;
use crate::proxy::context::Context;
use crate::proxy::counts::{Activity, ClientCounts};
use crate::proxy::peer::lossy;

/// Logs that a limit of the router has ended the session. A client that does not read never sees that error.
pub(super) fn log_limit(client: &Client, error: &SqlError, context: &Context) {
    if ["53300", "54000"].iter().any(|code| error.code == *code) {
        let (user, database) = (lossy(&client.pool.user), lossy(&client.pool.database));
        let line = format!(
            "disconnected a client of role \"{user}\" in database \"{database}\": {}. {}",
            error.message, error.detail
        );
        context.shared.host.log(line.replace(char::is_control, " "));
    }
}

pub(super) fn log_disconnection(client: &Client, context: &Context) {
    if context.config.log_disconnections {
        let time = client.peer.connected_at.elapsed().unwrap_or_default();
        let (seconds, remote) = (time.as_secs(), client.peer.remote);
        let line = format!(
            "disconnection: session time: {}:{:02}:{:02}.{:03} user={} database={} host={} port={}",
            seconds / 3600,
            seconds / 60 % 60,
            seconds % 60,
            time.subsec_millis(),
            lossy(&client.pool.user),
            lossy(&client.pool.database),
            remote.ip(),
            remote.port()
        );
        context.shared.host.log(line.replace(char::is_control, " "));
    }
}

fn activity(client: &Client, now: u64) -> Activity {
    let open = client.state.checkout().filter(|_| !client.session.is_idle());
    let answered = client.begin.answered_at().filter(|_| !client.session.is_idle());
    let began = answered
        .or(open.map(|checkout| checkout.transaction_began))
        .or(client.state.wait().map(|wait| wait.since));
    Activity {
        clients: 1,
        oldest_transaction: began.map(|began| Duration::from_micros(now.saturating_sub(began))),
        youngest_connection: Some(Duration::from_micros(now.saturating_sub(client.admission.time))),
    }
}

/// Adds it to its thread's statistics.
pub(in crate::proxy) fn count(client: &Client, counts: &mut ClientCounts, with_row: bool, context: &Context) {
    let pins = client
        .state
        .checkout()
        .map(|checkout| checkout.backend.link.pins)
        .unwrap_or_default();
    let tally = counts.tallies.entry((client.pool.id, client.node)).or_default();
    tally.clients += 1;
    tally.pinned += u64::from(pins.any());
    if let Some(wait) = client.state.wait() {
        tally.waiting += 1;
        tally.max_wait = tally
            .max_wait
            .max(context.shared.now().saturating_sub(wait.since));
    }
    counts.activity.add(activity(client, context.shared.now()));
    if !with_row {
        return;
    }
    let (database, user) = (lossy(&client.pool.database), lossy(&client.pool.user));
    let mut row = client.peer.row(&client.connection);
    let state = SessionState::decode(client.session.state()).unwrap_or_default();
    let name = state.get("application_name").unwrap_or_default();
    row.application_name = lossy(&name[..name.len().min(63)]);
    row.state = match () {
        () if client.state.wait().is_some() => "waiting",
        () if client.phase.is_login() => "login",
        () if client.session.is_idle() => "idle",
        () if client.session.is_quiet() => "idle in transaction",
        () => "active",
    }
    .to_owned();
    let now = context.shared.now();
    let in_transaction = || {
        activity(client, now)
            .oldest_transaction
            .map(|time| time.as_micros() as u64)
    };
    row.busy_for_us = client
        .state
        .wait()
        .map(|wait| now.saturating_sub(wait.since))
        .or_else(in_transaction);
    if let Some(checkout) = client.state.checkout() {
        let node_name = context
            .topology
            .member(client.node)
            .map(|member| member.name.clone())
            .unwrap_or_default();
        let pid = checkout.backend.target.pid;
        (row.pinned, row.node_name, row.backend_pid) =
            (pins.describe(), Some(node_name.clone()), Some(pid.cast_signed()));
        counts.servers.push(ServerSummary {
            database: database.clone(),
            user: user.clone(),
            is_active: true,
            node_name,
            pid: pid.into(),
        });
    }
    (row.database, row.role_name) = (database, user);
    counts.clients.push(row);
}
