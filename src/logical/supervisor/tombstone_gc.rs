//! Tombstone garbage collection: computes the watermarks, sends them to subscribers, and prunes the tombstones that no
//! change can need any more.

use std::collections::BTreeMap;
use std::sync::atomic::Ordering::{AcqRel, Acquire, Release};
use std::time::{Duration, Instant};

use pg_ha_model::{NodeId, PgTimestamp};
use pgrx::prelude::*;

use crate::guc;
use crate::logical::catalog::messages::{self, WatermarkMessage};
use crate::logical::catalog::tombstones::{self, Purged};
use crate::logical::catalog::worker_config::{KnownNode, PlannedSubscription};
use crate::logical::catalog::{exceptions, seen_origins};
use crate::logical::clock::{self, advance, file};
use crate::logical::conflict::recent_tombstones;
use crate::node::events::{self, Severity};
use crate::pg::error::{LastLogged, Report};
use crate::pg::{self, bgworker, server, wal, xact};
use crate::shmem::tombstone_hints::{self, TombstoneScope};
use crate::shmem::{self, watermarks};

/// An idle node sends its watermark message at least this often.
const IDLE_SEND_INTERVAL: Duration = Duration::from_secs(60);
/// Time between two checks for tombstones to prune,
const POLL_INTERVAL: Duration = Duration::from_secs(5);
/// and while more than one batch is left.
const BATCH_INTERVAL: Duration = Duration::from_millis(100);

/// How many entries are examined as long as none is pruned,
const PROBE_BATCH: usize = 200;
/// and once one was.
const BATCH: usize = 20_000;

/// The supervisor's state for watermarks and pruning.
pub(super) struct TombstoneGc {
    sent: Option<Instant>,
    /// The value of [`last_activity`] at the last watermark message.
    activity: u64,
    /// The applied watermark that was last sent.
    sent_watermark: i64,
    purge_next: Instant,
    batch: usize,
    /// The tombstone hints include the metadata from before the server started.
    counted: bool,
    /// When this process began, as a TimestampTz.
    since: i64,
    /// The times of force-pruned tombstones have been loaded.
    force_pruned_loaded: bool,
    /// Up to here all commits of this node are in the WAL, as was found last.
    last_floor: i64,
    /// A time, and the hint counters that cover all metadata up to it.
    counts: Option<(i64, tombstone_hints::Counts)>,
    /// A time, and a transaction id before which all tombstones were committed by then.
    finished: Option<(i64, u64)>,
    /// The groups that are known here.
    origins: Vec<i32>,
    /// One of these groups sends no watermark to this node: it only subscribes, or is joining.
    any_without_watermark: bool,
    last_logged: LastLogged,
}

impl TombstoneGc {
    pub(super) fn new() -> TombstoneGc {
        TombstoneGc {
            sent: None,
            activity: 0,
            sent_watermark: 0,
            purge_next: Instant::now(),
            batch: PROBE_BATCH,
            counted: false,
            since: pg::now(),
            force_pruned_loaded: false,
            last_floor: 0,
            counts: None,
            finished: None,
            origins: Vec::new(),
            any_without_watermark: true,
            last_logged: LastLogged::default(),
        }
    }

    /// Decides, after a catalog change, which deletes need tombstones. With only one other node, its deletes need none,
    /// because its changes arrive in order.
    pub(super) fn plan(&mut self, nodes: &[KnownNode], subscriptions: &[PlannedSubscription]) {
        self.origins = nodes
            .iter()
            .filter(|node| node.is_origin())
            .map(|node| node.node_id)
            .collect();
        tombstone_hints::set_scope(if subscriptions.is_empty() {
            TombstoneScope::Nothing
        } else if self.origins.len() <= 2 {
            TombstoneScope::Local
        } else {
            TombstoneScope::All
        });
    }

