//! A member of a stale generation: it stores that it is one, and lists its lost commits before it returns.

use std::io;
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use pg_ha_failover::member::{LostCommits, Stale};
use pg_ha_failover::returning::own_history;
use serde_json::json;

use super::log_throttle::log_once;
use super::{LocalMember, View};
use crate::group::lost_commits::{self, Summary};
use crate::group::membership;
use crate::node::events::{self, Severity};
use crate::pg::thread;

/// Between two attempts to list the lost commits.
const RETRY_DELAY: Duration = Duration::from_secs(5);

/// The listing of this member's lost commits.
#[derive(Default)]
pub(super) struct Listing {
    listed: Option<Summary>,
    running: Option<JoinHandle<io::Result<Summary>>>,
    failed_at: Option<Instant>,
}

impl Listing {
    /// Starts or finishes a listing that is due. Returns the list, unless the WAL or the fork has changed since.
    pub(super) fn step(&mut self, view: &View) -> Option<LostCommits> {
        if let Some(thread) = self.running.take_if(|thread| thread.is_finished()) {
            let outcome = thread
                .join()
                .unwrap_or_else(|_| Err(io::Error::other("the thread failed")));
            self.finish(outcome);
        }
        let Some(local) = view.local.as_ref().filter(|local| local.core.stale().is_some()) else {
            self.listed = None;
            return None;
        };
        lost_commits::locks::request_release();
        let wal = local.core.divergence()?;
        let is_current = |summary: &Summary| summary.wal == wal;
        let is_due = self.running.is_none()
            && !self.listed.as_ref().is_some_and(is_current)
            && self.failed_at.is_none_or(|at| at.elapsed() >= RETRY_DELAY);
        if is_due {
            // The WAL may be gone by now.
            self.listed = lost_commits::summary().filter(is_current);
            if self.listed.is_none() {
                match thread::spawn(lost_commits::lister(wal, &own_history(local.core.view()))) {
                    Ok(thread) => self.running = Some(thread),
                    Err(error) => self.finish(Err(error)),
                }
            }
        }
        let summary = self.listed.filter(is_current)?;
        let count = summary.may_have_commits().then(|| summary.describe());
        Some(LostCommits { wal, count })
    }

    fn finish(&mut self, outcome: io::Result<Summary>) {
        let summary = match outcome {
            Ok(summary) => *self.listed.insert(summary),
            Err(error) => {
                self.failed_at = Some(Instant::now());
                return log_once(format!("could not list the lost commits: {error}"));
            }
        };
        if summary.may_have_commits() {
            let message = format!(
                "this server has {} after {} that the new primary lacks; see ha.lost_commits",
                summary.describe(),
                summary.wal.fork
            );
            pgrx::log!("pg_ha controller: {message}");
            let details = json!({"commits": summary.commits, "complete": summary.is_complete});
            events::record("lost_commits", Severity::Warning, &message, details);
        }
    }
}

impl LocalMember {
    /// Stores that this member is of a stale generation.
    pub(super) fn store_stale(&mut self, stale: Stale) {
        let is_new = self.membership.left_behind.replace(stale.why.clone()).is_none();
        self.membership.superseded_by = stale.superseded_by;
        let removed = if is_new { lost_commits::remove() } else { Ok(()) };
        if let Err(error) = removed.and(membership::save(&self.membership)) {
            log_once(error.to_string());
        }
        if is_new {
            events::record("left_behind", Severity::Warning, &stale.why, json!({}));
        }
    }
}
