//! The cleanup worker: started by the supervisor while cleanup on other nodes is pending. It exits after one attempt at
//! each entry.
//!
//! It is a process of its own because it waits for other nodes, each for a few times `ha.connect_timeout` at worst,
//! and the supervisor must not. Entries that fail stay in the state directory for the next worker, so that nothing
//! depends on how this one ends.

use std::sync::atomic::Ordering::{AcqRel, Acquire, Release};

use super::remote_cleanup;
use crate::logical::catalog::{pending_cleanup, worker_config};
use crate::node::catalog::{self, Node};
use crate::node::peer::connection::{Peer, Purpose};
use crate::node::peer::handshake::{self, Request};
use crate::pg::libpq::InterruptMode;
use crate::pg::{bgworker, latch};
use crate::shmem;

pub(crate) fn run() {
    let Some(database) = shmem::database() else {
        bgworker::exit(0)
    };
    if database
        .cleanup_worker_pid
        .compare_exchange(0, bgworker::process_id(), AcqRel, Acquire)
        .is_err()
    {
        bgworker::exit(0);
    }
    bgworker::at_exit(clear_pid, 0);
    let Some(local) = shmem::local_node() else {
        bgworker::exit(0)
    };
    bgworker::connect(local.database_oid);
    if let Some(in_use) = slots_in_use() {
        remote_cleanup::clean_up(&in_use, members_of);
        for (entry, user) in pending_cleanup::elsewhere(&in_use) {
            match group_uid_at(&entry.dsn) {
                // Another connection string of the node whose slot is in use.
                Some(uid) if uid == user => pending_cleanup::done(&entry.dsn, &entry.slot),
                // Asking others takes time: the subscription may be this provider's again.
                Some(_)
                    if slots_in_use().is_some_and(|now| {
                        pending_cleanup::elsewhere(&now)
                            .iter()
                            .any(|(other, _)| other.slot == entry.slot && other.dsn == entry.dsn)
                    }) =>
                {
                    // An entry that fails stays pending.
                    let _ = remote_cleanup::undo(&entry, &members_of(&entry));
                }
                _ => {}
            }
        }
    }
    bgworker::exit(0);
}

/// The slots of subscriptions, with the nodes that have them.
fn slots_in_use() -> Option<Vec<String>> {
    let subscriptions = bgworker::read(|| worker_config::subscriptions(None)).ok()?;
    let slots = subscriptions
        .iter()
        .map(|subscription| pending_cleanup::in_use(&subscription.slot_name, &subscription.provider_uid));
    Some(slots.collect())
}

/// The members of the entry's group, any of which may have the slot now.
fn members_of(entry: &pending_cleanup::CleanupEntry) -> Vec<Node> {
    bgworker::read(|| catalog::group_of(|node| Some(&node.node_uid) == entry.provider.as_ref()))
        .unwrap_or_default()
}

/// The uid that identifies the group to which a connection string leads; None if it cannot be determined.
fn group_uid_at(dsn: &str) -> Option<String> {
    let mut peer = Peer::connect(dsn, Purpose::Sql, InterruptMode::Held).ok()?;
    let response = handshake::ask(&mut peer, &Request::default()).ok()?;
    let node = response.bootstrap_node().or(response.node.as_ref())?;
    Some(node.node_uid.clone())
}

fn clear_pid(_: usize) {
    if let Some(database) = shmem::database() {
        database.cleanup_worker_pid.store(0, Release);
        latch::wake(database.supervisor_pid.load(Acquire));
    }
}
