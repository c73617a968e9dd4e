//! Errors of a worker that does not find in the catalogs what it was started for.

use crate::pg::error::Report;

/// A worker runs, but the server has no node identity.
pub(crate) fn not_a_node() -> Report {
    report!(
        ERRCODE_OBJECT_NOT_IN_PREREQUISITE_STATE,
        "this server is not a pg_ha node"
    )
}

/// The subscription was dropped while its worker started.
pub(crate) fn subscription_dropped() -> Report {
    report!(ERRCODE_UNDEFINED_OBJECT, "subscription no longer exists")
}

/// The error for a replication origin that is missing after the attempt to create it.
pub(crate) fn origin_not_created() -> Report {
    report!(ERRCODE_INTERNAL_ERROR, "could not create replication origin")
}
