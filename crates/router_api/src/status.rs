//! The status of the router's own server, which the agent sends after a change, and every second.

use std::collections::BTreeMap;

use pg_ha_model::report::Report;
use serde::{Deserialize, Serialize};

use crate::topology::Topology;

/// The group, as the controller reports it.
#[derive(Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct GroupStatus {
    /// The members.
    pub topology: Topology,
    /// The other members' connection strings, by id. They may hold passwords.
    pub dsns: BTreeMap<u32, String>,
    /// The connection strings of the group that clients were moved to, by id.
    pub moved_dsns: BTreeMap<u32, String>,
    /// The scheduled switchover: its time in microseconds since 1970, and its target.
    pub schedule: Option<(i64, Option<String>)>,
    /// For how long this member has reached no majority, or no primary although others stream from one.
    pub cut_off_ms: u64,
    /// The report, for the page and the metrics.
    pub report: Report,
}

/// The server itself. Times are in microseconds since 1970.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ServerStatus {
    /// It replays WAL.
    pub in_recovery: bool,
    /// It is a primary whose fence is open.
    pub writable: bool,
    /// For how long the fence stays open; None if the server needs no lease.
    pub lease_ms: Option<u64>,
    /// For how long it has the read leases of all its write sets; None if it lacks one.
    pub read_lease_ms: Option<u64>,
    /// A shutdown has begun.
    pub stopping: bool,
    /// Its WAL replay is paused.
    pub replay_paused: bool,
    /// When the postmaster started.
    pub started_at: i64,
    /// The commit time of the last replayed transaction.
    pub replayed_at: Option<i64>,
    /// When the controller last answered.
    pub controller_seen_at: i64,
    /// `server_version_num`.
    pub version: u32,
    /// The system identifier.
    pub system_identifier: String,
    /// The count of write transactions, if the charts need no other counter. They need those of any subscription.
    pub transactions: Option<u64>,
}

/// Both together.
#[derive(Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Status {
    /// The group.
    pub group: GroupStatus,
    /// The server.
    pub server: ServerStatus,
}

/// A further database sends its rows of a section under the section's name, this and its OID. They have a column `database`.
pub const DATABASE_MARK: char = '/';

/// Results of queries for the HTTP server, by section. Each is an array of rows.
pub type Sections = BTreeMap<String, serde_json::Value>;

/// A worker that runs the queries of some sections.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Monitor {
    /// The status views.
    Views,
    /// `ha.doctor()`, which can wait seconds for each node that does not respond.
    Doctor,
}

impl Monitor {
    /// In the order of their numbers.
    pub const ALL: [Monitor; 2] = [Monitor::Views, Monitor::Doctor];
}
