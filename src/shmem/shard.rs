//! What the shard worker, its task worker, the controller and the sessions of a sharded group tell each other.

use std::sync::atomic::Ordering::{AcqRel, Acquire, Release};
use std::sync::atomic::{AtomicBool, AtomicI32, AtomicI64, AtomicU64};

use super::published::Published;
use crate::pg::peer_sockets::AddressList;
use crate::pg::{self, latch};

#[repr(C)]
pub(crate) struct ShardState {
    /// Process id of the shard worker, 0 while there is none.
    pub(crate) worker_pid: AtomicI32,
    /// Process id of the task worker, 0 while there is none.
    pub(crate) task_worker_pid: AtomicI32,
    /// The stored directory has changed.
    pub(crate) has_changed: AtomicBool,
    /// See [`ShardState::run`].
    run: AtomicI64,
    /// When the shard worker first found this server to be the primary (CLOCK_BOOTTIME, milliseconds); 0: not yet.
    pub(crate) primary_since: AtomicU64,
    /// This server is a primary, and Citus has the addresses of all primaries. A demotion clears shared memory.
    pub(crate) is_ready: AtomicBool,
    /// The number of the shard worker's request to hold all clients of this group; 0: none.
    pub(crate) hold: AtomicU64,
    /// The last such request that the controller has fulfilled.
    pub(crate) held: AtomicU64,
    /// Prepared transactions should be resolved.
    pub(crate) wants_recovery: AtomicBool,
    /// The size of the database, from the task worker; 0: not known.
    pub(crate) size_bytes: AtomicI64,
    /// The addresses of former primaries, to which no process may stay connected.
    pub(crate) stale_addresses: AddressList,
    /// The shard worker's part of the answer to a poll.
    pub(crate) own: Published<8192>,
    /// Its view of all groups.
    pub(crate) groups: Published<32_768>,
    /// The task worker's errors.
    pub(crate) task_errors: Published<4096>,
}

impl ShardState {
    /// A number that changes when the server restarts or recovers from a crash.
    pub(crate) fn run(&self) -> i64 {
        let now = pg::now();
        let first = self.run.compare_exchange(0, now, AcqRel, Acquire);
        first.err().unwrap_or(now)
    }

    pub(crate) fn wake_worker(&self) {
        latch::wake(self.worker_pid.load(Acquire));
    }
}

pub(crate) fn state() -> Option<&'static ShardState> {
    super::area().map(|area| &area.shard)
}

/// Makes the shard worker read the directory again.
pub(crate) fn announce_change() {
    if let Some(state) = state() {
        state.has_changed.store(true, Release);
        state.wake_worker();
    }
}
