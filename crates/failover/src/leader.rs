//! The Raft leader's policy: failover and switchover.

use pg_ha_model::group::{Command, GroupState, PrimaryState, Switchover};
use pg_ha_model::{Epoch, Lsn, Millis, NodeId};

use crate::candidate::Obstacle;
use crate::event::Action;
use crate::handover::{damped_until, reason_to_depose, should_give_up_choice};
use crate::health::{PrimaryHealth, STATUS_HEARTBEATS};
use crate::lost_state::member_to_renew;
use crate::message::Status;
use crate::outbox::Outbox;
use crate::regions::Votes;
use crate::regions::switch::{Widening, begin_switchover};
use crate::restart::expects_primary;
use crate::retirement::is_retired;
use crate::state_table::Condition;
use crate::switchover::{
    CHECKPOINT_TIMEOUT, SLOT_COPIES_TIMEOUT, SwitchoverStage, SwitchoverStart, check_start, shutdown_timeout,
};
use crate::view::MemberView;

/// A chosen node that is alive and takes longer than this many lease durations is given up.
const CHOICE_LEASES: u64 = 15;
/// The same if it or its source has failed, and the group can do without that member.
const IMPAIRED_CHOICE_LEASES: u64 = 2;

/// What the leader remembers between its steps.
#[derive(Debug, Default)]
pub(crate) struct Leader {
    /// When this member became Raft leader.
    pub(crate) since: Millis,
    /// Since when it has not seen this primary write.
    pub(crate) unseen_since: Option<Millis>,
    switchover_stage: Option<SwitchoverStage>,
    /// The progress of this epoch's chosen node (received, replayed, sent to standbys), and when it last advanced.
    chosen_progress: (Option<Epoch>, [Lsn; 3], Millis),
    pub(crate) votes: Votes,
    pub(crate) widening: Widening,
}

impl Leader {
    pub(crate) fn step(&mut self, view: &MemberView, outbox: &mut Outbox) {
        // A retired group renews no member either: the server at its address may be meant for the next group.
        let Some(state) = view.state.as_ref().filter(|state| !is_retired(state)) else {
            return;
        };
        match &state.primary_state {
            PrimaryState::Confirmed { node, .. } => match state.switchover {
                Some(switchover) => self.watch_switchover(view, state, *node, switchover, outbox),
                None => {
                    self.switchover_stage = None;
                    self.watch_primary(view, state, *node, outbox);
                }
            },
            PrimaryState::Vacant { .. } => Self::choose_primary(view, state, outbox),
            PrimaryState::Chosen { node, .. } => self.watch_chosen(view, state, *node, outbox),
        }
        if let Some(id) = member_to_renew(view, state) {
            outbox.propose(view, Command::RenewMember(id));
        }
        self.votes.step(view, state, outbox);
        self.widening.step(view, state, outbox);
    }

    fn watch_primary(&mut self, view: &MemberView, state: &GroupState, primary: NodeId, outbox: &mut Outbox) {
        let due = state.schedule.is_some_and(|schedule| view.wall >= schedule.at);
        if due && state.switch_target().is_some() {
            outbox.propose(view, Command::SetSchedule(None));
        } else if let Some(schedule) = state.schedule.filter(|_| due) {
            let waited = Millis(view.wall.0.saturating_sub(schedule.at.0).max(0).unsigned_abs() / 1000);
            let start = view.failover_view().map_or(SwitchoverStart::Later, |failover| {
                check_start(&failover, schedule.target, waited, SLOT_COPIES_TIMEOUT)
            });
            match start {
                // No early return: the primary must be monitored even if this is rejected.
                SwitchoverStart::Now => outbox.propose(view, begin_switchover(state, schedule.target)),
                SwitchoverStart::Later => {}
                SwitchoverStart::NoSlotCopies(why) | SwitchoverStart::NoTarget(why) => {
                    outbox.log_once(format!("canceling the scheduled switchover: {why}"));
                    outbox.propose(view, Command::SetSchedule(None));
                }
            }
        }
        if expects_primary(view, primary) {
            return;
        }
        if !majority_suspects(view, state, primary) {
            self.transfer_if_partitioned(view, state, primary, outbox);
            return;
        }
        if state.paused {
            outbox.log_once("automatic failover is paused: the primary is unavailable".to_owned());
            return;
        }
        if crate::turn::waits_for_slots(view, state, primary) {
            outbox.log_once(
                "the primary is away as planned; waiting for it until its turn ends, because no standby could continue \
                 its logical slots"
                    .to_owned(),
            );
            return;
        }
        if view.now < damped_until(view, state) {
            outbox.log_once(
                "the primary is unavailable; failover is delayed after several recent changes of primary"
                    .to_owned(),
            );
            return;
        }
        let could = view.failover_view().map(|view| view.could_fail_over(primary));
        match could {
            Some(Ok(())) => outbox.propose(
                view,
                Command::Depose {
                    epoch: state.epoch,
                    wanted: None,
                    reason: reason_to_depose(view, primary),
                },
            ),
            Some(Err(why)) => outbox.log_once(format!("no automatic failover: {why}")),
            None => {}
        }
    }

