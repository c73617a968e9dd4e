//! Bootstrap: creating a group of one, on a server that has no group or has lost its state.

use pg_ha_consensus::{Bootstrap, bootstrap};
use pg_ha_model::group::{GroupState, Member, MemberId, MemberKind, PrimaryState, RaftRole};
use pg_ha_model::{NodeId, PgTimestamp};

use super::raft::{self, RaftError};
use super::{Controller, LocalMember};
use crate::group::membership::{self, Membership};
use crate::node::identity::{self, Identity};
use crate::node::state_dir;
use crate::pg::error::SqlResult;
use crate::pg::{random, server};

impl Controller {
    /// The parameters for a new generation, if the administrator has restored a group of one to another timeline. Its
    /// state then describes WAL that no longer exists, and there is no other member to consult.
    pub(super) fn bootstrap_after_restore(&self, state: &GroupState, me: MemberId) -> Option<Bootstrap> {
        if state.members.len() > 1 || server::in_recovery() {
            return None;
        }
        let end = crate::pg::wal::end();
        let timeline = match state.primary_state {
            PrimaryState::Confirmed { timeline, .. } => timeline,
            _ => return None,
        };
        let member = state.members.get(&me.node)?.clone();
        (timeline != end.timeline).then(|| Bootstrap {
            group: state.group,
            generation: state.epoch.generation.saturating_add(1),
            member,
            wal: end,
            at: PgTimestamp(crate::pg::now()),
            reason: "the server was restored to another timeline".to_owned(),
        })
    }

    /// Bootstraps a group of one on a primary that has a node but no group yet.
    pub(super) fn bootstrap_if_primary(&mut self) -> SqlResult<Option<LocalMember>> {
        // A primary that is restarting as a standby has a group, although it has lost its membership.
        if self.maintenance.is_backing_off() || server::in_recovery() || self.observer.stopping {
            return Ok(None);
        }
        let own = server::system_identifier().to_string();
        let Some(identity) = identity::on_disk()
            .map_err(state_dir::Error::into_brief_report)?
            .filter(|identity| identity.system_identifier == own)
        else {
            return Ok(None);
        };
        let Some(node) = u32::try_from(identity.node_id)
            .ok()
            .and_then(|id| NodeId::new(id).ok())
        else {
            return Ok(None);
        };
        let me = MemberId { node, incarnation: 1 };
        let group = random::number();
        let params = Bootstrap {
            group,
            generation: if self.lost_state || identity.regained {
                2
            } else {
                1
            },
            member: first_member(me, &identity),
            wal: crate::pg::wal::end(),
            at: PgTimestamp(crate::pg::now()),
            reason: "the group was founded".to_owned(),
        };
        let membership = Membership::new(
            group,
            me,
            identity.node_name.clone(),
            server::system_identifier().to_string(),
        );
        self.bootstrap_group(membership, params)
    }

    pub(super) fn bootstrap_group(
        &self,
        membership: Membership,
        params: Bootstrap,
    ) -> SqlResult<Option<LocalMember>> {
        let me = params.member.id;
        let mut state = bootstrap(params)
            .map_err(|error| report!(ERRCODE_OBJECT_NOT_IN_PREREQUISITE_STATE, error.to_string()))?;
        state.entries = crate::node::entries::recovered();
        raft::bootstrap_log(&state).map_err(state_dir::Error::into_brief_report)?;
        membership::save(&membership).map_err(state_dir::Error::into_brief_report)?;
        LocalMember::start(membership, me, self.boot_id)
            .map(Some)
            .map_err(RaftError::into_report)
    }
}

fn first_member(me: MemberId, identity: &Identity) -> Member {
    Member {
        id: me,
        name: identity.node_name.clone(),
        kind: MemberKind::Data,
        raft_role: RaftRole::Voter,
        dsn: String::new(),
        region: String::new(),
        priority: 100,
        nofailover: false,
        noloadbalance: false,
        nosync: false,
    }
}