    /// Updates and sends the watermarks and prunes, as far as due; returns the time until the next check.
    pub(super) fn maintain(&mut self, here: NodeId, subscriptions: &[PlannedSubscription]) -> Duration {
        let is_wanted =
            shmem::database().is_some_and(|database| database.is_watermark_wanted.swap(false, AcqRel));
        let due_in = if is_wanted {
            Duration::ZERO
        } else {
            self.next_send_in()
        };
        let next = match due_in {
            Duration::ZERO => {
                // If slow commits keep a new floor from being found, the last one is still true.
                let floor = advance::finished_by(server::finished_commits());
                self.last_floor = self.last_floor.max(floor);
                let mut message = self.update_watermarks(here, subscriptions, self.last_floor);
                describe_gap(&mut message);
                self.send_watermark(&message);
                if is_wanted {
                    // Walsenders read only what is flushed.
                    server::flush_wal(wal::end_of_records());
                }
                guc::watermark_interval()
            }
            later => {
                self.update_watermarks(here, subscriptions, pg::now());
                later
            }
        };
        // The table may be locked, or no standby may be there to confirm: the supervisor must not wait.
        let done = bgworker::with_setting(c"lock_timeout", c"100ms", || {
            bgworker::with_setting(c"synchronous_commit", c"off", || self.purge(here))
        });
        match done {
            Ok(()) => self.last_logged.clear(),
            Err(error) => self
                .last_logged
                .log("pg_ha could not prune ha.dead_row_entries", error),
        }
        next.min(self.purge_next.saturating_duration_since(Instant::now()))
    }

    /// Computes and publishes the watermarks. `floor`: all commits of this node up to then are in the WAL.
    fn update_watermarks(
        &mut self,
        here: NodeId,
        subscriptions: &[PlannedSubscription],
        floor: i64,
    ) -> WatermarkMessage {
        let mut applied = BTreeMap::new();
        let (mut applied_watermark, mut cluster_watermark) = (PgTimestamp(floor), PgTimestamp(floor));
        for subscription in subscriptions {
            let Ok(provider) = NodeId::new(subscription.provider_node.cast_unsigned()) else {
                continue;
            };
            let mut of = vec![provider];
            if !subscription.forward_origins.is_empty() {
                // The origins whose progress the provider reported together with its own.
                let others = (1..=NodeId::MAX.get()).filter_map(|id| NodeId::new(u32::from(id)).ok());
                of.extend(others.filter(|node| {
                    *node != here && *node != provider && watermarks::reached(*node) != PgTimestamp::BEGIN
                }));
            }
            for node in of {
                let reached = watermarks::reached(node);
                // A provider's report about other origins is already as exact as it can be.
                applied_watermark = applied_watermark.min(if node == provider {
                    watermarks::applied_watermark_of(node)
                } else {
                    reached
                });
                let known = (reached != PgTimestamp::BEGIN).then_some(reached.0);
                applied.insert(node.get(), known);
            }
            cluster_watermark = cluster_watermark.min(watermarks::reported_watermark(provider));
        }
        // Until other nodes know that this node has a delete, its changes must keep mentioning that delete.
        cluster_watermark = cluster_watermark
            .min(applied_watermark)
            .min(PgTimestamp(self.sent_watermark));
        // A quarantined change is still to be applied, and its writer knew only what it had reported by then. Checked
        // last, because an applier publishes its hold before it reads on.
        if watermarks::any_held().is_some() {
            cluster_watermark = cluster_watermark.min(watermarks::cluster_watermark());
        }
        watermarks::publish(applied_watermark, cluster_watermark);
        let heard = || applied.keys().copied().chain([here.get()]).map(i32::from);
        self.any_without_watermark = self
            .origins
            .iter()
            .any(|origin| !heard().any(|node| node == *origin));
        WatermarkMessage {
            at: pg::now(),
            floor,
            settled: applied_watermark.0.max(0),
            applied,
            gap_end: Some(0),
            received: BTreeMap::new(),
        }
    }

