//! The primary's policy: whether it may commit, the sync set, confirmation and switchover.

use std::collections::{BTreeMap, BTreeSet};

use pg_ha_model::group::{
    Command, GroupState, PrimaryState, RestoreAttempt, Restored, SyncPolicy, SyncRule, WalEnd,
};
use pg_ha_model::{Epoch, Lsn, Millis, NodeId};

use crate::event::{FenceReason, Order};
use crate::handover::{reason_to_hand_over, should_give_up_choice};
use crate::lease::is_sole_voter;
use crate::lost_state::without_stateless;
use crate::message::{ServerRole, ServerStatus};
use crate::outbox::Outbox;
use crate::renewal::Leases;
use crate::restart::expected_standbys;
use crate::restore;
use crate::retirement::is_retired;
use crate::stale_data::DataCheck;
use crate::state_table::{AssignedRole, Condition, TargetAction};
use crate::strictness::record_streams;
use crate::sync_set::{
    SyncStep, awaits_first_standby, desired, is_strict, is_well_placed, step, strict_enough,
};
use crate::turn::leaving_sync_set;
use crate::view::MemberView;

/// For how long commits wait for a standby that is alive but confirms nothing, rather than go on with fewer copies. It
/// is the primary's own allowance for a slow disk.
const LAST_STANDBY_TIMEOUT: Millis = Millis(10_000);
/// The same while a process of the primary is stalled. Its walsenders may be too, and then a failover is coming, which needs
/// a standby in the rule. This is longer than the primary takes to find that it cannot start sessions.
const STALLED_PRIMARY_TIMEOUT: Millis = Millis(30_000);

/// What a primary remembers between its steps.
#[derive(Debug, Default)]
pub(crate) struct Primary {
    /// The sync rule in force, and the end of the WAL when it came into force.
    active_rule: Option<(SyncRule, Lsn)>,
    /// Whether `synchronous_standby_names` has matched one of the group's rules since the server became primary.
    names_known: bool,
    /// When each standby was last seen streaming from here.
    streaming: BTreeMap<NodeId, Millis>,
    /// When the server was first seen as a primary.
    started: Option<Millis>,
    /// Whether the WAL that it had then has reached the standbys of a sync rule.
    is_replicated: bool,
}

impl Primary {
    /// The server's status is about to become `server`.
    pub(crate) fn before_server(&mut self, view: &MemberView, server: &ServerStatus) {
        if server.role != ServerRole::Primary {
            *self = Primary::default();
            return;
        }
        self.started.get_or_insert(view.now);
        for standby in &server.standbys {
            if view.is_responsive(standby, server.end.lsn) {
                self.streaming.insert(standby.node, view.now);
            }
        }
        if server.foreign_names {
            // Commits would wait for other standbys, or for none.
            self.names_known = false;
        }
        if self.active_rule.as_ref().map(|(rule, _)| rule) != server.names.as_ref() {
            self.active_rule = server.names.clone().map(|rule| (rule, server.end.lsn));
        }
    }

    /// Performs the periodic work of a chosen or confirmed primary.
    pub(crate) fn step(
        &self,
        view: &MemberView,
        target: TargetAction,
        check: DataCheck,
        outbox: &mut Outbox,
    ) {
        match target {
            TargetAction::SeekConfirmation => self.seek_confirmation(view, outbox),
            // Nothing is committed, so the rules go on saying which standbys have everything.
            TargetAction::Lead if view.state.as_ref().is_some_and(is_retired) => {}
            // Standbys that are ahead of this server cannot stream from it. Until they have sent their positions, the
            // rules that cover their commits must stay.
            TargetAction::Lead if check == DataCheck::Passed => {
                self.maintain_sync_set(view, outbox);
                record_standbys(view, outbox);
                restore::seal(view, outbox);
            }
            TargetAction::Switchover => switch_over(view, outbox),
            _ => {}
        }
    }

