//! The controller's policy: one member's state, and the step from an input to actions.

use std::collections::BTreeMap;

use pg_ha_model::group::{Command, GroupState, MemberId, PrimaryState, SyncRule, WalEnd};
use pg_ha_model::{Epoch, Lsn, Millis, NodeId, PgTimestamp};

use crate::candidate::{Explanation, FailoverView, PeerStatus};
use crate::event::{Action, FenceReason, Input, Order};
use crate::health::{HealthMonitor, PrimaryHealth};
use crate::impairment::Impairments;
use crate::lease::{Grantor, Holder, grants};
use crate::message::{Message, ServerRole, ServerStatus, Standby, Status, Upstream};
use crate::rejoin::{choose_method, is_in_history};
use crate::restart::SeenStep;
use crate::stale_data::DataCheck;
use crate::state_table::{AssignedRole, Condition, TargetAction, target_action};
use crate::switchover::SwitchoverStage;

/// The policy of one member.
#[derive(Debug)]
pub struct Controller {
    pub(crate) me: NodeId,
    pub(crate) instance: u64,
    pub(crate) now: Millis,
    pub(crate) wall: PgTimestamp,
    pub(crate) state: Option<GroupState>,
    pub(crate) leading: bool,
    pub(crate) removed: bool,
    pub(crate) server: ServerStatus,
    pub(crate) ticket: u64,
    pub(crate) holder: Holder,
    pub(crate) grantor: Option<Grantor>,
    started: Millis,
    watch: HealthMonitor,
    pub(crate) peers: BTreeMap<NodeId, PeerStatus>,
    pub(crate) primary_end: WalEnd,
    /// The first position that a primary has announced since this controller started.
    pub(crate) first_primary_end: Option<WalEnd>,
    /// When this member saw the epoch or its primary state change last.
    pub(crate) since: Millis,
    /// When this member became Raft leader.
    pub(crate) leading_since: Millis,
    pub(crate) fence: Option<FenceReason>,
    fence_ticket: u64,
    pub(crate) opened: Option<(Epoch, Millis)>,
    pub(crate) proof: DataCheck,
    /// The sync rule in force, when it came into force, and the end of the WAL at that time.
    pub(crate) active_rule: Option<(SyncRule, Millis, Lsn)>,
    /// Whether `synchronous_standby_names` has matched one of the group's rules since the server became primary.
    pub(crate) names_known: bool,
    /// When each standby was last seen streaming from here.
    pub(crate) streaming: BTreeMap<NodeId, Millis>,
    pub(crate) last_renewal: Option<Millis>,
    pub(crate) last_status: Option<(Millis, Status)>,
    last_order: Option<(Order, Millis)>,
    pub(crate) last_proposal: Option<(Command, Millis)>,
    /// When primaries were deposed, as seen here; for damping.
    pub(crate) deposed: Vec<Millis>,
    pub(crate) failures: BTreeMap<NodeId, u32>,
    pub(crate) impairments: Impairments,
    pub(crate) caught_up: Vec<NodeId>,
    /// Members that reported lost state, and when.
    pub(crate) stateless: BTreeMap<MemberId, Millis>,
    /// The progress of this epoch's chosen node (received, replayed, sent to standbys), and when it last advanced.
    pub(crate) chosen_progress: (Option<Epoch>, [Lsn; 3], Millis),
    /// On the leader: since when it has not seen the primary write.
    pub(crate) unseen_since: Option<Millis>,
    /// On the leader: the stage of the running switchover.
    pub(crate) switchover_stage: Option<SwitchoverStage>,
    /// The checkpoint requested for a switchover: the epoch, the time, and the end of the WAL at that time.
    pub(crate) checkpoint: Option<(Epoch, Millis, Lsn)>,
    /// A switchover is ready to close the fence, and whether the routers allow that.
    pub(crate) wants_drain: bool,
    pub(crate) routers_drained: bool,
    /// The current step of a planned restart.
    pub(crate) restart: Option<SeenStep>,
    /// When the primary's port last answered that the server is stopping or starting.
    pub(crate) primary_starting: Millis,
    last_logged: String,
    pub(crate) actions: Vec<Action>,
}

