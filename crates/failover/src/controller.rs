//! The controller's policy: the step from an input to actions. An input changes the member's view, and then each task
//! takes its turn.

mod invariants;
pub(crate) mod observe;
#[cfg(test)]
mod tests;

use pg_ha_model::group::{Command, GroupState, PrimaryState};
use pg_ha_model::{Epoch, Millis, NodeId};

use crate::event::{Action, FenceReason, Input, Order};
use crate::force_promote::{Loss, log_missing_majority, loss};
use crate::handover::awaits_successor;
use crate::health::PrimaryHealth;
use crate::heartbeat::Heartbeat;
use crate::leader::Leader;
use crate::message::{Message, Upstream};
use crate::outbox::Outbox;
use crate::primary::Primary;
use crate::regions::confirm_voters;
use crate::regions::switch::Widening;
use crate::rejoin::choose_method;
use crate::relay::Cascade;
use crate::renewal::Leases;
use crate::replay;
use crate::restore::order_to_install;
use crate::returning::Returning;
use crate::slots::Holdback;
use crate::stale_data::DataCheck;
use crate::state_table::{Condition, TargetAction};
use crate::stop::{PlannedStop, maintain_turn};
use crate::switchover::preparation::Preparation;
use crate::takeover::{Takeover, TakeoverPlan, TakeoverProgress};
use crate::view::{MemberView, StartWait};
use observe::{
    impair_blocked_members, impair_leaving_members, note_port_probes, note_primary_end, note_probe,
    note_start_wait, note_status, observe_announcement, observe_progress, prune_stateless, set_state,
};

/// The policy of one member.
#[derive(Debug)]
pub struct Controller {
    pub(crate) view: MemberView,
    outbox: Outbox,
    leases: Leases,
    data_check: DataCheck,
    pub(crate) primary: Primary,
    leader: Leader,
    takeover: Takeover,
    returning: Returning,
    cascade: Cascade,
    heartbeat: Heartbeat,
    preparation: Option<Preparation>,
    stop: Option<PlannedStop>,
    /// A switchover is ready to close the fence, and whether the routers allow that.
    wants_drain: bool,
    routers_drained: bool,
}

impl Controller {
    /// Creates the policy of a starting member. `instance` is a boot id: it differs at each start of the controller.
    pub fn new(me: NodeId, instance: u64, now: Millis) -> Controller {
        Controller {
            view: MemberView::new(me, now),
            outbox: Outbox::default(),
            leases: Leases::new(instance, now),
            data_check: DataCheck::Unchecked,
            primary: Primary::default(),
            leader: Leader::default(),
            takeover: Takeover::default(),
            returning: Returning::default(),
            cascade: Cascade::default(),
            heartbeat: Heartbeat::default(),
            preparation: None,
            stop: None,
            wants_drain: false,
            routers_drained: true,
        }
    }

    /// Takes an observation and returns the actions to perform, in order. `now` never decreases.
    pub fn step(&mut self, now: Millis, input: Input) -> Vec<Action> {
        self.observe(now, input);
        self.view.route = self.cascade.route(&self.view);
        let target = self.target();
        self.steer_server(target);
        self.run_tasks(target);
        self.step_stop();
        let actions = self.outbox.take();
        if cfg!(debug_assertions) {
            invariants::check(&self.view, &actions);
        }
        actions
    }

