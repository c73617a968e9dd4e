//! The member's view: what it knows of its server, the group and its peers. The controller's tasks only read it.

use std::collections::BTreeMap;

use pg_ha_model::group::{GroupState, MemberId, PrimaryState, WalEnd};
use pg_ha_model::{Epoch, Lsn, Millis, NodeId, PgTimestamp};

use crate::blocked_port::Ports;
use crate::candidate::{Explanation, FailoverView, PeerStatus};
use crate::event::FenceReason;
use crate::fence::Fence;
use crate::health::{HealthMonitor, PrimaryHealth, Probe};
use crate::impairment::Impairments;
use crate::message::{ServerRole, ServerStatus, Standby, Status, Upstream};
use crate::progress::Progress;
use crate::readiness::Announcements;
use crate::rejoin::is_in_history;
use crate::relay::Cascade;
use crate::restart::SeenStep;
use crate::returning::Returning;
use crate::state_table::{AssignedRole, Condition, TargetAction, target_action};
use crate::takeover::Takeover;

/// What one member knows.
#[derive(Debug)]
pub struct MemberView {
    pub(crate) me: NodeId,
    pub(crate) now: Millis,
    pub(crate) wall: PgTimestamp,
    pub(crate) state: Option<GroupState>,
    /// When this member saw the epoch or its primary state change last.
    pub(crate) since: Millis,
    pub(crate) leading: bool,
    pub(crate) removed: bool,
    pub(crate) server: ServerStatus,
    pub(crate) fence: Fence,
    pub(crate) peers: BTreeMap<NodeId, PeerStatus>,
    pub(crate) impairments: Impairments,
    /// Each standby's progress under the present primary.
    pub(crate) progress: BTreeMap<NodeId, Progress>,
    pub(crate) announcements: Announcements,
    pub(crate) cascade: Cascade,
    pub(crate) ports: Ports,
    /// Members that reported lost state, and when.
    pub(crate) stateless: BTreeMap<MemberId, Millis>,
    pub(crate) watch: HealthMonitor,
    pub(crate) primary_end: WalEnd,
    /// The first position that a primary has announced since this controller started.
    pub(crate) first_primary_end: Option<WalEnd>,
    /// When the primary's port last answered that the server is stopping or starting.
    pub(crate) primary_starting: Millis,
    /// When primaries were deposed, as seen here; for damping.
    pub(crate) deposed: Vec<Millis>,
    /// How often each member was chosen in vain.
    pub(crate) failures: BTreeMap<NodeId, u32>,
    /// The current step of a planned restart.
    pub(crate) restart: Option<SeenStep>,
    pub(crate) takeover: Takeover,
    pub(crate) returning: Returning,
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
            progress: BTreeMap::new(),
            announcements: Announcements::default(),
            cascade: Cascade::default(),
            ports: Ports::default(),
            stateless: BTreeMap::new(),
            watch: HealthMonitor::new(now),
            primary_end: WalEnd::default(),
            first_primary_end: None,
            primary_starting: Millis(0),
            deposed: Vec::new(),
            failures: BTreeMap::new(),
            restart: None,
            takeover: Takeover::default(),
            returning: Returning::new(now),
        }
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
            PrimaryState::Chosen { node, .. } | PrimaryState::Confirmed { node, .. } => {
                self.upstream_under(*node)
            }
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
    pub(crate) fn is_needed(&self) -> bool {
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

    /// Takes over a new state of the group. Returns whether the primary, its epoch or its confirmation has changed.
    pub(crate) fn set_state(&mut self, state: GroupState) -> bool {
        let old = self.state.take();
        let key = |state: &GroupState| (state.epoch, state.primary(), state.confirmed());
        let changed = old.as_ref().is_none_or(|old| key(old) != key(&state));
        if let Some(old) = &old {
            self.record_change(old, &state);
        }
        if changed {
            self.since = self.now;
            self.watch = HealthMonitor::new(self.now);
            self.progress.clear();
        }
        self.watch_restart(&state);
        self.state = Some(state);
        changed
    }

    /// Notes a position that the confirmed primary has announced.
    pub(crate) fn note_primary_end(&mut self, end: WalEnd) {
        self.primary_end = self.primary_end.max(end);
        self.first_primary_end.get_or_insert(end);
    }

    /// Notes a member's status.
    pub(crate) fn note_status(&mut self, from: NodeId, status: Status) {
        let peer = PeerStatus {
            at: self.now,
            status,
            refused: false,
        };
        self.peers.insert(from, peer);
    }

    /// Notes how a member's port has answered.
    pub(crate) fn note_probe(&mut self, node: NodeId, probe: Probe) {
        if self.primary() == Some(node) {
            self.watch.probed(probe);
            if probe == Probe::Starting {
                self.primary_starting = self.now;
            }
        }
        if let Some(peer) = self.peers.get_mut(&node) {
            peer.refused = probe == Probe::Refused;
        }
    }

    /// Records depositions and failed promotions, for damping and ranking.
    fn record_change(&mut self, old: &GroupState, new: &GroupState) {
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
}
