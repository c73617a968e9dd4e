//! The WAL archive of a group: what members store and send about it, and how they look into it. The policy is
//! [`pg_ha_failover::slots::archive`]; the controller runs it.

pub(crate) mod fill;
pub(crate) mod partial;
pub(crate) mod probe;
pub(crate) mod rejected;
pub(crate) mod state;

use crate::guc;
use crate::pg::server;

/// The slot that retains the WAL which the primary has not archived yet.
pub(crate) const ARCHIVE_SLOT: &str = "ha_archive";

/// The label of the base backup from which a member is re-created. It is no backup of the user's.
pub(crate) const CLONE_LABEL: &str = "pg_ha rejoin";

/// The most bytes that [`ARCHIVE_SLOT`] retains, and the setting that says so.
pub(crate) fn retention_limit() -> (u64, &'static str) {
    let own = (guc::max_archive_retained(), "ha.max_archive_retained");
    let megabytes = server::setting("max_slot_wal_keep_size").and_then(|value| value.parse::<u64>().ok());
    megabytes.map_or(own, |megabytes| {
        own.min((megabytes << 20, "max_slot_wal_keep_size"))
    })
}
