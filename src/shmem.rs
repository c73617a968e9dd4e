//! The cluster view in shared memory: what workers publish and `ha.status*` shows. Reading it never blocks on a
//! worker, needs no transaction and works on a standby.

pub(crate) mod compare;
mod contact;
pub(crate) mod databases;
pub(crate) mod fence;
pub(crate) mod findings;
pub(crate) mod freeze;
pub(crate) mod holdback;
pub(crate) mod lag;
pub(crate) mod layout;
pub(crate) mod leases;
pub(crate) mod mailbox;
pub(crate) mod peer_group;
mod published;
pub(crate) mod roles;
pub(crate) mod router;
pub(crate) mod router_backends;
pub(crate) mod scrub;
pub(crate) mod seen_history;
pub(crate) mod shard;
pub(crate) mod shared_listeners;
pub(crate) mod stalls;
pub(crate) mod standalone_routers;
pub(crate) mod streams;
pub(crate) mod subscription;
pub(crate) mod survey;
pub(crate) mod table_stats;
pub(crate) mod tablesync;
mod text;
pub(crate) mod tokens;
pub(crate) mod tombstone_hints;
pub(crate) mod watermarks;
pub(crate) mod writers;

use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

pub(crate) use subscription::Status;

use pg_ha_model::{NodeId, NodeIdError};

use crate::pg::latch;
use crate::pg::shmem::AreaPointer;
use layout::{Area, Database, LocalNode, NodeView};

/// Set by the shared memory startup hook.
pub(crate) static AREA: AreaPointer<Area> = AreaPointer::null();

/// The area, in every process of a server that preloads the library.
pub(crate) fn area() -> Option<&'static Area> {
    AREA.get()
}

/// The part of this process's database.
pub(crate) fn database() -> Option<&'static Database> {
    databases::own()
}

/// This database's node, or None before `ha.node_create`.
pub(crate) fn local_node() -> Option<LocalNode> {
    database()?.local_node()
}

/// Waits up to `timeout` for the supervisor to publish or reject this database's node.
pub(crate) fn wait_for_local_node(timeout: Duration) -> Option<LocalNode> {
    let database = database()?;
    wait_until(timeout, || database.local.read(|local| local.node_id != 0));
    local_node()
}

/// Notifies the supervisor and the controller that a committed transaction changed the ha.* catalogs.
pub(crate) fn catalog_changed() {
    if let Some(database) = database().filter(|_| !databases::is_unreplicated()) {
        database.note_catalog_change();
    }
    if let Some(area) = area() {
        latch::wake(area.controller_pid.load(Ordering::Acquire));
    }
}

/// Wakes the supervisor.
pub(crate) fn wake_supervisor() {
    database().inspect(|database| database.wake_supervisor());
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

/// Stops the workers of every subscription of this node; false when `timeout` was not enough.
pub(crate) fn stop_all(timeout: Duration) -> bool {
    let Some(database) = database() else { return true };
    let deadline = Instant::now() + timeout;
    database
        .subscriptions
        .iter()
        .map(|shared| shared.id.load(Ordering::Acquire))
        .filter(|id| *id != 0)
        .all(|id| stop_subscription(id, deadline.saturating_duration_since(Instant::now())))
}

/// Publishes the known nodes, keeping the handshake results of nodes that stay known.
pub(crate) fn publish_nodes(known: &[NodeView]) {
    let Some(database) = database() else { return };
    let before = nodes();
    database.nodes.write(|nodes| {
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
    if let Some(database) = database() {
        database
            .nodes
            .write(|nodes| nodes.iter_mut().find(|view| view.node_id == node_id).map(change));
    }
}

/// All nodes that this database knows.
pub(crate) fn nodes() -> Vec<NodeView> {
    database().map(Database::known_nodes).unwrap_or_default()
}

/// Whether this server is a member of a group of several.
pub(crate) fn is_group_of_several() -> bool {
    area().is_some_and(|area| area.group.read(|group| group.count > 1))
}

/// Whether this process is in a database that refuses writes because its node joins, has parted or has moved its clients.
pub(crate) fn is_database_closed() -> bool {
    database().is_some_and(|database| database.is_closed.load(Ordering::Acquire))
        || area().is_some_and(|area| area.router.has_closed(crate::pg::server::database_oid()))
}

/// Publishes what [`is_database_closed`] returns in this process's database.
pub(crate) fn set_database_closed(closed: bool) {
    if let Some(database) = database().filter(|_| !databases::is_unreplicated())
        && database.is_closed.swap(closed, Ordering::AcqRel) != closed
        && let Some(area) = area()
    {
        area.router.wake_agent();
    }
}

/// Waits in short interruptible steps until `done`, at most `timeout`.
pub(crate) fn wait_until(timeout: Duration, mut done: impl FnMut() -> bool) -> bool {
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

impl Database {
    /// Its node, once its supervisor has published it.
    pub(crate) fn local_node(&self) -> Option<LocalNode> {
        Some(self.local.read(|local| *local)).filter(LocalNode::is_node)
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
