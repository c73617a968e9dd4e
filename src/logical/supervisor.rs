//! The supervisor: one per server, started by the postmaster once recovery is over, started again a second after it
//! ends.
//!
//! It waits until this server has an identity, connects to the identity's database, and publishes the local node and
//! the known nodes. It keeps a receiver (which starts its own applier) running for every enabled subscription, with a
//! growing delay while one keeps failing. `ha.*` functions that change the catalogs wake it at their commit.
//!
//! It blocks only on its latch and on catalog locks. When the identity is removed it exits, since a worker cannot leave
//! a database otherwise, and its successor waits for a new one. If it crashes, the server restarts everything; it holds
//! no state that must survive.

mod announce_members;
pub(crate) mod cleanup_worker;
mod compare_launcher;
mod freeze_deadlocks;
mod join_launcher;
mod member_dsns;
mod prune_history;
mod quarantine;
pub(crate) mod remote_cleanup;
mod slot_retention;
mod tablesync;
mod tombstone_gc;
mod wal_flush;

use std::collections::HashMap;
use std::collections::hash_map::Entry;
use std::sync::atomic::Ordering::{Acquire, Release};
use std::time::{Duration, Instant};

use pg_ha_model::{Backoff, Millis, NodeId};
use pgrx::pg_sys;
use pgrx::prelude::*;

use super::catalog::subscription_tables::{self, PendingTable};
use super::catalog::worker_config::{self, KnownNode, PlannedSubscription};
use super::catalog::{exceptions, join_state, pending_cleanup, row_versions, sequences};
use super::clock;
use crate::guc;
use crate::node::events::{self, Severity};
use crate::node::identity::{self, Identity};
use crate::pg::error::{LastLogged, Report};
use crate::pg::{bgworker, latch, spi};
use crate::shmem::{self, Status, layout, subscription, tombstone_hints, watermarks};

/// Longest time between two iterations.
const POLL_INTERVAL: Duration = Duration::from_secs(5);

/// Time between two attempts at the pending cleanup on other nodes.
const CLEANUP_INTERVAL: Duration = Duration::from_secs(15);

/// Shortest time between two starts of the unpark worker.
const UNPARK_START_INTERVAL: Duration = Duration::from_millis(100);

/// Time between two purges of `ha.row_versions`.
const PURGE_INTERVAL: Duration = Duration::from_secs(60);
/// The same while more than one batch is left.
const PURGE_BATCH_INTERVAL: Duration = Duration::from_millis(100);

/// A worker that ran for so long was not failing: its next failure starts with the shortest delay again.
const HEALTHY_RUNTIME: Duration = Duration::from_secs(30);

/// The supervisor's state for one subscription.
struct Supervised {
    shmem_index: usize,
    backoff: Backoff,
    started: Option<Instant>,
    next_start: Instant,
    /// The configuration that the workers were started with; a change restarts them.
    fingerprint: String,
    /// The skip LSN that the workers know of.
    skip_lsn: Option<u64>,
}

impl Supervised {
    /// Claims a shared memory entry for a new subscription. None when all are taken; `ha.sub_create` rejects more
    /// subscriptions than there are entries.
    fn claim(subscription: &PlannedSubscription) -> Option<Supervised> {
        let shmem_index = subscription::claim(
            subscription.id,
            subscription.provider_node as u32,
            &subscription.name,
            &subscription.slot_name,
            &subscription.provider_name,
        )?;
        Some(Supervised {
            shmem_index,
            backoff: backoff(),
            started: None,
            next_start: Instant::now(),
            fingerprint: fingerprint(subscription),
            skip_lsn: subscription.skip_lsn,
        })
    }
}