    /// The time until the next watermark message: it is due after the interval if WAL was written, or after the idle
    /// time.
    fn next_send_in(&self) -> Duration {
        let interval = guc::watermark_interval();
        let Some(since) = self.sent.map(|sent| sent.elapsed()) else {
            return Duration::ZERO;
        };
        if since >= IDLE_SEND_INTERVAL || since >= interval && last_activity() != self.activity {
            return Duration::ZERO;
        }
        interval.checked_sub(since).unwrap_or(interval)
    }

    fn send_watermark(&mut self, message: &WatermarkMessage) {
        self.sent = Some(Instant::now());
        // No later commit may fall below the announced floor, whatever the clock does, even after a restart.
        clock::raise(message.floor);
        if let Err(error) = file::save(clock::built_floor()) {
            self.last_logged
                .log("pg_ha could not save the clock floor", error.into());
            return;
        }
        // Before the commit, which is no activity.
        self.activity = last_activity();
        if commit_floor().is_err() {
            // The server is fenced, and its successor would not know of the promise.
            return;
        }
        let sent = bgworker::read(|| {
            // Once more, for subscribers that have started since.
            if let Some(held) = watermarks::any_held() {
                messages::emit_gap(held.0);
            }
            messages::emit_watermark(message)
        });
        match sent {
            Ok(()) => self.sent_watermark = self.sent_watermark.max(message.settled),
            Err(error) => error.log_as("pg_ha could not send the applied watermark to subscribers"),
        }
        if let Some(area) = shmem::area() {
            area.wal_after_watermark.store(pg::current_wal(), Release);
        }
    }

    /// Loads, once, the times of force-pruned tombstones and the providers' last reported watermarks.
    pub(super) fn load_force_pruned(&mut self) -> Result<(), Report> {
        if !self.force_pruned_loaded {
            tombstones::publish_force_pruned(&bgworker::read(tombstones::load_force_pruned)?);
            for (provider, applied_watermark) in bgworker::read(seen_origins::reported_watermarks)? {
                watermarks::set_reported_watermark(provider, applied_watermark);
            }
            self.force_pruned_loaded = true;
        }
        Ok(())
    }

    /// Clears the hints of tables whose metadata no longer matters, so that changes can skip the lookup.
    fn update_hints(&mut self) -> Result<(), Report> {
        if !self.counted {
            // Deletes of transactions that were prepared before can be neither seen nor counted.
            let since = self.since;
            if bgworker::read(|| tombstones::any_prepared(since))? {
                return Ok(());
            }
            bgworker::read(tombstones::init_hints)?;
            self.counted = true;
        }
        let mut known = watermarks::cluster_watermark().0;
        if self.any_without_watermark {
            // That group may lack deletes that all others have, so changes must keep mentioning them.
            known = known.min(pg::now().saturating_sub(micros(guc::conflict_horizon())));
        }
        self.skip_old_batches(known)?;
        match &self.counts {
            Some((at, _)) if known < *at => return Ok(()),
            // The origins that the new subscription delivers are not known yet.
            _ if tombstone_hints::subscription_is_beginning() => return Ok(()),
            Some((_, counts)) => tombstone_hints::clear(counts),
            None => {}
        }
        if tombstone_hints::counts().is_none() {
            self.counts = None;
            return Ok(());
        }
        let counts = bgworker::read(tombstones::counts)?;
        // Everything counted so far has been committed by this time, here or at its origin.
        let newest = newest_commit_time();
        self.counts = counts.map(|counts| (newest, counts));
        Ok(())
    }

    /// Lets lookups skip the batches that all nodes have known since `known`. A table whose rows are deleted all the
    /// time never has its hint cleared.
    fn skip_old_batches(&mut self, known: i64) -> Result<(), Report> {
        match self.finished {
            Some((at, _)) if known < at || tombstone_hints::subscription_is_beginning() => return Ok(()),
            Some((_, transaction)) => tombstone_hints::set_oldest_batch_writer(transaction),
            None => {}
        }
        self.finished = None;
        if tombstone_hints::any_tombstone() {
            let transaction = bgworker::read(tombstones::oldest_running_transaction)?;
            self.finished = Some((newest_commit_time(), transaction));
        }
        Ok(())
    }

