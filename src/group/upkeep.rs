//! Upkeep: the controller starts the short-lived workers that look after this server's data and needs, and lets a
//! damaged primary give way.

use std::path::PathBuf;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant};

use pg_ha_failover::scrub::Pace;
use pg_ha_failover::{MemberView, ServerRole, damage};
use pg_ha_model::Epoch;
use pg_ha_model::group::{Command, GroupState};
use serde_json::json;

use super::scrub;
use crate::node::events::{self, Severity};
use crate::node::state_dir;
use crate::pg::standby_worker::StandbyWorker;
use crate::pg::{pages, server};
use crate::{guc, shmem};

/// Between two starts of a worker. Any session can name a suspect page.
const START_INTERVAL: Duration = Duration::from_millis(100);
/// Between two looks at the damaged pages, and two proposals of the switchover.
const RETRY_INTERVAL: Duration = Duration::from_secs(3);
/// A new primary's clients come first.
const ANALYZE_DELAY: Duration = Duration::from_secs(5);
/// Before a standby's first check of what it would need as the primary, and between two.
const NEEDS_INTERVALS: (Duration, Duration) = (Duration::from_secs(60), Duration::from_secs(300));
/// The shared catalogs, `template1` and `template0`.
const NOT_ANALYZED: [u32; 3] = [0, 1, 4];

#[derive(Default)]
pub(super) struct Upkeep {
    worker: Option<StandbyWorker>,
    started_at: Option<Instant>,
    proposed_at: Option<Instant>,
    needs_worker: Option<StandbyWorker>,
    needs_due_at: Option<Instant>,
    warming: Warming,
    /// Whether [`gave_way_path`] exists, once that is known.
    has_given_way: Option<bool>,
    promotion: Option<Promotion>,
}

/// The rounds of the [warming worker](super::warming).
#[derive(Default)]
struct Warming {
    worker: Option<StandbyWorker>,
    /// When the last round began, or else when this member became a candidate.
    began: Option<Instant>,
    /// The epoch whose switchover has had a round.
    prepared: Option<Epoch>,
}

impl Warming {
    fn step(&mut self, view: &MemberView, state: &GroupState) {
        let is_candidate = view.server_role() == ServerRole::Standby
            && state
                .members
                .get(&view.node())
                .is_some_and(|own| state.is_electable(own));
        let Some((interval, primary)) = guc::warm_interval()
            .filter(|_| is_candidate)
            .zip(state.confirmed())
        else {
            return;
        };
        let is_prepared_for = self.prepared != Some(state.epoch)
            && (state.switchover.as_ref()).is_some_and(|plan| {
                plan.fenced.is_none() && plan.target.is_none_or(|node| node == view.node())
            });
        if !is_prepared_for && self.began.get_or_insert_with(Instant::now).elapsed() < interval {
            return;
        }
        self.began = Some(Instant::now());
        self.prepared = is_prepared_for.then_some(state.epoch).or(self.prepared);
        self.worker.take_if(|worker| !worker.is_alive());
        if self.worker.is_none() {
            self.worker = StandbyWorker::start("pg_ha warming", "pg_ha_warming_main", primary.get().into());
        }
    }
}

/// This server as the primary of an epoch.
struct Promotion {
    epoch: Epoch,
    seen_at: Instant,
    /// The databases whose tables are not due for ANALYZE yet, once they are listed.
    databases: Option<Vec<u32>>,
}

/// This file exists while the present damage has had its switchover.
fn gave_way_path() -> PathBuf {
    state_dir::directory().join("gave_way")
}

fn is_older(at: Option<Instant>, time: Duration) -> bool {
    at.is_none_or(|at| at.elapsed() >= time)
}

