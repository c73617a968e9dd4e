//! The primary's policy: lease renewal, the fence, the sync set, confirmation and switchover.

use std::collections::BTreeSet;

use pg_ha_model::group::{Command, GroupState, PrimaryState, SyncRule, WalEnd};
use pg_ha_model::{Epoch, Lsn, Millis, NodeId};

use crate::controller::Controller;
use crate::event::{Action, FenceReason, Order};
use crate::message::Message;
use crate::stale_data::DataCheck;
use crate::state_table::{AssignedRole, TargetAction};
use crate::switchover::CHECKPOINT_TIMEOUT;
use crate::sync_set::{SyncStep, desired, step, strict_enough};

impl Controller {
    /// Whether commits may be accepted, and until when.
    pub(crate) fn permitted(&mut self, target: TargetAction) -> Result<(Epoch, Millis), FenceReason> {
        let Some(state) = &self.state else {
            return Err(FenceReason::Starting);
        };
        match (target, self.assigned_role()) {
            (TargetAction::Lead, _) => {}
            (_, AssignedRole::Removed) => return Err(FenceReason::Removed),
            (TargetAction::SeekConfirmation, _) => return Err(FenceReason::Unconfirmed),
            (TargetAction::Switchover, _) => return Err(FenceReason::Switchover),
            (TargetAction::Demote, _) => return Err(FenceReason::Deposed),
            _ => return Err(FenceReason::NotPrimary),
        }
        // While `synchronous_standby_names` changes from one rule to another, it is briefly unknown.
        if let Some((rule, _, _)) = &self.active_rule {
            self.names_known = state.coverage.contains(rule);
        }
        // While no other member could become primary, it does not matter what commits wait for. So a server that gets
        // its first standby keeps the administrator's setting until the group's is in force.
        if !self.names_known {
            return match is_sole_voter(state, self.me) {
                true => Ok((state.epoch, Millis(u64::MAX))),
                false => Err(FenceReason::NamesUnknown),
            };
        }
        if let Some((rule, _, _)) = &self.active_rule
            && !strict_enough(state, rule)
        {
            return Err(FenceReason::TooFewStandbys);
        }
        if is_sole_voter(state, self.me) {
            return Ok((state.epoch, Millis(u64::MAX)));
        }
        let until = self.holder.until(state.epoch);
        if until <= self.now {
            Err(FenceReason::LeaseLapsed)
        } else if self.proof == DataCheck::Passed {
            Ok((state.epoch, until))
        } else {
            Err(FenceReason::Starting)
        }
    }

    /// Performs the periodic work of a chosen or confirmed primary.
    pub(crate) fn act_as_primary(&mut self, target: TargetAction) {
        match target {
            TargetAction::SeekConfirmation => {
                self.renew();
                self.seek_confirmation();
            }
            TargetAction::Lead => {
                self.renew();
                // Standbys that are ahead of this server cannot stream from it. Until they have sent their positions,
                // the rules that cover their commits must stay.
                if self.proof == DataCheck::Passed {
                    self.maintain_sync_set();
                }
            }
            TargetAction::Switchover => self.switch_over(),
            _ => {
                if self.last_renewal.take().is_some() {
                    self.holder.release();
                }
            }
        }
    }

    /// Bridges the step from one voter to two. The new voter's first grant takes a moment, so the primary grants itself
    /// one last lease as the old majority.
    pub(crate) fn grant_transition_lease(&mut self, new: &GroupState) {
        let Some(old) = &self.state else { return };
        let begins = is_sole_voter(old, self.me) && !is_sole_voter(new, self.me) && old.epoch == new.epoch;
        let (Some((epoch, Millis(u64::MAX))), Some(grantor)) = (self.opened, &mut self.grantor) else {
            return;
        };
        if begins && epoch == new.epoch {
            let duration = old.settings.lease_duration;
            let sequence = self.holder.request(epoch, duration, self.now);
            self.holder.granted(epoch, sequence, self.me, old);
            grantor.grant(self.now, duration);
        }
    }

    /// Asks for the lease, as long as the server can really work.
    fn renew(&mut self) {
        let Some(state) = &self.state else { return };
        let due = self
            .last_renewal
            .is_none_or(|last| self.now.since(last) >= state.settings.heartbeat_interval);
        if !due || !self.server.working || is_sole_voter(state, self.me) {
            return;
        }
        if let Some(reason) = self.reason_to_hand_over() {
            return self.log_once(format!("this primary hands over because {reason}"));
        }
        let (epoch, duration) = (state.epoch, state.settings.lease_duration);
        let holding = self.holder.until(epoch) > self.now;
        let sequence = self.holder.request(epoch, duration, self.now);
        let voters: Vec<NodeId> = state.voters().map(|member| member.id.node).collect();
        let message = Message::Renew {
            epoch,
            instance: self.instance,
            sequence,
            duration,
            holding,
            end: self.server.end,
        };
        self.last_renewal = Some(self.now);
        for to in voters {
            if to == self.me {
                self.grant_to_self(&message);
            } else {
                self.actions.push(Action::Send {
                    to,
                    message: message.clone(),
                });
            }
        }
    }

