//! The topology: the members of the server's group, as one controller sees them.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

/// The options of libpq by which a router encrypts its connections, each with its environment variable.
pub const TLS_OPTIONS: [(&str, &str); 9] = [
    ("channel_binding", "PGCHANNELBINDING"),
    ("ssl_max_protocol_version", "PGSSLMAXPROTOCOLVERSION"),
    ("ssl_min_protocol_version", "PGSSLMINPROTOCOLVERSION"),
    ("sslcrl", "PGSSLCRL"),
    ("sslcrldir", "PGSSLCRLDIR"),
    ("sslmode", "PGSSLMODE"),
    ("sslnegotiation", "PGSSLNEGOTIATION"),
    ("sslrootcert", "PGSSLROOTCERT"),
    ("sslsni", "PGSSLSNI"),
];

/// For a DSN that lists several addresses of its server: libpq's lists, and the options that have them whole.
pub const ADDRESS_LISTS: [(&str, &str); 3] =
    [("host", "hosts"), ("hostaddr", "hostaddrs"), ("port", "ports")];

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
    /// The options `hostaddr`, [`TLS_OPTIONS`] and [`ADDRESS_LISTS`] of its DSN, where it has them.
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
    /// It is the router's own server and a reporting standby, so that read port leads to it despite `noloadbalance`.
    pub takes_own_reads: bool,
    /// How many of its pages are known to be damaged.
    pub damaged_pages: u32,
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
    /// The timeline with which the last restore of the whole group has begun, or 0.
    #[serde(skip_serializing_if = "is_zero")]
    pub restored: u32,
    /// The id of the member on this machine.
    pub local: u32,
    /// The id of the member that accepts commits now. None during a change of primary.
    pub primary: Option<u32>,
    /// Automatic failover is paused.
    pub paused: bool,
    /// Under `failover_scope = region`: the region that has the votes.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub home_region: Option<String>,
    /// The members, by id.
    pub members: Vec<Member>,
    /// Set while another group serves the clients of a replicated database.
    pub moved: Option<Box<Moved>>,
    /// The commits that clients made before they were moved to this group end before this position.
    pub arrival_lsn: u64,
    /// The group of each [`Guest`].
    pub guests: Vec<String>,
    /// The router has been cut off from this group for `ha.router_refuse_after`. Only the router itself sets this.
    #[serde(skip)]
    pub is_cut_off: bool,
    /// It changes when a standalone router follows an upgrade in place. Only such a router sets this.
    #[serde(skip)]
    pub system_identifier: u64,
}

fn is_zero(number: &u32) -> bool {
    *number == 0
}

/// Where the clients of some databases were moved to.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Moved {
    /// The database that was moved first.
    pub database: Vec<u8>,
    /// The databases that were moved after it. Clients of all others stay.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub more: Vec<Vec<u8>>,
    /// The clients of all others follow too, since their group is gone for good. Only a standalone router sets this.
    #[serde(skip)]
    pub has_all: bool,
    /// The other group. The controller gives only its name, and the router fills in the rest.
    pub to: Topology,
}

impl Moved {
    /// The databases whose clients were moved.
    pub fn databases(&self) -> impl Iterator<Item = &Vec<u8>> {
        std::iter::once(&self.database).chain(&self.more)
    }

    fn has(&self, database: &[u8]) -> bool {
        self.has_all || self.databases().any(|moved| moved == database)
    }
}

/// A router that sends its clients to another group, as it introduces itself there.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Guest {
    /// Its own group.
    pub group: String,
    /// Its own member.
    pub name: String,
    /// The drain requests that it has fulfilled.
    pub drained: Vec<u64>,
}

/// Added to the ids of another group's members. Once a group has parted, its ids can be in use there.
const OTHER_GROUP: u32 = 1 << 16;

/// The id by which a member's own group knows it.
pub fn id_within_group(id: u32) -> u32 {
    id % OTHER_GROUP
}

impl Topology {
    /// The member with this id, which may be in the group that clients were moved to.
    pub fn member(&self, id: u32) -> Option<&Member> {
        self.all_members().find(|member| member.id == id)
    }

    /// The members, and those of the group that clients were moved to.
    pub fn all_members(&self) -> impl Iterator<Item = &Member> {
        let others = self.moved.iter().flat_map(|moved| &moved.to.members);
        self.members.iter().chain(others)
    }