impl Upkeep {
    /// Returns a command to propose.
    pub(super) fn step(&mut self, view: &MemberView) -> Option<Command> {
        let state = view.state()?;
        let role = view.server_role();
        if !matches!(role, ServerRole::Primary | ServerRole::Standby) {
            return None;
        }
        self.worker.take_if(|worker| !worker.is_alive());
        if self.worker.is_none() && is_older(self.started_at, START_INTERVAL) {
            let now = Instant::now();
            if role == ServerRole::Standby && now >= *self.needs_due_at.get_or_insert(now + NEEDS_INTERVALS.0)
            {
                // It may wait for a hung share, so the scrub does not wait for it.
                self.needs_worker.take_if(|worker| !worker.is_alive());
                if self.needs_worker.is_none() {
                    self.needs_worker = StandbyWorker::start("pg_ha needs", "pg_ha_needs_main", 0);
                }
                self.needs_due_at = Some(now + NEEDS_INTERVALS.1);
            } else if self.is_scrub_due() {
                self.worker = StandbyWorker::start("pg_ha scrub", "pg_ha_scrub_main", 0);
                self.started_at = Some(Instant::now());
            } else if role == ServerRole::Primary {
                self.analyze(state);
            }
        }
        self.warming.step(view, state);
        self.give_way(view, state)
    }

    fn is_scrub_due(&self) -> bool {
        let Some(shared) = shmem::area().map(|area| &area.scrub) else {
            return false;
        };
        let is_slice_due = |interval| {
            let total_bytes = shared.total_bytes.load(Relaxed);
            scrub::since(shared.sliced_at.load(Relaxed))
                >= Pace {
                    total_bytes,
                    interval,
                }
                .pause()
        };
        shared.has_suspect()
            || scrub::comparison::is_due()
            || shmem::scrub::damaged_pages() > 0 && is_older(self.started_at, RETRY_INTERVAL)
            || guc::scrub_interval().is_some_and(is_slice_due) && pages::have_checksums()
    }

    fn analyze(&mut self, state: &GroupState) {
        let Some(own) = state
            .history
            .last()
            .filter(|row| row.epoch == state.epoch && row.timeline.0 > 1)
        else {
            return;
        };
        self.promotion.take_if(|known| known.epoch != state.epoch);
        let promotion = self.promotion.get_or_insert_with(|| Promotion {
            epoch: state.epoch,
            seen_at: Instant::now(),
            databases: None,
        });
        if promotion.seen_at.elapsed() < ANALYZE_DELAY {
            return;
        }
        let databases = promotion.databases.get_or_insert_with(|| {
            let is_on = server::setting("autovacuum").is_some_and(|value| value == "on");
            let mut all: Vec<u32> = scrub::directories().into_iter().map(|(_, oid)| oid).collect();
            all.retain(|oid| is_on && !NOT_ANALYZED.contains(oid));
            all.sort_unstable();
            all.dedup();
            all
        });
        if let Some(database) = databases.last() {
            let (function, extra) = ("pg_ha_analyze_main", own.started_at.0.to_string());
            self.worker = StandbyWorker::start_with("pg_ha analyze", function, *database as usize, &extra);
            self.started_at = Some(Instant::now());
            databases.truncate(databases.len() - usize::from(self.worker.is_some()));
        }
    }

    /// An owner who makes this member the primary again has the last word.
    fn give_way(&mut self, view: &MemberView, state: &GroupState) -> Option<Command> {
        let has_given_way = self.has_given_way.get_or_insert_with(|| gave_way_path().exists());
        if shmem::scrub::damaged_pages() == 0 {
            *has_given_way = *has_given_way && state_dir::remove(&gave_way_path()).is_err();
            self.proposed_at = None;
            return None;
        }
        if !*has_given_way && self.proposed_at.is_some() && state.switchover.is_some() {
            *has_given_way = true;
            let _tried_again_after_a_restart = state_dir::write(&gave_way_path(), b"");
            let message = "switching over because this primary has damaged pages";
            events::record("switchover", Severity::Warning, message, json!({}));
        }
        if *has_given_way || !is_older(self.proposed_at, RETRY_INTERVAL) {
            return None;
        }
        damage::switchover(view).inspect(|_| self.proposed_at = Some(Instant::now()))
    }
}
