//! The directory: the groups of a sharded cluster, and where each one's primary is. Field names are those of the
//! columns of `ha.shard_groups`, and travel between groups.

use std::fmt;

use serde::{Deserialize, Serialize};

/// The most groups in one cluster, the coordinator's included. Every primary polls every member of all others.
pub const MAX_GROUPS: usize = 32;

/// The coordinator's group id in Citus.
pub const COORDINATOR: i32 = 0;

/// Where a server listens.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Address {
    /// A name, an IP address or a socket directory.
    pub host: String,
    /// PostgreSQL's port.
    pub port: u16,
}

impl fmt::Display for Address {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}:{}", self.host, self.port)
    }
}

/// A member of a group.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Member {
    /// Unique in the whole cluster.
    pub name: String,
    /// From its DSN.
    #[serde(flatten)]
    pub address: Address,
    /// It has no data.
    pub witness: bool,
}

/// A period in which one server process is a group's primary. Connections and prepared transactions need attention
/// when it ends.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Tenure {
    /// The generation of the epoch.
    pub generation: u32,
    /// The number of the epoch.
    pub epoch: u64,
    /// Differs after a restart or a crash within one epoch. It has no order.
    pub run: i64,
}

impl Tenure {
    /// Whether its epoch ended before the other's began.
    pub fn is_older_than(self, other: Tenure) -> bool {
        (self.generation, self.epoch) < (other.generation, other.epoch)
    }
}

/// A group's primary and members at one time.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Location {
    /// The primary's tenure.
    #[serde(flatten)]
    pub tenure: Tenure,
    /// One of `members`.
    pub primary_name: String,
    /// As the primary knows them.
    pub members: Vec<Member>,
}

impl Location {
    /// The primary's address.
    pub fn address(&self) -> Option<&Address> {
        let primary = self
            .members
            .iter()
            .find(|member| member.name == self.primary_name);
        primary.map(|member| &member.address)
    }
}

/// How shards are moved. The names are those of Citus's `shard_transfer_mode`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum TransferMode {
    /// By logical replication, while the shard takes writes.
    Auto,
    /// By a copy, during which writes to the shard wait.
    BlockWrites,
}

/// One group of the cluster.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Group {
    /// The uid of the node that created the group. A restored copy gets another.
    pub uid: String,
    /// Its name.
    pub group_name: String,
    /// Its row in `pg_dist_node`.
    pub citus_node_id: i32,
    /// Its `groupid` there.
    pub citus_group_id: i32,
    /// Set while its shards are moved away, so that it can be removed.
    pub removal: Option<TransferMode>,
    /// False in a restored cluster while this entry still describes the original group.
    pub attached: bool,
    /// The last that was stored.
    #[serde(flatten)]
    pub location: Location,
}

impl Group {
    /// Whether it is the coordinator's group.
    pub fn is_coordinator(&self) -> bool {
        self.citus_group_id == COORDINATOR
    }
}

/// All groups, as the coordinator has listed them.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Directory {
    /// Grows when a group comes or goes, and when a login changes.
    pub revision: i64,
    /// The restore point from which this cluster was last restored.
    pub restored_point: Option<String>,
    /// By their group id in Citus.
    pub groups: Vec<Group>,
}

impl Directory {
    /// The group with this uid.
    pub fn group(&self, uid: &str) -> Option<&Group> {
        self.groups.iter().find(|group| group.uid == uid)
    }

    /// The coordinator's group.
    pub fn coordinator(&self) -> Option<&Group> {
        self.groups.iter().find(|group| group.is_coordinator())
    }

    /// Whether that group may connect to the others. A removed group may not, nor one of a partly restored cluster.
    pub fn admits(&self, uid: &str) -> bool {
        self.group(uid).is_some() && self.groups.iter().all(|group| group.attached)
    }

    /// The groups that this one keeps track of. A removed one asks only whether it is added again.
    pub fn followed_by<'d>(&'d self, uid: &str) -> impl Iterator<Item = &'d Group> {
        let is_listed = self.group(uid).is_some();
        let groups = self.groups.iter();
        groups.filter(move |group| group.attached && (is_listed || group.is_coordinator()))
    }

    /// A name of the group or its members that a group other than `except` uses too, and that group.
    pub fn name_in_use<'n>(
        &self,
        except: &str,
        group_name: &'n str,
        members: &'n [Member],
    ) -> Option<(&'n str, &Group)> {
        let mut names = std::iter::once(group_name).chain(members.iter().map(|member| &*member.name));
        names.find_map(|name| {
            let uses = |group: &&Group| {
                group.group_name == name || group.location.members.iter().any(|member| member.name == name)
            };
            let mut others = self.groups.iter().filter(|group| group.uid != except);
            Some((name, others.find(uses)?))
        })
    }
}