    /// The other group, if the clients of this database were moved.
    pub fn moved_to(&self, database: &[u8]) -> Option<&Topology> {
        let moved = self.moved.as_ref().filter(|moved| moved.has(database))?;
        Some(&moved.to)
    }

    /// The group that serves the clients of this database.
    pub fn serving(&self, database: &[u8]) -> &Topology {
        self.moved_to(database).unwrap_or(self)
    }

    /// Turns another group's own view into the value of [`Moved::to`] for the router of `own`.
    pub fn into_foreign(mut self, own: &Topology) -> Topology {
        let foreign = |id: u32| id.saturating_add(OTHER_GROUP);
        self.local = foreign(self.local);
        self.primary = self.primary.map(foreign);
        for member in &mut self.members {
            member.id = foreign(member.id);
        }
        // That group is handing its clients back, and this router has yet to hear of it.
        let is_ours = |database: &Vec<u8>| own.moved_to(database).is_some();
        if self
            .moved
            .take()
            .is_some_and(|moved| moved.databases().any(is_ours))
        {
            self.primary = None;
            self.members.iter_mut().for_each(|member| member.readable = false);
        }
        self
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
            // A remote region that is cut off has never had a majority, and goes on with what it has.
            let is_remote = self
                .home_region
                .as_ref()
                .is_some_and(|home| *home != member.region);
            let awaits_primary = member.state == "detached" || is_remote && member.state == "isolated";
            let follows = member.state == "streaming" || awaits_primary && !has_primary;
            member.readable = follows && member.timeline >= self.restored;
        }
        self.spare_damaged_standbys();
    }

    /// A damaged standby gets reads only if no sound member can.
    fn spare_damaged_standbys(&mut self) {
        let can_serve =
            |it: &Member| Some(it.id) == self.primary || it.readable && !it.noloadbalance && it.weight > 0;
        if self
            .members
            .iter()
            .any(|it| it.damaged_pages == 0 && can_serve(it))
        {
            for member in self
                .members
                .iter_mut()
                .filter(|it| it.damaged_pages > 0 && it.role == Role::Standby)
            {
                member.noloadbalance = true;
                member.takes_own_reads = false;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn group(name: &str) -> Topology {
        let member = |id| Member {
            id,
            name: format!("{name}{id}"),
            readable: id == 2,
            ..Member::default()
        };
        Topology {
            group: name.to_owned(),
            local: 1,
            primary: Some(1),
            members: vec![member(1), member(2)],
            ..Topology::default()
        }
    }

    fn moved(from: &str, to: Topology) -> Topology {
        let database = b"shop".to_vec();
        Topology {
            moved: Some(Box::new(Moved {
                database,
                more: vec![b"auth".to_vec()],
                has_all: false,
                to,
            })),
            ..group(from)
        }
    }

    #[test]
    fn only_the_moved_database_leads_to_the_other_group_even_if_ids_are_equal() {
        let topology = moved("old", group("new").into_foreign(&group("old")));
        let primary = |database: &[u8]| {
            &topology
                .member(topology.serving(database).primary.unwrap())
                .unwrap()
                .name
        };
        assert_eq!(primary(b"shop"), "new1");
        assert_eq!(primary(b"auth"), "new1");
        assert_eq!(primary(b"postgres"), "old1");
        assert_eq!(topology.local_member().unwrap().name, "old1");
    }

    #[test]
    fn a_damaged_standby_gets_reads_only_if_all_members_are_damaged() {
        for (of_primary, is_spared) in [(0, true), (1, false)] {
            let mut topology = group("a");
            (topology.members[0].role, topology.members[0].damaged_pages) = (Role::Primary, of_primary);
            topology.members[1].damaged_pages = 1;
            topology.assess_standbys();
            assert_eq!(topology.members[1].noloadbalance, is_spared);
        }
    }

    #[test]
    fn a_group_that_has_moved_its_clients_serves_no_guest() {
        let foreign = moved("new", group("old")).into_foreign(&moved("old", group("new")));
        assert!(foreign.primary.is_none() && foreign.all_members().all(|member| !member.readable));
        let mut own = moved("old", group("new"));
        own.moved
            .iter_mut()
            .for_each(|moved| (moved.database, moved.more) = (b"wiki".to_vec(), Vec::new()));
        assert!(moved("new", group("old")).into_foreign(&own).primary.is_some());
    }
}
