//! The cluster view in shared memory: what workers publish and `ha.status*` shows. Reading it never blocks on a
//! worker, needs no transaction and works on a standby.

pub(crate) mod compare;
pub(crate) mod fence;
pub(crate) mod freeze;
pub(crate) mod holdback;
pub(crate) mod layout;
pub(crate) mod mailbox;
pub(crate) mod router;
pub(crate) mod seen_history;
pub(crate) mod streams;
pub(crate) mod subscription;
pub(crate) mod table_stats;
pub(crate) mod tablesync;
mod text;
pub(crate) mod tombstone_hints;
pub(crate) mod watermarks;

use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

pub(crate) use subscription::Status;

use pg_ha_model::{NodeId, NodeIdError};

use crate::pg::latch;
use crate::pg::shmem::AreaPointer;
use layout::{Area, LocalNode, NodeView};

/// Set by the shared memory startup hook.
pub(crate) static AREA: AreaPointer<Area> = AreaPointer::null();

/// The area, in every process of a server that preloads the library.
pub(crate) fn area() -> Option<&'static Area> {
    AREA.get()
}

/// This server's identity, or None before `ha.node_create`.
pub(crate) fn local_node() -> Option<LocalNode> {
    area()
        .map(|area| area.local.read(|local| *local))
        .filter(LocalNode::is_node)
}

/// Waits up to `timeout` for the supervisor to publish or reject this server's identity.
pub(crate) fn wait_for_local_node(timeout: Duration) -> Option<LocalNode> {
    let area = area()?;
    wait_until(timeout, || area.local.read(|local| local.node_id != 0));
    local_node()
}

/// Notifies the supervisor and the controller that a committed transaction changed the ha.* catalogs.
pub(crate) fn catalog_changed() {
    if let Some(area) = area() {
        tombstone_hints::reset_scope();
        area.catalog_generation.fetch_add(1, Ordering::AcqRel);
        latch::wake(area.supervisor_pid.load(Ordering::Acquire));
        latch::wake(area.controller_pid.load(Ordering::Acquire));
    }
}

/// Wakes the supervisor.
pub(crate) fn wake_supervisor() {
    if let Some(area) = area() {
        latch::wake(area.supervisor_pid.load(Ordering::Acquire));
    }
}

/// Asks the workers of a subscription to stop and waits until they are gone; false when `timeout` was not enough.
pub(crate) fn stop_subscription(subscription_id: i32, timeout: Duration) -> bool {
    let Some(shared) = subscription::find(subscription_id) else {
        return true;
    };
    shared.stop();
    wait_until(timeout, || {
        shared.terminate_workers();
        !shared.has_workers()
    })
}

/// The same for every subscription of this node.
pub(crate) fn stop_all(timeout: Duration) -> bool {
    let Some(area) = area() else { return true };
    let deadline = Instant::now() + timeout;
    area.subscriptions
        .iter()
        .map(|shared| shared.id.load(Ordering::Acquire))
        .filter(|id| *id != 0)
        .all(|id| stop_subscription(id, deadline.saturating_duration_since(Instant::now())))
}

/// Publishes the known nodes, keeping the handshake results of nodes that stay known.
pub(crate) fn publish_nodes(known: &[NodeView]) {
    let Some(area) = area() else { return };
    let before = nodes();
    area.nodes.write(|nodes| {
        for (index, view) in nodes.iter_mut().enumerate() {
            *view = known.get(index).copied().unwrap_or_default();
            if let Some(old) = before.iter().find(|old| old.node_id == view.node_id) {
                view.server_version_num = old.server_version_num;
                view.extension_version = old.extension_version;
                view.lsn = old.lsn;
                view.last_seen = old.last_seen;
            }
        }
    });
}

/// Changes what is shown of one known node.
pub(crate) fn update_node(node_id: u32, change: impl FnOnce(&mut NodeView)) {
    if let Some(area) = area() {
        area.nodes
            .write(|nodes| nodes.iter_mut().find(|view| view.node_id == node_id).map(change));
    }
}

/// All known nodes.
pub(crate) fn nodes() -> Vec<NodeView> {
    let Some(area) = area() else { return Vec::new() };
    let mut found = Vec::with_capacity(layout::MAX_NODES);
    area.nodes
        .read(|nodes| found.extend(nodes.iter().filter(|view| view.node_id != 0)));
    found
}

/// Whether this server is a member of a group of several.
pub(crate) fn is_group_of_several() -> bool {
    area().is_some_and(|area| area.group.read(|group| group.count > 1))
}

/// Whether this process is in a database that refuses writes because its node joins, has parted or has moved its clients.
pub(crate) fn is_database_closed() -> bool {
    let is_ours = |closed: u32| closed != 0 && closed == crate::pg::server::database_oid();
    area().is_some_and(|area| {
        is_ours(area.closed_database.load(Ordering::Acquire)) || is_ours(area.router.closed_database())
    })
}

/// Publishes what [`is_database_closed`] returns in this process's database.
pub(crate) fn set_database_closed(closed: bool) {
    if let Some(area) = area() {
        let database = if closed {
            crate::pg::server::database_oid()
        } else {
            0
        };
        area.closed_database.store(database, Ordering::Release);
    }
}

/// Waits in short interruptible steps until `done`, at most `timeout`.
fn wait_until(timeout: Duration, mut done: impl FnMut() -> bool) -> bool {
    let deadline = Instant::now() + timeout;
    loop {
        if done() {
            return true;
        }
        if Instant::now() >= deadline {
            return false;
        }
        latch::pause(Duration::from_millis(10));
    }
}

impl LocalNode {
    /// The origin of local writes.
    pub(crate) fn origin(&self) -> Result<NodeId, NodeIdError> {
        NodeId::new(self.origin_id)
    }

    /// An identity was found and confirmed. The supervisor writes an impossible id for one that the catalog does not
    /// know.
    fn is_node(&self) -> bool {
        self.node_id != 0 && self.node_id != u32::MAX
    }
}
