//! The source of a rejoin that is under way: the group's primary, whichever member that is by now.

use pg_ha_model::group::{GroupState, PrimaryState};
use pg_ha_model::{Millis, NodeId};

use crate::health::PrimaryHealth;
use crate::state_table::Condition;
use crate::view::MemberView;

/// How long a rejoin waits for a primary: if a failover may need this member's WAL, if a member is about to be ready as
/// the source, and otherwise.
const TIMEOUT_IF_NEEDED: Millis = Millis(3_000);
const TIMEOUT_IF_CHOSEN: Millis = Millis(60_000);
const TIMEOUT: Millis = Millis(10_000);

/// Where a rejoin should copy from.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SourceAdvice {
    /// From this primary.
    Primary(NodeId),
    /// The group may have a primary soon. A running copy goes on, and no other begins.
    Wait,
    /// The group has been without a primary for too long. A server with intact data starts with them. Any other copies
    /// from a standby.
    NoPrimary {
        /// The group may be waiting for the WAL of this member's intact data, so even a copy that advances must end.
        needs_wal: bool,
    },
}

/// Follows the primary on behalf of a rejoin.
#[derive(Debug, Default)]
pub struct SourceWatch {
    missing_since: Option<Millis>,
}

impl SourceWatch {
    /// `is_intact`: the server could still start with its old data. `is_ready`: a copy from that primary can begin.
    pub fn advise(
        &mut self,
        view: &MemberView,
        is_intact: bool,
        is_ready: impl Fn(NodeId) -> bool,
    ) -> SourceAdvice {
        let working = working_primary(view);
        // Intact data are given up for a primary that is only chosen under the same rule as when a rejoin is planned.
        if let Some(node) = working.filter(|node| is_ready(*node) && (!is_intact || view.is_needed())) {
            self.missing_since = None;
            return SourceAdvice::Primary(node);
        }
        let state = view.state.as_ref();
        let needs_wal =
            is_intact && working.is_none() && state.is_some_and(|state| may_need_wal(state, view.me));
        let is_chosen = state.is_some_and(|state| state.primary() != state.confirmed());
        let timeout = if needs_wal {
            TIMEOUT_IF_NEEDED
        } else if is_chosen || working.is_some() {
            TIMEOUT_IF_CHOSEN
        } else {
            TIMEOUT
        };
        if view.now.since(*self.missing_since.get_or_insert(view.now)) < timeout {
            SourceAdvice::Wait
        } else {
            SourceAdvice::NoPrimary { needs_wal }
        }
    }
}

/// Whether a failover may have to wait for this member's report, or for its server.
fn may_need_wal(state: &GroupState, me: NodeId) -> bool {
    match &state.primary_state {
        PrimaryState::Chosen { node, source, .. } => *node == me || *source == Some(me),
        _ => state
            .coverage
            .iter()
            .any(|rule| rule.primary == me || rule.standbys.contains(&me)),
    }
}

/// The other member that runs as this epoch's primary, and responds.
fn working_primary(view: &MemberView) -> Option<NodeId> {
    let state = view.state.as_ref()?;
    let node = state
        .primary()
        .filter(|node| *node != view.me && view.is_up(*node))?;
    let status = &view.peers.get(&node)?.status;
    let works = status.epoch == state.epoch
        && status.condition == Condition::Primary
        && view.primary_health() != PrimaryHealth::Gone;
    works.then_some(node)
}

/// The voter to which a rejoining leader hands the Raft leadership. The others cannot connect to this member, and it
/// restarts when its copy is complete. A voter that does not see the primary would hand the leadership back.
pub fn better_leader(view: &MemberView) -> Option<NodeId> {
    let state = view.state.as_ref().filter(|_| view.leading)?;
    let primary = state.confirmed()?;
    state.voters().map(|member| member.id.node).find(|node| {
        let sees_primary = view
            .peers
            .get(node)
            .is_some_and(|peer| peer.status.primary_health == PrimaryHealth::Writing);
        ![view.me, primary].contains(node) && view.is_up(*node) && sees_primary
    })
}

#[cfg(test)]
mod tests {
    use pg_ha_model::Timeline;
    use pg_ha_model::group::{SyncPolicy, SyncRule, WalEnd};

    use super::*;
    use crate::candidate::tests::{member, node, with_view};

    /// What n3 knows at time 5000, while it has just heard that n2 runs as a primary.
    fn view_of(primary_state: PrimaryState, in_sync_set: &[u32]) -> MemberView {
        let group = [member(1, "", 100), member(2, "", 100), member(3, "", 100)];
        with_view(&group, primary_state, &[], |view| {
            let mut own = MemberView::new(node(3), Millis(5000));
            let mut state = view.state.clone();
            let standbys: Vec<NodeId> = in_sync_set.iter().copied().map(node).collect();
            state.coverage = vec![SyncRule::of(SyncPolicy::Quorum, node(2), &standbys, 1)];
            own.state = Some(state);
            let mut status = view.peers[&node(2)].status.clone();
            status.condition = Condition::Primary;
            crate::controller::observe::note_status(&mut own, node(2), status);
            own
        })
    }

    fn confirmed() -> PrimaryState {
        PrimaryState::Confirmed {
            node: node(2),
            timeline: Timeline(1),
        }
    }

    /// The second in which a rejoin stops waiting after the primary has fallen silent at second 5, and the advice.
    fn end_of_wait(mut view: MemberView, is_intact: bool) -> Option<(u64, SourceAdvice)> {
        let mut watch = SourceWatch::default();
        (5..100).find_map(|second| {
            view.now = Millis(second * 1000);
            let advice = watch.advise(&view, is_intact, |_| true);
            matches!(advice, SourceAdvice::NoPrimary { .. }).then_some((second, advice))
        })
    }

    #[test]
    fn a_member_whose_wal_may_be_needed_waits_only_briefly() {
        let no_primary = |second, needs_wal| Some((second, SourceAdvice::NoPrimary { needs_wal }));
        let outcome = |in_sync_set, is_intact| end_of_wait(view_of(confirmed(), in_sync_set), is_intact);
        assert_eq!(outcome(&[1, 3], true), no_primary(10, true));
        assert_eq!(outcome(&[1], true), no_primary(17, false));
        assert_eq!(outcome(&[1, 3], false), no_primary(17, false));
    }

    #[test]
    fn intact_data_are_kept_until_the_primary_is_confirmed_and_ready() {
        let chosen = PrimaryState::Chosen {
            node: node(2),
            timeline: Timeline(2),
            at_least: WalEnd::default(),
            source: None,
            rule: SyncRule::of(SyncPolicy::Quorum, node(2), &[node(1)], 1),
        };
        let advice = |primary_state, is_intact, is_ready: bool| {
            SourceWatch::default().advise(&view_of(primary_state, &[1]), is_intact, |_| is_ready)
        };
        assert_eq!(advice(chosen.clone(), true, true), SourceAdvice::Wait);
        assert_eq!(advice(chosen, false, true), SourceAdvice::Primary(node(2)));
        assert_eq!(advice(confirmed(), true, false), SourceAdvice::Wait);
        assert_eq!(advice(confirmed(), true, true), SourceAdvice::Primary(node(2)));
    }
}
