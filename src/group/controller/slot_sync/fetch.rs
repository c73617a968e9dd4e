//! The controller's part in fetching WAL for the copies of slots: it runs one [worker](fetch_worker) at a time.

use std::time::{Duration, Instant};

use pg_ha_failover::Upstream;
use pg_ha_failover::slots::wal::SegmentRun;

use super::super::View;
use crate::group::slot_sync::fetch_worker;
use crate::pg::bgworker::{self, WorkerGuard};
use crate::pg::wal;

/// The delay after a failure. It doubles up to [`MAX_DELAY`].
const FIRST_DELAY: Duration = Duration::from_secs(1);
const MAX_DELAY: Duration = Duration::from_secs(16);

#[derive(Default)]
pub(super) struct Fetcher {
    worker: Option<WorkerGuard>,
    /// The run of the last attempt, until its outcome is known.
    attempted: Option<SegmentRun>,
    /// When the last attempt failed, and the delay that follows.
    failure: Option<(Instant, Duration)>,
}

impl Fetcher {
    /// Whether the worker has just ended, so that `pg_wal` must be read again.
    pub(super) fn reap(&mut self) -> bool {
        self.worker.take_if(|worker| !worker.is_running()).is_some()
    }

    pub(super) fn has_failed(&self) -> bool {
        self.failure.is_some()
    }

    /// Fetches `wanted`, the next run that copies lack.
    pub(super) fn step(&mut self, view: &View, wanted: Option<SegmentRun>) {
        let Some(wanted) = wanted.filter(|_| has_source(view)) else {
            return self.stop();
        };
        if self.worker.is_some() {
            return;
        }
        if let Some(attempted) = self.attempted.take() {
            let delay = self
                .failure
                .map_or(FIRST_DELAY, |(_, delay)| MAX_DELAY.min(delay * 2));
            self.failure = (attempted == wanted).then(|| (Instant::now(), delay));
        }
        if self.failure.is_none_or(|(at, delay)| at.elapsed() >= delay) {
            self.worker = bgworker::start_wal_fetch_worker(&wanted.to_string());
            self.attempted = Some(wanted);
        }
    }

    pub(super) fn stop(&mut self) {
        let former = std::mem::take(self);
        if former.attempted.is_some() || former.has_failed() {
            drop(former);
            fetch_worker::clean_up();
        }
    }
}

/// Whether the upstream has this standby's history, and is not about to shut down: it would wait for the worker.
fn has_source(view: &View) -> bool {
    let Upstream::Node(node) = view.status.upstream else {
        return false;
    };
    let is_switching = view.state().is_none_or(|state| state.switchover.is_some());
    let status = view
        .peer_status
        .get(&node)
        .filter(|peer| peer.at.elapsed() < super::LOST);
    let stays = status.is_some_and(|peer| peer.member_status.state != "stopping");
    stays && !is_switching && wal::receiver_streams()
}
