//! Members whose server has lost its state: it has the data and no vote. Commits stop waiting for it, since it could not
//! report what it has; then the group gives it another incarnation, under which it learns everything anew.

use pg_ha_model::Millis;
use pg_ha_model::group::{Command, GroupState, MemberId, Reign, Standing, SyncRule};

use crate::controller::Controller;

impl Controller {
    /// Its server said so a moment ago. It is asked at every heartbeat.
    fn is_stateless(&self, id: MemberId, state: &GroupState) -> bool {
        let patience = Millis(state.settings.lease_duration.0.saturating_mul(2));
        self.stateless
            .get(&id)
            .is_some_and(|told| self.now.since(*told) < patience)
    }

    /// The group as it is for the choice of those that commits wait for.
    pub(crate) fn without_stateless(&self, state: &GroupState) -> GroupState {
        let mut seen = state.clone();
        for member in seen.members.values_mut() {
            member.nosync |= self.is_stateless(member.id, state);
        }
        seen
    }

    /// One at a time. A member that has no vote yet is invited as it is.
    pub(crate) fn renew_members(&mut self, state: &GroupState) {
        self.stateless
            .retain(|id, _| state.members.get(&id.node).is_some_and(|member| member.id == *id));
        let needed = |id: &MemberId| {
            let names = |rule: &SyncRule| rule.primary == id.node || rule.standbys.contains(&id.node);
            let chosen = matches!(&state.reign, Reign::Chosen { rule, .. } if names(rule));
            chosen || state.primary() == Some(id.node) || state.coverage.iter().any(names)
        };
        let lost = state
            .members
            .values()
            .filter(|member| member.standing == Standing::Voter)
            .map(|member| member.id)
            .find(|id| self.is_stateless(*id, state) && !needed(id));
        if let Some(id) = lost {
            self.propose(Command::RenewMember(id));
        }
    }
}
