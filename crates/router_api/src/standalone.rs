//! What a server tells a standalone router: one that has no server beside it, and only its clients' logins.
//!
//! Every role that can log in gets this, so it holds only what a router needs.

use serde::{Deserialize, Serialize};

use crate::topology::{Member, Moved, Role, Topology};

/// Added to the value of [`crate::backend::MARKER`]. Alone it marks a *check connection*, a backend that only
/// reports.
pub const STANDALONE: u8 = 4;
/// The name of the ParameterStatus message that carries a [`ServerReport`].
pub const SERVER_REPORT: &str = "ha.router_server";
/// The one option of a member's connection string that means the same on every host.
pub const HOSTADDR: &str = "hostaddr";
/// Stands for the number of a drain request, to which such a router never replies.
const DRAINING: u64 = 1;

/// A group, as one member's controller has last published it.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct GroupView {
    /// The system identifier, which all members share.
    pub system_identifier: u64,
    /// Equal for the groups that replace each other by upgrades in place.
    pub lineage: Option<u64>,
    /// That member's `server_version`.
    pub server_version: String,
    /// The connections that it leaves to routers.
    pub connections: u32,
    /// Few of them are left, so routers should close their free backends.
    pub is_crowded: bool,
    /// It subscribes to no other group, as after the end of an upgrade.
    pub is_only_group: bool,
    /// The result of [`public`]. The members of a group that clients were moved to have only their addresses.
    pub topology: Topology,
}

/// The part of a topology that any role may see.
pub fn public(topology: &Topology) -> Topology {
    let member = |member: &Member| Member {
        id: member.id,
        name: member.name.clone(),
        region: member.region.clone(),
        host: member.host.clone(),
        port: member.port,
        options: member
            .options
            .iter()
            .filter(|(name, _)| *name == HOSTADDR)
            .map(|(name, value)| (name.clone(), value.clone()))
            .collect(),
        role: member.role,
        state: member.state.clone(),
        reachable: member.reachable,
        readable: member.readable,
        timeline: member.timeline,
        lsn: member.lsn,
        replay_lsn: member.replay_lsn,
        lag_bytes: member.lag_bytes,
        weight: member.weight,
        noloadbalance: member.noloadbalance,
        drain: member.drain.map(|_| DRAINING),
        ..Member::default()
    };
    let with_data = topology.members.iter().filter(|it| it.role != Role::Witness);
    Topology {
        group: topology.group.clone(),
        epoch: topology.epoch,
        restored: topology.restored,
        local: topology.local,
        primary: topology.primary,
        home_region: topology.home_region.clone(),
        members: with_data.map(member).collect(),
        moved: topology.moved.as_ref().map(|moved| {
            Box::new(Moved {
                database: moved.database.clone(),
                more: moved.more.clone(),
                has_all: false,
                to: public(&moved.to),
            })
        }),
        arrival_lsn: topology.arrival_lsn,
        ..Topology::default()
    }
}

/// What the catalogs say about a backend's own login.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct LoginFacts {
    /// The role's OID.
    pub role_id: u32,
    /// It is a superuser.
    pub is_superuser: bool,
    /// It has the privileges of `pg_monitor`.
    pub is_monitor: bool,
    /// Its connection limit, if that applies.
    pub role_limit: Option<u32>,
    /// The same for the database.
    pub database_limit: Option<u32>,
}

/// What a backend reads at the moment of its report.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ServerState {
    /// The server lets its open transactions finish, and begins no more.
    pub is_draining: bool,
    /// It is not in recovery, and refuses commits.
    pub is_fenced: bool,
    /// The clients of this database are being moved to another group, or were moved.
    pub has_moved: bool,
    /// The backend has run nothing since its last ReadyForQuery, and exits.
    pub has_refused: bool,
    /// Only in the first report of a check connection.
    pub login: Option<LoginFacts>,
}

impl ServerState {
    /// Whether a transaction may begin.
    pub fn is_open(&self) -> bool {
        !(self.is_draining || self.is_fenced || self.has_moved)
    }
}

/// A backend's report on its server. It comes before ReadyForQuery, or as the last message before a refusal's exit.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ServerReport {
    /// The server.
    pub state: ServerState,
    /// Its group, as far as `state` agrees. None until the controller has published one.
    pub view: Option<GroupView>,
}

impl ServerReport {
    /// The value of the ParameterStatus message. `view` is JSON, or empty.
    pub fn encode(state: &ServerState, view: &str) -> String {
        // Flags and numbers always serialize.
        format!("{}\n{view}", serde_json::to_string(state).unwrap_or_default())
    }

    /// The reverse of [`ServerReport::encode`]. Later versions may add fields to both parts.
    pub fn decode(value: &[u8]) -> Option<ServerReport> {
        let (state, view) = str::from_utf8(value).ok()?.split_once('\n')?;
        let state: ServerState = serde_json::from_str(state).ok()?;
        let mut view: Option<GroupView> = serde_json::from_str(view).ok();
        if let Some(GroupView { topology, .. }) = &mut view {
            let local = topology.local;
            topology
                .primary
                .take_if(|primary| *primary == local && state.is_fenced);
            for member in topology.members.iter_mut().filter(|member| member.id == local) {
                member.drain = state.is_draining.then_some(DRAINING);
                if state.is_fenced {
                    "fenced".clone_into(&mut member.state);
                }
            }
        }
        Some(ServerReport { state, view })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_report_has_no_file_names_and_the_state_of_its_moment() {
        let options = [("sslrootcert", "/etc/root.crt"), (HOSTADDR, "10.0.0.1")];
        let member = Member {
            id: 1,
            options: options.map(|(name, value)| (name.into(), value.into())).into(),
            drain_ignores: vec![4711],
            ..Member::default()
        };
        let topology = public(&Topology {
            local: 1,
            primary: Some(1),
            members: vec![member],
            ..Topology::default()
        });
        let view = serde_json::to_string(&GroupView {
            topology,
            ..GroupView::default()
        })
        .unwrap();
        assert!(view.contains("10.0.0.1") && !view.contains("root.crt") && !view.contains("4711"));

        let seen = |is_fenced, is_draining| {
            let state = ServerState {
                is_fenced,
                is_draining,
                ..ServerState::default()
            };
            let report = ServerReport::decode(ServerReport::encode(&state, &view).as_bytes());
            let topology = report.unwrap().view.unwrap().topology;
            (topology.primary, topology.members[0].drain.is_some())
        };
        assert_eq!(seen(false, false), (Some(1), false));
        assert_eq!(seen(true, false), (None, false));
        assert_eq!(seen(false, true), (Some(1), true));
    }
}
