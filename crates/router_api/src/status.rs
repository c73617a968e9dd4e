//! The status of the router's own server, which the agent sends after a change, and every second.

use std::collections::BTreeMap;

use pg_ha_model::verdict::Concern;
use serde::{Deserialize, Serialize};

use crate::topology::Topology;

/// The group, as the controller reports it.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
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
    /// What the verdict needs besides the topology.
    pub facts: VerdictFacts,
}

/// The parts of [`pg_ha_model::verdict::Facts`] that are not in the topology. Members are named by their ids.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct VerdictFacts {
    /// The members that have no vote.
    pub learners: Vec<u32>,
    /// The stalled standbys that confirm no commits.
    pub not_flushing: Vec<u32>,
    /// When each absent member was last heard of, in microseconds since 1970.
    pub last_seen: BTreeMap<u32, i64>,
    /// How many standbys a commit waits for at least.
    pub least_standbys: usize,
    /// A forced promotion has left this member behind.
    pub is_left_behind: bool,
    /// The primary refuses writes for lack of room.
    pub is_full: bool,
    /// Its first database refuses them.
    pub is_closed: bool,
    /// Why a strict database of it cannot get its token.
    pub no_token: Option<Trouble>,
    /// The fault of its replication with other groups.
    pub replication: Option<Trouble>,
}

/// A [`Concern`] as it is sent: what is wrong, and the advice.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Trouble(String, String);

impl From<Concern> for Trouble {
    fn from(concern: Concern) -> Trouble {
        Trouble(concern.what, concern.advice)
    }
}

impl From<Trouble> for Concern {
    fn from(Trouble(what, advice): Trouble) -> Concern {
        Concern { what, advice }
    }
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
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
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