    /// Whether commits may be accepted, and until when.
    pub(crate) fn permitted(
        &mut self,
        view: &MemberView,
        target: TargetAction,
        leases: &Leases,
        check: DataCheck,
    ) -> Result<(Epoch, Millis), FenceReason> {
        let Some(state) = &view.state else {
            return Err(FenceReason::Starting);
        };
        match (target, view.assigned_role()) {
            (TargetAction::Lead, _) if is_retired(state) => return Err(FenceReason::Retired),
            (TargetAction::Lead, _) if RestoreAttempt::last(state).stops_writes() => {
                return Err(FenceReason::Restoring);
            }
            (TargetAction::Lead, _) => {}
            (_, AssignedRole::Removed) => return Err(FenceReason::Removed),
            _ if view.is_abandoned() => return Err(FenceReason::Abandoned),
            (TargetAction::SeekConfirmation, _) => return Err(FenceReason::Unconfirmed),
            (TargetAction::Switchover, _) => return Err(FenceReason::Switchover),
            (TargetAction::Demote, _) => return Err(FenceReason::Deposed),
            _ => return Err(FenceReason::NotPrimary),
        }
        // Crash recovery makes commits visible that were still waiting for standbys. No client may rely on one while a
        // failover could lose it.
        self.is_replicated |= is_sole_voter(state, view.me)
            || self.active_rule.as_ref().is_some_and(|(rule, since)| {
                state.coverage.contains(rule) && rule.satisfied_by(|node| flushed(view, node) >= *since)
            });
        // While `synchronous_standby_names` changes from one rule to another, it is briefly unknown.
        if let Some((rule, _)) = &self.active_rule {
            self.names_known = state.coverage.contains(rule);
        }
        // While no other member could become primary, it does not matter what commits wait for. So a server that gets
        // its first standby keeps the administrator's setting until the group's is in force.
        if !self.names_known {
            // That is no excuse for one that has lost its standbys.
            let has_had_standbys =
                !state.detached.is_empty() || state.members.len() > 1 && view.fence.opened.is_none();
            return match is_sole_voter(state, view.me) {
                true if is_strict(state) && has_had_standbys => Err(FenceReason::TooFewStandbys),
                true => Ok((state.epoch, Millis(u64::MAX))),
                false => Err(FenceReason::NamesUnknown),
            };
        }
        if let Some((rule, _)) = &self.active_rule
            && !awaits_first_standby(state, view.me)
            && !strict_enough(state, rule)
        {
            return Err(FenceReason::TooFewStandbys);
        }
        if is_sole_voter(state, view.me) {
            return Ok((state.epoch, Millis(u64::MAX)));
        }
        let until = leases.held_until(state.epoch);
        if until <= view.now {
            Err(FenceReason::LeaseLapsed)
        } else if check != DataCheck::Passed {
            Err(FenceReason::Starting)
        } else if !self.is_replicated {
            Err(FenceReason::Unconfirmed)
        } else {
            Ok((state.epoch, until))
        }
    }

    /// The standbys that stream and advance. One that has just disconnected still counts for a while, unless commits would block.
    fn present(
        &self,
        view: &MemberView,
        state: &GroupState,
        in_force: Option<&SyncRule>,
    ) -> BTreeSet<NodeId> {
        let heartbeat = state.settings.heartbeat_interval;
        let streams = |node: NodeId, grace: Millis| {
            self.streaming
                .get(&node)
                .is_some_and(|last| view.now.since(*last) <= grace && view.stall(node).is_none())
        };
        let soon = Millis(heartbeat.0 * 2);
        let commits_go_on = in_force.is_some_and(|rule| rule.satisfied_by(|node| streams(node, soon)));
        let is_present = |node: &NodeId| match in_force.is_some_and(|rule| rule.standbys.contains(node)) {
            true if commits_go_on => streams(*node, state.settings.lease_duration),
            true => streams(*node, soon),
            // It must be streaming now, or the set would flap. And commits must not have to wait until it catches up.
            false => streams(*node, soon) && !view.lags(*node),
        };
        state.members.keys().copied().filter(is_present).collect()
    }

