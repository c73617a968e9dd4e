//! What the controller and the backends of standalone routers tell each other: the view of the group, and the drain.

use std::sync::atomic::Ordering::SeqCst;
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64};

use super::text::Text;
use crate::pg::boottime;
use crate::pg::shmem::Guarded;

/// More than two groups of the largest size need.
const MAX_VIEW_BYTES: usize = 32 << 10;
/// The controller goes on publishing for this long after the last backend has left, so that the next need not wait.
const LINGER_MS: u64 = 10_000;
/// A view that the controller has not renewed for this long may be one from before such a pause.
const CURRENT_MS: u64 = 3000;

#[repr(C)]
pub(crate) struct StandaloneRouters {
    /// Their backends, and those among them that serve clients.
    backends: AtomicU32,
    pooled: AtomicU32,
    /// When one last left, on the clock of leases.
    left_at: AtomicU64,
    /// The backends that are in a transaction for which a drain waits.
    pub(crate) busy: AtomicU32,
    /// No more transactions may begin. A backend counts itself and then reads this, and the controller does the reverse.
    pub(crate) is_draining: AtomicBool,
    /// The most backends that may serve clients.
    connections: AtomicU32,
    /// Grows with each change of `view`.
    serial: AtomicU64,
    published_at: AtomicU64,
    /// A `GroupView` of the router's protocol, as JSON.
    pub(super) view: Guarded<Text<MAX_VIEW_BYTES>>,
}

impl StandaloneRouters {
    pub(crate) fn attach(&self, is_pooled: bool) {
        self.backends.fetch_add(1, SeqCst);
        self.pooled.fetch_add(is_pooled.into(), SeqCst);
    }

    pub(crate) fn detach(&self, is_pooled: bool) {
        self.left_at.store(boottime::now_ms(), SeqCst);
        self.pooled.fetch_sub(is_pooled.into(), SeqCst);
        self.backends.fetch_sub(1, SeqCst);
    }

    /// Whether such a router has a backend here, or has just had one.
    pub(crate) fn are_present(&self) -> bool {
        self.backends.load(SeqCst) > 0 || is_within(&self.left_at, LINGER_MS)
    }

    /// Whether their pools have taken connections that the server keeps for others.
    pub(crate) fn have_too_many(&self) -> bool {
        (1..self.pooled.load(SeqCst)).contains(&self.connections.load(SeqCst))
    }

    /// Their backends that serve clients.
    pub(crate) fn pooled(&self) -> u32 {
        self.pooled.load(SeqCst)
    }

    /// For the controller.
    pub(crate) fn publish(&self, view: &str, connections: u32) {
        self.connections.store(connections, SeqCst);
        if self.view.read(|known| known.as_str() != view) {
            self.view.write(|known| known.set(view));
            self.serial.fetch_add(1, SeqCst);
        }
        self.published_at.store(boottime::now_ms(), SeqCst);
    }

    pub(crate) fn was_published_within(&self, milliseconds: u64) -> bool {
        is_within(&self.published_at, milliseconds)
    }

    pub(crate) fn is_current(&self) -> bool {
        self.was_published_within(CURRENT_MS)
    }

    pub(crate) fn serial(&self) -> u64 {
        self.serial.load(SeqCst)
    }

    /// Empty if none was published.
    pub(crate) fn view(&self) -> String {
        self.view.read(|view| view.as_str().to_owned())
    }
}

fn is_within(time: &AtomicU64, milliseconds: u64) -> bool {
    let time = time.load(SeqCst);
    time != 0 && boottime::now_ms() < time + milliseconds
}
