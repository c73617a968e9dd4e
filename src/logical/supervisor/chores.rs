//! The supervisor's periodic work that needs no state but the time of its last run.

use std::time::{Duration, Instant};

use pgrx::pg_sys::Oid;

use super::{POLL_INTERVAL, announce_sequences, leftover_slots};
use crate::group::{access, superusers};
use crate::logical::catalog::{pending_cleanup, row_versions};
use crate::node::release;
use crate::pg::error::{LastLogged, SqlResult};
use crate::pg::{access_changes, bgworker};
use crate::shmem::{self, databases, fence, tombstone_hints, watermarks};

/// Time between two attempts at the pending cleanup on other nodes, and at leftover slots here.
const CLEANUP_INTERVAL: Duration = Duration::from_secs(15);

/// Shortest time between two looks at the superusers, unless a role has changed.
const SUPERUSERS_INTERVAL: Duration = Duration::from_secs(1);

/// Shortest time between two starts of the unpark worker.
const UNPARK_START_INTERVAL: Duration = Duration::from_millis(100);

/// Time between two purges of `ha.row_versions`.
const PURGE_INTERVAL: Duration = Duration::from_secs(60);
/// Time between two purges while more than one batch is left.
const PURGE_BATCH_INTERVAL: Duration = Duration::from_millis(100);

/// Makes the members' marked lines the group's access rules. Returns whether nothing is left to do.
fn adopt_access_rules() -> SqlResult<bool> {
    if databases::is_further() {
        return Ok(true);
    }
    // A group that was set up by hand never has such lines.
    if access::own_lines().is_empty() {
        return Ok(false);
    }
    access::adopt()
}

pub(super) struct Chores {
    /// None once the group has access rules.
    adoption_next: Option<Instant>,
    /// None once the group knows that its catalog is updated.
    publication_next: Option<Instant>,
    /// When the superusers were last published, and the count of changes to roles at that time.
    last_superusers: Option<(Instant, u64)>,
    last_cleanup: Option<Instant>,
    last_unpark_start: Option<Instant>,
    last_announcement: Option<Instant>,
    purge_next: Instant,
}

impl Chores {
    pub(super) fn new() -> Self {
        Self {
            adoption_next: Some(Instant::now()),
            publication_next: (!databases::is_further()).then(Instant::now),
            last_superusers: None,
            last_cleanup: None,
            last_unpark_start: None,
            last_announcement: None,
            purge_next: Instant::now() + PURGE_INTERVAL,
        }
    }

    /// Tells the other members of the superusers' logins, if that is due.
    fn publish_superusers(&mut self, last_logged: &mut LastLogged) {
        // A primary that has been replaced may have roles that its successor has changed.
        if shmem::area().is_some_and(|area| fence::closed(&area.fence).is_some()) {
            return;
        }
        let changes = access_changes::count();
        if self
            .last_superusers
            .is_some_and(|(at, seen)| seen == changes && at.elapsed() < SUPERUSERS_INTERVAL)
        {
            return;
        }
        self.last_superusers = Some((Instant::now(), changes));
        if let Err(error) = superusers::publish() {
            last_logged.log(
                "pg_ha could not tell the other members of the superusers' logins",
                error,
            );
        }
    }

    /// Does what is due, and returns the time until the next purge. `published`: the sequences in replication sets.
    pub(super) fn maintain(
        &mut self,
        has_read_catalogs: bool,
        published: &[Oid],
        last_logged: &mut LastLogged,
    ) -> Duration {
        if self
            .last_cleanup
            .is_none_or(|at: Instant| at.elapsed() >= CLEANUP_INTERVAL)
        {
            self.last_cleanup = Some(Instant::now());
            if !pending_cleanup::is_empty() {
                bgworker::start_cleanup_worker();
            }
            if has_read_catalogs
                && leftover_slots::are_possible()
                && let Err(error) = bgworker::read(leftover_slots::drop_all)
            {
                last_logged.log("pg_ha could not drop the slots of a parted node", error);
            }
        }
        if has_read_catalogs
            && tombstone_hints::any_parked()
            && !tombstone_hints::has_unpark_worker()
            && self
                .last_unpark_start
                .is_none_or(|at: Instant| at.elapsed() >= UNPARK_START_INTERVAL)
        {
            self.last_unpark_start = Some(Instant::now());
            bgworker::start_unpark_worker();
        }
        if !published.is_empty()
            && self
                .last_announcement
                .is_none_or(|at: Instant| at.elapsed() >= POLL_INTERVAL)
        {
            self.last_announcement = Some(Instant::now());
            announce_sequences(published, last_logged);
        }
        if has_read_catalogs && self.adoption_next.is_some_and(|at| at <= Instant::now()) {
            self.adoption_next = Some(Instant::now() + POLL_INTERVAL);
            match adopt_access_rules() {
                Ok(true) => self.adoption_next = None,
                Ok(false) => {}
                Err(error) => last_logged.log("pg_ha could not adopt the access rules of pg_hba.conf", error),
            }
        }
        if has_read_catalogs && self.publication_next.is_some_and(|at| at <= Instant::now()) {
            self.publication_next = Some(Instant::now() + POLL_INTERVAL);
            match release::publish_to_group() {
                Ok(true) => self.publication_next = None,
                Ok(false) => {}
                Err(error) => last_logged.log("pg_ha could not tell the group of its updated catalog", error),
            }
        }
        if has_read_catalogs && !databases::is_further() {
            self.publish_superusers(last_logged);
        }
        if self.purge_next <= Instant::now() {
            let purged = bgworker::read(|| {
                row_versions::purge(watermarks::applied_watermark(), watermarks::cluster_watermark())
            })
            .unwrap_or_else(|error| {
                error.log_as("pg_ha could not prune ha.row_versions");
                0
            });
            // As long as there is more, between other work.
            let pause = if purged < row_versions::PURGE_BATCH {
                PURGE_INTERVAL
            } else {
                PURGE_BATCH_INTERVAL
            };
            self.purge_next = Instant::now() + pause;
        }
        self.purge_next.saturating_duration_since(Instant::now())
    }
}
