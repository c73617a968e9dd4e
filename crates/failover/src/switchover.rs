//! Switchover: the preconditions of a planned change of primary.

use pg_ha_model::{Epoch, Millis, NodeId};

use crate::candidate::{Field, names};
use crate::controller::Controller;
use crate::message::ServerRole;
use crate::state_table::Condition;

/// How long a switchover waits for copies of logical slots. Some can be created only after their consumers advance.
pub(crate) const COPIES_PATIENCE: Millis = Millis(30_000);
/// The same for a session on a standby, whose snapshot may block the replay that the copies wait for.
pub(crate) const PATIENCE_ON_STANDBY: Millis = Millis(3_000);

/// How long a switchover waits for a silent target, which may be starting.
const ABSENCE_PATIENCE: Millis = Millis(3_000);

/// How long the primary's checkpoint before a switchover may take. Clients continue meanwhile; without it they would
/// wait for the shutdown checkpoint.
pub(crate) const PREPARATION: Millis = Millis(60_000);

/// The stage of a running switchover.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Stage {
    pub(crate) epoch: Epoch,
    /// Whether the primary has closed its fence.
    pub(crate) fenced: bool,
    pub(crate) since: Millis,
}

/// Whether a switchover may begin.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Start {
    /// It may.
    Now,
    /// Not yet: logical slots are being copied, or the target is awaited.
    Later,
    /// The logical slots were not copied in time. Holds the message.
    Never(String),
    /// No member could take over, so the primary would stop for nothing. Holds the message.
    Nobody(String),
}

impl Controller {
    /// Whether a switchover may begin, after a local session has waited for `waited`.
    pub fn start_of_handover(&self, target: Option<NodeId>, waited: Millis) -> Start {
        let patience = match self.server.role {
            ServerRole::Standby => PATIENCE_ON_STANDBY,
            _ => COPIES_PATIENCE,
        };
        self.field()
            .map_or(Start::Later, |field| field.start(target, waited, patience))
    }
}

impl Field<'_> {
    /// Whether a switchover to `target`, or to the best candidate, may begin after `waited`. It is not urgent enough to
    /// break the consumers of logical slots.
    pub(crate) fn start(&self, target: Option<NodeId>, waited: Millis, patience: Millis) -> Start {
        let primary = self.state.primary();
        if let Some(target) = target.filter(|target| Some(*target) == primary) {
            return Start::Nobody(format!("{} is already the primary", names(self.state, &[target])));
        }
        let able: Vec<NodeId> = self
            .state
            .members
            .values()
            .filter(|member| member.data_voter() && primary != Some(member.id.node))
            .filter(|member| target.map_or_else(|| member.electable(), |target| target == member.id.node))
            .map(|member| member.id.node)
            .collect();
        if able.is_empty() {
            return Start::Nobody(match target {
                Some(target) => format!("{} cannot be primary", names(self.state, &[target])),
                None => "no other member is eligible to become primary".to_owned(),
            });
        }
        // Where the primary is gone this is a failover, which does not wait.
        if !primary.is_some_and(|primary| self.works(primary)) {
            return Start::Now;
        }
        let (impaired, there): (Vec<NodeId>, Vec<NodeId>) = able
            .iter()
            .filter(|node| self.fresh(**node))
            .partition(|node| self.impairments.contains_key(node));
        if there.is_empty() {
            return match impaired
                .first()
                .and_then(|node| self.impairments.get_key_value(node))
            {
                _ if waited < ABSENCE_PATIENCE => Start::Later,
                Some((node, impairment)) => Start::Nobody(format!(
                    "{} cannot take over: {}",
                    names(self.state, &[*node]),
                    impairment.reason
                )),
                None => Start::Nobody(format!("no response from {}", names(self.state, &able))),
            };
        }
        if there.iter().any(|node| self.has_copies(*node)) {
            Start::Now
        } else if waited < patience {
            Start::Later
        } else {
            Start::Never(format!(
                "{} lacks copies of the primary's logical slots, so their consumers could not continue",
                names(self.state, &there)
            ))
        }
    }

    fn works(&self, primary: NodeId) -> bool {
        let heard = self.heard.get(&primary);
        self.fresh(primary) && heard.is_some_and(|heard| heard.status.condition == Condition::Rightful)
    }
}

#[cfg(test)]
mod tests {
    use pg_ha_model::Timeline;
    use pg_ha_model::group::Reign;

    use super::*;
    use crate::candidate::tests::{look, member, node};

    #[test]
    fn a_planned_change_waits_for_copies_of_slots_and_not_for_ever() {
        let group = [member(1, "eu", 100), member(2, "eu", 100), member(3, "eu", 100)];
        let start_under = |primary, target: Option<u32>, without: &[u32], waited| {
            let reign = Reign::Confirmed {
                node: node(primary),
                timeline: Timeline(1),
            };
            let without: Vec<NodeId> = without.iter().copied().map(node).collect();
            look(&group, reign, &without, |field| {
                field.start(target.map(node), Millis(waited), COPIES_PATIENCE)
            })
        };
        let start = |target, without: &[u32], waited| start_under(1, target, without, waited);
        assert_eq!(start(Some(2), &[3], 0), Start::Now);
        assert_eq!(start(Some(2), &[2], 0), Start::Later);
        assert_eq!(start(None, &[2], 0), Start::Now, "another one has them");
        assert_eq!(start(None, &[2, 3], COPIES_PATIENCE.0 - 1), Start::Later);
        let Start::Never(why) = start(Some(2), &[2], COPIES_PATIENCE.0) else {
            panic!("it would leave subscribers behind");
        };
        assert!(why.starts_with("\"n2\" "), "{why}");
        let of_a_dead_one = start_under(9, Some(2), &[2], 0);
        assert_eq!(of_a_dead_one, Start::Now, "a failover does not wait");
        let nobody = |target, why: &str| assert_eq!(start(target, &[], 0), Start::Nobody(why.to_owned()));
        nobody(Some(1), "\"n1\" is already the primary");
        nobody(Some(7), "7 cannot be primary");
    }

    #[test]
    fn a_primary_does_not_stop_for_a_member_that_is_gone() {
        let group = [member(1, "eu", 100), member(2, "eu", 100), member(3, "eu", 100)];
        let reign = Reign::Confirmed {
            node: node(1),
            timeline: Timeline(1),
        };
        look(&group, reign, &[], |field| {
            let mut heard = field.heard.clone();
            heard.remove(&node(3));
            let field = Field {
                heard: &heard,
                ..*field
            };
            let start =
                |target: Option<u32>, waited| field.start(target.map(node), Millis(waited), COPIES_PATIENCE);
            assert_eq!(start(None, 0), Start::Now);
            assert_eq!(start(Some(3), 0), Start::Later);
            let gone = Start::Nobody("no response from \"n3\"".to_owned());
            assert_eq!(start(Some(3), ABSENCE_PATIENCE.0), gone);
        });
    }
}
