//! Forced promotion: when an operator must promote without a quorum, and what that may lose.

use pg_ha_model::NodeId;
use pg_ha_model::group::{GroupState, PrimaryState, WalEnd};

use crate::candidate::Obstacle;
use crate::health::PrimaryHealth;
use crate::outbox::Outbox;
use crate::view::MemberView;

/// The possible loss in a forced promotion of this member, as far as it can know.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Loss {
    /// Nothing: every commit that this generation has acknowledged is here. No member can know of a forced promotion
    /// elsewhere.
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

/// The number of voters that sent a status within one lease, this one included.
fn voters_present(view: &MemberView) -> usize {
    let Some(state) = &view.state else { return 0 };
    let lease = state.settings.lease_duration;
    state
        .voters()
        .filter(|member| {
            member.id.node == view.me
                || view
                    .peers
                    .get(&member.id.node)
                    .is_some_and(|peer| view.now.since(peer.at) < lease)
        })
        .count()
}

/// Whether the group needs a forced promotion, as far as this member sees. Either there is no majority, or
/// acknowledged commits may exist only on absent members.
pub(crate) fn needs_force(view: &MemberView) -> bool {
    let (Some(state), Some(failover)) = (&view.state, view.failover_view()) else {
        return false;
    };
    if voters_present(view) < state.majority() {
        return true;
    }
    match &state.primary_state {
        PrimaryState::Vacant { .. } => matches!(
            failover.choose(),
            Err(Obstacle::NotCovered { .. } | Obstacle::BelowFloor | Obstacle::NoneEligible)
        ),
        PrimaryState::Chosen { .. } => false,
        PrimaryState::Confirmed { node, .. } => {
            *node != view.me
                && view.primary_health() == PrimaryHealth::Gone
                && failover.could_fail_over(*node).is_err()
        }
    }
}

/// Logs why there is no failover without a majority, since no leader exists to do so.
pub(crate) fn log_missing_majority(view: &MemberView, outbox: &mut Outbox) {
    let primary = view.state.as_ref().and_then(|state| state.confirmed());
    let Some(primary) = primary.filter(|node| *node != view.me && !view.leading && !view.removed) else {
        return;
    };
    if view.primary_health() != PrimaryHealth::Gone || !needs_force(view) {
        return;
    }
    if let Some(Err(why)) = view
        .failover_view()
        .map(|failover| failover.could_fail_over(primary))
    {
        outbox.log_once(format!("no automatic failover: {why}"));
    }
}

/// The possible loss if this member became primary without the others. `unapplied` has the state after each entry
/// of its log that it has not applied: the others may have committed any of them, and acted on it.
pub(crate) fn loss(view: &MemberView, has_stale_data: bool, unapplied: &[GroupState]) -> Loss {
    let here = view.server.end;
    let primary = view
        .failover_view()
        .map(|failover| failover.known_end())
        .unwrap_or_default();
    // A member with stale data lacks even commits that it acknowledged itself.
    let reliable = view.reliable_end().is_some() && !has_stale_data;
    let proves = |state: &GroupState| {
        is_in_every_majority(state, view.me) && here >= state.floor && is_in_every_commit(view, state)
    };
    if reliable && view.state.as_ref().is_some_and(proves) && unapplied.iter().all(proves) {
        Loss::Nothing
    } else {
        Loss::Possible { here, primary }
    }
}

/// Whether the group can decide nothing without this member. Otherwise its log may be stale: the others may have
/// changed the sync rule or the primary since.
pub fn is_in_every_majority(state: &GroupState, me: NodeId) -> bool {
    state.voters().filter(|member| member.id.node != me).count() < state.majority()
}

/// Whether no sync rule of this state acknowledges a commit that this member lacks.
fn is_in_every_commit(view: &MemberView, state: &GroupState) -> bool {
    state.coverage.iter().all(|rule| {
        rule.primary == view.me || (!rule.is_async() && rule.covered_by(|node| node == view.me, false))
    })
}