    /// Whether commits should go on waiting for a standby that is not present, because it is alive and may confirm them
    /// soon. If it cannot connect, this primary may be about to hand over, which needs the standby in the sync rule.
    fn is_awaited(&self, view: &MemberView, state: &GroupState, node: NodeId) -> bool {
        let last = self.streaming.get(&node).copied();
        // A status from before the stream ended says nothing of why it did.
        let is_news = |at: Millis| last.is_none_or(|last| at.since(last).0 >= view.heartbeat().0 / 2);
        let peer = view.peers.get(&node);
        let wants_stream =
            peer.is_some_and(|peer| is_news(peer.at) && peer.status.condition == Condition::Attached);
        let timeout = match wants_stream && view.is_up(node) {
            true if view.ports.has_failed(node, view.me) => LAST_STANDBY_TIMEOUT,
            true => state.settings.lease_duration,
            false => Millis(view.heartbeat().0 * 2),
        };
        let longest_stall = if view.impairments.get(&view.me).is_some_and(|own| own.stalled) {
            STALLED_PRIMARY_TIMEOUT
        } else {
            LAST_STANDBY_TIMEOUT
        };
        let since = last.or(self.started.filter(|_| wants_stream));
        since.is_some_and(|since| view.now.since(since) <= timeout)
            && view.stall(node).is_none_or(|stall| stall < longest_stall)
    }

    /// Which standbys commits should wait for.
    fn wanted(&self, view: &MemberView, state: &GroupState, in_force: Option<&SyncRule>) -> SyncRule {
        let able = without_stateless(view, state);
        let suffice = |standbys: &BTreeSet<NodeId>| {
            let named = desired(&able, view.me, standbys).standbys.into_iter();
            let counts = |node: &NodeId| standbys.contains(node) && is_well_placed(state, view.me, *node);
            named.filter(counts).count() >= state.settings.sync_count as usize
        };
        let leaving = leaving_sync_set(view, state);
        let mut present = &self.present(view, state, in_force) - &leaving;
        let mut prompt = present.clone();
        prompt.retain(|node| !view.is_far_behind(*node));
        if !suffice(&present) {
            let named = in_force.into_iter().flat_map(|rule| &rule.standbys);
            present.extend(named.filter(|node| self.is_awaited(view, state, **node)));
        } else if state.settings.sync_policy == SyncPolicy::Sync && suffice(&prompt) {
            // Commits would wait for the first standby, however far the second is ahead.
            present = prompt;
        }
        present.extend(expected_standbys(view, state, &present));
        desired(&able, view.me, &(&present - &leaving))
    }

    fn maintain_sync_set(&self, view: &MemberView, outbox: &mut Outbox) {
        let Some(state) = &view.state else { return };
        let in_force = self.active_rule.as_ref().map(|(rule, _)| rule);
        let wanted = self.wanted(view, state, in_force);
        if wanted.required == 0 && reason_to_hand_over(view).is_some() {
            // Without standbys in the rule, no other member could take over.
            return;
        }
        let since = self
            .active_rule
            .as_ref()
            .map_or(Lsn(u64::MAX), |(_, since)| *since);
        let (epoch, plan) = (state.epoch, state.sync_plan);
        match step(
            &state.coverage,
            in_force,
            since,
            |node| flushed(view, node),
            &wanted,
        ) {
            SyncStep::Done | SyncStep::Await(_) => {}
            SyncStep::Plan(rule) => outbox.propose(view, Command::PlanSync { epoch, plan, rule }),
            SyncStep::Publish(rule) => outbox.order(view, Order::Publish(rule)),
            SyncStep::Finish(rule) => {
                let since = WalEnd {
                    timeline: view.server.end.timeline,
                    lsn: since,
                };
                outbox.propose(
                    view,
                    Command::FinishSync {
                        epoch,
                        plan,
                        since,
                        rule,
                    },
                );
            }
        }
    }

    /// Asks for confirmation once the recovered WAL is on the standbys that the rule requires.
    fn seek_confirmation(&self, view: &MemberView, outbox: &mut Outbox) {
        let Some(state) = &view.state else { return };
        let PrimaryState::Chosen { timeline, rule, .. } = &state.primary_state else {
            return;
        };
        let (epoch, timeline, rule) = (state.epoch, *timeline, rule.clone());
        let in_force = self.active_rule.as_ref().map(|(rule, _)| rule);
        if in_force != Some(&rule) {
            outbox.order(view, Order::Publish(rule));
            return;
        }
        let since = self
            .active_rule
            .as_ref()
            .map_or(Lsn(u64::MAX), |(_, since)| *since);
        if rule.satisfied_by(|node| flushed(view, node) >= since) {
            let start = view.server.timelines.last().map_or(Lsn(0), |end| end.lsn);
            outbox.propose(
                view,
                Command::Confirm {
                    epoch,
                    node: view.me,
                    timeline,
                    start,
                    at: view.wall,
                    rule,
                },
            );
            return;
        }
        // Standbys that were present at the choice may have failed since.
        let grace = Millis(state.settings.lease_duration.0 / 2);
        let wanted = self.wanted(view, state, in_force);
        // Once it is confirmed without standbys, no other member could take over.
        let is_useless = wanted.required == 0 && should_give_up_choice(view);
        if wanted != rule && !is_useless && view.now.since(view.since) > grace {
            outbox.propose(view, Command::AmendChoice { epoch, rule: wanted });
        }
    }
}