    /// Transfers leadership to a voter that sees the primary, if this leader does not. The primary's proposals cannot
    /// reach this leader either, so it could not drop an unreachable standby from the sync set.
    fn transfer_if_partitioned(
        &mut self,
        view: &MemberView,
        state: &GroupState,
        primary: NodeId,
        outbox: &mut Outbox,
    ) {
        if view.primary_health() != PrimaryHealth::Gone {
            self.unseen_since = None;
            return;
        }
        // The others may be about to notice the same.
        let since = *self.unseen_since.get_or_insert(view.now);
        if view.now.since(since) < Millis(state.settings.heartbeat_interval.0 * STATUS_HEARTBEATS) {
            return;
        }
        let sees = state.voters().map(|member| member.id.node).find(|node| {
            ![view.me, primary].contains(node)
                && view
                    .status(*node, state.settings.lease_duration)
                    .is_some_and(|status| {
                        status.epoch == state.epoch && status.primary_health == PrimaryHealth::Writing
                    })
        });
        if let Some(node) = sees {
            outbox.push(Action::TransferLeadership(node));
        }
    }

    fn watch_switchover(
        &mut self,
        view: &MemberView,
        state: &GroupState,
        primary: NodeId,
        switchover: Switchover,
        outbox: &mut Outbox,
    ) {
        let lease = state.settings.lease_duration;
        let fenced = switchover.fenced.is_some();
        let since = match self.switchover_stage {
            Some(stage) if stage.epoch == state.epoch && stage.fenced == fenced => stage.since,
            _ => {
                self.switchover_stage = Some(SwitchoverStage {
                    epoch: state.epoch,
                    fenced,
                    since: view.now,
                });
                view.now
            }
        };
        let leases = shutdown_timeout(&state.settings);
        let timeout = if fenced {
            leases
        } else {
            CHECKPOINT_TIMEOUT.saturating_add(leases)
        };
        if state.schedule.is_some_and(|schedule| view.wall >= schedule.at) {
            outbox.propose(view, Command::SetSchedule(None));
        }
        let Some(failover) = view.failover_view() else {
            return;
        };
        // A stalled primary may never write its shutdown checkpoint. It has acknowledged nothing beyond its fence.
        let is_stalled = failover.has_stalled_process(primary) && failover.could_fail_over(primary).is_ok();
        let awaited = switchover
            .target
            .filter(|target| failover.is_fresh(*target) && !failover.is_out_of_order(*target));
        let drained = switchover.fenced.is_some_and(|stopped| {
            state.members.values().any(|member| {
                awaited.is_none_or(|target| target == member.id.node)
                    && member.id.node != primary
                    && view.status(member.id.node, lease).is_some_and(|status| {
                        (status.drained || is_stalled)
                            && status
                                .end
                                .is_some_and(|end| end.timeline == stopped.timeline && end.lsn >= stopped.lsn)
                    })
            })
        });
        let stopped = view.status(primary, lease).is_some_and(|status| {
            status.epoch == state.epoch
                && !matches!(
                    status.condition,
                    Condition::Primary | Condition::Down | Condition::Stopping
                )
        });
        // The target may have failed while the primary ran its checkpoint.
        let start = check_start(
            &failover,
            switchover.target,
            view.now.since(since),
            SLOT_COPIES_TIMEOUT,
        );
        if let (false, SwitchoverStart::NoTarget(why)) = (fenced, start) {
            outbox.log_once(format!("canceling the switchover: {why}"));
            outbox.propose(view, Command::CancelSwitchover { epoch: state.epoch });
            return;
        }
        let reason = crate::switchover::PLANNED.to_owned();
        // The primary failed before it closed its fence, so there is nothing to wait for.
        let dead = !fenced && majority_suspects(view, state, primary);
        if drained || stopped || dead {
            outbox.propose(
                view,
                Command::Depose {
                    epoch: state.epoch,
                    wanted: None,
                    reason,
                },
            );
        } else if view.now.since(since) > timeout {
            let alive = view
                .status(primary, lease)
                .is_some_and(|status| status.condition == Condition::Primary);
            if alive {
                outbox.propose(view, Command::CancelSwitchover { epoch: state.epoch });
            } else {
                outbox.propose(
                    view,
                    Command::Depose {
                        epoch: state.epoch,
                        wanted: None,
                        reason,
                    },
                );
            }
        } else {
            // The primary may not even have heard of the switchover, and its commits may be waiting for this leader.
            self.transfer_if_partitioned(view, state, primary, outbox);
        }
    }

