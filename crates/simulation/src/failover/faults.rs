//! Fault injection, and an operator's actions during the faults.

use pg_ha_model::NodeId;
use pg_ha_model::group::{Command, Member, MemberChange, RaftRole};

use super::World;
use super::breakage::Breakage;
use super::node::{Environment, Node};
use super::server::Role;
use super::sessions::Call;
use super::sites::has_settled_votes;
use super::steps::Strike;

/// The active and scheduled faults.
#[derive(Debug, Default)]
pub(super) struct Faults {
    /// Partitions, with the time at which they end.
    partitions: Vec<(u64, NodeId, NodeId)>,
    next: u64,
    next_order: u64,
    /// Scheduled crashes: when, which member, and when it is back.
    crashes: Vec<(u64, NodeId, u64)>,
    /// Controllers that are to start again.
    restarts: Vec<(u64, NodeId)>,
}

impl World {
    fn any(&mut self) -> NodeId {
        let ids = self.ids();
        // Faults on the primary matter most.
        let primary = self
            .checks
            .global
            .as_ref()
            .and_then(|(_, state)| state.primary())
            .filter(|_| self.random.percent(40));
        primary
            .or_else(|| self.random.choose(&ids).copied())
            .unwrap_or(NodeId::MIN)
    }

    pub(super) fn partition(&mut self, from: NodeId, to: NodeId, until: u64) {
        self.net.partitions.insert((from, to));
        self.faults.partitions.push((until, from, to));
    }

    /// Injects the next fault and operator action if they are due.
    pub(super) fn inject_faults(&mut self) {
        if self.settings.operator && self.now >= self.faults.next_order {
            self.faults.next_order = self.now + 500 + self.random.below(4_000) as u64;
            self.operate();
        }
        if self.now < self.faults.next {
            return;
        }
        self.faults.next = self.now + self.random.below(2 * self.settings.fault_every as usize) as u64;
        self.inject_fault();
    }

    /// Injects a fault now.
    pub(super) fn inject_fault(&mut self) {
        let (node, now) = (self.any(), self.now);
        let until = now + 200 + self.random.below(6_000) as u64;
        match self.random.below(15) {
            0 => self.strike_member(Strike::Crash, node, until),
            1 => self.strike_member(Strike::PowerLoss, node, until),
            2 => self.strike_member(Strike::Pause, node, until),
            3 => {
                if let Some(node) = self.nodes.get_mut(&node) {
                    node.controller_paused_until = until;
                }
            }
            4 => self.strike_member(Strike::ControllerExit, node, until),
            5 => self.strike_member(Strike::Isolation, node, until),
            6 => {
                for other in self.ids() {
                    let (from, to) = if self.random.percent(50) {
                        (node, other)
                    } else {
                        (other, node)
                    };
                    self.partition(from, to, until);
                }
            }
            7 => {
                let other = self.any();
                self.partition(node, other, until);
            }
            8 | 9 => {
                if let Some(node) = self.nodes.get_mut(&node) {
                    node.slow_until = until + 2_000;
                }
            }
            12 | 13 => self.lose_fastest_standby(),
            14 => self.tamper(),
            10 => {
                // A postmaster and its workers are killed; its backends go on as long as shared memory lets them.
                let primary = self.checks.global.as_ref().and_then(|(_, state)| state.primary());
                let node = primary.unwrap_or(node);
                if let Some(node) = self.nodes.get_mut(&node).filter(|node| node.up()) {
                    node.end_controller();
                    node.orphaned_until = Some(until);
                }
            }
            _ if self.settings.jumps => {
                let jump = self.random.below(10_000) as u64;
                if let Some(node) = self.nodes.get_mut(&node) {
                    node.offset += jump;
                }
            }
            _ => {
                // Several at once.
                let other = self.any();
                self.crash(node, false, until);
                self.crash(other, false, until);
            }
        }
    }