    /// Takes an observation. The next step acts on it.
    pub(crate) fn observe(&mut self, now: Millis, input: Input) {
        let view = &mut self.view;
        let idle = now.since(view.now);
        view.now = view.now.max(now);
        if let Some(GroupState { settings, .. }) = &view.state {
            let (heartbeat, lease) = (settings.heartbeat_interval, settings.lease_duration);
            view.watch.idled(view.now, idle, heartbeat, lease);
        }
        match input {
            Input::Tick => {}
            Input::Group { state, leading } => self.group(*state, leading),
            Input::Superseded => view.removed = true,
            Input::Stateless(id) => {
                view.stateless.insert(id, view.now);
            }
            Input::Server(server) => {
                self.primary.before_server(view, &server);
                view.server = *server;
                observe_progress(view);
                observe_announcement(view);
                self.cascade.observe(view);
                self.data_check.step(view, &mut self.outbox);
            }
            Input::Message { from, message } => self.message(from, message),
            Input::Probed { node, probe } => note_probe(view, node, probe),
            Input::Stops { request, others } => {
                self.stop = request.map(|request| {
                    let mut stop = self
                        .stop
                        .take()
                        .unwrap_or_else(|| PlannedStop::new(view, request));
                    stop.request = request;
                    stop
                });
                view.stops = others;
                view.stops
                    .extend(self.stop.as_ref().map(|stop| (view.me, stop.stage())));
            }
            Input::Impaired(impairments) => {
                view.impairments = impairments;
                impair_blocked_members(view);
                impair_leaving_members(view);
            }
            Input::Damaged(damaged) => view.damaged = damaged,
            Input::PortProbes(probes) => note_port_probes(view, probes),
            Input::RoutersDrained(drained) => self.routers_drained = drained,
            Input::Wall(wall) => view.wall = wall,
            Input::LearnerCaughtUp(node) => self.leader.votes.learner_caught_up(node),
        }
    }

    /// Lets this member, as a primary, shorten its lease down to this while renewals are punctual.
    pub(crate) fn set_shortest_lease(&mut self, shortest: Option<Millis>) {
        self.leases.shortest = shortest;
    }

    /// What this member knows.
    pub fn view(&self) -> &MemberView {
        &self.view
    }

    /// For how long, by this member's clock, a lease that it granted may still be in use somewhere.
    pub fn lease_left(&self, now: Millis) -> Millis {
        self.leases.granted_for(now)
    }

    /// Whether this server is a primary with stale data. The caller must record that before the server stops: it has
    /// written its own WAL on a timeline of which others have more.
    pub fn has_stale_data(&self) -> bool {
        self.data_check == DataCheck::Stale
    }

    /// The possible loss if this member became primary without the others. `unapplied` has the state after each entry
    /// of its log that it has not applied.
    pub(crate) fn loss(&self, unapplied: &[GroupState]) -> Loss {
        loss(&self.view, self.has_stale_data(), unapplied)
    }

    /// Whether the routers must begin no more transactions here, because a switchover is about to stop the server.
    pub fn wants_drain(&self) -> bool {
        self.wants_drain
    }

    /// This member's planned stop, while one is requested.
    pub fn stop(&self) -> Option<&PlannedStop> {
        self.stop.as_ref()
    }

    /// The holdbacks that keep logical consumers from getting ahead of the remote regions.
    pub fn relay_holdbacks(&self) -> Vec<Holdback> {
        self.cascade.holdbacks(&self.view)
    }