pub(crate) fn run() {
    let Some(area) = shmem::area() else {
        bgworker::exit(0)
    };
    area.supervisor_pid.store(bgworker::process_id(), Release);
    bgworker::at_exit(clear_pid, 0);
    let identity = wait_for_identity(area);
    bgworker::connect(identity.database_oid);
    let mut supervised: HashMap<i32, Supervised> = HashMap::new();
    let mut planned = Vec::new();
    let mut pending = Vec::new();
    let mut published = Vec::new();
    let mut last_announcement = None;
    let mut copies = tablesync::TablesyncLauncher::default();
    let mut quarantined = quarantine::WatermarkHolds::default();
    let mut auto_retry = quarantine::AutoRetry::default();
    let mut retention = slot_retention::SlotRetention::default();
    let mut subscribers = announce_members::MemberAnnouncer::default();
    let mut join = join_launcher::JoinLauncher::default();
    let mut comparisons = compare_launcher::CompareLauncher::default();
    let mut deadlocks = freeze_deadlocks::DeadlockWatch::default();
    let mut is_member = false;
    let mut dsns = member_dsns::MemberDsns::default();
    let mut flush = wal_flush::WalFlusher::new();
    let mut history = prune_history::HistoryPruner::new();
    let mut gc = tombstone_gc::TombstoneGc::new();
    let mut generation = None;
    let mut last_cleanup = None;
    let mut purge_next = Instant::now() + PURGE_INTERVAL;
    let mut last_unpark_start = None;
    let mut last_logged = LastLogged::default();
    loop {
        bgworker::handle_interrupts(1);
        let current = area.catalog_generation.load(Acquire);
        if generation != Some(current) {
            match read_catalogs(&identity) {
                Ok(Some(found)) => {
                    if shmem::local_node().is_none() {
                        for subscription in &found.subscriptions {
                            if let Some(claimed) = Supervised::claim(subscription) {
                                quarantine::hold_back(claimed.shmem_index, subscription, &found.quarantined);
                                supervised.insert(subscription.id, claimed);
                            }
                        }
                    }
                    publish(&identity, &found.nodes);
                    if let Err(error) = subscribers.announce_members(&identity.group_name) {
                        error.log_as("pg_ha could not send the group's members to subscribers");
                    }
                    gc.plan(&found.nodes, &found.subscriptions);
                    if area.catalog_generation.load(Acquire) != current {
                        // The catalogs changed again: changes from more origins may now arrive here.
                        shmem::tombstone_hints::reset_scope();
                    }
                    join.plan(found.join_step);
                    is_member = found.join_step.is_none_or(|step| step.accepts_writes());
                    planned = found.subscriptions;
                    pending = found.pending;
                    published = found.sequences;
                    generation = Some(current);
                    area.seen_generation.store(current, Release);
                }
                Ok(None) => {
                    stop_everything(area);
                    exit_without_identity(area, current);
                }
                Err(error) => {
                    // The catalogs may be locked. Running workers continue; try again soon.
                    last_logged.log("pg_ha could not read its catalogs", error);
                }
            }
        }
        // Before anything is applied, load the times of force-pruned tombstones: older changes must be rejected.
        if generation.is_some()
            && let Err(error) = gc.load_force_pruned()
        {
            last_logged.log("pg_ha could not read ha.forgotten_deletes", error);
            latch::wait(Duration::from_secs(1));
            continue;
        }
        let next = supervise(area, &planned, &mut supervised).min(copies.maintain(&pending, &planned));
        let next = next
            .min(quarantined.maintain(area, &supervised))
            .min(auto_retry.maintain(&supervised));
        let next = next
            .min(retention.maintain().unwrap_or(POLL_INTERVAL))
            .min(history.maintain());
        let next = next.min(subscribers.maintain().unwrap_or(POLL_INTERVAL));
        let next = next.min(dsns.maintain(current).unwrap_or(POLL_INTERVAL));
        let next = next.min(join.maintain(area).unwrap_or(POLL_INTERVAL));
        let next = next.min(comparisons.maintain(is_member).unwrap_or(POLL_INTERVAL));
        let next = next.min(deadlocks.maintain().unwrap_or(POLL_INTERVAL));
        let next = next.min(flush.maintain().unwrap_or(POLL_INTERVAL));
        let next = match NodeId::new(identity.group_id as u32) {
            Ok(here) if generation.is_some() => next.min(gc.maintain(here, &planned)),
            _ => next,
        };
        if last_cleanup.is_none_or(|at: Instant| at.elapsed() >= CLEANUP_INTERVAL) {
            last_cleanup = Some(Instant::now());
            if !pending_cleanup::is_empty() {
                bgworker::start_cleanup_worker();
            }
        }
        if generation.is_some()
            && tombstone_hints::any_parked()
            && !tombstone_hints::has_unpark_worker()
            && last_unpark_start.is_none_or(|at: Instant| at.elapsed() >= UNPARK_START_INTERVAL)
        {
            last_unpark_start = Some(Instant::now());
            bgworker::start_unpark_worker();
        }
        if !published.is_empty() && last_announcement.is_none_or(|at: Instant| at.elapsed() >= POLL_INTERVAL)
        {
            last_announcement = Some(Instant::now());
            announce_sequences(&published, &mut last_logged);
        }
        if purge_next <= Instant::now() {
            let purged = bgworker::read(|| row_versions::purge(watermarks::applied_watermark()))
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
            purge_next = Instant::now() + pause;
        }
        let next = next.min(purge_next.saturating_duration_since(Instant::now()));
        // Until the catalogs could be read, poll more often.
        latch::wait(if generation.is_none() {
            next.min(Duration::from_secs(1))
        } else {
            next
        });
    }
}

fn clear_pid(_: usize) {
    if let Some(area) = shmem::area() {
        area.supervisor_pid.store(0, Release);
    }
}

