//! What the router's agent tells the controller: the open ports, and the drain requests that the router has fulfilled.

use std::sync::atomic::Ordering::{AcqRel, Acquire, Release};
use std::sync::atomic::{AtomicBool, AtomicI32, AtomicU32, AtomicU64};

use crate::pg::latch;

/// The members of a group stop one at a time, so a few recent requests are enough.
const RECENT_DRAINS: usize = 4;

/// The agent writes all of it; the controller only sets `news`.
#[repr(C)]
pub(crate) struct RouterState {
    /// Process id of the agent, 0 while there is none.
    agent_pid: AtomicI32,
    /// The topology has changed.
    news: AtomicBool,
    /// The read-write port and the HTTP port; 0: not open.
    ports: [AtomicU32; 2],
    /// The numbers of the fulfilled requests, newest first; 0: none.
    drained: [AtomicU64; RECENT_DRAINS],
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