    fn purge(&mut self, here: NodeId) -> Result<(), Report> {
        if tombstone_hints::records_local() && tombstone_hints::hash().is_none() {
            bgworker::read(|| {
                recent_tombstones::try_rebuild();
                Ok::<(), crate::pg::spi::Error>(())
            })?;
        }
        if Instant::now() < self.purge_next {
            return Ok(());
        }
        self.purge_next = Instant::now() + POLL_INTERVAL.min(guc::watermark_interval());
        self.update_hints()?;
        let (cluster_watermark, batch) = (watermarks::cluster_watermark().0, self.batch);
        // A node that is not known here yet may copy from here, and its streams from other nodes may begin earlier.
        let keep_after = pg::now().saturating_sub(micros(guc::conflict_horizon()));
        let purged = bgworker::read(|| {
            let max_rows = guc::max_tombstones();
            let purged = tombstones::purge(here, (cluster_watermark, keep_after), max_rows, batch)?;
            tombstones::save_force_pruned(&purged.force_pruned)?;
            // Publish before the commit, so before any process can miss the tombstones.
            tombstones::publish_force_pruned(&purged.force_pruned);
            Ok::<Purged, crate::pg::spi::Error>(purged)
        })?;
        if let Some(up_to) = purged.force_pruned.iter().map(|pruned| pruned.up_to).max() {
            Self::report_force_pruned(up_to);
        }
        self.batch = if purged.count == 0 { PROBE_BATCH } else { BATCH };
        if purged.count > 0 {
            self.purge_next = Instant::now() + BATCH_INTERVAL;
        }
        Ok(())
    }

    fn report_force_pruned(at: i64) {
        let what = format!(
            "pruned tombstones up to {} early because of ha.max_dead_rows; older changes that would create a row in \
             their tables will be quarantined",
            pg::time_text(at)
        );
        log!("pg_ha {what}");
        events::record(
            "deletes_forgotten",
            Severity::Warning,
            &what,
            serde_json::json!({ "up_to": pg::time_text(at) }),
        );
    }
}

/// Makes a commit that is no earlier than the floor to be announced. Standbys lack the floor's file, and the next primary
/// finds the floor in the newest commits.
fn commit_floor() -> Result<(), Report> {
    if !clock::is_alone() {
        bgworker::with_setting(c"synchronous_commit", c"off", || {
            bgworker::in_transaction(xact::id)
        })?;
    }
    Ok(())
}

/// Adds what subscribers need to tell which of their rows this node's quarantine can concern.
fn describe_gap(message: &mut WatermarkMessage) {
    if watermarks::any_held().is_none() {
        return;
    }
    // First, so that the query sees every quarantined transaction that these times cover.
    message.received = watermarks::all_reached()
        .map(|(origin, _)| (origin.get(), watermarks::received_watermark_of(origin).0))
        .collect();
    let newest = bgworker::with_setting(c"lock_timeout", c"100ms", || {
        bgworker::read(exceptions::newest_pending)
    });
    message.gap_end = newest.ok().flatten();
}

/// A value that changes when WAL is written, except for watermark messages: the databases must not keep each other busy.
fn last_activity() -> u64 {
    let Some(area) = shmem::area() else { return 0 };
    let end = pg::current_wal();
    if end != area.wal_after_watermark.load(Acquire) {
        area.wal_after_activity.store(end, Release);
    }
    area.wal_after_activity.load(Acquire)
}

/// No commit so far, local or applied, has a later timestamp.
fn newest_commit_time() -> i64 {
    watermarks::newest_reached().0.max(clock::floor()).max(pg::now())
}

fn micros(duration: Duration) -> i64 {
    i64::try_from(duration.as_micros()).unwrap_or(i64::MAX)
}