impl Controller {
    /// Creates the policy of a starting member. `instance` is a boot id: it differs at each start of the controller.
    pub fn new(me: NodeId, instance: u64, now: Millis) -> Controller {
        Controller {
            me,
            instance,
            now,
            wall: PgTimestamp(0),
            state: None,
            leading: false,
            removed: false,
            server: ServerStatus::unknown(),
            ticket: 0,
            holder: Holder::default(),
            grantor: None,
            started: now,
            watch: HealthMonitor::new(now),
            peers: BTreeMap::new(),
            primary_end: WalEnd::default(),
            first_primary_end: None,
            since: now,
            leading_since: now,
            fence: None,
            fence_ticket: 0,
            opened: None,
            proof: DataCheck::Unchecked,
            active_rule: None,
            names_known: false,
            streaming: BTreeMap::new(),
            last_renewal: None,
            last_status: None,
            last_order: None,
            last_proposal: None,
            deposed: Vec::new(),
            failures: BTreeMap::new(),
            impairments: Impairments::new(),
            caught_up: Vec::new(),
            stateless: BTreeMap::new(),
            chosen_progress: (None, [Lsn(0); 3], now),
            unseen_since: None,
            switchover_stage: None,
            checkpoint: None,
            wants_drain: false,
            routers_drained: true,
            restart: None,
            primary_starting: Millis(0),
            last_logged: String::new(),
            actions: Vec::new(),
        }
    }

    /// Takes an observation and returns the actions to perform, in order. `now` never decreases.
    pub fn step(&mut self, now: Millis, input: Input) -> Vec<Action> {
        let idle = now.since(self.now);
        self.now = self.now.max(now);
        if let Some(GroupState { settings, .. }) = &self.state {
            let (heartbeat, lease) = (settings.heartbeat_interval, settings.lease_duration);
            self.watch.idled(self.now, idle, heartbeat, lease);
        }
        match input {
            Input::Tick => {}
            Input::Group { state, leading } => self.group(*state, leading),
            Input::Superseded => self.removed = true,
            Input::Stateless(id) => {
                self.stateless.insert(id, self.now);
            }
            Input::Server(server) => self.server(*server),
            Input::Message { from, message } => self.message(from, message),
            Input::Probed { node, probe } => {
                if self.primary() == Some(node) {
                    self.watch.probed(probe);
                    if probe == crate::health::Probe::Starting {
                        self.primary_starting = self.now;
                    }
                }
                if let Some(peer) = self.peers.get_mut(&node) {
                    peer.refused = probe == crate::health::Probe::Refused;
                }
            }
            Input::Impaired(impairments) => self.impairments = impairments,
            Input::RoutersDrained(drained) => self.routers_drained = drained,
            Input::Wall(wall) => self.wall = wall,
            Input::LearnerCaughtUp(node) => {
                if !self.caught_up.contains(&node) {
                    self.caught_up.push(node);
                }
            }
        }
        self.decide();
        std::mem::take(&mut self.actions)
    }

    /// This member's role according to the Raft log.
    pub fn assigned_role(&self) -> AssignedRole {
        let Some(state) = &self.state else {
            return if self.removed {
                AssignedRole::Removed
            } else {
                AssignedRole::Unknown
            };
        };
        if self.removed || !state.members.contains_key(&self.me) {
            return AssignedRole::Removed;
        }
        match &state.primary_state {
            PrimaryState::Vacant { .. } => AssignedRole::Vacant,
            PrimaryState::Chosen { node, .. } if *node == self.me => AssignedRole::ChosenMe,
            PrimaryState::Chosen { .. } => AssignedRole::ChosenOther,
            PrimaryState::Confirmed { node, .. } if *node != self.me => AssignedRole::ConfirmedOther,
            PrimaryState::Confirmed { .. } if state.switchover.is_some() => AssignedRole::SwitchoverMe,
            PrimaryState::Confirmed { .. } => AssignedRole::ConfirmedMe,
        }
    }

