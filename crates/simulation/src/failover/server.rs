//! A PostgreSQL server, as far as failover is concerned: WAL, timelines, streaming, synchronous commit, restarts.

use std::collections::{BTreeMap, VecDeque};

use pg_ha_failover::{Order, Upstream};
use pg_ha_model::group::{SyncPolicy, SyncRule, WalEnd};
use pg_ha_model::{Epoch, Lsn, NodeId, Timeline};

use super::tampering::Tampering;
use crate::random::Random;

/// A record of the WAL. Each is made once, at the end of one history: two servers that have the same record at a
/// place have the same records before it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Rec {
    pub(super) timeline: u32,
    pub(super) id: u64,
    pub(super) shutdown: bool,
}

/// The role of a server.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Role {
    /// Stopped or in recovery. `primary` is its role afterwards.
    Down { until: u64, primary: bool },
    /// On its way from primary to standby; `drain` lets standbys have the last record.
    Stopping { until: u64, drain: bool },
    /// Rewound or cloned.
    Rejoining { until: u64, source: NodeId, clone: bool },
    /// A standby.
    Standby,
    /// A primary.
    Primary,
}

/// A transaction between its first and second fence check.
#[derive(Debug, Clone, Copy)]
pub(super) struct Commit {
    pub(super) id: u64,
    /// The end of its record.
    pub(super) position: usize,
    /// The epoch of the first check.
    pub(super) epoch: Epoch,
    /// Its backend is suspended until then.
    pub(super) stalled_until: u64,
}

#[derive(Debug, Clone)]
pub(super) struct Server {
    pub(super) role: Role,
    pub(super) wal: Vec<Rec>,
    /// So many records are durable.
    pub(super) flushed: usize,
    pub(super) upstream: Upstream,
    /// When the server has read the configuration with that upstream. Until then the controller cannot tell which it has.
    pub(super) reloaded_at: u64,
    /// The upstream that a walreceiver is connected to.
    pub(super) connected: Option<NodeId>,
    /// A walreceiver that was not ended when it should have been.
    pub(super) lingering: Option<(NodeId, u64)>,
    /// The rule that waiting backends use. It is stored in the configuration.
    pub(super) effective: SyncRule,
    /// The rule that is known to be in force. None while it changes, and after a start.
    pub(super) names: Option<SyncRule>,
    /// When written names come into force.
    pub(super) written: Option<(SyncRule, u64)>,
    /// The flush positions that standbys have reported.
    pub(super) flush_of: BTreeMap<NodeId, usize>,
    pub(super) commits: Vec<Commit>,
    /// The last commit that was waiting for standbys at a crash. Recovery makes it visible.
    pub(super) recovered: Option<Commit>,
    pub(super) tampering: Tampering,
    pub(super) rejoin_failures: u32,
    /// How often a base backup has replaced its data.
    pub(super) clones: u64,
    pub(super) comparable: bool,
    /// The WAL of a restored copy that waits beside its data.
    pub(super) copy: Option<Vec<Rec>>,
    /// Orders with their tickets. None stands for closing the fence, which needs no work.
    pub(super) orders: VecDeque<(u64, Option<Order>)>,
    pub(super) current: Option<(u64, u64, Order)>,
    pub(super) done: u64,
}

impl Server {
    pub(super) fn new(wal: Vec<Rec>, primary: Option<NodeId>, me: NodeId) -> Server {
        Server {
            role: if primary == Some(me) {
                Role::Primary
            } else {
                Role::Standby
            },
            flushed: wal.len(),
            wal,
            upstream: Upstream::Detached,
            reloaded_at: 0,
            connected: None,
            lingering: None,
            effective: SyncRule::alone(SyncPolicy::Quorum, me),
            names: None,
            written: None,
            flush_of: BTreeMap::new(),
            commits: Vec::new(),
            recovered: None,
            tampering: Tampering::default(),
            rejoin_failures: 0,
            clones: 0,
            comparable: true,
            copy: None,
            orders: VecDeque::new(),
            current: None,
            done: 0,
        }
    }

