//! The contact with a subscription's provider. Advisory locks, DDL, tokens and the status views all judge another group
//! by it; see [`pg_ha_replication::apply::silence`].

use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicI32, AtomicU64};
use std::time::Duration;

use pg_ha_replication::apply::silence::SILENT_AFTER;

use super::Status;
use super::layout::Subscription;
use crate::pg::boottime;
use crate::pg::libpq::Watch;

/// Written by the receiver. Times are milliseconds of CLOCK_BOOTTIME.
#[repr(C)]
pub(crate) struct Contact {
    /// When the stream last brought anything, or would have if the queue were not full.
    received_at: AtomicU64,
    /// When a probe last found the provider's primary.
    answered_at: AtomicU64,
    /// The last attempt to connect, for a stream or a probe, has not reached that primary.
    has_failed: AtomicBool,
    /// The stream has ended for a reason that passes by itself, so the delay before the next does not grow.
    pub(crate) retries_soon: AtomicBool,
    /// The process that last served this subscription on the provider; 0 = none.
    pub(crate) walsender_pid: AtomicI32,
}

impl Contact {
    /// The silence begins now.
    pub(crate) fn reset(&self) {
        self.note_received(boottime::now_ms());
        self.note_attempt(true);
        self.retries_soon.store(false, Relaxed);
    }

    pub(crate) fn received_at(&self) -> u64 {
        self.received_at.load(Relaxed)
    }

    pub(crate) fn note_received(&self, at: u64) {
        self.received_at.fetch_max(at, Relaxed);
    }

    pub(crate) fn note_answer(&self) {
        self.answered_at.store(boottime::now_ms(), Relaxed);
    }

    pub(crate) fn note_attempt(&self, has_reached_primary: bool) {
        self.has_failed.store(!has_reached_primary, Relaxed);
    }
}

fn long_since(at: u64) -> Option<Duration> {
    let elapsed = boottime::now_ms().saturating_sub(at);
    (elapsed >= SILENT_AFTER).then(|| Duration::from_millis(elapsed))
}

/// Any thread may call these.
impl Subscription {
    /// For how long nothing has been heard of the provider, if it is silent. A subscription that is disabled, or that waits
    /// after an error of its own, does not listen and so cannot tell.
    pub(crate) fn silence(&self) -> Option<Duration> {
        let listens = match self.reported_status() {
            Status::Initializing | Status::Replicating | Status::Down => true,
            Status::Failed => self.contact.has_failed.load(Relaxed),
            Status::Disabled => false,
        };
        let heard_at = self
            .contact
            .received_at()
            .max(self.contact.answered_at.load(Relaxed));
        long_since(heard_at).filter(|_| listens)
    }

    pub(crate) fn is_silent(&self) -> bool {
        self.silence().is_some()
    }

    /// Whether the provider is silent and new connections do not reach it either. Otherwise only its stream may be at fault.
    pub(crate) fn is_unreachable(&self) -> bool {
        (self.reported_status() == Status::Replicating || self.contact.has_failed.load(Relaxed))
            && self.is_silent()
    }

    /// For how long a running stream has brought nothing, if that is long. Unless the provider is silent, its walsender is
    /// busy or stopped.
    pub(crate) fn stream_pause(&self) -> Option<Duration> {
        let is_running = match self.reported_status() {
            Status::Replicating => true,
            Status::Failed => self.applier_pid.load(Relaxed) != 0,
            Status::Initializing | Status::Disabled | Status::Down => false,
        };
        long_since(self.contact.received_at()).filter(|_| is_running)
    }
}

impl Watch for Subscription {
    fn is_lost(&self) -> bool {
        self.is_unreachable()
    }
}
