//! What the router's agent tells the controller: the open ports, and the drain requests that the router has fulfilled.
//! Also how far `ha.move_clients` has got.

use std::sync::atomic::Ordering::{AcqRel, Acquire, Release};
use std::sync::atomic::{AtomicBool, AtomicI32, AtomicU32, AtomicU64};

use pg_ha_router_api::status::Monitor;

use super::databases::MAX_FURTHER;
use super::router_backends::RouterBackends;
use super::shared_listeners::SharedListeners;
use super::standalone_routers::StandaloneRouters;
use crate::pg::latch;

/// The members of a group stop one at a time, but all of a coordinator's drain together for a shard group.
const RECENT_DRAINS: usize = 9;

/// The stages of a handover, the part of `ha.move_clients` in which clients wait. It ends with the calling transaction.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Handover {
    None,
    /// The controller drains the routers.
    Draining,
    /// It has done so, and goes on holding their clients.
    Drained,
    /// The write gate is closed too.
    Closed,
}

#[repr(C)]
pub(crate) struct RouterState {
    /// Process id of the agent, 0 while there is none.
    agent_pid: AtomicI32,
    /// The topology has changed.
    news: AtomicBool,
    /// The status has changed in a way that no client waits for.
    progress: AtomicBool,
    /// The members' WAL positions have changed since the last status.
    new_positions: AtomicBool,
    /// The router waits for this monitor's report.
    pub(crate) wanted_reports: [AtomicBool; Monitor::ALL.len()],
    /// The read-write port and the HTTP port; 0: not open.
    ports: [AtomicU32; 2],
    /// The numbers of the fulfilled requests, newest first; 0: none.
    drained: [AtomicU64; RECENT_DRAINS],
    /// A [`Handover`], and its databases followed by zeros.
    handover: AtomicU32,
    handover_databases: [AtomicU32; MAX_FURTHER + 1],
    /// The databases whose clients were moved to another group, and then zeros. The controller writes them.
    moved_databases: [AtomicU32; MAX_FURTHER + 1],
    /// The group is retired, so no router runs. The controller writes it.
    is_retired: AtomicBool,
    pub(crate) listeners: SharedListeners,
    pub(crate) backends: RouterBackends,
    pub(crate) standalone: StandaloneRouters,
}

impl RouterState {
    /// Makes this process the agent, unless there is one.
    pub(crate) fn claim(&self, pid: i32) -> bool {
        self.agent_pid.compare_exchange(0, pid, AcqRel, Acquire).is_ok()
    }

    pub(crate) fn release(&self) {
        self.agent_pid.store(0, Release);
    }

    pub(crate) fn has_agent(&self) -> bool {
        self.agent_pid.load(Acquire) != 0
    }

    /// Makes the agent send the status at once.
    pub(crate) fn wake_agent(&self) {
        self.news.store(true, Release);
        latch::wake(self.agent_pid.load(Acquire));
    }

    pub(crate) fn set_retired(&self, is_retired: bool) {
        if self.is_retired.swap(is_retired, AcqRel) != is_retired {
            self.wake_agent();
        }
    }

    pub(crate) fn is_retired(&self) -> bool {
        self.is_retired.load(Acquire)
    }

    pub(crate) fn agent_pid(&self) -> i32 {
        self.agent_pid.load(Acquire)
    }

    /// Makes the agent send the status soon.
    pub(crate) fn note_progress(&self) {
        if !self.progress.swap(true, AcqRel) {
            latch::wake(self.agent_pid());
        }
    }

    pub(crate) fn take_progress(&self) -> bool {
        self.progress.swap(false, AcqRel)
    }

    /// Makes the agent send the status before long. It is woken once for each status.
    pub(crate) fn note_new_positions(&self) {
        if !self.new_positions.swap(true, AcqRel) {
            latch::wake(self.agent_pid());
        }
    }

    pub(crate) fn has_new_positions(&self) -> bool {
        self.new_positions.load(Acquire)
    }

    pub(crate) fn clear_new_positions(&self) {
        self.new_positions.store(false, Release);
    }

    pub(crate) fn take_news(&self) -> bool {
        self.news.swap(false, AcqRel)
    }

    /// The read-write port and the HTTP port.
    pub(crate) fn ports(&self) -> [Option<u16>; 2] {
        self.ports
            .each_ref()
            .map(|port| u16::try_from(port.load(Acquire)).ok().filter(|port| *port != 0))
    }

    pub(crate) fn set_ports(&self, ports: [Option<u16>; 2]) {
        for (entry, port) in self.ports.iter().zip(ports) {
            entry.store(port.unwrap_or(0).into(), Release);
        }
    }

    pub(crate) fn is_handing_over(&self) -> bool {
        !self.is_at(Handover::None)
    }

    pub(crate) fn is_at(&self, stage: Handover) -> bool {
        self.handover.load(Acquire) == stage as u32
    }

    /// False if the handover is not at the stage `from`.
    pub(crate) fn advance(&self, from: Handover, to: Handover) -> bool {
        let exchanged = self
            .handover
            .compare_exchange(from as u32, to as u32, AcqRel, Acquire);
        exchanged.is_ok()
    }

    /// False if another session has begun one.
    pub(crate) fn begin_handover(&self, databases: &[u32]) -> bool {
        let has_begun = self.advance(Handover::None, Handover::Draining);
        if has_begun {
            for (index, entry) in self.handover_databases.iter().enumerate() {
                entry.store(databases.get(index).copied().unwrap_or(0), Release);
            }
        }
        has_begun
    }

    pub(crate) fn end_handover(&self) {
        self.handover.store(Handover::None as u32, Release);
    }

    /// Returns whether that is a change.
    pub(crate) fn set_moved_databases(&self, databases: &[u32]) -> bool {
        let wanted = databases.iter().chain(std::iter::repeat(&0));
        let changes = self.moved_databases.iter().zip(wanted);
        changes
            .filter(|(entry, oid)| entry.swap(**oid, AcqRel) != **oid)
            .count()
            > 0
    }

    pub(crate) fn moved_databases(&self) -> impl Iterator<Item = u32> {
        let databases = self.moved_databases.iter().map(|oid| oid.load(Acquire));
        databases.take_while(|oid| *oid != 0)
    }

    /// Whether a database refuses writes because of a move.
    pub(crate) fn has_closed(&self, database: u32) -> bool {
        let is_named = |entry: &AtomicU32| entry.load(Acquire) == database;
        // In this order, because a handover ends after the move is published.
        self.is_at(Handover::Closed) && self.handover_databases.iter().any(is_named)
            || self.moved_databases().any(|moved| moved == database)
    }

    pub(crate) fn drained(&self) -> Vec<u64> {
        let requests = self.drained.iter().map(|request| request.load(Acquire));
        requests.filter(|request| *request != 0).collect()
    }

    pub(crate) fn record_drained(&self, request: u64) {
        if !self.drained().contains(&request) {
            self.drained
                .iter()
                .fold(request, |newer, entry| entry.swap(newer, AcqRel));
        }
    }
}