/// Records the members that stream, from here or from a relay, for `sync_strict = auto`.
fn record_standbys(view: &MemberView, outbox: &mut Outbox) {
    let Some(state) = &view.state else { return };
    let streams = |node: &NodeId| {
        view.server.standbys.iter().any(|standby| standby.node == *node)
            || view
                .status(*node, view.lease())
                .is_some_and(|status| status.streams && status.epoch == state.epoch)
    };
    // After a restore, commits must wait neither for the abandoned history, of which a standby still streams the
    // common part, nor until a rebuilt one has caught up.
    let is_rebuilt = |node: &NodeId| {
        Restored::of(state).is_none_or(|restored| {
            let end = view.status(*node, view.lease()).and_then(|status| status.end);
            end.is_some_and(|end| end.timeline >= restored.timeline) && !view.lags(*node)
        })
    };
    let standbys = Vec::from_iter(
        state
            .members
            .keys()
            .copied()
            .filter(|node| *node != view.me)
            .filter(streams)
            .filter(is_rebuilt),
    );
    for command in record_streams(state, view.me, &standbys) {
        outbox.propose(view, command);
    }
}

/// Records the end of the WAL in the log once the fence is closed, and shuts down.
fn switch_over(view: &MemberView, outbox: &mut Outbox) {
    let Some(state) = &view.state else { return };
    if state
        .switchover
        .is_some_and(|switchover| switchover.fenced.is_some())
    {
        outbox.order(view, Order::Switchover);
    } else if view.fence.is_closed(&view.server) {
        let (epoch, end) = (state.epoch, view.server.end);
        outbox.propose(view, Command::FenceSwitchover { epoch, end });
    }
}

