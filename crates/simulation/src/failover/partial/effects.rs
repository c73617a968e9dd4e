//! How a lasting failure acts on a simulated member, and what the members notice of it.

use pg_ha_failover::{Impairment, Order};
use pg_ha_model::{Lsn, NodeId};

use super::case::Failure;
use crate::failover::World;
use crate::failover::node::Node;
use crate::failover::server::Role;

/// After these times a member's own checks find a stopped process, and a disk or postmaster that does not respond.
const STOPPED_NOTICED: u64 = 3_000;
const HANG_NOTICED: u64 = 10_000;
/// A slow disk works for this long in each of its intervals.
const DISK_WINDOW: u64 = 100;

/// A failure that is in effect on a member.
#[derive(Debug, Clone, Copy)]
pub(in crate::failover) struct Fault {
    pub(super) failure: Failure,
    pub(super) since: u64,
    /// Where the member's replay stood then.
    pub(super) replayed: Lsn,
}

impl Node {
    pub(in crate::failover) fn fails(&self, failures: &[Failure]) -> bool {
        self.fault.is_some_and(|fault| failures.contains(&fault.failure))
    }

    fn has_failed_for(&self, failures: &[Failure], time: u64, now: u64) -> bool {
        self.fails(failures) && self.fault.is_some_and(|fault| now - fault.since >= time)
    }

    pub(in crate::failover) fn disk_works(&self, now: u64) -> bool {
        match self.fault.map(|fault| fault.failure) {
            Some(Failure::FrozenDisk) => false,
            Some(Failure::SlowDisk(interval)) => now % interval < DISK_WINDOW,
            _ => true,
        }
    }

    /// The result of a primary's check of itself.
    pub(in crate::failover) fn is_working(&self, now: u64) -> bool {
        !self.has_failed_for(&[Failure::FrozenDisk, Failure::Postmaster], HANG_NOTICED, now)
    }

    /// Where replay stands, if it does.
    pub(in crate::failover) fn replay_stands_at(&self) -> Option<Lsn> {
        let Some(fault) = self.fault else {
            return self.report.map(|report| report.replayed);
        };
        let is_standby = self.server.as_ref()?.role != Role::Primary;
        (is_standby && matches!(fault.failure, Failure::Replay | Failure::FrozenDisk))
            .then_some(fault.replayed)
    }

    /// Whether a shutdown would wait for a process or for the disk.
    pub(in crate::failover) fn blocks_shutdown(&self) -> bool {
        self.fails(&[Failure::Checkpointer, Failure::Postmaster, Failure::FrozenDisk])
    }

    /// Whether the server does not carry this order out.
    pub(in crate::failover) fn ignores(&self, order: &Order) -> bool {
        let Some(server) = &self.server else { return false };
        self.fails(&[Failure::Postmaster, Failure::FrozenDisk])
            && !matches!(order, Order::Demote | Order::Switchover)
            || match order {
                Order::Detach => self.fails(&[Failure::Receiver]) && server.role == Role::Standby,
                Order::Promote { .. } => self.fails(&[Failure::Replay]) || self.report.is_some(),
                // The checkpointer announces whether commits wait at all.
                Order::Publish(rule) => {
                    self.fails(&[Failure::Checkpointer])
                        && (rule.required > 0) != (server.effective.required > 0)
                }
                _ => false,
            }
    }

    /// Whether this standby can start a stream from that member.
    pub(in crate::failover) fn can_connect_to(&self, upstream: &Node) -> bool {
        use Failure::*;
        self.report.is_none()
            && !self.fails(&[Receiver, Replay, Postmaster, FrozenDisk])
            && !upstream.fails(&[Postmaster, NewConnections, Port])
    }

    /// What the member's own checks find.
    fn check_itself(&self, now: u64) -> Option<Impairment> {
        use Failure::*;
        let server = self.server.as_ref()?;
        let stopped: &[Failure] = match server.role {
            Role::Primary => &[Checkpointer, Postmaster],
            _ => &[Checkpointer, Postmaster, Receiver, Replay, FrozenDisk],
        };
        let is_frozen = self.has_failed_for(&[FrozenDisk], HANG_NOTICED, now);
        let stalled = is_frozen || self.has_failed_for(stopped, STOPPED_NOTICED, now);
        let is_blocked = self.core.as_ref()?.view().is_port_blocked();
        (stalled || is_blocked).then(|| Impairment {
            reason: "it has failed".to_owned(),
            cannot_vote: is_frozen,
            cannot_serve: is_frozen || is_blocked,
            stalled,
        })
    }
}

impl World {
    /// Whether a standby's stream stays connected without moving.
    pub(in crate::failover) fn stream_hangs(&self, id: NodeId) -> bool {
        use Failure::*;
        let Some(node) = self.nodes.get(&id) else {
            return false;
        };
        let upstream = node.server.as_ref().and_then(|server| server.connected);
        let Some(upstream) = upstream.and_then(|upstream| self.nodes.get(&upstream)) else {
            return false;
        };
        let is_served = upstream.up() && upstream.server.as_ref().is_some_and(|server| server.sends());
        let is_cut =
            !self.net.connects(id, upstream.id) && (node.fault.is_some() || upstream.fault.is_some());
        // A stopped walsender ends with its server.
        let is_first_run = upstream.run == 0
            && upstream
                .server
                .as_ref()
                .is_some_and(|server| server.timeline() == 1 && server.role != Role::Standby);
        is_served
            && (is_cut
                || node.fails(&[Receiver])
                || node.fails(&[Sender]) && is_first_run
                || !node.disk_works(self.now)
                || upstream.fails(&[Port, Everything]))
    }

    /// Lets each member check itself and probe the others' ports.
    pub(super) fn check_members(&mut self) {
        let now = self.now;
        let is_open = |node: &Node| node.up() && !node.fails(&[Failure::NewConnections, Failure::Port]);
        let with_data = self.nodes.values().filter(|node| node.server.is_some());
        let ports: Vec<(NodeId, bool)> = with_data.map(|node| (node.id, is_open(node))).collect();
        for node in self.nodes.values_mut() {
            node.impairment = node.check_itself(now);
            for (to, is_open) in ports
                .iter()
                .copied()
                .filter(|(to, _)| *to != node.id)
                .collect::<Vec<_>>()
            {
                node.probe_port(to, is_open && self.net.connects(node.id, to), now);
            }
        }
    }
}
