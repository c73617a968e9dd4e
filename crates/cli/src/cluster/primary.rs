//! The primary of a group, followed through failovers while a command waits.

use std::time::{Duration, Instant};

use super::connection::Connection;
use super::session::Session;
use super::superuser;
use crate::terminal::error::{Error, Result};
use crate::terminal::output;
use crate::terminal::poll::Poll;

/// How long the group may be without a primary that answers.
const OUTAGE_TIMEOUT: Duration = Duration::from_secs(300);
/// How long a working primary may fail to reach another group. That is enough for a failover there.
const OTHER_GROUP_TIMEOUT: Duration = Duration::from_secs(30);

/// Calls `check` on whichever member is the primary, until it returns something. A failover repeats the call.
pub(crate) fn poll<T>(
    session: &mut Session,
    mut check: impl FnMut(&Connection) -> Result<Option<T>>,
) -> Result<T> {
    let mut poll = Poll::open_ended();
    let mut failing_since = None;
    loop {
        match check(&session.connection) {
            Ok(Some(value)) => return Ok(value),
            Ok(None) => failing_since = None,
            Err(error) if !error.is_transient() && is_primary(&session.connection) => {
                return Err(error);
            }
            Err(error) => {
                if failing_since.is_none() {
                    output::warn(&format!("retrying after: {}", error.message));
                }
                let since = *failing_since.get_or_insert_with(Instant::now);
                if !is_primary(&session.connection) {
                    *session = await_primary(session)?;
                    failing_since = Some(Instant::now());
                } else if since.elapsed() > OTHER_GROUP_TIMEOUT {
                    return Err(match error.hint {
                        Some(_) => error,
                        None => error.hint("\"pg_ha status\" shows which group does not answer."),
                    });
                }
            }
        }
        poll.pause();
    }
}

/// Moves a superuser's session to the group's primary, unless it is there. Waits for a failover that is under way.
pub(crate) fn follow(session: &mut Session) -> Result<()> {
    if !is_primary(&session.connection) {
        *session = await_primary(session)?;
    }
    Ok(())
}

pub(crate) fn is_primary(connection: &Connection) -> bool {
    let sql = "SELECT FROM ha.status WHERE is_local AND role = 'primary' AND state = 'running'";
    connection.exists(sql, &[]).unwrap_or(false)
}

fn await_primary(session: &Session) -> Result<Session> {
    let found = Poll::within(OUTAGE_TIMEOUT).until(|| {
        let members = session.members().filter(|node| !node.is_witness);
        // The user may be able to log in only the way they did, such as through the Unix socket.
        let sessions = std::iter::once(session.reopen()).chain(members.map(|node| session.move_to(node)));
        let is_usable =
            |found: &Session| is_primary(&found.connection) && superuser::require(&found.connection).is_ok();
        Ok(sessions.flatten().find(is_usable))
    })?;
    found.ok_or_else(|| {
        Error::new(format!("group \"{}\" has no primary", session.group))
            .hint("\"pg_ha status\" shows why. Then run this command again.")
    })
}
