//! The member's view: what it knows of its server, the group and its peers.
//!
//! Only the controller writes it. Tasks read it, and keep their own state to themselves. Its methods are the questions
//! that several of them ask; any other is a function of `&MemberView` in the file of its subject.

use std::collections::{BTreeMap, BTreeSet};

use pg_ha_model::group::{
    FailoverScope, GroupState, MemberId, MemberKind, PrimaryState, RaftRole, Restored, StepState, Turn,
    WalEnd,
};
use pg_ha_model::{Epoch, Lsn, Millis, NodeId, PgTimestamp};

use crate::announcements::Announcements;
use crate::blocked_port::Ports;
use crate::candidate::{Explanation, FailoverView, PeerStatus};
use crate::event::FenceReason;
use crate::fence::Fence;
use crate::health::{HealthMonitor, PrimaryHealth};
use crate::impairment::Impairments;
use crate::message::{ServerRole, ServerStatus, Standby, Status, Upstream};
use crate::progress::Progress;
use crate::rejoin::is_in_history;
use crate::state_table::{AssignedRole, Condition, TargetAction, target_action};
use crate::stop::protocol::StopStage;

/// The current step of a planned restart, as this member has seen it.
#[derive(Debug, Clone, Copy)]
pub(crate) struct SeenStep {
    /// The plan, the number of finished steps, and the state.
    pub(crate) key: (PgTimestamp, usize, StepState),
    pub(crate) node: NodeId,
    pub(crate) reinit: bool,
    pub(crate) since: Millis,
    /// The end of the primary's WAL at that time.
    pub(crate) primary_end: Lsn,
}

/// Where a standby should stream from under the epoch's primary.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(crate) enum Route {
    #[default]
    Primary,
    /// From the relay of its region.
    Relay(NodeId),
    /// It waits to see whether its relay gets a stream.
    Undecided,
}

/// A starting member's wait for news of a takeover that it may have missed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(crate) enum StartWait {
    #[default]
    Waiting,
    /// There was news, or there is no need to wait.
    Ended,
    /// No news came in time, or an operator has released the site.
    GivenUp,
}

/// What one member knows. All times are by its own clock, and none is later than `now`.
#[derive(Debug)]
pub struct MemberView {
    // This member.
    /// Its node. It never changes: a new incarnation gets a new view.
    pub(crate) me: NodeId,
    /// The time of the last input. It never decreases.
    pub(crate) now: Millis,
    /// The last wall-clock time that was passed in. It may jump, so only schedules and the history use it.
    pub(crate) wall: PgTimestamp,
    /// When this controller started.
    pub(crate) started: Millis,
    /// The last status of the local server. It is older than every order whose ticket is above its `done`.
    pub(crate) server: ServerStatus,

    // The log.
    /// The group's state as applied here. None until the first one; from then on its epoch never decreases.
    pub(crate) state: Option<GroupState>,
    /// When the epoch, its primary or the primary's confirmation last changed here.
    pub(crate) since: Millis,
    /// This member is the Raft leader, and has applied all entries of earlier terms.
    pub(crate) leading: bool,
    /// It was dropped, or is of a stale generation, so `state` no longer counts. This never becomes false again.
    pub(crate) removed: bool,
    /// When a member of a later generation was last heard.
    pub(crate) later_generation_at: Option<Millis>,
    /// When the last 16 confirmed primaries were deposed, oldest first; for damping.
    pub(crate) deposed: Vec<Millis>,
    /// How often each member was chosen in vain since it was last confirmed.
    pub(crate) failures: BTreeMap<NodeId, u32>,
    /// The current step of a planned restart. None if the plan in `state` has none.
    pub(crate) restart: Option<SeenStep>,
    /// The turn in `state`, and when this member first saw it.
    pub(crate) turn: Option<(Turn, Millis)>,
    /// The member whose turn last ended, and when.
    pub(crate) last_turn: Option<(NodeId, Millis)>,

    // The members.
    /// The last status of each member, this one's included. It stays however old it gets, so check its time.
    pub(crate) peers: BTreeMap<NodeId, PeerStatus>,
    /// The faults that members have found in themselves, and the blocked ports that the others have found.
    pub(crate) impairments: Impairments,
    /// The members that have damaged pages.
    pub(crate) damaged: BTreeSet<NodeId>,
    /// The members that stop as planned, this one included. Another's stays until it reports again.
    pub(crate) stops: BTreeMap<NodeId, StopStage>,
    /// The members' probes of each other's ports, and what follows from them.
    pub(crate) ports: Ports,
    /// The members that have reported lost state, and when. A status from the member removes it.
    pub(crate) stateless: BTreeMap<MemberId, Millis>,
    /// Each standby's progress since `since`. Empty while no primary works.
    pub(crate) progress: BTreeMap<NodeId, Progress>,