    fn choose_primary(view: &MemberView, state: &GroupState, outbox: &mut Outbox) {
        let Some(failover) = view.failover_view() else {
            return;
        };
        match failover.choose() {
            Ok(command) => outbox.propose(view, command),
            // These obstacles are transient.
            Err(Obstacle::Lease { .. } | Obstacle::Grace { .. } | Obstacle::NoMajority) => {}
            Err(obstacle) => {
                let why = failover.describe(&obstacle);
                if view.now.since(view.since) > state.settings.lease_duration {
                    outbox.log_once(format!("cannot choose a new primary: {why}"));
                }
            }
        }
    }

    /// When the chosen node last made progress. It may have much WAL to fetch, to replay, or to send to its synchronous
    /// standbys, and another candidate would have to start again.
    fn last_progress(&mut self, view: &MemberView, state: &GroupState, node: NodeId) -> Millis {
        let lease = state.settings.lease_duration;
        let received = |status: &Status| status.end.map_or(Lsn(0), |end| end.lsn);
        let position = match (view.status(node, lease), &state.primary_state) {
            (Some(status), PrimaryState::Chosen { rule, .. }) if status.condition == Condition::Primary => {
                // Sum over all standbys: any of them may be the one that is needed.
                let sent = rule
                    .standbys
                    .iter()
                    .filter_map(|standby| view.status(*standby, lease))
                    .map(|status| received(status).max(status.replayed).0)
                    .fold(0, u64::saturating_add);
                [Lsn(0), Lsn(0), Lsn(sent)]
            }
            (Some(status), _) => [received(status), status.replayed, Lsn(0)],
            (None, _) => [Lsn(0); 3],
        };
        if self.chosen_progress.0 != Some(state.epoch) {
            self.chosen_progress = (Some(state.epoch), [Lsn(0); 3], Millis(0));
        }
        let (_, furthest, at) = &mut self.chosen_progress;
        for (furthest, reached) in furthest.iter_mut().zip(position) {
            // Only a new maximum counts, so a node that keeps restarting makes no progress.
            if reached > *furthest {
                *furthest = reached;
                *at = view.now;
            }
        }
        *at
    }

    /// A chosen node that does not become primary is given up; it has acknowledged nothing.
    fn watch_chosen(&mut self, view: &MemberView, state: &GroupState, node: NodeId, outbox: &mut Outbox) {
        if lacks_standbys(view, state, node) {
            // The timeout starts when the standbys are present.
            self.since = view.now;
            if should_let_chosen_lead(view, state, node) {
                outbox.push(Action::TransferLeadership(node));
            }
            return;
        }
        let lease = state.settings.lease_duration;
        let last_progress = self.last_progress(view, state, node);
        let waited = view.now.since(view.since.max(self.since).max(last_progress));
        let leases = match node == view.me || view.status(node, lease).is_some() {
            true if should_give_up_choice(view) => IMPAIRED_CHOICE_LEASES,
            true => CHOICE_LEASES,
            false => 1,
        };
        if waited > Millis(lease.0.saturating_mul(leases)) {
            let name = state
                .members
                .get(&node)
                .map_or_else(|| node.to_string(), |member| member.name.clone());
            outbox.propose(
                view,
                Command::Depose {
                    epoch: state.epoch,
                    wanted: None,
                    reason: format!("{name} was chosen and did not become primary"),
                },
            );
        }
    }
}