fn flushed(view: &MemberView, node: NodeId) -> Lsn {
    let standby = view.server.standbys.iter().find(|standby| standby.node == node);
    standby.map_or(Lsn(0), |standby| standby.flushed)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Controller;
    use crate::candidate::tests::{member, node, with_view};
    use crate::controller::observe::observe_progress;
    use crate::event::Input;
    use crate::impairment::Impairment;
    use crate::message::Standby;
    use pg_ha_model::Timeline;
    use pg_ha_model::group::{RaftRole, SyncPolicy};

    #[test]
    fn a_standby_enters_the_sync_set_only_while_it_streams() {
        let group = [member(1, "", 100), member(2, "", 100), member(3, "", 100)];
        let primary_state = PrimaryState::Confirmed {
            node: node(1),
            timeline: Timeline(1),
        };
        with_view(&group, primary_state, &[], |view| {
            let mut own = MemberView::new(node(1), Millis(0));
            let mut primary = Primary::default();
            own.now = Millis(5000);
            primary.streaming.insert(node(2), Millis(4000));
            primary.streaming.insert(node(3), Millis(5000));
            let present = |standbys: &[NodeId]| {
                let rule = SyncRule::of(SyncPolicy::Quorum, node(1), standbys, 1);
                primary.present(&own, view.state, Some(&rule))
            };
            assert_eq!(present(&[]), BTreeSet::from([node(3)]));
            assert_eq!(present(&[node(2), node(3)]), BTreeSet::from([node(2), node(3)]));
        });
    }

    #[test]
    fn foreign_standby_names_close_the_fence() {
        let group = [member(1, "", 100), member(2, "", 100), member(3, "", 100)];
        let primary_state = PrimaryState::Confirmed {
            node: node(1),
            timeline: Timeline(1),
        };
        with_view(&group, primary_state, &[], |view| {
            let mut own = MemberView::new(node(1), Millis(0));
            let mut primary = Primary::default();
            own.now = Millis(5000);
            own.state = Some(view.state.clone());
            let rule = view.state.coverage[0].clone();
            let mut refused = |names: Option<SyncRule>, foreign_names: bool| {
                primary.before_server(
                    &own,
                    &ServerStatus {
                        role: ServerRole::Primary,
                        names,
                        foreign_names,
                        ..ServerStatus::unknown()
                    },
                );
                primary
                    .permitted(
                        &own,
                        TargetAction::Lead,
                        &Leases::new(1, Millis(0)),
                        DataCheck::Unchecked,
                    )
                    .unwrap_err()
            };
            assert_eq!(refused(Some(rule.clone()), false), FenceReason::LeaseLapsed);
            assert_eq!(refused(None, false), FenceReason::LeaseLapsed, "they change");
            assert_eq!(refused(None, true), FenceReason::NamesUnknown);
            assert_eq!(refused(None, false), FenceReason::NamesUnknown);
            assert_eq!(refused(Some(rule.clone()), false), FenceReason::LeaseLapsed);
        });
    }

    #[test]
    fn a_silent_standby_that_confirms_nothing_is_absent() {
        let group = [member(1, "", 100), member(2, "", 100)];
        let primary_state = PrimaryState::Confirmed {
            node: node(1),
            timeline: Timeline(1),
        };
        with_view(&group, primary_state, &[], |view| {
            let mut controller = Controller::new(node(1), 1, Millis(0));
            controller.view.state = Some(view.state.clone());
            let mut seen = |now: u64, end: u64, flushed: u64| {
                let server = ServerStatus {
                    role: ServerRole::Primary,
                    end: WalEnd {
                        timeline: Timeline(1),
                        lsn: Lsn(end),
                    },
                    standbys: vec![Standby {
                        node: node(2),
                        flushed: Lsn(flushed),
                    }],
                    working: true,
                    ..ServerStatus::unknown()
                };
                controller.step(Millis(now), Input::Server(Box::new(server)));
                controller.primary.streaming.get(&node(2)).copied()
            };
            assert_eq!(seen(1000, 500, 500), Some(Millis(1000)));
            assert_eq!(seen(9000, 500, 500), Some(Millis(9000)), "it owes nothing");
            assert_eq!(seen(9100, 600, 500), Some(Millis(9000)), "it is silent");
            assert_eq!(
                seen(9200, 700, 600),
                Some(Millis(9200)),
                "it has confirmed something"
            );
        });
    }

    #[test]
    fn a_stalled_primary_keeps_its_stalled_standbys_for_a_failover() {
        let group = [member(1, "", 100), member(2, "", 100), member(3, "", 100)];
        let primary_state = PrimaryState::Confirmed {
            node: node(1),
            timeline: Timeline(1),
        };
        with_view(&group, primary_state, &[], |view| {
            let required_after = |seconds: u64, is_stalled: bool| {
                let (mut own, mut primary) = (MemberView::new(node(1), Millis(0)), Primary::default());
                own.state = Some(view.state.clone());
                own.server.role = ServerRole::Primary;
                own.server.end = WalEnd {
                    timeline: Timeline(1),
                    lsn: Lsn(600),
                };
                let impairment = Impairment {
                    reason: "its walwriter is stopped".to_owned(),
                    cannot_vote: false,
                    cannot_serve: false,
                    stalled: true,
                };
                own.impairments
                    .extend(is_stalled.then_some((node(1), impairment)));
                let standbys = [node(2), node(3)];
                let flushed = Lsn(500);
                own.server.standbys = standbys.map(|node| Standby { node, flushed }).into();
                observe_progress(&mut own);
                own.now = Millis(seconds * 1000);
                observe_progress(&mut own);
                primary.streaming.extend(standbys.map(|node| (node, own.now)));
                let rule = SyncRule::of(SyncPolicy::Quorum, node(1), &standbys, 1);
                primary.wanted(&own, view.state, Some(&rule)).required
            };
            assert_eq!([9, 11].map(|seconds| required_after(seconds, false)), [1, 0]);
            assert_eq!([29, 31].map(|seconds| required_after(seconds, true)), [1, 0]);
        });
    }

    /// A primary of a group in which only it votes, and that group with another voter.
    fn alone(test: impl Fn(Controller, &GroupState)) {
        let group = [member(1, "", 100), member(2, "", 100)];
        let primary_state = PrimaryState::Confirmed {
            node: node(1),
            timeline: Timeline(1),
        };
        with_view(&group, primary_state, &[], |view| {
            let mut state = view.state.clone();
            if let Some(other) = state.members.get_mut(&node(2)) {
                other.raft_role = RaftRole::Learner;
            }
            let mut controller = Controller::new(node(1), 1, Millis(0));
            let server = ServerStatus {
                role: ServerRole::Primary,
                end: WalEnd {
                    timeline: Timeline(1),
                    lsn: Lsn(500),
                },
                working: true,
                ..ServerStatus::unknown()
            };
            controller.step(Millis(10), Input::Server(Box::new(server.clone())));
            let state = Box::new(state);
            controller.step(Millis(5000), Input::Group { state, leading: true });
            controller.step(Millis(5000), Input::Server(Box::new(server)));
            test(controller, view.state);
        });
    }

    #[test]
    fn commits_go_on_when_the_first_standby_comes() {
        alone(|mut controller, with_voter| {
            assert_eq!(controller.view.fence_state().unwrap().1, Millis(u64::MAX));
            let rule = with_voter.coverage[0].clone();
            controller.primary.active_rule = Some((rule, Lsn(500)));
            let state = Box::new(with_voter.clone());
            controller.step(Millis(6000), Input::Group { state, leading: true });
            let lease = with_voter.settings.lease_duration;
            assert_eq!(controller.view.fence_state().unwrap().1, Millis(6000 + lease.0));
            assert!(
                controller.lease_left(Millis(6000)) > lease,
                "others must wait for it"
            );
            controller.step(Millis(6000 + lease.0), Input::Tick);
            assert_eq!(controller.view.fence_state(), Err(FenceReason::LeaseLapsed));
        });
    }

    #[test]
    fn under_sync_strict_a_server_commits_until_its_first_standby_votes() {
        alone(|mut controller, _| {
            let mut state = Box::new(controller.view.state.clone().unwrap());
            state.settings.sync_strict = true;
            let rule = SyncRule::alone(SyncPolicy::Quorum, node(1));
            state.coverage = vec![rule.clone()];
            controller.primary.active_rule = Some((rule, Lsn(500)));
            controller.step(Millis(6000), Input::Group { state, leading: true });
            assert_eq!(controller.view.fence_state().map(drop), Ok(()));
        });
    }

    #[test]
    fn under_sync_strict_a_forced_primary_does_not_commit_alone() {
        alone(|mut controller, group| {
            let mut state = group.clone();
            state.detached.extend(state.members.remove(&node(2)));
            state.coverage = vec![SyncRule::alone(SyncPolicy::Quorum, node(1))];
            let mut fence_under = |sync_strict: bool, sync_policy: SyncPolicy| {
                (state.settings.sync_strict, state.settings.sync_policy) = (sync_strict, sync_policy);
                let state = Box::new(state.clone());
                controller.step(Millis(6000), Input::Group { state, leading: true });
                controller.view.fence_state().map(drop)
            };
            assert_eq!(
                fence_under(true, SyncPolicy::Quorum),
                Err(FenceReason::TooFewStandbys)
            );
            assert_eq!(fence_under(false, SyncPolicy::Quorum), Ok(()));
            assert_eq!(fence_under(true, SyncPolicy::Async), Ok(()));
        });
    }

    #[test]
    fn the_primary_of_a_retired_group_is_fenced_until_the_retirement_ends() {
        alone(|mut controller, _| {
            let serving = controller.view.state.clone().unwrap();
            let mut retired = serving.clone();
            retired
                .entries
                .replace(crate::retirement::KEY, None, Some(""))
                .unwrap();
            let mut fence_in = |state: GroupState| {
                let state = Box::new(state);
                controller.step(Millis(6000), Input::Group { state, leading: true });
                controller.view.fence_state().map(drop)
            };
            assert_eq!(fence_in(retired), Err(FenceReason::Retired));
            assert_eq!(fence_in(serving), Ok(()));
        });
    }

    #[test]
    fn a_second_voter_closes_the_fence_until_standby_names_are_known() {
        alone(|mut controller, with_voter| {
            let state = Box::new(with_voter.clone());
            controller.step(Millis(6000), Input::Group { state, leading: true });
            assert_eq!(controller.view.fence_state(), Err(FenceReason::NamesUnknown));
        });
    }
}