    /// The condition of the local server.
    pub fn condition(&self) -> Condition {
        let confirmed_primary = self.state.as_ref().and_then(GroupState::confirmed);
        match self.server.role {
            ServerRole::Absent => Condition::NoData,
            ServerRole::Down => Condition::Down,
            ServerRole::Stopping => Condition::Stopping,
            ServerRole::Rejoining => Condition::Rejoining,
            // After a rewind it needs WAL to become consistent at all.
            ServerRole::Recovering
                if self.server.wal_gone.is_some() && self.server.wal_gone == confirmed_primary =>
            {
                Condition::Diverged
            }
            ServerRole::Recovering => Condition::Recovering,
            ServerRole::Primary => {
                let mine = match self.state.as_ref().map(|state| &state.primary_state) {
                    Some(
                        PrimaryState::Chosen { node, timeline, .. }
                        | PrimaryState::Confirmed { node, timeline },
                    ) if *node == self.me => Some(*timeline),
                    _ => None,
                };
                if mine == Some(self.server.end.timeline) {
                    Condition::Primary
                } else {
                    Condition::StalePrimary
                }
            }
            ServerRole::Standby if self.is_diverged() => Condition::Diverged,
            ServerRole::Standby => match self.server.upstream {
                Upstream::Detached => Condition::Detached,
                Upstream::Node(node) if self.named_upstream() == Some(node) => Condition::Attached,
                Upstream::Node(_) | Upstream::Unknown => Condition::WrongUpstream,
            },
        }
    }

    /// The state table's action for this member.
    pub fn target_action(&self) -> TargetAction {
        target_action(self.condition(), self.assigned_role())
    }

    /// Whether commits are permitted, and until when.
    pub fn fence_state(&self) -> Result<(Epoch, Millis), FenceReason> {
        match (self.opened, self.fence) {
            (Some(opened), _) => Ok(opened),
            (None, reason) => Err(reason.unwrap_or(FenceReason::Starting)),
        }
    }

    /// How this member sees the primary.
    pub fn primary_health(&self) -> PrimaryHealth {
        let Some(state) = &self.state else {
            return PrimaryHealth::Unclear;
        };
        let settings = &state.settings;
        self.watch
            .health(self.now, settings.heartbeat_interval, settings.lease_duration)
    }

    /// For how long, by this member's clock, a lease that it granted may still be in use somewhere.
    pub fn lease_left(&self) -> Millis {
        self.grantor
            .map_or(Millis(u64::MAX), |grantor| grantor.left(self.now))
    }

    /// The last status received from a member, and when.
    pub fn peer_status(&self, node: NodeId) -> Option<(Millis, &Status)> {
        self.peers.get(&node).map(|peer| (peer.at, &peer.status))
    }

    /// Each member's eligibility with the reason, as far as this member knows.
    pub fn explain(&self) -> Vec<Explanation> {
        self.view().map(|view| view.explain()).unwrap_or_default()
    }

