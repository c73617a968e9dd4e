//! Forced promotion: when an operator must promote without a quorum, and what that may lose.

use pg_ha_model::group::{Reign, WalEnd};

use crate::candidate::Obstacle;
use crate::controller::Controller;
use crate::health::Sight;

/// What a forced promotion of this member may lose, as far as it can know.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Loss {
    /// Nothing: every commit that was acknowledged is here.
    Nothing,
    /// Acknowledged commits may be on other members alone.
    Possible {
        /// Where this member's WAL ends.
        here: WalEnd,
        /// The last known position of the primary.
        primary: WalEnd,
    },
}

impl Loss {
    /// The bytes of WAL that the primary is known to have had and this member lacks.
    pub fn known_bytes(&self) -> u64 {
        match self {
            Loss::Possible { here, primary } if here.timeline == primary.timeline => {
                primary.lsn.bytes_since(here.lsn)
            }
            _ => 0,
        }
    }
}

impl Controller {
    /// The number of voters that sent a status within one lease, this one included.
    fn voters_there(&self) -> usize {
        let Some(state) = &self.state else { return 0 };
        let lease = state.settings.lease_duration;
        state
            .voters()
            .filter(|member| {
                member.id.node == self.me
                    || self
                        .heard
                        .get(&member.id.node)
                        .is_some_and(|heard| self.now.since(heard.at) < lease)
            })
            .count()
    }

    /// Whether the group needs a forced promotion, as far as this member sees. Either there is no majority, or
    /// acknowledged commits may exist only on absent members.
    pub fn needs_force(&self) -> bool {
        let (Some(state), Some(field)) = (&self.state, self.field()) else {
            return false;
        };
        if self.voters_there() < state.majority() {
            return true;
        }
        match &state.reign {
            Reign::Vacant { .. } => matches!(
                field.choose(),
                Err(Obstacle::NotCovered { .. } | Obstacle::BelowFloor | Obstacle::NobodyEligible)
            ),
            Reign::Chosen { .. } => false,
            Reign::Confirmed { node, .. } => {
                *node != self.me && self.sight() == Sight::Gone && field.could_end(*node).is_err()
            }
        }
    }

    /// Logs why there is no failover without a majority, since no leader exists to do so.
    pub(crate) fn tell_helpless(&mut self) {
        let primary = self.state.as_ref().and_then(|state| state.confirmed());
        let Some(primary) = primary.filter(|node| *node != self.me && !self.leading && !self.out) else {
            return;
        };
        if self.sight() != Sight::Gone || !self.needs_force() {
            return;
        }
        if let Some(Err(why)) = self.field().map(|field| field.could_end(primary)) {
            self.note(format!("no automatic failover: {why}"));
        }
    }

    /// What would be lost if this member became primary without the others.
    pub fn loss(&self) -> Loss {
        let here = self.server.end;
        let primary = self.field().map(|field| field.known_end()).unwrap_or_default();
        // A member with stale data lacks even commits that it acknowledged itself.
        let reliable = self.reliable_end().is_some() && !self.is_set_back();
        let complete = self.state.as_ref().is_some_and(|state| {
            reliable
                && here >= state.floor
                && state.coverage.iter().all(|rule| {
                    rule.primary == self.me
                        || (!rule.is_async() && rule.covered_by(|node| node == self.me, false))
                })
        });
        if complete {
            Loss::Nothing
        } else {
            Loss::Possible { here, primary }
        }
    }
}