    // The primary.
    /// Whether this epoch's primary writes. It starts again at `since`, and when the start wait is given up.
    pub(crate) watch: HealthMonitor,
    /// The furthest position that a confirmed primary has announced. It never decreases.
    pub(crate) primary_end: WalEnd,
    /// The first such position since this controller started. It is at most `primary_end`.
    pub(crate) first_primary_end: Option<WalEnd>,
    /// The primary's recent positions. Empty in a group that has always had one region.
    pub(crate) announcements: Announcements,
    /// When the primary's port last answered that the server is stopping or starting.
    pub(crate) primary_starting: Millis,

    // What the controller has concluded from its tasks.
    /// Whether the server may commit, as it was last ordered. It is open only on the confirmed primary.
    pub(crate) fence: Fence,
    /// From `Cascade`. It is `Primary` outside a remote region.
    pub(crate) route: Route,
    /// From `Returning`. It never becomes `Waiting` again.
    pub(crate) start_wait: StartWait,
}

impl MemberView {
    pub(crate) fn new(me: NodeId, now: Millis) -> MemberView {
        MemberView {
            me,
            now,
            wall: PgTimestamp(0),
            state: None,
            since: now,
            leading: false,
            removed: false,
            server: ServerStatus::unknown(),
            fence: Fence::default(),
            peers: BTreeMap::new(),
            impairments: Impairments::new(),
            damaged: BTreeSet::new(),
            progress: BTreeMap::new(),
            announcements: Announcements::default(),

            ports: Ports::default(),
            stateless: BTreeMap::new(),
            watch: HealthMonitor::new(now),
            primary_end: WalEnd::default(),
            first_primary_end: None,
            primary_starting: Millis(0),
            deposed: Vec::new(),
            failures: BTreeMap::new(),
            restart: None,
            turn: None,
            last_turn: None,
            stops: BTreeMap::new(),
            started: now,
            later_generation_at: None,
            route: Route::Primary,
            start_wait: StartWait::Waiting,
        }
    }