    /// The standbys that stream. One that has just disconnected still counts for a while, unless commits would block.
    fn present(&self, state: &GroupState, in_force: Option<&SyncRule>) -> BTreeSet<NodeId> {
        let heartbeat = state.settings.heartbeat_interval;
        let streams = |node: NodeId, grace: Millis| {
            self.streaming
                .get(&node)
                .is_some_and(|last| self.now.since(*last) <= grace)
        };
        let soon = Millis(heartbeat.0 * 2);
        let commits_go_on = in_force.is_some_and(|rule| rule.satisfied_by(|node| streams(node, soon)));
        // A standby outside the sync set must be streaming now, or the set would flap.
        let grace = |node: NodeId| match in_force {
            Some(rule) if commits_go_on && rule.standbys.contains(&node) => state.settings.lease_duration,
            _ => soon,
        };
        state
            .members
            .keys()
            .copied()
            .filter(|node| streams(*node, grace(*node)))
            .collect()
    }

    /// Which standbys commits should wait for.
    fn wanted(&self, state: &GroupState, in_force: Option<&SyncRule>) -> SyncRule {
        let mut present = self.present(state, in_force);
        present.extend(self.expected_standbys(state, &present));
        desired(&self.without_stateless(state), self.me, &present)
    }

    fn flushed(&self, node: NodeId) -> Lsn {
        self.server
            .standbys
            .iter()
            .find(|standby| standby.node == node)
            .map_or(Lsn(0), |standby| standby.flushed)
    }

    fn maintain_sync_set(&mut self) {
        let Some(state) = &self.state else { return };
        let in_force = self.active_rule.as_ref().map(|(rule, _, _)| rule);
        let wanted = self.wanted(state, in_force);
        let since = self
            .active_rule
            .as_ref()
            .map_or(Lsn(u64::MAX), |(_, _, since)| *since);
        let (epoch, plan) = (state.epoch, state.sync_plan);
        match step(
            &state.coverage,
            in_force,
            since,
            |node| self.flushed(node),
            &wanted,
        ) {
            SyncStep::Done | SyncStep::Await(_) => {}
            SyncStep::Plan(rule) => self.propose(Command::PlanSync { epoch, plan, rule }),
            SyncStep::Publish(rule) => self.order(Order::Publish(rule)),
            SyncStep::Finish(rule) => {
                let since = WalEnd {
                    timeline: self.server.end.timeline,
                    lsn: since,
                };
                self.propose(Command::FinishSync {
                    epoch,
                    plan,
                    since,
                    rule,
                });
            }
        }
    }

    /// Asks for confirmation once the recovered WAL is on the standbys that the rule requires.
    fn seek_confirmation(&mut self) {
        let Some(state) = &self.state else { return };
        let PrimaryState::Chosen { timeline, rule, .. } = &state.primary_state else {
            return;
        };
        let (epoch, timeline, rule) = (state.epoch, *timeline, rule.clone());
        let in_force = self.active_rule.as_ref().map(|(rule, _, _)| rule);
        if in_force != Some(&rule) {
            self.order(Order::Publish(rule));
            return;
        }
        let since = self
            .active_rule
            .as_ref()
            .map_or(Lsn(u64::MAX), |(_, _, since)| *since);
        if rule.satisfied_by(|node| self.flushed(node) >= since) {
            let start = self.server.timelines.last().map_or(Lsn(0), |end| end.lsn);
            self.propose(Command::Confirm {
                epoch,
                node: self.me,
                timeline,
                start,
                at: self.wall,
                rule,
            });
            return;
        }
        // Standbys that were present at the choice may have failed since.
        let grace = Millis(state.settings.lease_duration.0 / 2);
        let wanted = self.wanted(state, in_force);
        if wanted != rule && self.now.since(self.since) > grace {
            self.propose(Command::AmendChoice { epoch, rule: wanted });
        }
    }