/// Whether a majority of the voters sees that the primary does not write.
fn majority_suspects(view: &MemberView, state: &GroupState, primary: NodeId) -> bool {
    let missing = state
        .voters()
        .filter(|member| member.id.node != primary)
        .filter_map(|member| view.status(member.id.node, state.settings.lease_duration))
        .filter(|status| status.epoch == state.epoch && status.primary_health == PrimaryHealth::Gone)
        .count();
    // The primary's own vote is not asked for, but it counts as one that sees it.
    missing >= state.majority()
}

/// Whether a chosen node is promoted and only waits for absent standbys. No other candidate would do better, and
/// each new attempt would restart this node and interrupt the standbys that are rejoining.
fn lacks_standbys(view: &MemberView, state: &GroupState, node: NodeId) -> bool {
    let lease = state.settings.lease_duration;
    let is = |node: NodeId, condition: Condition| {
        view.status(node, lease)
            .is_some_and(|status| status.epoch == state.epoch && status.condition == condition)
    };
    let PrimaryState::Chosen { rule, .. } = &state.primary_state else {
        return false;
    };
    is(node, Condition::Primary) && !rule.satisfied_by(|standby| is(standby, Condition::Attached))
}

/// Whether a chosen node waits for a standby that this leader does not hear. That standby may reach the chosen node, but
/// it learns of the choice only from a leader.
fn should_let_chosen_lead(view: &MemberView, state: &GroupState, node: NodeId) -> bool {
    let lease = state.settings.lease_duration;
    let is_unheard = |standby: &NodeId| view.status(*standby, lease).is_none();
    node != view.me
        && view.now.since(view.since) > lease
        && matches!(&state.primary_state, PrimaryState::Chosen { rule, .. } if rule.standbys.iter().any(is_unheard))
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;
    use crate::candidate::tests::{member, node, with_view};
    use pg_ha_model::group::{RaftRole, Schedule, SyncPolicy, SyncRule};
    use pg_ha_model::{PgTimestamp, Timeline};

    pub(crate) fn step(task: &mut Leader, view: &MemberView) -> Vec<Action> {
        let mut outbox = Outbox::default();
        task.step(view, &mut outbox);
        outbox.take()
    }

    /// The proposals of n2 as leader of a group of three, after `change` has modified its knowledge.
    fn proposals(
        primary_state: PrimaryState,
        change: impl Fn(&mut MemberView, &mut GroupState),
    ) -> Vec<Command> {
        let group = [member(1, "", 100), member(2, "", 100), member(3, "", 100)];
        with_view(&group, primary_state.clone(), &[], |view| {
            let mut leader = MemberView::new(node(2), Millis(0));
            let mut state = view.state.clone();
            leader.peers = view.peers.clone();
            leader.now = Millis(5000);
            change(&mut leader, &mut state);
            leader.state = Some(state);
            let mut task = Leader {
                // A chosen node has been where it is from the start.
                chosen_progress: (Some(view.state.epoch), [Lsn(1000); 3], Millis(0)),
                ..Leader::default()
            };
            task.votes.learner_caught_up(node(3));
            let actions = step(&mut task, &leader);
            let proposed = actions.into_iter().filter_map(|action| match action {
                Action::Propose(command) => Some(command),
                _ => None,
            });
            proposed.collect()
        })
    }

    #[test]
    fn a_plan_that_cannot_begin_does_not_keep_a_dead_primary() {
        let primary_state = PrimaryState::Confirmed {
            node: node(1),
            timeline: Timeline(1),
        };
        let proposed = proposals(primary_state, |leader, state| {
            leader.wall = PgTimestamp(2);
            state.schedule = Some(Schedule {
                target: Some(node(1)),
                at: PgTimestamp(1),
            });
        });
        assert!(
            matches!(
                proposed.as_slice(),
                [Command::SetSchedule(None), Command::Depose { .. }]
            ),
            "{proposed:?}"
        );
    }

    #[test]
    fn a_retired_group_keeps_a_dead_primary() {
        let proposed = |reason: Option<&str>| {
            let primary_state = PrimaryState::Confirmed {
                node: node(1),
                timeline: Timeline(1),
            };
            proposals(primary_state, |_, state| {
                state
                    .entries
                    .replace(crate::retirement::KEY, None, reason)
                    .unwrap();
            })
        };
        assert!(matches!(proposed(None).as_slice(), [Command::Depose { .. }]));
        assert_eq!(proposed(Some("it is being upgraded")), []);
    }

    #[test]
    fn a_leader_that_cannot_see_the_primary_transfers_leadership() {
        transfers_leadership(None);
    }

    #[test]
    fn leadership_is_also_transferred_during_a_switchover() {
        transfers_leadership(Some(Switchover {
            target: Some(node(2)),
            fenced: None,
        }));
    }

    fn transfers_leadership(switchover: Option<Switchover>) {
        let group = [member(1, "", 100), member(2, "", 100), member(3, "", 100)];
        let primary_state = PrimaryState::Confirmed {
            node: node(1),
            timeline: Timeline(1),
        };
        with_view(&group, primary_state, &[], |view| {
            let mut leader = MemberView::new(node(2), Millis(0));
            leader.state = Some(GroupState {
                switchover,
                ..view.state.clone()
            });
            leader.peers = view.peers.clone();
            let mut task = Leader::default();
            let mut actions = |sees: PrimaryHealth, now: u64| {
                leader.now = Millis(now);
                for (member, peer) in &mut leader.peers {
                    peer.at = leader.now;
                    peer.status.primary_health = if member.get() == 3 {
                        sees
                    } else {
                        PrimaryHealth::Gone
                    };
                }
                step(&mut task, &leader)
            };
            assert_eq!(
                actions(PrimaryHealth::Writing, 100),
                [],
                "it is too early to tell"
            );
            assert_eq!(
                actions(PrimaryHealth::Writing, 5000),
                [],
                "the other may not have noticed yet"
            );
            assert_eq!(actions(PrimaryHealth::Unclear, 6000), []);
            assert_eq!(
                actions(PrimaryHealth::Writing, 6000),
                [Action::TransferLeadership(node(3))]
            );
        });
    }

    #[test]
    fn a_standby_that_cannot_stream_gets_no_vote() {
        let primary_state = PrimaryState::Confirmed {
            node: node(1),
            timeline: Timeline(1),
        };
        let promoted = |streams: bool| {
            let proposed = proposals(primary_state.clone(), |leader, state| {
                if let Some(learner) = state.members.get_mut(&node(3)) {
                    learner.raft_role = RaftRole::Learner;
                }
                for peer in leader.peers.values_mut() {
                    peer.at = leader.now;
                    peer.status.primary_health = PrimaryHealth::Writing;
                }
                if let Some(peer) = leader.peers.get_mut(&node(3)) {
                    (peer.status.condition, peer.status.streams) = (Condition::Attached, streams);
                }
            });
            let votes = |command: &Command| matches!(command, Command::PromoteLearner(_));
            proposed.iter().any(votes)
        };
        assert!(promoted(true));
        assert!(!promoted(false), "it has tried to, and has nothing yet");
    }

    #[test]
    fn a_chosen_node_that_makes_progress_is_kept() {
        let chosen = PrimaryState::Chosen {
            node: node(3),
            timeline: Timeline(2),
            at_least: pg_ha_model::group::WalEnd::default(),
            source: None,
            rule: SyncRule::of(SyncPolicy::Quorum, node(3), &[node(2)], 1),
        };
        let group = [member(1, "", 100), member(2, "", 100), member(3, "", 100)];
        with_view(&group, chosen, &[], |view| {
            let mut leader = MemberView::new(node(2), Millis(0));
            leader.state = Some(view.state.clone());
            leader.peers = view.peers.clone();
            let mut task = Leader::default();
            let mut given_up = |seconds: std::ops::Range<u64>, replays: bool| {
                seconds.clone().find(|second| {
                    leader.now = Millis(second * 1000);
                    for peer in leader.peers.values_mut() {
                        peer.at = leader.now;
                        peer.status.condition = Condition::Detached;
                        peer.status.replayed = Lsn(if replays { *second } else { 1000 });
                    }
                    !step(&mut task, &leader).is_empty()
                })
            };
            assert_eq!(given_up(1..600, true), None);
            assert_eq!(given_up(600..900, false), Some(600 + CHOICE_LEASES * 2 + 1));
        });
    }

    #[test]
    fn a_chosen_node_whose_standby_catches_up_is_kept() {
        let chosen = PrimaryState::Chosen {
            node: node(3),
            timeline: Timeline(2),
            at_least: pg_ha_model::group::WalEnd::default(),
            source: None,
            rule: SyncRule::of(SyncPolicy::Quorum, node(3), &[node(2)], 1),
        };
        let group = [member(1, "", 100), member(2, "", 100), member(3, "", 100)];
        with_view(&group, chosen, &[], |view| {
            let mut leader = MemberView::new(node(1), Millis(0));
            leader.state = Some(view.state.clone());
            leader.peers = view.peers.clone();
            let mut task = Leader::default();
            let mut given_up = |seconds: std::ops::Range<u64>, receives: bool| {
                seconds.clone().find(|second| {
                    leader.now = Millis(second * 1000);
                    for (member, peer) in &mut leader.peers {
                        peer.at = leader.now;
                        let is_chosen = member.get() == 3;
                        peer.status.condition = if is_chosen {
                            Condition::Primary
                        } else {
                            Condition::Attached
                        };
                        let received = if receives { *second } else { 1000 };
                        if let Some(end) = peer.status.end.as_mut().filter(|_| !is_chosen) {
                            end.lsn = Lsn(received);
                        }
                        peer.status.replayed = Lsn(0);
                    }
                    !step(&mut task, &leader).is_empty()
                })
            };
            assert_eq!(given_up(1..600, true), None);
            assert_eq!(given_up(600..900, false), Some(600 + CHOICE_LEASES * 2 + 1));
        });
    }

    #[test]
    fn a_chosen_node_leads_if_the_leader_does_not_hear_its_standby() {
        let chosen = PrimaryState::Chosen {
            node: node(3),
            timeline: Timeline(2),
            at_least: pg_ha_model::group::WalEnd::default(),
            source: None,
            rule: SyncRule::of(SyncPolicy::Quorum, node(3), &[node(1)], 1),
        };
        let group = [member(1, "", 100), member(2, "", 100), member(3, "", 100)];
        with_view(&group, chosen, &[], |view| {
            let mut leader = MemberView::new(node(2), Millis(0));
            (leader.state, leader.peers) = (Some(view.state.clone()), view.peers.clone());
            leader.now = Millis(5000);
            for (member, peer) in &mut leader.peers {
                peer.at = leader.now;
                peer.status.condition = match member.get() {
                    3 => Condition::Primary,
                    _ => Condition::Detached,
                };
            }
            assert_eq!(step(&mut Leader::default(), &leader), []);
            leader.peers.remove(&node(1));
            assert_eq!(
                step(&mut Leader::default(), &leader),
                [Action::TransferLeadership(node(3))]
            );
        });
    }

    #[test]
    fn a_chosen_node_that_only_lacks_standbys_is_kept() {
        let chosen = |standby: u32| PrimaryState::Chosen {
            node: node(3),
            timeline: Timeline(2),
            at_least: pg_ha_model::group::WalEnd::default(),
            source: None,
            rule: SyncRule::of(SyncPolicy::Quorum, node(3), &[node(standby)], 1),
        };
        let late = |leader: &mut MemberView, _: &mut GroupState| {
            leader.now = Millis(5000 + 2000 * CHOICE_LEASES + 1);
            for (member, peer) in &mut leader.peers {
                peer.at = leader.now;
                peer.status.condition = match member.get() {
                    3 => Condition::Primary,
                    2 => Condition::Attached,
                    _ => Condition::Down,
                };
            }
        };
        assert_eq!(proposals(chosen(1), late), []);
        let given_up = proposals(chosen(2), late);
        assert!(
            matches!(given_up.as_slice(), [Command::Depose { .. }]),
            "{given_up:?}"
        );
    }
}
