//! The topology: the members of the server's group, as one controller sees them.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

/// A member's role in its group.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Role {
    /// It is the primary, or is about to be promoted.
    Primary,
    /// A physical standby.
    #[default]
    Standby,
    /// It has no data.
    Witness,
}

/// One member. A server without a group is the only member of its topology.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Member {
    /// Its node id; 0 for a server without a group.
    pub id: u32,
    /// Its name.
    pub name: String,
    /// Its region; empty if not set.
    pub region: String,
    /// The host of its DSN: a name, an address, or a socket directory. Empty if it has none.
    pub host: String,
    /// The port of its DSN.
    pub port: u16,
    /// The options `hostaddr`, `sslmode`, `sslrootcert` and `sslcrl` of its DSN, where it has them.
    pub options: BTreeMap<String, String>,
    /// Its role.
    pub role: Role,
    /// The `state` column of `ha.status`.
    pub state: String,
    /// The `sync_state` column of `ha.status`.
    pub sync_state: String,
    /// It was heard of recently.
    pub reachable: bool,
    /// It is a reachable standby that follows the primary, or awaits the next one.
    pub readable: bool,
    /// Its timeline.
    pub timeline: u32,
    /// The end of its durable WAL.
    pub lsn: u64,
    /// How far it has replayed; on a primary, the same as `lsn`.
    pub replay_lsn: u64,
    /// How far its replay is behind the primary's WAL.
    pub lag_bytes: Option<u64>,
    /// The age of its last replayed commit, while more waits to be replayed.
    pub lag_ms: Option<u64>,
    /// Its share of reads, relative to the other standbys.
    pub weight: u32,
    /// It gets no reads.
    pub noloadbalance: bool,
    /// It is not promoted automatically.
    pub nofailover: bool,
    /// Commits do not wait for it.
    pub nosync: bool,
    /// Its failover priority.
    pub priority: u32,
    /// The read-write port of its router, if that runs.
    pub router_port: Option<u16>,
    /// The port of its HTTP server, if that runs.
    pub http_port: Option<u16>,
    /// It is about to stop: no new transaction may begin on it. The number identifies the request.
    pub drain: Option<u64>,
    /// The process ids of its backends that wait in `ha.switchover()`. A drain does not wait for them.
    pub drain_ignores: Vec<i32>,
}

/// The group as a whole.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Topology {
    /// The group's name.
    pub group: String,
    /// The generation and the number of the epoch. It grows with each change of primary.
    pub epoch: (u32, u64),
    /// The id of the member on this machine.
    pub local: u32,
    /// The id of the member that accepts commits now. None during a change of primary.
    pub primary: Option<u32>,
    /// Automatic failover is paused.
    pub paused: bool,
    /// The members, by id.
    pub members: Vec<Member>,
}

impl Topology {
    /// The member with this id.
    pub fn member(&self, id: u32) -> Option<&Member> {
        self.members.iter().find(|member| member.id == id)
    }

    /// The member on this machine.
    pub fn local_member(&self) -> Option<&Member> {
        self.member(self.local)
    }

    /// Sets each standby's `lag_bytes` and `readable` from the members' states and positions.
    pub fn assess_standbys(&mut self) {
        let primary = self.primary.and_then(|id| self.member(id));
        let furthest = self.members.iter().map(|member| member.lsn).max();
        let end = primary.map(|member| member.lsn).or(furthest).unwrap_or(0);
        let has_primary = primary.is_some();
        for member in self
            .members
            .iter_mut()
            .filter(|member| member.role == Role::Standby)
        {
            // An isolated member does not know how far the others are.
            let known = member.reachable && member.replay_lsn != 0 && member.state != "isolated";
            member.lag_bytes = known.then(|| end.saturating_sub(member.replay_lsn));
            // All standbys detach during a change of primary, and miss nothing meanwhile.
            member.readable = member.state == "streaming" || member.state == "detached" && !has_primary;
        }
    }
}
