//! Preparation for a node's first subscription.
//!
//! A node records tombstones only while it has subscriptions. Its earlier deletes must therefore reach the provider
//! before the slot is created. Otherwise an older change from the provider could bring a deleted row back.

use std::time::{Duration, Instant};

use super::slots;
use crate::guc;
use crate::logical::wait::{position, slot_confirm};
use crate::node::catalog::Node;
use crate::pg::error::SqlResult;
use crate::pg::slot::view;
use crate::pg::{latch, spi};

/// How often running transactions are polled.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// If the provider subscribes to this node, waits until it has all deletes that left no tombstone. The provider's
/// changes from before that point are not sent, because the slot is created afterwards.
pub(crate) fn wait_for_provider(provider: &Node) -> SqlResult<()> {
    let readers = view::confirmed_by(&slots::prefix(provider.node_id))?;
    if readers.is_empty() {
        return Ok(());
    }
    let began = Instant::now();
    let running = spi::running_transactions(None)?;
    while !spi::running_transactions(Some(&running))?.is_empty() {
        if began.elapsed() >= guc::slot_timeout() {
            return Err(report!(ERRCODE_LOCK_NOT_AVAILABLE, "timed out waiting for running transactions on this node")
            .detail(format!(
                "Node \"{}\" subscribes to this node, and must receive their deletes before it sends its own \
                 changes.",
                provider.node_name
            ))
            .hint("Look for long transactions in pg_stat_activity and pg_prepared_xacts, or raise ha.slot_timeout."));
        }
        latch::pause(POLL_INTERVAL);
    }
    let end = position::write_named_marker("before the first subscription");
    for slot in readers {
        if !slot_confirm::wait_slot_confirm_lsn(
            Some(slot.slot_name),
            Some(end),
            Some(guc::connect_timeout()),
        )? {
            // Its subscription may be disabled or have an apply delay.
            report!(ERRCODE_WARNING, "node \"{}\" has not applied all of this node's changes yet", provider.node_name)
            .detail("A row that was recently deleted here will reappear if that node changes it before applying the \
             delete.")
            .hint("If both nodes change the same rows, re-create the subscription once that node has caught up. See \
             ha.status_subscriptions on that node.")
            .warn();
        }
    }
    Ok(())
}
