//! Handover: what the group does about an impaired primary, and how often it changes its primary.
//!
//! A primary that cannot serve hands over by letting its lease expire. Unlike a switchover, that needs nothing from its
//! disk, and the failover that follows is as safe as any other.

use std::collections::BTreeMap;

use pg_ha_model::group::{GroupState, PrimaryState};
use pg_ha_model::{Millis, NodeId};

use crate::candidate::FailoverView;
use crate::progress::Progress;
use crate::state_table::AssignedRole;
use crate::switchover::successors;
use crate::view::MemberView;

/// The history is part of every snapshot, so it keeps only the start of a long reason.
const REASON_MAX_CHARS: usize = 200;
/// After this many lease durations without a choice, the group may need the old primary's report after all.
const SUCCESSOR_LEASES: u64 = 3;
/// This many changes of primary within the window go without delay.
const UNDAMPED_CHANGES: usize = 3;
/// The window, and the longest delay.
const DAMPING_WINDOW: Millis = Millis(300_000);
const DAMPING_DELAY_MAX: Millis = Millis(60_000);

/// Why this primary stops renewing its lease: it cannot serve, and the group would promote a member that can. With
/// no such member it carries on, since the sessions that it has may still work.
pub(crate) fn reason_to_hand_over(view: &MemberView) -> Option<&str> {
    let own = view.impairments.get(&view.me).filter(|own| own.cannot_serve)?;
    let failover = view_without_stalls(view)?;
    let is_due =
        failover.state.confirmed() == Some(view.me) && view.now >= damped_until(view, failover.state);
    (is_due && failover.explain().iter().any(|row| row.eligible)).then_some(own.reason.as_str())
}

/// The input of a choice that would replace the primary, whose own fault may be what stalls the standbys.
fn view_without_stalls(view: &MemberView) -> Option<FailoverView<'_>> {
    static NONE: BTreeMap<NodeId, Progress> = BTreeMap::new();
    Some(FailoverView {
        progress: &NONE,
        ..view.failover_view()?
    })
}

/// Whether the chosen node, or the member that it must fetch WAL from, has failed, and a choice could do without it.
pub(crate) fn should_give_up_choice(view: &MemberView) -> bool {
    view_without_stalls(view).is_some_and(|failover| {
        let PrimaryState::Chosen {
            node,
            source,
            at_least,
            ..
        } = failover.state.primary_state
        else {
            return false;
        };
        let has_fetched = failover
            .peers
            .get(&node)
            .is_some_and(|peer| peer.status.end >= Some(at_least));
        let source = source.filter(|source| {
            !has_fetched && (failover.ports.is_blocked(*source) || !failover.is_fresh(*source))
        });
        let chosen = Some(node)
            .filter(|node| failover.is_out_of_order(*node) && !successors(&failover, None).is_empty());
        chosen
            .or(source)
            .is_some_and(|failed| failover.could_fail_over(failed).is_ok())
    })
}

/// Whether this deposed primary stays fenced for now, instead of restarting. It would forget its fault and report the
/// most WAL, and so become the next primary or that one's source, although no standby can stream from it.
pub(crate) fn awaits_successor(view: &MemberView) -> bool {
    view.assigned_role() == AssignedRole::Vacant
        && view.failover_view().is_some_and(|failover| {
            let limit = Millis(
                failover
                    .state
                    .settings
                    .lease_duration
                    .0
                    .saturating_mul(SUCCESSOR_LEASES),
            );
            failover.cannot_serve(view.me) && view.now.since(view.since) < limit
        })
}

/// Damping: after several changes of primary the next one waits, each time twice as long.
pub(crate) fn damped_until(view: &MemberView, state: &GroupState) -> Millis {
    let recent: Vec<Millis> = view
        .deposed
        .iter()
        .copied()
        .filter(|at| view.now.since(*at) < DAMPING_WINDOW)
        .collect();
    let (Some(last), Some(excess)) = (recent.last(), recent.len().checked_sub(UNDAMPED_CHANGES)) else {
        return Millis(0);
    };
    let doubled = state
        .settings
        .lease_duration
        .0
        .saturating_mul(1 << excess.min(16));
    last.saturating_add(Millis(doubled).min(DAMPING_DELAY_MAX))
}

