//! `ha.wait_slot_confirm_lsn`: waits on the provider until subscribers have confirmed an LSN.

use std::time::{Duration, Instant};

use pg_ha_model::{Backoff, Millis};

use super::position;
use crate::node::local::local_node;
use crate::pg::error::{SqlResult, quoted_list};
use crate::pg::slot::view;
use crate::pg::{self, latch, server};

/// The longest interval between two polls of the slots.
const MAX_POLL_INTERVAL: Millis = Millis(50);

/// Waits until the consumers of the slot, or of all slots of pg_ha, have confirmed `target` (by default the end of the
/// durable WAL as of now). Returns false on timeout.
pub(crate) fn wait_slot_confirm_lsn(
    slot_name: Option<String>,
    target: Option<u64>,
    timeout: Option<Duration>,
) -> SqlResult<bool> {
    let deadline = timeout.map(|timeout| Instant::now() + timeout);
    require(slot_name.as_deref())?;
    let target = target.unwrap_or_else(end_of_wal);
    let mut asked = false;
    let mut pauses = Backoff::new(Millis(1), MAX_POLL_INTERVAL);
    loop {
        let slots = view::confirmed(slot_name.as_deref())?;
        if slot_name.is_some() && slots.is_empty() {
            // It was dropped meanwhile.
            require(slot_name.as_deref())?;
        }
        if slots.iter().all(|slot| slot.position >= Some(target)) {
            return Ok(true);
        }
        // An idle subscriber confirms only periodically. A message in the stream makes it confirm at once, provided
        // that the message follows the target.
        if !asked && end_of_wal() >= target {
            asked = true;
            request_confirmation()?;
        }
        let left = deadline.map(|deadline| deadline.saturating_duration_since(Instant::now()));
        if left.is_some_and(|left| left.is_zero()) {
            return Ok(false);
        }
        let pause = Duration::from_millis(pauses.next().0);
        latch::pause(left.map_or(pause, |left| pause.min(left)));
    }
}

fn end_of_wal() -> u64 {
    if server::in_recovery() {
        pg::current_wal()
    } else {
        pg::flushed_wal()
    }
}

fn request_confirmation() -> SqlResult<()> {
    if server::in_recovery() {
        return Ok(());
    }
    if let Some(node) = local_node()? {
        position::write_named_marker(&node.node_name);
    }
    Ok(())
}

fn require(slot_name: Option<&str>) -> SqlResult<()> {
    let Some(name) = slot_name else { return Ok(()) };
    if !view::confirmed(Some(name))?.is_empty() {
        return Ok(());
    }
    let known = view::confirmed(None)?;
    Err(report!(
        ERRCODE_UNDEFINED_OBJECT,
        "replication slot \"{name}\" does not exist"
    )
    .detail(if known.is_empty() {
        "This node has no subscribers.".to_owned()
    } else {
        format!(
            "The slots of this node's subscribers are {}.",
            quoted_list(known.iter().map(|slot| slot.slot_name.as_str()))
        )
    })
    .hint("See ha.status_slots for the slots of this server, or pass NULL to wait for all subscribers."))
}