    pub(crate) fn view(&self) -> Option<FailoverView<'_>> {
        Some(FailoverView {
            state: self.state.as_ref()?,
            peers: &self.peers,
            now: self.now,
            since: self.since,
            failures: &self.failures,
            impairments: &self.impairments,
        })
    }

    fn primary(&self) -> Option<NodeId> {
        self.state.as_ref().and_then(GroupState::primary)
    }

    pub(crate) fn heartbeat(&self) -> Millis {
        self.state
            .as_ref()
            .map_or(Millis(200), |state| state.settings.heartbeat_interval)
    }

    /// The upstream that the log assigns to this standby.
    fn named_upstream(&self) -> Option<NodeId> {
        match &self.state.as_ref()?.primary_state {
            PrimaryState::Vacant { .. } => None,
            PrimaryState::Chosen { node, source, .. } if *node == self.me => *source,
            PrimaryState::Chosen { node, .. } | PrimaryState::Confirmed { node, .. } => Some(*node),
        }
    }

    /// Whether this standby has WAL that is not part of the current primary's history.
    fn is_diverged(&self) -> bool {
        if !self.is_comparable() {
            return true;
        }
        let Some(state) = &self.state else { return false };
        let Some(primary) = state.primary().filter(|node| *node != self.me) else {
            return false;
        };
        self.peers.get(&primary).is_some_and(|peer| {
            peer.status.epoch == state.epoch
                && peer.status.condition == Condition::Primary
                && peer.status.end.is_some_and(|current| {
                    !is_in_history(self.server.end, current.timeline, &peer.status.timelines)
                })
        })
    }

    /// Whether this member should rejoin now. Under a confirmed primary it always should. Under a chosen one it does
    /// only if the confirmation needs it, because too few other standbys follow.
    fn is_needed(&self) -> bool {
        let Some(state) = &self.state else { return false };
        let PrimaryState::Chosen { rule, .. } = &state.primary_state else {
            return true;
        };
        let delay = Millis(state.settings.lease_duration.0 / 2);
        let follows = |node: NodeId| {
            self.peers.get(&node).is_some_and(|peer| {
                peer.status.epoch == state.epoch && peer.status.condition == Condition::Attached
            })
        };
        let needed =
            rule.standbys.contains(&self.me) && !rule.satisfied_by(|node| node != self.me && follows(node));
        needed && self.now.since(self.since) > delay
    }

    fn group(&mut self, state: GroupState, leading: bool) {
        if leading && !self.leading {
            self.leading_since = self.now;
        }
        self.leading = leading;
        if self.grantor.is_none() {
            self.grantor = Some(Grantor::started(self.started, state.lease_ceiling));
        }
        let changed = self
            .state
            .as_ref()
            .is_none_or(|old| old.epoch != state.epoch || old.primary() != state.primary());
        let confirmed = self
            .state
            .as_ref()
            .is_none_or(|old| old.confirmed() != state.confirmed());
        self.grant_transition_lease(&state);
        // A new voter does not know which leases others granted before.
        let votes = |state: &GroupState| state.voters().any(|member| member.id.node == self.me);
        let begins = votes(&state) && self.state.as_ref().is_some_and(|old| !votes(old));
        if let (true, Some(grantor)) = (begins, &mut self.grantor) {
            grantor.grant(self.now, state.lease_ceiling);
        }
        if let Some(old) = &self.state {
            self.record_change(old.clone(), &state);
        }
        if changed || confirmed {
            self.since = self.now;
            self.unseen_since = None;
            self.watch = HealthMonitor::new(self.now);
        }
        if state.switchover.is_none() {
            self.checkpoint = None;
        }
        self.watch_restart(&state);
        self.state = Some(state);
    }

    /// Records depositions and failed promotions, for damping and ranking.
    fn record_change(&mut self, old: GroupState, new: &GroupState) {
        if new.epoch != old.epoch {
            if old.confirmed().is_some() {
                self.deposed.push(self.now);
                let excess = self.deposed.len().saturating_sub(16);
                self.deposed.drain(..excess);
            }
            if let PrimaryState::Chosen { node, .. } = old.primary_state {
                *self.failures.entry(node).or_insert(0) += 1;
            }
        }
        if let Some(node) = new.confirmed().filter(|_| old.confirmed() != new.confirmed()) {
            self.failures.remove(&node);
        }
    }

    /// Whether a streaming standby is alive. Its connection survives a silent loss of its machine or network. The
    /// standby then sends no status and does not confirm the WAL that commits wait for.
    fn is_responsive(&self, standby: &Standby, end: Lsn) -> bool {
        let known = self
            .server
            .standbys
            .iter()
            .find(|known| known.node == standby.node);
        let waits = standby.flushed < end && known.is_some_and(|known| known.flushed == standby.flushed);
        !waits || self.view().is_none_or(|view| view.is_fresh(standby.node))
    }

    pub(crate) fn server(&mut self, server: ServerStatus) {
        if server.role == ServerRole::Primary {
            for standby in &server.standbys {
                if self.is_responsive(standby, server.end.lsn) {
                    self.streaming.insert(standby.node, self.now);
                }
            }
            if server.foreign_names {
                // Commits would wait for other standbys, or for none.
                self.names_known = false;
            }
            let same = |(rule, _, _): &(SyncRule, Millis, Lsn)| server.names.as_ref() == Some(rule);
            if !self.active_rule.as_ref().is_some_and(same) {
                self.active_rule = server.names.clone().map(|rule| (rule, self.now, server.end.lsn));
            }
        } else {
            self.active_rule = None;
            self.names_known = false;
            self.streaming.clear();
        }
        self.server = server;
        self.check_for_stale_data();
    }

    fn message(&mut self, from: NodeId, message: Message) {
        match message {
            Message::Renew {
                epoch,
                instance,
                sequence,
                duration,
                holding,
                end,
            } => {
                let Some(state) = &self.state else { return };
                if state.primary() == Some(from) && state.epoch == epoch {
                    // A node that is only chosen has acknowledged nothing that could be missing.
                    if state.confirmed() == Some(from) {
                        self.primary_end = self.primary_end.max(end);
                        self.first_primary_end.get_or_insert(end);
                    }
                    if holding {
                        if self.primary_health() == PrimaryHealth::Gone {
                            // If the primary is lost again, that is logged again.
                            self.last_logged.clear();
                        }
                        self.watch.writing(self.now);
                    }
                }
                let longest = state.settings.lease_duration;
                if self.removed || duration > longest || !grants(state, epoch, from, self.me) {
                    return;
                }
                if let Some(grantor) = &mut self.grantor {
                    grantor.grant(self.now, duration);
                    self.actions.push(Action::Send {
                        to: from,
                        message: Message::Grant {
                            epoch,
                            instance,
                            sequence,
                        },
                    });
                }
            }
            Message::Grant {
                epoch,
                instance,
                sequence,
            } => {
                if instance == self.instance
                    && let Some(state) = &self.state
                {
                    self.holder.granted(epoch, sequence, from, state);
                }
            }
            Message::Status(status) => {
                // A member that sends its status has state: it may have been invited just now.
                self.stateless.retain(|id, _| id.node != from);
                if self
                    .state
                    .as_ref()
                    .is_some_and(|state| state.confirmed() == Some(from) && state.epoch == status.epoch)
                    && let Some(end) = status.end
                {
                    self.primary_end = self.primary_end.max(end);
                    self.first_primary_end.get_or_insert(end);
                }
                self.peers.insert(
                    from,
                    PeerStatus {
                        at: self.now,
                        status: *status,
                        refused: false,
                    },
                );
            }
        }
    }

    /// Grants this member's own lease request, by the same rules as any other.
    pub(crate) fn grant_to_self(&mut self, request: &Message) {
        let Message::Renew {
            epoch,
            sequence,
            duration,
            ..
        } = *request
        else {
            return;
        };
        let Some(state) = &self.state else { return };
        if !grants(state, epoch, self.me, self.me) {
            return;
        }
        if let Some(grantor) = &mut self.grantor {
            grantor.grant(self.now, duration);
            self.holder.granted(epoch, sequence, self.me, state);
        }
        let holds = self.holder.until(epoch) > self.now;
        if holds {
            self.watch.writing(self.now);
        }
    }

    fn decide(&mut self) {
        self.wants_drain = false;
        let target = match self.target_action() {
            TargetAction::Lead | TargetAction::Switchover if self.has_stale_data() => TargetAction::Demote,
            // The primary accepts commits until it is ready to switch over.
            TargetAction::Switchover if self.proof != DataCheck::Passed || self.prepares_switchover() => {
                TargetAction::Lead
            }
            TargetAction::Switchover if self.awaits_routers() => TargetAction::Lead,
            target => target,
        };
        let busy = self.server.done < self.ticket;
        match target {
            TargetAction::Wait
            | TargetAction::Vote
            | TargetAction::Report
            | TargetAction::SeekConfirmation
            | TargetAction::Lead
            | TargetAction::Switchover => {}
            TargetAction::Resign => self.resign(),
            _ if busy => {}
            TargetAction::Detach => {
                // A recovering standby may be detached already.
                if self.server.upstream != Upstream::Detached {
                    self.order(Order::Detach);
                }
            }
            TargetAction::Demote => self.order(Order::Demote),
            TargetAction::Promote => self.promote(),
            TargetAction::Follow => {
                if let Some(node) = self.named_upstream()
                    && self.server.upstream != Upstream::Node(node)
                {
                    self.order(Order::Follow(node));
                }
            }
            TargetAction::Rejoin => {
                if let Some(source) = self.primary().filter(|_| self.is_needed()) {
                    let how = choose_method(self.server.rejoin_failures, self.is_comparable());
                    self.order(Order::Rejoin { method: how, source });
                }
            }
        }
        let permitted = self.permitted(target);
        self.set_fence(permitted);
        self.act_as_primary(target);
        self.lead();
        self.log_missing_majority();
        self.send_status(target);
    }

    /// Ends the epoch: the server is no longer a primary, or did not become one again after a restart.
    fn resign(&mut self) {
        let Some(state) = &self.state else { return };
        // It may be about to start as a primary; only a standby that was really seen counts.
        let epoch = state.epoch;
        let reason = "the primary's server has become a standby".to_owned();
        self.propose(Command::Depose {
            epoch,
            wanted: None,
            reason,
        });
    }

    fn promote(&mut self) {
        let Some(state) = &self.state else { return };
        let PrimaryState::Chosen {
            timeline,
            at_least,
            source,
            ..
        } = &state.primary_state
        else {
            return;
        };
        if self.server.end >= *at_least {
            let order = Order::Promote {
                epoch: state.epoch,
                timeline: *timeline,
            };
            self.order(order);
        } else if let Some(source) = *source
            && self.server.upstream != Upstream::Node(source)
        {
            self.order(Order::Follow(source));
        }
    }

    /// Gives an order, unless it was just given.
    pub(crate) fn order(&mut self, order: Order) {
        let pause = Millis(self.heartbeat().0 * 2);
        let repeated = self
            .last_order
            .as_ref()
            .is_some_and(|(last, at)| *last == order && self.now.since(*at) < pause);
        if repeated || self.server.done < self.ticket {
            return;
        }
        self.ticket += 1;
        self.last_order = Some((order.clone(), self.now));
        self.actions.push(Action::Order {
            ticket: self.ticket,
            order,
        });
    }

    /// Proposes, unless the same was just proposed.
    pub(crate) fn propose(&mut self, command: Command) {
        let pause = Millis(self.heartbeat().0 * 2);
        let repeated = self
            .last_proposal
            .as_ref()
            .is_some_and(|(last, at)| *last == command && self.now.since(*at) < pause);
        if repeated {
            return;
        }
        self.last_proposal = Some((command.clone(), self.now));
        self.actions.push(Action::Propose(command));
    }

    /// Logs a message, unless it is the same as the last one.
    pub(crate) fn log_once(&mut self, text: String) {
        if self.last_logged != text {
            self.last_logged = text.clone();
            self.actions.push(Action::Log(text));
        }
    }

    fn set_fence(&mut self, permitted: Result<(Epoch, Millis), FenceReason>) {
        match permitted {
            Ok(opened) => {
                if self.opened != Some(opened) {
                    self.opened = Some(opened);
                    self.fence = None;
                    let (epoch, until) = opened;
                    self.actions.push(Action::Open { epoch, until });
                }
            }
            Err(reason) => {
                if self.opened.is_some() || self.fence != Some(reason) {
                    self.opened = None;
                    self.fence = Some(reason);
                    self.ticket += 1;
                    self.fence_ticket = self.ticket;
                    self.actions.push(Action::Fence {
                        ticket: self.ticket,
                        reason,
                    });
                }
            }
        }
    }

    /// Whether the server's status was observed after the fence was closed.
    pub(crate) fn fence_is_closed(&self) -> bool {
        self.fence.is_some() && self.server.done >= self.fence_ticket
    }
}