/// Why the primary is deposed, for the history.
pub(crate) fn reason_to_depose(view: &MemberView, primary: NodeId) -> String {
    match view.impairments.get(&primary).filter(|found| found.cannot_serve) {
        Some(found) => {
            let reason: String = found.reason.chars().take(REASON_MAX_CHARS).collect();
            format!("the primary could not serve: {reason}")
        }
        None => "a majority saw the primary no longer writing".to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use pg_ha_model::Timeline;
    use pg_ha_model::group::{Command, PrimaryState};

    use super::*;
    use crate::candidate::tests::{member, node, with_view};
    use crate::impairment::Impairment;
    use crate::switchover::{SLOT_COPIES_TIMEOUT, SwitchoverStart, check_start};

    fn confirmed() -> PrimaryState {
        PrimaryState::Confirmed {
            node: node(1),
            timeline: Timeline(1),
        }
    }

    /// Runs `test` on a group of `size` members, of which n2 has the highest priority.
    fn with<T>(
        size: u32,
        primary_state: PrimaryState,
        impaired: &[u32],
        cannot_vote: bool,
        test: impl Fn(&FailoverView<'_>) -> T,
    ) -> T {
        let group: Vec<_> = (1..=size)
            .map(|n| member(n, "", if n == 2 { 200 } else { 100 }))
            .collect();
        let reason = "it is impaired".to_owned();
        let impairment = Impairment {
            reason,
            cannot_vote,
            cannot_serve: false,
            stalled: false,
        };
        let impairments = &impaired.iter().map(|n| (node(*n), impairment.clone())).collect();
        with_view(&group, primary_state, &[], |view| {
            test(&FailoverView { impairments, ..*view })
        })
    }

    #[test]
    fn a_member_that_cannot_vote_does_not_count_towards_the_majority() {
        let eligible = |size, cannot_vote| {
            with(size, confirmed(), &[2], cannot_vote, |view| {
                let rows = view.explain().into_iter().filter(|row| row.eligible);
                rows.map(|row| row.node).collect::<Vec<_>>()
            })
        };
        assert_eq!(eligible(3, false), [node(3)]);
        assert_eq!(eligible(3, true), []);
        assert_eq!(eligible(5, true), [node(3), node(4), node(5)]);
    }

    #[test]
    fn a_primary_that_cannot_serve_hands_over_only_to_a_member_that_can() {
        let hands_over = |size, impaired: &[u32], change: fn(&mut MemberView)| {
            with(size, confirmed(), impaired, false, |view| {
                let mut primary = MemberView::new(node(1), view.now);
                primary.state = Some(view.state.clone());
                primary.peers = view.peers.clone();
                primary.impairments = view.impairments.clone();
                primary
                    .impairments
                    .values_mut()
                    .for_each(|found| found.cannot_serve = true);
                change(&mut primary);
                reason_to_hand_over(&primary).is_some()
            })
        };
        assert!(hands_over(3, &[1], |_| {}));
        assert!(hands_over(3, &[1, 2], |_| {}));
        assert!(!hands_over(3, &[2], |_| {}));
        assert!(!hands_over(3, &[1, 2, 3], |_| {}), "nobody is better off");
        assert!(!hands_over(2, &[1], |_| {}), "two cannot fail over");
        assert!(!hands_over(3, &[1], |primary| drop(
            primary.peers.remove(&node(3))
        )));
        assert!(!hands_over(3, &[1], |primary| primary
            .state
            .as_mut()
            .unwrap()
            .paused = true));
        assert!(!hands_over(3, &[1], |primary| primary.deposed = vec![primary.now; 3]));
        assert!(!hands_over(3, &[1], |primary| {
            primary.impairments.get_mut(&node(1)).unwrap().cannot_serve = false;
        }));
    }

    #[test]
    fn a_primary_that_cannot_serve_restarts_only_after_the_choice() {
        let waits = |primary_state, cannot_serve, leases: u64| {
            with(3, primary_state, &[1], false, |view| {
                let mut old = MemberView::new(node(1), Millis(0));
                old.state = Some(view.state.clone());
                old.now = Millis(view.state.settings.lease_duration.0 * leases);
                old.impairments = view.impairments.clone();
                old.impairments.get_mut(&node(1)).unwrap().cannot_serve = cannot_serve;
                awaits_successor(&old)
            })
        };
        let vacant = || PrimaryState::Vacant {
            clean: None,
            wanted: None,
        };
        assert!(waits(vacant(), true, 1));
        assert!(!waits(vacant(), false, 1));
        assert!(!waits(vacant(), true, SUCCESSOR_LEASES));
        let replaced = PrimaryState::Confirmed {
            node: node(2),
            timeline: Timeline(2),
        };
        assert!(!waits(replaced, true, 1));
    }

    #[test]
    fn an_impaired_member_is_chosen_last() {
        let chosen = |impaired: &[u32]| {
            let vacant = PrimaryState::Vacant {
                clean: None,
                wanted: None,
            };
            match with(3, vacant, impaired, false, |view| view.choose()) {
                Ok(Command::Choose { node, .. }) => node,
                other => panic!("{other:?}"),
            }
        };
        assert_eq!(chosen(&[]), node(2));
        assert_eq!(chosen(&[2]), node(3));
        assert_eq!(chosen(&[2, 3]), node(2));
    }

    #[test]
    fn a_switchover_to_an_impaired_member_is_rejected() {
        let start = |target: Option<u32>, waited| {
            with(3, confirmed(), &[2], false, |view| {
                check_start(view, target.map(node), Millis(waited), SLOT_COPIES_TIMEOUT)
            })
        };
        assert_eq!(start(None, 0), SwitchoverStart::Now);
        assert_eq!(start(Some(2), 0), SwitchoverStart::Later);
        let rejected = SwitchoverStart::NoTarget("\"n2\" cannot take over: it is impaired".to_owned());
        assert_eq!(start(Some(2), 3000), rejected);
    }
}
