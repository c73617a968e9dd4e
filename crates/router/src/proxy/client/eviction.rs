//! Eviction: the ways in which an administrator or a timeout ends a client that may have no backend.

use std::time::Duration;

use pg_ha_routing::time::micros;
use pg_ha_routing::wire::SqlError;

use super::connected::Client;
use crate::proxy::context::Context;

/// How long a closing router lets a client read its last reply.
const REPLY_TIME: Duration = Duration::from_millis(100);

pub(super) fn terminated() -> SqlError {
    SqlError::new("57P01", "terminating connection due to administrator command")
}

pub(super) fn dismissed() -> SqlError {
    terminated().detail("The router is stopping. No transaction was open; connect again.")
}

/// Whether its `idle_session_timeout` has passed.
pub(super) fn has_idled_out(client: &Client, now: u64) -> bool {
    let limit = client.session.preferences.idle_timeout_ms * 1000;
    limit > 0 && now >= client.active_at + limit && is_at_rest(client)
}

/// Whether a closing router ends it now. One that has just had a reply gets to read that first.
pub(super) fn is_dismissed(client: &Client, context: &Context) -> bool {
    context.shared.host.is_closing()
        && context.now >= client.active_at + micros(REPLY_TIME)
        && is_at_rest(client)
}

/// Whether it is between two transactions, and neither side has anything on the way.
fn is_at_rest(client: &Client) -> bool {
    client.session.is_idle()
        && client.state.wait().is_none()
        && !client.phase.is_login()
        && client.connection.input.is_empty()
        && !client.connection.is_stalled()
}