    /// What waits for this standby's WAL replay, so that queries must not hold that up.
    pub fn awaits_replay(&self) -> Option<&'static str> {
        replay::awaited_by(&self.view, self.takeover.source(&self.view).is_some())
    }

    /// The dry run of a takeover by this member.
    pub(crate) fn takeover_plan(&self) -> TakeoverPlan {
        self.takeover.plan(&self.view)
    }

    /// Begins this member's claim to a takeover, unless there is one.
    pub(crate) fn begin_takeover(&mut self) {
        self.takeover.begin(&self.view);
    }

    /// How far the claim has come. None without a claim.
    pub(crate) fn takeover_progress(&self) -> Option<TakeoverProgress> {
        self.takeover.progress(&self.view)
    }

    /// Withdraws the claim.
    pub(crate) fn end_takeover(&mut self) {
        self.takeover.end();
    }

    /// Notes that this member has just started its generation, so that no other can have replaced it yet.
    pub(crate) fn skip_start_delay(&mut self) {
        self.returning.wait = StartWait::Ended;
        note_start_wait(&mut self.view, self.returning.wait);
    }

    /// Ends the start delay of all members that this one reaches.
    pub(crate) fn release_site(&mut self) {
        self.returning.release(&self.view);
        note_start_wait(&mut self.view, self.returning.wait);
    }

    /// Notes that a member of a later generation has just been heard.
    pub(crate) fn hear_later_generation(&mut self, now: Millis) {
        self.view.later_generation_at = Some(now);
    }

    fn group(&mut self, state: GroupState, leading: bool) {
        if leading && !self.view.leading {
            self.leader.since = self.view.now;
            self.leader.widening = Widening::default();
        }
        self.view.leading = leading;
        self.leases.before_state(&self.view, &state);
        if state.switchover.is_none() {
            self.preparation = None;
        }
        if set_state(&mut self.view, state) {
            self.leader.unseen_since = None;
        }
    }

    fn message(&mut self, from: NodeId, message: Message) {
        let view = &mut self.view;
        self.returning.hear(view, from, &message);
        note_start_wait(view, self.returning.wait);
        let state = view.state.as_ref();
        let epoch_of_sender = state
            .filter(|state| state.primary() == Some(from))
            .map(|state| state.epoch);
        // A node that is only chosen has acknowledged nothing that could be missing.
        let is_confirmed = state.is_some_and(|state| state.confirmed() == Some(from));
        match message {
            Message::Renew {
                epoch,
                instance,
                sequence,
                duration,
                holding,
                end,
            } => {
                if epoch_of_sender == Some(epoch) && is_confirmed {
                    note_primary_end(view, end);
                }
                if epoch_of_sender == Some(epoch) && holding {
                    if view.primary_health() == PrimaryHealth::Gone {
                        // If the primary is lost again, that is logged again.
                        self.outbox.forget_logged();
                    }
                    view.watch.renewing(view.now, duration);
                }
                if self.leases.grant(view, from, epoch, duration) {
                    let message = Message::Grant {
                        epoch,
                        instance,
                        sequence,
                    };
                    self.outbox.push(Action::Send { to: from, message });
                }
            }
            Message::Grant {
                epoch,
                instance,
                sequence,
            } => self.leases.granted(view, from, epoch, instance, sequence),
            Message::Takeover(message) => self.takeover.receive(view, from, message, &mut self.outbox),
            Message::Status(status) => {
                // A member that sends its status has state: it may have been invited just now.
                view.stateless.retain(|id, _| id.node != from);
                if epoch_of_sender == Some(status.epoch)
                    && is_confirmed
                    && let Some(end) = status.end
                {
                    note_primary_end(view, end);
                }
                note_status(view, from, *status);
            }
        }
    }

    /// The state table's action, unless a takeover, stale data or an unprepared switchover overrules it.
    fn target(&mut self) -> TargetAction {
        self.wants_drain = false;
        match self
            .takeover
            .target(&self.view)
            .unwrap_or_else(|| self.view.target_action())
        {
            TargetAction::Lead | TargetAction::Switchover if self.has_stale_data() => TargetAction::Demote,
            TargetAction::Switchover => {
                // The primary accepts commits until it is ready to switch over. A closed fence stays closed.
                self.wants_drain = self.data_check == DataCheck::Passed
                    && Preparation::step(&mut self.preparation, &self.view, &mut self.outbox);
                if self.wants_drain && (self.routers_drained || self.view.fence.opened.is_none()) {
                    TargetAction::Switchover
                } else {
                    TargetAction::Lead
                }
            }
            target => target,
        }
    }

    /// Changes the server's role or upstream, where the target asks for that.
    fn steer_server(&mut self, target: TargetAction) {
        let Controller { view, outbox, .. } = self;
        if let Some(order) = order_to_install(view) {
            return outbox.order(view, order);
        }
        match target {
            TargetAction::Wait
            | TargetAction::Vote
            | TargetAction::Report
            | TargetAction::SeekConfirmation
            | TargetAction::Lead
            | TargetAction::Switchover => {}
            TargetAction::Resign => self.resign(),
            TargetAction::Detach => {
                // A recovering standby may be detached already.
                if view.server.upstream != Upstream::Detached {
                    outbox.order(view, Order::Detach);
                }
            }
            TargetAction::Demote if awaits_successor(view) => {}
            TargetAction::Demote => outbox.order(view, Order::Demote),
            TargetAction::Promote => self.promote(),
            TargetAction::Follow => {
                if let Some(node) = self.takeover.source(view).or_else(|| view.named_upstream())
                    && view.server.upstream != Upstream::Node(node)
                {
                    outbox.order(view, Order::Follow(node));
                }
            }
            TargetAction::Rejoin => {
                if let Some(source) = view.primary().filter(|_| view.is_needed()) {
                    let method = choose_method(view.server.rejoin_failures, view.is_comparable());
                    outbox.order(view, Order::Rejoin { method, source });
                }
            }
        }
    }

    fn run_tasks(&mut self, target: TargetAction) {
        let Controller {
            view, outbox, leases, ..
        } = self;
        self.takeover.step(view, outbox);
        self.returning.step(view, outbox);
        note_start_wait(view, self.returning.wait);
        let permitted = match self.primary.permitted(view, target, leases, self.data_check) {
            // The only voter needs no lease.
            Ok((_, Millis(u64::MAX))) | Err(FenceReason::Starting | FenceReason::LeaseLapsed)
                if view.awaits_other_region() =>
            {
                Err(FenceReason::AwaitsRegion)
            }
            permitted => permitted,
        };
        set_fence(view, permitted, outbox);
        if !matches!(target, TargetAction::SeekConfirmation | TargetAction::Lead) {
            leases.release();
        } else if leases.renew(view, outbox) {
            view.watch.writing(view.now);
        }
        self.primary.step(view, target, self.data_check, outbox);
        confirm_voters(view, outbox);
        if view.leading && !view.removed {
            prune_stateless(view);
            self.leader.step(view, outbox);
            self.cascade.step(view, outbox);
        }
        log_missing_majority(view, outbox);
        // This member's own status counts like any other.
        if let Some(status) = self
            .heartbeat
            .step(view, target, leases.granted_for(view.now), outbox)
        {
            let me = view.me;
            note_status(view, me, status);
            view.route = self.cascade.route(view);
        }
    }

    /// Takes this member's planned stop as far as it can go now, and looks after the group's turn.
    fn step_stop(&mut self) {
        let Controller { view, outbox, .. } = self;
        while let Some(stop) = &mut self.stop {
            let before = stop.step;
            stop.advance(view, outbox);
            view.stops.insert(view.me, stop.stage());
            if stop.step == before {
                break;
            }
        }
        if let Some(state) = view.state.as_ref().filter(|_| !view.removed) {
            maintain_turn(view, state, outbox);
        }
    }

    /// Ends the epoch: the server is no longer a primary, or did not become one again after a restart.
    fn resign(&mut self) {
        let Controller { view, outbox, .. } = self;
        let Some(state) = &view.state else { return };
        // It may be about to start as a primary; only a standby that was really seen counts.
        let epoch = state.epoch;
        let reason = "the primary's server has become a standby".to_owned();
        outbox.propose(
            view,
            Command::Depose {
                epoch,
                wanted: None,
                reason,
            },
        );
    }

    fn promote(&mut self) {
        let Controller { view, outbox, .. } = self;
        let Some(state) = &view.state else { return };
        let PrimaryState::Chosen {
            timeline,
            at_least,
            source,
            ..
        } = &state.primary_state
        else {
            return;
        };
        let is_complete = view.server.end >= *at_least;
        let order = match source.filter(|_| !is_complete) {
            Some(source) if view.server.upstream != Upstream::Node(source) => Order::Follow(source),
            None if view.condition() == Condition::WrongUpstream => Order::Detach,
            None if is_complete => Order::Promote {
                epoch: state.epoch,
                timeline: *timeline,
            },
            _ => return,
        };
        outbox.order(view, order);
    }
}

/// Opens or closes the fence, unless it is so already.
fn set_fence(view: &mut MemberView, permitted: Result<(Epoch, Millis), FenceReason>, outbox: &mut Outbox) {
    let fence = &mut view.fence;
    if (fence.opened, fence.reason) == (permitted.ok(), permitted.err()) {
        return;
    }
    (fence.opened, fence.reason) = (permitted.ok(), permitted.err());
    match permitted {
        Ok((epoch, until)) => outbox.push(Action::Open { epoch, until }),
        Err(reason) => {
            let ticket = outbox.next_ticket();
            fence.ticket = ticket;
            outbox.push(Action::Fence { ticket, reason });
        }
    }
}