    /// Slows all standbys but one, then crashes that one and the primary.
    fn lose_fastest_standby(&mut self) {
        let (now, ids) = (self.now, self.ids());
        let Some((_, state)) = &self.checks.global else {
            return;
        };
        let (Some(primary), epoch) = (state.confirmed(), state.epoch) else {
            return;
        };
        let standbys: Vec<NodeId> = ids
            .into_iter()
            .filter(|id| *id != primary && self.nodes.get(id).is_some_and(|node| node.server.is_some()))
            .collect();
        let Some(fast) = self.random.choose(&standbys).copied() else {
            return;
        };
        for slow in standbys.iter().filter(|id| **id != fast) {
            if let Some(node) = self.nodes.get_mut(slow) {
                node.slow_until = now + 8_000;
            }
        }
        let first = now + 500 + self.random.below(1_500) as u64;
        let back = first + 4_000 + self.random.below(8_000) as u64;
        let second = match self.random.below(3) {
            // Long enough for commits to stop waiting for the first one.
            0 => first + 2_000 + self.random.below(1_000) as u64,
            1 => {
                let command = Command::BeginSwitchover { epoch, target: None };
                if let Some(node) = self.nodes.get_mut(&primary) {
                    node.propose(command);
                }
                first
            }
            _ => first,
        };
        let soon = now + 50 + self.random.below(600) as u64;
        if second == first && self.random.percent(50) {
            self.faults
                .crashes
                .extend([(soon, fast, back), (soon, primary, back)]);
        } else {
            self.faults
                .crashes
                .extend([(first, fast, back), (second, primary, back)]);
        }
    }

    /// Whether this member may lose its state without a forced promotion: the others have their state and a majority,
    /// and no commit is only on this member.
    fn can_spare(&self, id: NodeId) -> bool {
        self.checks.global.as_ref().is_some_and(|(_, state)| {
            // A new learner would be invited again, which is not simulated.
            let is_renewed =
                |member: &Member| member.raft_role == RaftRole::Voter || state.has_held_log(member.id);
            has_settled_votes(state)
                && state.members.values().all(is_renewed)
                && state.members.len() > 2
                && state
                    .coverage
                    .iter()
                    .all(|rule| rule.primary != id || rule.required > 0 || rule.is_async())
        }) && self.nodes.values().all(|node| node.id == id || !node.stateless)
    }

    /// The member's controller exits. The postmaster starts the next one within a second.
    pub(super) fn end_controller(&mut self, id: NodeId, until: u64) {
        if let Some(node) = self.nodes.get_mut(&id).filter(|node| node.up()) {
            node.end_controller();
            self.faults.restarts.push((until.min(self.now + 1_000), id));
        }
    }

    /// The member crashes at `at` and is back at `until`.
    pub(super) fn crash_later(&mut self, at: u64, id: NodeId, until: u64) {
        self.faults.crashes.push((at, id, until));
    }

    pub(super) fn crash(&mut self, id: NodeId, power: bool, until: u64) {
        let now = self.now;
        let may_lose = self.settings.loses && self.can_spare(id);
        let random = &mut self.random;
        let Some(node) = self.nodes.get_mut(&id).filter(|node| node.up()) else {
            return;
        };
        self.summary.crashes += 1;
        node.end_controller();
        node.down_until = Some(until);
        (node.run, node.stopping_since) = (node.run + 1, None);
        node.orphaned_until = None;
        node.paused_until = 0;
        // A disk that lies loses at any crash what it had only promised.
        let power = power || self.broken == Breakage::LyingDisk;
        if node.disk.crash(power, random) {
            self.summary.torn += 1;
        }
        if let Some(server) = &mut node.server {
            server.crash(power, now, random);
        }
        if power && may_lose && random.percent(40) {
            self.summary.lost += 1;
            node.lose_state(self.broken == Breakage::OldVote);
        }
        if self.broken != Breakage::StartsOpen {
            node.fence = None;
        }
        self.net.drop_packets_to(id);
    }

