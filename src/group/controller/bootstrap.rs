//! Bootstrap: creating a group of one, on a server that has no group or has lost its state.

use pg_ha_consensus::{Founding, found, founding_records};
use pg_ha_model::group::{GroupState, Member, MemberId, MemberKind, Reign, Standing};
use pg_ha_model::{NodeId, PgTimestamp};

use super::raft::Core;
use super::{Controller, Part};
use crate::group::membership::{self, Membership};
use crate::node::identity::{self, Identity};
use crate::pg::{random, server};

impl Controller {
    /// The parameters for a new generation, if the administrator has restored a group of one to another timeline. Its
    /// state then describes WAL that no longer exists, and there is no other member to consult.
    pub(super) fn lost_history(&self, state: &GroupState, me: MemberId) -> Option<Founding> {
        if state.members.len() > 1 || server::in_recovery() {
            return None;
        }
        let end = crate::pg::wal::end();
        let timeline = match state.reign {
            Reign::Confirmed { timeline, .. } => timeline,
            _ => return None,
        };
        let member = state.members.get(&me.node)?.clone();
        (timeline != end.timeline).then(|| Founding {
            group: state.group,
            generation: state.epoch.generation.saturating_add(1),
            member,
            wal: end,
            at: PgTimestamp(crate::pg::now()),
            reason: "the server was restored to another timeline".to_owned(),
        })
    }

    /// Bootstraps a group of one on a primary that has a node but no group yet.
    pub(super) fn found_part(&mut self) -> Result<Option<Part>, String> {
        // A primary that is restarting as a standby has a group, although it has lost its membership.
        if self.upkeep.rests() || server::in_recovery() || self.observer.stopping {
            return Ok(None);
        }
        let own = server::system_identifier().to_string();
        let Some(identity) = identity::on_disk()
            .map_err(|error| error.to_string())?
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
        let founding = Founding {
            group,
            generation: if self.lost_state || identity.regained {
                2
            } else {
                1
            },
            member: founder(me, &identity),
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
        self.refound(membership, founding)
    }

    pub(super) fn refound(&self, membership: Membership, founding: Founding) -> Result<Option<Part>, String> {
        let me = founding.member.id;
        let state = found(founding).map_err(|refusal| refusal.to_string())?;
        let records: Vec<Vec<u8>> = founding_records(&state)
            .iter()
            .map(pg_ha_consensus::Record::encode)
            .collect();
        membership::replace_log(&records).map_err(|error| error.to_string())?;
        membership::save(&membership).map_err(|error| error.to_string())?;
        let core = Core::start(me, membership.group).map_err(|error| error.to_string())?;
        Ok(Some(self.part(membership, me, core)))
    }
}

fn founder(me: MemberId, identity: &Identity) -> Member {
    Member {
        id: me,
        name: identity.node_name.clone(),
        kind: MemberKind::Data,
        standing: Standing::Voter,
        dsn: String::new(),
        region: String::new(),
        priority: 100,
        nofailover: false,
        noloadbalance: false,
        nosync: false,
    }
}
