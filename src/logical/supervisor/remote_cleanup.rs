//! Remote cleanup: removes the slots and node entries that dropped or aborted subscriptions left on other nodes.

use std::time::{Duration, Instant};

use pg_ha_model::{Epoch, conninfo};
use serde_json::json;

use crate::guc;
use crate::logical::catalog::pending_cleanup::{self, CleanupEntry};
use crate::node::catalog::Node;
use crate::node::peer::connection::{Peer, PeerError, Purpose};
use crate::node::peer::find_primary::{self, FindPrimaryError};
use crate::pg::libpq::InterruptMode;

/// Processes the entries of [`pending_cleanup`]; `slots_in_use` are the slots of the subscriptions that exist. Returns
/// how many entries remain for a later attempt. For the cleanup worker, outside of a transaction: each entry takes a
/// few times `ha.connect_timeout` at worst.
pub(crate) fn clean_up(slots_in_use: &[String], members_of: impl Fn(&CleanupEntry) -> Vec<Node>) -> usize {
    pending_cleanup::remove_in_use(slots_in_use);
    let due = pending_cleanup::due(slots_in_use);
    let total = due.len();
    let undone = due
        .into_iter()
        .filter(|entry| undo(entry, &members_of(entry)).is_ok())
        .count();
    total - undone
}

/// Executes one entry and removes it. Raises nothing, so it is also safe at the end of a transaction. `members`: the
/// known members of the entry's group.
pub(crate) fn undo(entry: &CleanupEntry, members: &[Node]) -> Result<(), PeerError> {
    if entry.slot_made {
        drop_slot(&entry.dsn, members, &entry.slot)?;
    }
    if !entry.forget.is_empty() {
        let request = json!({"format": 1, "forget": entry.forget}).to_string();
        connect(&entry.dsn)?.query("SELECT ha.node_exchange($1::jsonb)", &[&request])?;
    }
    pending_cleanup::done(&entry.dsn, &entry.slot);
    Ok(())
}

/// Drops a pg_ha slot if it exists, terminating its reader. It connects to the group's current primary, which may be
/// one of `members` that the connection string does not name. Raises nothing.
pub(crate) fn drop_slot(dsn: &str, members: &[Node], slot: &str) -> Result<(), PeerError> {
    let mut peer = match find_primary::primary(dsn, members, Epoch::default(), InterruptMode::Held, timeout())
    {
        Ok(found) => found.peer,
        Err(error @ FindPrimaryError::NoPrimary(_)) => {
            return Err(PeerError::Connect {
                peer: format!("\"{}\"", conninfo::mask(dsn)),
                sqlstate: None,
                message: error.to_string(),
            });
        }
        // Even if the handshake fails, try to drop the slot.
        Err(FindPrimaryError::Unreachable(_) | FindPrimaryError::Rejected(_)) => connect(dsn)?,
    };
    let deadline = Instant::now() + timeout();
    loop {
        let found = peer.query(
            "SELECT active::text, pg_catalog.pg_terminate_backend(active_pid)::text \
               FROM pg_catalog.pg_replication_slots \
              WHERE slot_name = $1 AND plugin = 'pg_ha' AND database = pg_catalog.current_database()",
            &[slot],
        )?;
        let Some(row) = found.into_iter().next() else {
            return Ok(());
        };
        let active = row.first().and_then(Option::as_deref) == Some("true");
        if !active || Instant::now() >= deadline {
            peer.query("SELECT pg_catalog.pg_drop_replication_slot($1)", &[slot])?;
            return Ok(());
        }
        peer.query("SELECT pg_catalog.pg_sleep(0.02)", &[])?;
    }
}

fn connect(dsn: &str) -> Result<Peer, PeerError> {
    Peer::connect_within(dsn, Purpose::Sql, InterruptMode::Held, timeout())
}

fn timeout() -> Duration {
    guc::connect_timeout()
}