/// Waits until there is an identity that has not been found invalid since the catalogs last changed.
fn wait_for_identity(area: &layout::Area) -> Identity {
    let mut last_logged = LastLogged::default();
    loop {
        bgworker::handle_interrupts(1);
        let stale = area.local.read(|local| local.node_id == u32::MAX)
            && area.seen_generation.load(Acquire) == area.catalog_generation.load(Acquire);
        match identity::on_disk() {
            Ok(Some(found)) if !stale => return found,
            Ok(_) => {}
            Err(error) => last_logged.log("pg_ha could not read the node identity", error.into()),
        }
        latch::wait(POLL_INTERVAL);
    }
}

/// Announces the sequences that have advanced. A locked sequence is checked again the next time.
fn announce_sequences(published: &[pg_sys::Oid], last_logged: &mut LastLogged) {
    for relation in published {
        let announced = bgworker::with_setting(c"lock_timeout", c"100ms", || {
            bgworker::read(|| sequences::announce(*relation, false))
        });
        if let Err(error) = announced {
            last_logged.log(
                &format!("pg_ha could not read sequence with OID {}", relation.to_u32()),
                error,
            );
        }
    }
}

/// The supervisor's copy of the catalogs.
struct CatalogState {
    nodes: Vec<KnownNode>,
    subscriptions: Vec<PlannedSubscription>,
    /// For each subscription with quarantined transactions, the commit time of the oldest.
    quarantined: Vec<(i32, i64)>,
    /// The tables whose copy is due.
    pending: Vec<PendingTable>,
    /// The sequences in replication sets.
    sequences: Vec<pg_sys::Oid>,
    join_step: Option<pg_ha_join::step::Step>,
}

/// Reads the catalogs; None if the identity is none of the known nodes.
fn read_catalogs(identity: &Identity) -> Result<Option<CatalogState>, Report> {
    let read = || -> Result<Option<CatalogState>, spi::Error> {
        let installed = Spi::connect(|client| {
            let rows = client.select("SELECT to_regclass('ha.node_catalog') IS NOT NULL", Some(1), &[])?;
            rows.first().get_one::<bool>()
        })?;
        if installed != Some(true) {
            return Ok(None);
        }
        let nodes = worker_config::nodes()?;
        if !nodes.iter().any(|node| node.uid == identity.node_uid) {
            return Ok(None);
        }
        Ok(Some(CatalogState {
            nodes,
            quarantined: exceptions::oldest_pending()?,
            subscriptions: worker_config::subscriptions(None)?,
            pending: subscription_tables::pending()?,
            sequences: sequences::published()?,
            join_step: join_state::read()?.map(|state| state.step),
        }))
    };
    bgworker::read(read)
}

fn publish(identity: &Identity, nodes: &[KnownNode]) {
    let views: Vec<layout::NodeView> = nodes
        .iter()
        .take((guc::max_nodes().max(1) as usize).min(layout::MAX_NODES))
        .map(layout::NodeView::new)
        .collect();
    // Before the local node is published: a stream that starts needs both.
    shmem::publish_nodes(&views);
    clock::set_has_peers(nodes.iter().any(|node| node.group_name != identity.group_name));
    if let Some(area) = shmem::area() {
        let first_member = nodes.iter().find(|node| node.node_id == identity.group_id);
        if area.local.read(|local| local.node_id != identity.node_id as u32) {
            clock::rebuild();
        }
        area.local.write(|local| {
            local.node_id = identity.node_id as u32;
            local.database_oid = identity.database_oid;
            local.node_uid.set(&identity.node_uid);
            local.node_name.set(&identity.node_name);
            local.group_name.set(&identity.group_name);
            local.origin_id = identity.group_id as u32;
            local.origin_uid.set(first_member.map_or("", |node| &node.uid));
        });
    }
}

/// Exits because the identity does not belong to a known node.
fn exit_without_identity(area: &layout::Area, generation: u64) -> ! {
    // Not a node, and not to be tried again before the catalogs change.
    area.local.write(|local| local.node_id = u32::MAX);
    shmem::publish_nodes(&[]);
    shmem::set_database_closed(false);
    area.seen_generation.store(generation, Release);
    bgworker::exit(1)
}

fn stop_everything(area: &layout::Area) {
    for (index, shared) in area.subscriptions.iter().enumerate() {
        if shared.id.load(Acquire) != 0 {
            shared.stop();
            shared.terminate_workers();
            subscription::release(index);
        }
    }
}

