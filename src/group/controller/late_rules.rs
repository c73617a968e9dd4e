//! Access rules that reach a member late, because it was down or cut off. Its former rules may have admitted clients after
//! their withdrawal, so the sessions that the new rules reject are ended.

use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant};

use pg_ha_failover::ServerRole;

use super::View;
use crate::pg::standby_worker::StandbyWorker;
use crate::pg::{self, server};
use crate::shmem;

/// The time in which the postmaster and the router's agent load new rules as a rule, and at worst.
const USUAL_RELOAD_TIME: Duration = Duration::from_millis(100);
const RELOAD_TIME: Duration = Duration::from_secs(2);

#[derive(Default)]
pub(super) struct LateRules {
    /// When this member was last known to have the primary's rules.
    current_at: Option<Instant>,
    /// When the sessions are to be examined, the earliest last.
    due: Vec<Instant>,
    /// Sessions that began after this TimestampTz have passed the new rules.
    loaded_at: i64,
}

impl LateRules {
    /// `checksum` is that of the rules in this member's file.
    pub(super) fn step(&mut self, view: &View, checksum: Option<u32>) {
        if has_primarys_rules(view, checksum) {
            self.current_at = Some(Instant::now());
        }
        if self.due.last().is_some_and(|due| *due <= Instant::now())
            && StandbyWorker::start("pg_ha access", "pg_ha_access_main", self.loaded_at as usize).is_some()
        {
            self.due.pop();
            if let Some(area) = shmem::area() {
                area.late_rules.fetch_add(1, Relaxed);
            }
        }
    }

    /// Called when new rules have been written, before the reload.
    pub(super) fn note_change(&mut self, view: &View) {
        if self.current_at.is_some_and(|at| at.elapsed() < view.lease()) {
            return;
        }
        self.loaded_at = pg::now() + RELOAD_TIME.as_micros() as i64;
        // A client that has connected under the former rules may take its time to log in.
        let seconds = server::setting("authentication_timeout").and_then(|value| value.parse().ok());
        let login_time = Duration::from_secs(seconds.unwrap_or(60));
        let delays = [RELOAD_TIME + login_time, RELOAD_TIME, USUAL_RELOAD_TIME];
        self.due = delays.map(|delay| Instant::now() + delay).to_vec();
    }
}

fn has_primarys_rules(view: &View, checksum: Option<u32>) -> bool {
    let Some(local) = &view.local else { return false };
    match local.state().and_then(|state| state.primary()) {
        Some(primary) if primary == local.me.node => {
            let may_commit = !local.has_others() || local.core.view().fence_state().is_ok();
            view.status.role == ServerRole::Primary && may_commit
        }
        Some(primary) => {
            let theirs = view
                .peer_status
                .get(&primary)
                .and_then(|peer| peer.member_status.access);
            view.is_responsive(primary) && theirs == checksum
        }
        None => false,
    }
}