    /// Whether a switchover still waits for its checkpoint, during which commits continue.
    pub(crate) fn prepares_switchover(&mut self) -> bool {
        let Some(state) = &self.state else { return false };
        let epoch = state.epoch;
        if state
            .switchover
            .is_none_or(|switchover| switchover.fenced.is_some())
        {
            return false;
        }
        match self.checkpoint {
            Some((of, since, from)) if of == epoch => {
                self.server.checkpoint < from && self.now.since(since) < CHECKPOINT_TIMEOUT
            }
            _ => {
                self.checkpoint = Some((epoch, self.now, self.server.end.lsn));
                self.actions.push(Action::Checkpoint);
                true
            }
        }
    }

    /// Whether a switchover still waits for the routers' open transactions. A closed fence stays closed.
    pub(crate) fn awaits_routers(&mut self) -> bool {
        self.wants_drain = true;
        !self.routers_drained && self.opened.is_some()
    }

    /// Whether the routers must begin no more transactions here, because a switchover is about to stop the server.
    pub fn wants_drain(&self) -> bool {
        self.wants_drain
    }

    /// Closes the fence, records the end of the WAL in the log, and shuts down.
    fn switch_over(&mut self) {
        if self.last_renewal.take().is_some() {
            self.holder.release();
        }
        let Some(state) = &self.state else { return };
        let fenced = state.switchover.and_then(|switchover| switchover.fenced);
        let epoch = state.epoch;
        if fenced.is_some() {
            self.order(Order::Switchover);
        } else if self.fence_is_closed() {
            let end = self.server.end;
            self.propose(Command::FenceSwitchover { epoch, end });
        }
    }
}

fn is_sole_voter(state: &GroupState, node: NodeId) -> bool {
    state.voters().all(|member| member.id.node == node)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::candidate::tests::{member, node, with_view};
    use crate::event::Input;
    use crate::message::{ServerRole, ServerStatus, Standby};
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
            let mut primary = Controller::new(node(1), 1, Millis(0));
            primary.now = Millis(5000);
            primary.streaming.insert(node(2), Millis(4000));
            primary.streaming.insert(node(3), Millis(5000));
            let present = |standbys: &[NodeId]| {
                let rule = SyncRule::of(SyncPolicy::Quorum, node(1), standbys, 1);
                primary.present(view.state, Some(&rule))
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
            let mut primary = Controller::new(node(1), 1, Millis(0));
            primary.now = Millis(5000);
            primary.state = Some(view.state.clone());
            let rule = view.state.coverage[0].clone();
            let mut refused = |names: Option<SyncRule>, foreign_names: bool| {
                primary.server(ServerStatus {
                    role: ServerRole::Primary,
                    names,
                    foreign_names,
                    ..ServerStatus::unknown()
                });
                primary.permitted(TargetAction::Lead).unwrap_err()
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
            let mut primary = Controller::new(node(1), 1, Millis(0));
            primary.state = Some(view.state.clone());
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
                primary.step(Millis(now), Input::Server(Box::new(server)));
                primary.streaming.get(&node(2)).copied()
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
            let mut primary = Controller::new(node(1), 1, Millis(0));
            let server = ServerStatus {
                role: ServerRole::Primary,
                end: WalEnd {
                    timeline: Timeline(1),
                    lsn: Lsn(500),
                },
                working: true,
                ..ServerStatus::unknown()
            };
            primary.step(Millis(10), Input::Server(Box::new(server.clone())));
            let state = Box::new(state);
            primary.step(Millis(5000), Input::Group { state, leading: true });
            primary.step(Millis(5000), Input::Server(Box::new(server)));
            test(primary, view.state);
        });
    }

    #[test]
    fn commits_go_on_when_the_first_standby_comes() {
        alone(|mut primary, with_voter| {
            assert_eq!(primary.fence_state().unwrap().1, Millis(u64::MAX));
            let rule = with_voter.coverage[0].clone();
            primary.active_rule = Some((rule, Millis(5000), Lsn(500)));
            let state = Box::new(with_voter.clone());
            primary.step(Millis(6000), Input::Group { state, leading: true });
            let lease = with_voter.settings.lease_duration;
            assert_eq!(primary.fence_state().unwrap().1, Millis(6000 + lease.0));
            assert!(primary.lease_left() > lease, "others must wait for it");
            primary.step(Millis(6000 + lease.0), Input::Tick);
            assert_eq!(primary.fence_state(), Err(FenceReason::LeaseLapsed));
        });
    }

    #[test]
    fn a_second_voter_closes_the_fence_until_standby_names_are_known() {
        alone(|mut primary, with_voter| {
            let state = Box::new(with_voter.clone());
            primary.step(Millis(6000), Input::Group { state, leading: true });
            assert_eq!(primary.fence_state(), Err(FenceReason::NamesUnknown));
        });
    }
}
