//! The controller's waits for the routers' shared listeners at a switchover. Without listeners there is none.
//!
//! The old primary stops only when its listeners have their last notification. It reports how many it has, and the new
//! primary opens its fence only when as many listen there. A router that is late disconnects its listeners.

use std::sync::atomic::Ordering::SeqCst;
use std::time::{Duration, Instant};

use pg_ha_model::group::GroupState;
use pg_ha_model::{Epoch, Millis};
use pgrx::prelude::*;

use super::View;
use crate::shmem;
use crate::shmem::shared_listeners::SharedListeners;

/// The longest waits of the old primary and of the new one.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(1);
const RETURN_TIMEOUT: Duration = Duration::from_secs(2);

#[derive(Default)]
pub(super) struct Listeners {
    /// When this server began to hand over, and how many listeners it had then.
    left: Option<(Instant, u32)>,
    /// The epoch whose switchover has closed the fence, and the listeners of its primary.
    expected: Option<(Epoch, u32)>,
    /// Since when the fence is held closed, and until when the rules have opened it.
    held: Option<(Instant, Millis)>,
}

fn shared() -> Option<&'static SharedListeners> {
    shmem::area().map(|area| &area.router.listeners)
}

fn count() -> u32 {
    shared().map_or(0, |shared| shared.count.load(SeqCst))
}

impl Listeners {
    /// The number in this member's status. It stays while the listeners leave.
    pub(super) fn reported(&self) -> u32 {
        self.left.map_or_else(count, |(_, count)| count)
    }

    /// Notes how many listeners a primary has while it hands over. After its restart it reports none.
    pub(super) fn observe(&mut self, view: &View) {
        let fenced = |state: &&GroupState| {
            state
                .switchover
                .is_some_and(|switchover| switchover.fenced.is_some())
        };
        let Some(state) = view.state().filter(fenced) else {
            return;
        };
        let peer = state
            .confirmed()
            .and_then(|primary| view.peer_status.get(&primary));
        let report = peer.and_then(|peer| peer.member_status.router.as_ref());
        let now = report.map(|report| (state.epoch, report.listeners));
        self.expected = self.expected.max(now);
    }

    /// This server is about to stop for a switchover.
    pub(super) fn leave(&mut self, epoch: Option<Epoch>) {
        self.left.get_or_insert_with(|| (Instant::now(), count()));
        if let Some(shared) = shared() {
            shared.set_leaving(epoch);
        }
    }

    /// Whether the server must not stop yet.
    pub(super) fn delay_stop(&self) -> bool {
        self.left
            .is_some_and(|(since, _)| since.elapsed() < DRAIN_TIMEOUT)
            && count() > 0
    }

    /// This server is about to be promoted.
    pub(super) fn take_over() {
        if let Some(shared) = shared() {
            shared.is_taking_over.store(true, SeqCst);
        }
    }

    /// Whether the fence may open now. If not, [`Listeners::held_lease`] has `until` for the next attempt.
    pub(super) fn allow_opening(&mut self, epoch: Option<Epoch>, until: Millis) -> bool {
        let Some(shared) = shared() else { return true };
        let follows = |old: Epoch| {
            epoch.is_some_and(|new| (new.generation, new.number) == (old.generation, old.number + 1))
        };
        let expected = self
            .expected
            .filter(|(old, _)| follows(*old) && shared.is_taking_over.load(SeqCst));
        let missing = expected.map_or(0, |(_, expected)| expected.saturating_sub(count()));
        if missing > 0 {
            let since = self.held.map_or_else(Instant::now, |(since, _)| since);
            if since.elapsed() < RETURN_TIMEOUT {
                self.held = Some((since, until));
                return false;
            }
            log!(
                "pg_ha controller: accepting commits although {missing} of the routers' shared listeners have not returned"
            );
        }
        (self.held, self.expected, self.left) = (None, None, None);
        shared.is_taking_over.store(false, SeqCst);
        shared.set_leaving(None);
        true
    }

    /// The end of the lease with which the fence waits to open.
    pub(super) fn held_lease(&self) -> Option<Millis> {
        self.held.map(|(_, until)| until)
    }

    /// The rules have closed the fence.
    pub(super) fn withdraw_opening(&mut self) {
        self.held = None;
    }
}