/// Starts and stops workers to match the catalog; returns the time until the next check.
fn supervise(
    area: &layout::Area,
    planned: &[PlannedSubscription],
    supervised: &mut HashMap<i32, Supervised>,
) -> Duration {
    let mut next = POLL_INTERVAL;
    drop_unplanned(area, planned, supervised);
    for subscription in planned {
        let state = match supervised.entry(subscription.id) {
            Entry::Occupied(known) => known.into_mut(),
            Entry::Vacant(free) => match Supervised::claim(subscription) {
                Some(claimed) => free.insert(claimed),
                None => continue,
            },
        };
        next = next.min(supervise_subscription(
            &area.subscriptions[state.shmem_index],
            subscription,
            state,
        ));
    }
    next
}

/// Stops the workers of dropped subscriptions, and releases their shared memory entries once the workers are gone.
fn drop_unplanned(
    area: &layout::Area,
    planned: &[PlannedSubscription],
    supervised: &mut HashMap<i32, Supervised>,
) {
    for (index, shared) in area.subscriptions.iter().enumerate() {
        let id = shared.id.load(Acquire);
        if id != 0 && !planned.iter().any(|subscription| subscription.id == id) {
            shared.stop();
            if shared.has_workers() {
                shared.terminate_workers();
            } else {
                subscription::release(index);
                supervised.remove(&id);
            }
        }
    }
}

/// The delays between retries, as they are set now.
fn backoff() -> Backoff {
    Backoff::new(
        Millis(guc::retry_min().as_millis() as u64),
        Millis(guc::retry_max().as_millis() as u64),
    )
}

/// The configuration whose change restarts the workers.
fn fingerprint(subscription: &PlannedSubscription) -> String {
    let options = &subscription.options;
    format!(
        "{}\n{}\n{}\n{}\n{:?} {:?} {} {} {}",
        subscription.given_dsn,
        subscription.slot_name,
        subscription.replication_sets.join("\n"),
        subscription.forward_origins.join("\n"),
        subscription.apply_delay,
        options.run_as(),
        options.streaming(),
        options.two_phase(),
        options.workers(),
    )
}

fn supervise_subscription(
    shared: &layout::Subscription,
    subscription: &PlannedSubscription,
    supervised: &mut Supervised,
) -> Duration {
    let now = Instant::now();
    let print = fingerprint(subscription);
    // The applier clears the skip LSN itself once it has skipped the transaction.
    let skip = subscription.skip_lsn != supervised.skip_lsn && subscription.skip_lsn.is_some();
    supervised.skip_lsn = subscription.skip_lsn;
    if supervised.fingerprint != print || skip {
        supervised.fingerprint = print;
        supervised.backoff = backoff();
        supervised.next_start = now;
        // Table copies continue: their contents do not depend on what else the stream carries.
        shared.terminate_stream();
    }
    if !subscription.enabled {
        shared.stop();
        shared.terminate_workers();
        if shared.set_status(Status::Disabled) {
            shared.clear_error();
            shared.set_action("disabled");
            record(subscription, Severity::Info, "disabled");
        }
        supervised.backoff = backoff();
        supervised.next_start = now;
        return POLL_INTERVAL;
    }
    if shared.status() == Status::Disabled {
        shared.failed_in_applier.store(0, Release);
        shared.set_status(Status::Initializing);
        record(subscription, Severity::Info, "enabled");
    }
    if shared.has_stream() {
        return POLL_INTERVAL;
    }
    if let Some(started) = supervised.started.take() {
        if now.duration_since(started) >= HEALTHY_RUNTIME {
            supervised.backoff = backoff();
        }
        supervised.next_start = now + Duration::from_millis(supervised.backoff.next().0);
    }
    if now < supervised.next_start {
        return supervised.next_start - now;
    }
    shared.wanted.store(1, Release);
    supervised.started = Some(now);
    if bgworker::start_receiver(supervised.shmem_index).is_none()
        && shared.set_error("no free background worker")
    {
        log!(
            "pg_ha could not start subscription \"{}\": all max_worker_processes are in use",
            subscription.name
        );
        shared.set_status(Status::Down);
    }
    // The receiver registers itself once it runs; a failed start shows as missing workers at the next check.
    Duration::from_millis(500)
}

fn record(subscription: &PlannedSubscription, severity: Severity, what: &str) {
    events::record(
        "subscription",
        severity,
        &format!("subscription \"{}\" {what}", subscription.name),
        serde_json::json!({ "subscription": subscription.name, "provider": subscription.provider_name }),
    );
}

impl layout::NodeView {
    fn new(node: &KnownNode) -> layout::NodeView {
        let mut view = layout::NodeView {
            node_id: node.node_id as u32,
            ..Default::default()
        };
        view.node_name.set(&node.node_name);
        view.group_name.set(&node.group_name);
        view.region.set(node.region.as_deref().unwrap_or_default());
        view.kind.set(&node.kind);
        view
    }
}