    pub(super) fn upstream_in_force(&self, now: u64) -> Upstream {
        if now < self.reloaded_at {
            Upstream::Unknown
        } else {
            self.upstream
        }
    }

    pub(super) fn up(&self) -> bool {
        matches!(self.role, Role::Primary | Role::Standby)
    }

    /// Whether walsenders run.
    pub(super) fn sends(&self) -> bool {
        self.comparable && (self.up() || matches!(self.role, Role::Stopping { drain: true, .. }))
    }

    pub(super) fn timeline(&self) -> u32 {
        self.wal.last().map_or(1, |rec| rec.timeline)
    }

    /// The end of the durable WAL.
    pub(super) fn end(&self) -> WalEnd {
        let last = self.flushed.checked_sub(1).and_then(|index| self.wal.get(index));
        WalEnd {
            timeline: Timeline(last.map_or(1, |rec| rec.timeline)),
            lsn: Lsn(self.flushed as u64),
        }
    }

    pub(super) fn ends_in_shutdown(&self) -> bool {
        self.flushed == self.wal.len() && self.wal.last().is_some_and(|rec| rec.shutdown)
    }

    /// The ends of past timelines.
    pub(super) fn timelines(&self) -> Vec<WalEnd> {
        let mut ends = Vec::new();
        let mut start = 0;
        while let Some(first) = self
            .wal
            .get(start)
            .filter(|first| first.timeline != self.timeline())
        {
            start += self.wal[start..].partition_point(|rec| rec.timeline == first.timeline);
            ends.push(WalEnd {
                timeline: Timeline(first.timeline),
                lsn: Lsn(start as u64),
            });
        }
        ends
    }

    /// Whether this server's WAL is a prefix of the other's durable WAL.
    pub(super) fn is_prefix_of(&self, other: &Server) -> bool {
        match self.wal.len().checked_sub(1) {
            None => true,
            Some(last) => last < other.flushed && self.wal.get(last) == other.wal.get(last),
        }
    }

    pub(super) fn has(&self, id: u64, position: usize) -> bool {
        position
            .checked_sub(1)
            .and_then(|index| self.wal.get(index))
            .is_some_and(|rec| rec.id == id)
    }

    /// Ends the sessions, and writes the shutdown checkpoint if the server `can_stop`.
    pub(super) fn shut_down(&mut self, can_stop: bool, next_id: &mut u64) {
        self.commits.clear();
        if can_stop {
            *next_id += 1;
            self.wal.push(Rec {
                timeline: self.timeline(),
                id: *next_id,
                shutdown: true,
            });
            self.flushed = self.wal.len();
        }
    }

    /// Everything dies; a power failure loses what was not durable.
    pub(super) fn crash(&mut self, power: bool, now: u64, random: &mut Random) {
        if power {
            let kept = self.flushed + random.below(self.wal.len() - self.flushed + 1);
            self.wal.truncate(kept);
        }
        self.flushed = self.wal.len();
        let primary = match self.role {
            Role::Primary => true,
            Role::Down { primary, .. } => primary,
            // Whether the signal file was there already.
            Role::Stopping { .. } => random.percent(50),
            Role::Standby => false,
            Role::Rejoining { .. } => {
                // Half of it is one history, half the other.
                self.comparable = false;
                self.rejoin_failures += 1;
                false
            }
        };
        let until = now + 50 + random.below(800) as u64;
        self.role = Role::Down { until, primary };
        self.connected = None;
        self.lingering = None;
        self.names = None;
        if let Some((rule, _)) = self.written.take() {
            self.effective = rule;
        }
        self.flush_of.clear();
        self.recovered = self.commits.last().copied().or(self.recovered);
        self.commits.clear();
        self.orders.clear();
        self.current = None;
        self.done = 0;
    }
}
