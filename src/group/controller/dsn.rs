//! Members' connection strings: their length limit, and their repair without a quorum.
//!
//! The group's log holds the DSNs, so changing one needs a quorum, which needs working DSNs. A repair breaks the cycle: this
//! member dials the new DSN at once and proposes it until the group has it. One member that reaches the others is enough,
//! because a connection carries messages both ways.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use pg_ha_failover::request::{RequestError, no_member};
use pg_ha_model::NodeId;
use pg_ha_model::group::passwords;
use pg_ha_model::group::{Command, GroupState, Member, MemberChange, MemberId, MemberKind, TEXT_MAX_BYTES};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::log_throttle::log_once;

use super::transport::PeerHealth;
use super::{Controller, View, application_name};
use crate::node::state_dir;
use crate::node::state_dir::{read_json, write_json};
use crate::shmem;
use crate::shmem::mailbox::request::{MemberInfo, RequestResult};

/// PostgreSQL silently truncates `primary_conninfo` to MAXCONNINFO - 1 bytes.
const PRIMARY_CONNINFO_MAX_BYTES: usize = 1023;
const PROPOSAL_INTERVAL: Duration = Duration::from_millis(500);

/// By how many bytes a member's DSN is too long for standbys to stream from it.
fn excess_bytes(state: &GroupState, member: &Member) -> usize {
    if member.kind == MemberKind::Witness {
        return member.dsn.len().saturating_sub(TEXT_MAX_BYTES);
    }
    // The standby with the longest application name.
    let standby = MemberId {
        node: NodeId::MAX,
        incarnation: 1,
    };
    application_name::upstream_conninfo(state, standby, member).map_or(0, |conninfo| {
        (conninfo.len() + crate::group::run_id::MAX_ADDED_BYTES).saturating_sub(PRIMARY_CONNINFO_MAX_BYTES)
    })
}

/// Rejects `dsn` for a member if standbys could not stream with it.
pub(super) fn check_length(state: &GroupState, member: &Member, dsn: &str) -> Result<(), RequestError> {
    let changed = Member {
        dsn: dsn.to_owned(),
        ..member.clone()
    };
    match excess_bytes(state, &changed) {
        0 => Ok(()),
        excess => Err(
            RequestError::new("22023", format!("DSN of node \"{}\" is too long", member.name))
                .detail(format!(
                    "It exceeds the limit by {excess} bytes. A standby's \"primary_conninfo\" holds \
                 {PRIMARY_CONNINFO_MAX_BYTES} bytes, including the options that pg_ha adds."
                ))
                .hint("Shorten the DSN, for example by moving options to a connection service file."),
        ),
    }
}

/// A DSN that this member uses before the group has agreed on it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct Repair {
    /// The repair ends when the group has any other DSN than this, so that it cannot undo a later change.
    replaces: String,
    dsn: String,
}

/// The pending repairs. They are kept in the file `dsn-repairs` of the state directory.
#[derive(Default)]
pub(super) struct Repairs {
    by_node: BTreeMap<u32, Repair>,
    proposed_at: Option<Instant>,
    /// The group's DSNs when the supervisor was last woken for them.
    announced: Vec<String>,
}

fn path() -> PathBuf {
    state_dir::directory().join("dsn-repairs")
}

fn save(repairs: &BTreeMap<u32, Repair>) -> Result<(), state_dir::Error> {
    if repairs.is_empty() {
        state_dir::remove(&path())
    } else {
        write_json(&path(), repairs)
    }
}

impl Repairs {
    pub(super) fn load() -> Repairs {
        let by_node = read_json(&path()).unwrap_or_else(|error| {
            pgrx::log!("pg_ha controller: ignoring DSNs that were set without a quorum: {error}");
            None
        });
        Repairs {
            by_node: by_node.unwrap_or_default(),
            ..Repairs::default()
        }
    }

    fn pending(&self, member: &Member) -> Option<&Repair> {
        self.by_node
            .get(&u32::from(member.id.node.get()))
            .filter(|repair| repair.replaces == member.dsn && repair.dsn != member.dsn)
    }

