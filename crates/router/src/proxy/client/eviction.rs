//! Eviction: the ways in which an administrator, a timeout or a limit ends a client that may have no backend.

use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use pg_ha_routing::session::in_doubt;
use pg_ha_routing::time::micros;
use pg_ha_routing::wire::SqlError;

use super::checkout::Checkout;
use super::connected::{Client, End};
use crate::proxy::context::Context;

/// How long a closing router lets a client read its last reply.
const REPLY_TIME: Duration = Duration::from_millis(100);

/// Ends a client that has grown beyond the limit for all. One with a request under way gets the answer to that first,
/// unless it sends more.
pub(super) fn count_memory(client: &mut Client) -> Result<(), End> {
    let (own, statements) = client.session.memory();
    let unanswered = client.unanswered.as_ref().map_or(0, |it| it.bytes.len());
    let held = |it: &Checkout| it.held_answer.len() + it.backend.connection.buffered();
    let buffers = own + unanswered + client.connection.buffered() + client.state.checkout().map_or(0, held);
    client.footprint.count(buffers, statements);
    let overflow = client.footprint.take_overflow(|| client.session.is_quiet());
    overflow.map_or(Ok(()), |error| Err(End::Fatal(error)))
}

pub(super) fn terminated() -> SqlError {
    SqlError::new("57P01", "terminating connection due to administrator command")
}

pub(super) fn dismissed() -> SqlError {
    terminated().detail("The router is stopping. No transaction was open; connect again.")
}

/// Whether the group was restored since it connected. It may know rows, OIDs and a role that no longer exist.
pub(super) fn is_abandoned(client: &Client) -> bool {
    client.restores != client.pool.restores.load(Relaxed)
}

pub(super) fn end_if_abandoned(client: &Client) -> Result<(), End> {
    const RESTORED: &str = "The group was restored from a backup.";
    if !is_abandoned(client) {
        Ok(())
    } else if client.is_in_doubt() {
        Err(in_doubt(RESTORED).into())
    } else {
        Err(terminated().detail(RESTORED).into())
    }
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
