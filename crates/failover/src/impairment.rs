//! Impairments: faults that a member finds in itself while it still answers its peers.
//!
//! They never stop an automatic failover, which has nothing to lose by trying. An impaired member is chosen last, is
//! rejected as the target of a switchover, and is shown as not eligible.
//!
//! A primary that cannot serve hands over by letting its lease expire. Unlike a switchover, that needs nothing from its
//! disk, and the failover that follows is as safe as any other.

use std::collections::BTreeMap;

use pg_ha_model::group::PrimaryState;
use pg_ha_model::{Millis, NodeId};

use crate::candidate::{Explanation, FailoverView, member_names};
use crate::progress::{Progress, describe_stall};
use crate::state_table::AssignedRole;
use crate::view::MemberView;

/// The history is part of every snapshot, so it keeps only the start of a long reason.
const REASON_MAX_CHARS: usize = 200;
/// After this many lease durations without a choice, the group may need the old primary's report after all.
const SUCCESSOR_LEASES: u64 = 3;

/// Why a member may fail to take over.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Impairment {
    /// A clause for messages, such as "its WAL replay is paused".
    pub reason: String,
    /// The member cannot persist Raft's log, so it does not count towards the majority that a failover needs.
    pub cannot_vote: bool,
    /// The server cannot store data or start sessions.
    pub cannot_serve: bool,
    /// One of the server's processes does not advance, so a promotion or a shutdown may not finish.
    pub stalled: bool,
}

/// The impaired members.
pub type Impairments = BTreeMap<NodeId, Impairment>;

impl MemberView {
    /// Why this primary stops renewing its lease: it cannot serve, and the group would promote a member that can. With
    /// no such member it carries on, since the sessions that it has may still work.
    pub(crate) fn reason_to_hand_over(&self) -> Option<&str> {
        let own = self.impairments.get(&self.me).filter(|own| own.cannot_serve)?;
        let view = self.view_without_stalls()?;
        let is_due = view.state.confirmed() == Some(self.me) && self.now >= self.damped_until(view.state);
        (is_due && view.explain().iter().any(|row| row.eligible)).then_some(own.reason.as_str())
    }

    /// The input of a choice that would replace the primary, whose own fault may be what stalls the standbys.
    fn view_without_stalls(&self) -> Option<FailoverView<'_>> {
        static NONE: BTreeMap<NodeId, Progress> = BTreeMap::new();
        Some(FailoverView {
            progress: &NONE,
            ..self.failover_view()?
        })
    }

    /// Whether the chosen node, or the member that it must fetch WAL from, has failed, and a choice could do without it.
    pub(crate) fn should_give_up_choice(&self) -> bool {
        self.view_without_stalls().is_some_and(|view| {
            let PrimaryState::Chosen {
                node,
                source,
                at_least,
                ..
            } = view.state.primary_state
            else {
                return false;
            };
            let has_fetched = view
                .peers
                .get(&node)
                .is_some_and(|peer| peer.status.end >= Some(at_least));
            let source = source
                .filter(|source| !has_fetched && (view.ports.is_blocked(*source) || !view.is_fresh(*source)));
            let chosen =
                Some(node).filter(|node| view.is_out_of_order(*node) && !view.successors(None).is_empty());
            chosen
                .or(source)
                .is_some_and(|failed| view.could_fail_over(failed).is_ok())
        })
    }

    /// Whether this deposed primary stays fenced for now, instead of restarting. It would forget its fault and report the
    /// most WAL, and so become the next primary or that one's source, although no standby can stream from it.
    pub(crate) fn awaits_successor(&self) -> bool {
        self.assigned_role() == AssignedRole::Vacant
            && self.failover_view().is_some_and(|view| {
                let limit = Millis(
                    view.state
                        .settings
                        .lease_duration
                        .0
                        .saturating_mul(SUCCESSOR_LEASES),
                );
                view.cannot_serve(self.me) && self.now.since(self.since) < limit
            })
    }

    /// Why the primary is deposed, for the history.
    pub(crate) fn reason_to_depose(&self, primary: NodeId) -> String {
        match self.impairments.get(&primary).filter(|found| found.cannot_serve) {
            Some(found) => {
                let reason: String = found.reason.chars().take(REASON_MAX_CHARS).collect();
                format!("the primary could not serve: {reason}")
            }
            None => "a majority saw the primary no longer writing".to_owned(),
        }
    }

    /// Like [`MemberView::explain`], with further impairments that the caller has found.
    pub fn explain_with(&self, mut impairments: Impairments) -> Vec<Explanation> {
        for (node, known) in &self.impairments {
            impairments.entry(*node).or_insert_with(|| known.clone());
        }
        let impairments = &impairments;
        self.failover_view()
            .map(|view| FailoverView { impairments, ..view }.explain())
            .unwrap_or_default()
    }
}

impl FailoverView<'_> {
    pub(crate) fn cannot_serve(&self, node: NodeId) -> bool {
        self.impairments
            .get(&node)
            .is_some_and(|found| found.cannot_serve)
    }

    pub(crate) fn has_stalled_process(&self, node: NodeId) -> bool {
        self.impairments.get(&node).is_some_and(|found| found.stalled)
    }

    /// Whether it is of no use to wait for this member.
    pub(crate) fn is_out_of_order(&self, node: NodeId) -> bool {
        self.cannot_serve(node) || self.has_stalled_process(node)
    }

    /// Why a member that answers may fail to take over: its own finding, or its stalled stream.
    pub(crate) fn handicap(&self, node: NodeId) -> Option<String> {
        let own = self.impairments.get(&node).map(|found| found.reason.clone());
        own.or_else(|| self.progress.get(&node)?.stall().map(describe_stall))
    }

    /// Whether some standby is not stalled. If all are, the fault may be the primary's, and any of them could take over.
    pub(crate) fn any_advances(&self) -> bool {
        let mut standbys = self.progress.iter().filter(|(node, _)| self.is_fresh(**node));
        standbys.any(|(_, progress)| progress.stall().is_none())
    }

    /// Checks that a majority can record a failover without the primary.
    pub(crate) fn can_record_failover(&self, primary: Option<NodeId>) -> Result<(), String> {
        let (unable, able): (Vec<NodeId>, Vec<NodeId>) = self
            .state
            .voters()
            .map(|member| member.id.node)
            .filter(|node| Some(*node) != primary && self.is_fresh(*node))
            .partition(|node| self.impairments.get(node).is_some_and(|found| found.cannot_vote));
        if unable.is_empty() || able.len() >= self.state.majority() {
            return Ok(());
        }
        Err(format!(
            "no majority can vote without the primary: the state directory of {} is not writable",
            member_names(self.state, &unable)
        ))
    }
}

#[cfg(test)]
mod tests {
    use pg_ha_model::Timeline;
    use pg_ha_model::group::{Command, PrimaryState};

    use super::*;
    use crate::candidate::tests::{member, node, with_view};
    use crate::switchover::{SLOT_COPIES_TIMEOUT, SwitchoverStart};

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
                primary.reason_to_hand_over().is_some()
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
                old.awaits_successor()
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
                view.start(target.map(node), Millis(waited), SLOT_COPIES_TIMEOUT)
            })
        };
        assert_eq!(start(None, 0), SwitchoverStart::Now);
        assert_eq!(start(Some(2), 0), SwitchoverStart::Later);
        let rejected = SwitchoverStart::NoTarget("\"n2\" cannot take over: it is impaired".to_owned());
        assert_eq!(start(Some(2), 3000), rejected);
    }
}