    /// Ends the faults that have expired, and performs scheduled crashes and restarts.
    pub(super) fn expire_faults(&mut self) {
        let now = self.now;
        let (over, partitions) = std::mem::take(&mut self.faults.partitions)
            .into_iter()
            .partition(|(until, _, _)| *until <= now);
        self.faults.partitions = partitions;
        let over: Vec<(u64, NodeId, NodeId)> = over;
        for (_, from, to) in over {
            if !self
                .faults
                .partitions
                .iter()
                .any(|(_, a, b)| (*a, *b) == (from, to))
            {
                self.net.partitions.remove(&(from, to));
            }
        }
        let (due, restarts) = std::mem::take(&mut self.faults.restarts)
            .into_iter()
            .partition(|(until, _)| *until <= now);
        self.faults.restarts = restarts;
        let due: Vec<(u64, NodeId)> = due;
        for (_, id) in due {
            self.with(id, |node, env| {
                if node.up() && node.boot_id.is_none() && node.orphaned_until.is_none() {
                    node.boot_controller(env);
                }
            });
        }
        let (due, later) = std::mem::take(&mut self.faults.crashes)
            .into_iter()
            .partition(|(at, _, _)| *at <= now);
        self.faults.crashes = later;
        let due: Vec<(u64, NodeId, u64)> = due;
        for (_, id, until) in due {
            self.crash(id, false, until);
        }
        for id in self.ids() {
            let over = |node: &Node| node.orphaned_until.is_some_and(|until| until <= now);
            if self.nodes.get(&id).is_some_and(|node| over(node)) {
                self.crash(id, false, now + 100);
            }
        }
        for id in self.ids() {
            if self
                .nodes
                .get(&id)
                .is_none_or(|node| node.down_until.is_none_or(|until| until > now))
            {
                continue;
            }
            self.with(id, |node, env: &mut Environment<'_>| {
                node.down_until = None;
                if let Some(server) = &mut node.server
                    && let Role::Down { until, .. } = &mut server.role
                {
                    *until = now + 50 + env.random.below(500) as u64;
                }
                if env.broken == Breakage::StartsOpen {
                    let clock = node.clock(now);
                    if let Some((_, until)) = &mut node.fence {
                        *until = clock + 5_000;
                    }
                }
                node.boot_controller(env);
            });
        }
    }

    /// The end of all faults.
    pub(super) fn heal(&mut self) {
        self.net.loss = 0;
        self.net.twice = 0;
        let now = self.now;
        for partition in &mut self.faults.partitions {
            partition.0 = now;
        }
        self.faults.crashes.clear();
        for restart in &mut self.faults.restarts {
            restart.0 = now;
        }
        for node in self.nodes.values_mut() {
            node.paused_until = 0;
            node.controller_paused_until = 0;
            node.slow_until = 0;
            if node.orphaned_until.is_some() {
                node.orphaned_until = Some(now);
            }
            if node.down_until.is_some() {
                node.down_until = Some(now);
            }
        }
    }

    /// Reverts the operator's changes that would prevent recovery, as often as it takes.
    pub(super) fn revert_operator_changes(&mut self) {
        let Some((_, state)) = self
            .checks
            .global
            .as_ref()
            .filter(|_| self.now.is_multiple_of(500))
        else {
            return;
        };
        let mut commands: Vec<Command> = Vec::new();
        for (node, member) in &state.members {
            if member.nosync {
                commands.push(Command::SetMember {
                    node: *node,
                    change: MemberChange::NoSync(false),
                });
            }
            if member.priority == 0 {
                commands.push(Command::SetMember {
                    node: *node,
                    change: MemberChange::Priority(100),
                });
            }
        }
        if state.paused {
            commands.push(Command::SetPaused(false));
        }
        for command in commands {
            for node in self.nodes.values_mut() {
                node.propose(command.clone());
            }
        }
    }

    /// An operator begins a session on a member.
    pub(super) fn call(&mut self, id: NodeId, call: Call) {
        if let Some(node) = self.nodes.get_mut(&id) {
            node.call(call, self.now);
        }
    }

    fn operate(&mut self) {
        let ids = self.ids();
        let (target, at) = (self.any(), self.any());
        let Some((_, state)) = &self.checks.global else {
            return;
        };
        let epoch = state.epoch;
        let set = |name: &str, value: &str| Command::SetSetting {
            name: name.to_owned(),
            value: value.to_owned(),
        };
        let change = |change| Command::SetMember { node: target, change };
        let command = match self.random.below(10) {
            0 | 1 => {
                let call = Call::Switchover(self.random.percent(50).then_some(target));
                return self.call(at, call);
            }
            // A proposal may arrive when its checks no longer hold.
            2 => Command::BeginSwitchover {
                epoch,
                target: self.random.percent(50).then_some(target),
            },
            3 => {
                let policy = *self
                    .random
                    .choose(&["quorum", "sync", "async"])
                    .unwrap_or(&"quorum");
                set("sync_policy", policy)
            }
            4 => set("sync_count", if self.random.percent(50) { "1" } else { "2" }),
            5 => change(MemberChange::Priority(self.random.below(3) as u32 * 50)),
            6 => change(MemberChange::NoSync(self.random.percent(30))),
            7 => {
                let lease = *self.random.choose(&["1s", "2s", "4s"]).unwrap_or(&"2s");
                set("lease_duration", lease)
            }
            8 => Command::SetPaused(self.random.percent(50)),
            _ => Command::CancelSwitchover { epoch },
        };
        let at = if ids.contains(&at) { at } else { target };
        if let Some(node) = self.nodes.get_mut(&at) {
            node.propose(command);
        }
    }
}