    /// Removes the finished repairs, and returns the proposals for the others.
    pub(super) fn step(&mut self, view: &View) -> Vec<Command> {
        let Some(state) = view.state() else {
            return Vec::new();
        };
        let dsns = || state.members.values().map(|member| &member.dsn);
        if state.members.len() > 1 && !dsns().eq(&self.announced) {
            // The supervisor copies them to the catalog.
            self.announced = dsns().cloned().collect();
            shmem::catalog_changed();
        }
        if self.by_node.is_empty()
            || self
                .proposed_at
                .is_some_and(|at| at.elapsed() < PROPOSAL_INTERVAL)
        {
            return Vec::new();
        }
        self.proposed_at = Some(Instant::now());
        let pending: Vec<(NodeId, Repair)> = state
            .members
            .values()
            .filter_map(|member| Some((member.id.node, self.pending(member)?.clone())))
            .collect();
        if pending.len() < self.by_node.len() {
            self.by_node = pending
                .iter()
                .map(|(node, repair)| (u32::from(node.get()), repair.clone()))
                .collect();
            if let Err(error) = save(&self.by_node) {
                log_once(error.to_string());
            }
        }
        let command = |(node, repair): (NodeId, Repair)| Command::SetMember {
            node,
            change: MemberChange::Dsn(repair.dsn),
        };
        pending.into_iter().map(command).collect()
    }

    /// The DSN that this member dials.
    pub(super) fn dsn_of(&self, member: &Member) -> String {
        self.pending(member)
            .map_or(&member.dsn, |repair| &repair.dsn)
            .clone()
    }
}

impl Controller {
    /// Starts a repair, for `ha.node_set`.
    pub(super) fn repair_dsn(&mut self, node_id: u32, dsn: String) -> RequestResult {
        let state = self.view.state().ok_or_else(no_member)?;
        let member = NodeId::new(node_id)
            .ok()
            .and_then(|node| state.members.get(&node))
            .ok_or_else(|| {
                RequestError::new("42704", format!("node {node_id} is not a member of the group"))
            })?;
        check_length(state, member, &dsn)?;
        let mut repairs = self.repairs.by_node.clone();
        let replaces = member.dsn.clone();
        repairs.insert(node_id, Repair { replaces, dsn });
        save(&repairs).map_err(|error| {
            RequestError::new("58030", "could not store the DSN")
                .detail(error.to_string())
                .hint("Check the free space and the permissions of the state directory.")
        })?;
        self.repairs.by_node = repairs;
        self.members_changed();
        Ok(Value::Null)
    }

    /// Gives this member's DSN the primary's password once its server rejects the former one. A standby that is delayed, or
    /// was down, replays a change of password after the others.
    pub(super) fn catch_up_password(&mut self) {
        let Some((own, dsn)) = self.dsn_with_new_password() else {
            return;
        };
        match self.repair_dsn(own.get().into(), dsn) {
            Ok(_) => pgrx::log!("pg_ha controller: the nodes now log in here with their new password"),
            Err(error) => log_once(error.message),
        }
    }

    fn dsn_with_new_password(&self) -> Option<(NodeId, String)> {
        let rejected = self.monitor.sessions.rejected_dsn()?;
        let local = self.view.local.as_ref()?;
        let state = local.state()?;
        let own = state
            .members
            .get(&local.me.node)
            .filter(|own| self.repairs.dsn_of(own) == rejected)?;
        let primary = state.members.get(&state.confirmed()?)?;
        Some((own.id.node, passwords::with_password_of(rejected, &primary.dsn)?))
    }

    /// The members and how this one reaches them.
    pub(super) fn member_infos(&self) -> RequestResult {
        let local = self.view.local.as_ref().ok_or_else(no_member)?;
        let state = local.state().ok_or_else(no_member)?;
        let infos: Vec<MemberInfo> = state
            .members
            .iter()
            .map(|(node, member)| MemberInfo {
                node_id: u32::from(node.get()),
                name: member.name.clone(),
                dsn: self.repairs.dsn_of(member),
                repairing: self.repairs.pending(member).is_some(),
                excess_bytes: excess_bytes(state, member),
                is_local: member.id == local.me,
                is_witness: member.kind == MemberKind::Witness,
                // A server whose controller keeps failing looks like one that starts.
                responds: self.peers.get(node).is_some_and(|peer| {
                    peer.health == PeerHealth::Starting
                        || peer.health == PeerHealth::Accepting && self.view.is_responsive(*node)
                }),
                access: match self.view.peer_status.get(node) {
                    _ if member.id == local.me => self.access.checksum,
                    peer => peer.and_then(|peer| peer.member_status.access),
                },
                slots: local.core.slots().shortfall_of(local.core.view(), *node),
            })
            .collect();
        Ok(json!(infos))
    }
}