    /// The group's state, as far as the rules have seen it.
    pub fn state(&self) -> Option<&GroupState> {
        self.state.as_ref()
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

    /// This member.
    pub fn node(&self) -> NodeId {
        self.me
    }

    /// The role of the local server.
    pub fn server_role(&self) -> ServerRole {
        self.server.role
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
        match (self.fence.opened, self.fence.reason) {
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
        match self
            .watch
            .health(self.now, settings.heartbeat_interval, settings.lease_duration)
        {
            PrimaryHealth::Gone if self.awaits_other_region() => PrimaryHealth::Unclear,
            health => health,
        }
    }

    /// The last status received from a member, and when.
    pub fn peer_status(&self, node: NodeId) -> Option<(Millis, &Status)> {
        self.peers.get(&node).map(|peer| (peer.at, &peer.status))
    }

    /// Each member's eligibility with the reason, as far as this member knows.
    pub fn explain(&self) -> Vec<Explanation> {
        self.failover_view()
            .map(|view| view.explain())
            .unwrap_or_default()
    }

    pub(crate) fn failover_view(&self) -> Option<FailoverView<'_>> {
        Some(FailoverView {
            state: self.state.as_ref()?,
            peers: &self.peers,
            now: self.now,
            since: self.since,
            failures: &self.failures,
            impairments: &self.impairments,
            damaged: &self.damaged,
            progress: &self.progress,
            ports: &self.ports,
        })
    }

    pub(crate) fn primary(&self) -> Option<NodeId> {
        self.state.as_ref().and_then(GroupState::primary)
    }

    pub(crate) fn heartbeat(&self) -> Millis {
        self.state
            .as_ref()
            .map_or(Millis(200), |state| state.settings.heartbeat_interval)
    }

    /// The upstream that the log assigns to this standby.
    pub(crate) fn named_upstream(&self) -> Option<NodeId> {
        match &self.state.as_ref()?.primary_state {
            PrimaryState::Vacant { .. } => None,
            PrimaryState::Chosen { node, source, .. } if *node == self.me => *source,
            PrimaryState::Chosen { node, .. } | PrimaryState::Confirmed { node, .. } => match self.route {
                Route::Primary => Some(*node),
                Route::Relay(relay) => Some(relay),
                Route::Undecided => None,
            },
        }
    }

    /// Whether this standby has WAL that is not part of the current primary's history.
    fn is_diverged(&self) -> bool {
        !self.is_comparable() || self.primary() != Some(self.me) && self.is_off_history(self.server.end)
    }

    /// Whether WAL that ends at `end` is known not to be part of the current primary's history.
    pub fn is_off_history(&self, end: WalEnd) -> bool {
        let Some(state) = &self.state else { return false };
        let primary = state.primary().and_then(|node| self.peers.get(&node));
        primary.is_some_and(|peer| {
            peer.status.epoch == state.epoch
                && peer.status.condition == Condition::Primary
                && (peer.status.end)
                    .is_some_and(|current| !is_in_history(end, current.timeline, &peer.status.timelines))
        })
    }

    /// Whether a standby whose WAL ends at `end` may show commits that the group has lost. One from before a forced promotion
    /// counts until it has reached the new timeline, also while no primary is heard.
    pub fn may_have_lost_commits(&self, end: WalEnd) -> bool {
        let Some(state) = &self.state else { return true };
        let generation = state.epoch.generation;
        let mut history = state.history.iter();
        let first = history.find(|row| generation > 1 && row.epoch.generation == generation);
        first.is_some_and(|first| end.timeline < first.timeline) || self.is_off_history(end)
    }

    /// Whether this member should rejoin now. Under a confirmed primary it always should. Under a chosen one it does
    /// only if the confirmation needs it, because too few other standbys follow.
    pub(crate) fn is_needed(&self) -> bool {
        let Some(state) = &self.state else { return false };
        let PrimaryState::Chosen { rule, .. } = &state.primary_state else {
            return true;
        };
        let delay = Millis(state.settings.lease_duration.0 / 2);
        // One that has attached may still fail or stall before it streams.
        let is_overdue = self.now.since(self.since) > state.settings.lease_duration.saturating_add(delay);
        let follows = |node: NodeId| {
            let is_attached = self.peers.get(&node).is_some_and(|peer| {
                peer.status.epoch == state.epoch && peer.status.condition == Condition::Attached
            });
            is_attached && (!is_overdue || self.streams(node))
        };
        let needed =
            rule.standbys.contains(&self.me) && !rule.satisfied_by(|node| node != self.me && follows(node));
        needed && self.now.since(self.since) > delay
    }

    /// Whether a standby runs, has a stream and is not stalled.
    pub(crate) fn streams(&self, node: NodeId) -> bool {
        let has_stream = self.peers.get(&node).is_some_and(|peer| peer.status.streams);
        has_stream && self.is_up(node) && self.stall(node).is_none()
    }

    /// Whether a streaming standby is alive. Its connection survives a silent loss of its machine or network. The
    /// standby then sends no status and does not confirm the WAL that commits wait for.
    pub(crate) fn is_responsive(&self, standby: &Standby, end: Lsn) -> bool {
        let known = self
            .server
            .standbys
            .iter()
            .find(|known| known.node == standby.node);
        let waits = standby.flushed < end && known.is_some_and(|known| known.flushed == standby.flushed);
        !waits
            || self
                .failover_view()
                .is_none_or(|view| view.is_fresh(standby.node))
    }

    /// A member's last status, unless it is older than `within`.
    pub(crate) fn status(&self, node: NodeId, within: Millis) -> Option<&Status> {
        self.peers
            .get(&node)
            .filter(|peer| self.now.since(peer.at) < within)
            .map(|peer| &peer.status)
    }

    /// Whether a forced promotion takes over for a whole region.
    pub fn takes_over_by_region(&self) -> bool {
        let scope = self.state.as_ref().map(GroupState::failover_scope);
        scope == Some(FailoverScope::Region)
    }

    pub(crate) fn lease(&self) -> Millis {
        self.state
            .as_ref()
            .map_or(Millis(0), |state| state.settings.lease_duration)
    }

    /// The other members that have sent a status within one lease.
    pub(crate) fn reachable(&self) -> impl Iterator<Item = NodeId> {
        let members = self.state.iter().flat_map(|state| state.members.keys().copied());
        members.filter(|node| {
            let peer = self.peers.get(node);
            *node != self.me && peer.is_some_and(|peer| self.now.since(peer.at) < self.lease())
        })
    }

    pub(crate) fn is_detached(&self) -> bool {
        self.server.role == ServerRole::Standby && self.server.upstream == Upstream::Detached
    }

    /// Whether a member has sent its status recently, and its server is neither about to stop nor being rebuilt.
    pub fn is_up(&self, node: NodeId) -> bool {
        let running = self.peers.get(&node).is_some_and(|peer| {
            !peer.refused && !matches!(peer.status.condition, Condition::Stopping | Condition::Rejoining)
        });
        running && self.failover_view().is_some_and(|view| view.is_fresh(node))
    }

    /// Whether this voter has just started, and its region may have been replaced while it was down. It then grants no
    /// lease, and suspects no primary for lacking one.
    pub(crate) fn awaits_other_region(&self) -> bool {
        let Some(state) = self
            .state
            .as_ref()
            .filter(|_| self.start_wait == StartWait::Waiting)
        else {
            return false;
        };
        let own = state.members.get(&self.me);
        self.takes_over_by_region()
            && own.is_some_and(|own| own.raft_role == RaftRole::Voter)
            && state
                .members
                .keys()
                .any(|node| self.could_have_taken_over(state, *node))
    }

    /// Whether a member has data, and is in another region than this one.
    pub(crate) fn could_have_taken_over(&self, state: &GroupState, node: NodeId) -> bool {
        let member = state.members.get(&node);
        member.is_some_and(|member| member.kind == MemberKind::Data)
            && state.region_of(node) != state.region_of(self.me)
    }

    /// For how long a standby has been stalled, if it is.
    pub fn stall(&self, node: NodeId) -> Option<Millis> {
        self.progress.get(&node)?.stall()
    }

    /// On a primary: whether commits cannot complete, because standbys that they wait for are stalled.
    pub fn are_commits_stalled(&self) -> bool {
        let mut rules = self.server.names.iter();
        rules.any(|rule| !rule.satisfied_by(|node| self.stall(node).is_none()))
    }

    /// Whether a commit, or a shutdown, would now wait seconds for this standby.
    pub fn lags(&self, node: NodeId) -> bool {
        self.progress
            .get(&node)
            .is_some_and(|progress| progress.long_lag().is_some())
    }

    /// Whether a standby lags, or has not kept up for long since it did.
    pub(crate) fn is_far_behind(&self, node: NodeId) -> bool {
        self.progress.get(&node).is_some_and(Progress::is_far_behind)
    }

    /// Whether a standby has replayed up to here, and would replay the rest in a moment.
    pub(crate) fn has_replayed(&self, node: NodeId, position: Lsn) -> bool {
        let both = self.peers.get(&node).zip(self.progress.get(&node));
        both.is_some_and(|(peer, progress)| peer.status.replayed >= position && progress.replays_promptly())
    }

    /// Whether no other member has been able to connect to this one for a while, although a majority answers it.
    pub fn is_port_blocked(&self) -> bool {
        self.has_blocked_port(self.me)
    }

    /// The same for any member.
    pub fn has_blocked_port(&self, node: NodeId) -> bool {
        self.ports.is_blocked(node)
    }

    /// Whether this is the only member, or is being promoted by force and no other has returned yet.
    fn is_alone(&self) -> bool {
        self.state.as_ref().is_some_and(|state| {
            let mut others = state.members.keys().filter(|node| **node != self.me);
            others.all(|node| state.readmission(*node).is_some())
                && (state.members.len() < 2 || state.founder.node == self.me)
        })
    }

    /// Whether positions of this standby prove anything.
    pub(crate) fn is_comparable(&self) -> bool {
        if self.is_alone() || self.server.role == ServerRole::Primary {
            return true;
        }
        // Another primary may still have the WAL that this one has removed.
        let confirmed_primary = self.state.as_ref().and_then(GroupState::confirmed);
        let is_stuck = self
            .server
            .wal_gone
            .is_some_and(|from| confirmed_primary.is_none_or(|now| now == from));
        self.server.comparable && !is_stuck
    }

    /// Where this server's WAL ends, if it has everything up to there that it has ever acknowledged.
    pub(crate) fn reliable_end(&self) -> Option<WalEnd> {
        let counts = match self.server.role {
            ServerRole::Primary => true,
            ServerRole::Standby => self.is_comparable() && (!self.server.incomplete || self.is_alone()),
            _ => false,
        };
        (counts && !self.is_abandoned()).then_some(self.server.end)
    }

    /// Whether its server has the history that a restore of the group has abandoned, or has yet to reach the restored one.
    pub(crate) fn is_abandoned(&self) -> bool {
        let own = self.server.end.timeline;
        let state = self
            .state
            .as_ref()
            .filter(|state| state.primary() != Some(self.me));
        // A server that is starting may not know its timeline yet.
        own.0 != 0
            && state
                .and_then(Restored::of)
                .is_some_and(|restored| own < restored.timeline)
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
